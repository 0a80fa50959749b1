//! Ensures that replaying a Raft log from an older release gives the same control state as it did
//! on that release. So each newer behaviour applies only from a certain format level (the
//! cluster-wide version of the data formats). Release 0.3.0 introduced level 1. [`crate::migrate`]
//! lists the other compatibility code.

use crate::control::members::Member;
use crate::control::{Command, State};
use crate::kv::bucket::Kind;
use crate::level::{LEVEL_ONE, Level};
use crate::refusal::Refused;
use crate::tasks::TaskError;
use ringfort_base::id::BucketId;
use ringfort_base::release;

/// The format level that release 0.4.0 introduced.
const LEVEL_TWO: Level = Level(2);

/// The first release that supports rolling updates and scheduled tasks.
const SECOND_RELEASE: &str = "0.2.0";

/// A behaviour of `State::apply` that older releases lacked. Each rule applies from a certain
/// format level on.
#[derive(Debug, Clone, Copy)]
pub(super) enum Rule {
    /// The hash and name of a removed token stay on record.
    RemembersRemovedTokens,
    /// By default, the bytes that each device of a fleet may write per hour are limited.
    LimitsFleetVolumes,
    /// After a restore or a recovery, document version numbers skip those that may have been
    /// issued.
    SkipsDocumentVersions,
    /// A `map` bucket that is shared with a second site cannot get a TTL.
    RefusesTtlOnLinkedMaps,
    /// A change of a register's definition also changes the internal bucket for its refused states
    /// (writes that were rejected for an outdated fencing token).
    RefusedStatesFollowRegister,
    /// The audit entry of a recovery has a typed record as well as its text.
    RecoveriesHaveAuditRecords,
    /// When a bucket that a restore has closed is removed, its sink remains if the sink also
    /// delivers other buckets.
    KeepsSinksOfOpenBuckets,
    /// Rolled-back versions are recorded, so that they are not installed again automatically.
    RecordsRollbacks,
    CountsFleetRemovals,
}

impl State {
    pub(super) fn has_rule(&self, rule: Rule) -> bool {
        let first_level = match rule {
            Rule::RemembersRemovedTokens => LEVEL_ONE,
            Rule::LimitsFleetVolumes
            | Rule::SkipsDocumentVersions
            | Rule::RefusesTtlOnLinkedMaps
            | Rule::RefusedStatesFollowRegister => LEVEL_TWO,
            Rule::RecoveriesHaveAuditRecords
            | Rule::KeepsSinksOfOpenBuckets
            | Rule::RecordsRollbacks => Level::OLDEST,
            Rule::CountsFleetRemovals => Level::FOUR,
        };
        self.level() >= first_level
    }
}

/// Converts the state after its format level has risen from `old_level`.
pub(super) fn after_level_raise(state: &mut State, old_level: Level) {
    // The pending admin operations are derived from the audit log below level 4, and stored from
    // level 4 on. Derive them once more now, so that all nodes store the same value regardless of
    // when each last restarted.
    if old_level < Level::FOUR {
        state.derive_operations();
    }
    if old_level >= LEVEL_TWO || state.level() < LEVEL_TWO {
        return;
    }
    state.sections.first_bucket_scoped_by_name = Some(BucketId(state.next_bucket_id));

    // A register's internal bucket of refused states did not follow a change of `n` below level 2.
    // Applying the register's definition again updates it.
    let registers = state
        .user_buckets()
        .filter(|(_, bucket)| bucket.definition.kind == Kind::Register);
    let registers: Vec<_> = registers
        .map(|(name, bucket)| (name.clone(), bucket.definition.clone()))
        .collect();
    for (name, definition) in registers {
        // The command is refused while partitions move. In that case the internal bucket is updated
        // by the next `ringfort bucket set` for this register.
        let _put_result = state.apply(Command::PutBucket { name, definition });
    }

    // Below level 2, fleets had no limit on the bytes written per hour. Existing fleets stay
    // unlimited until an admin sets a limit.
    state
        .sections
        .fleet_volumes
        .extend(state.sections.fleets.keys().map(|name| (name.clone(), 0)));
}

// An old control log also holds commands that the old release refused when applying them. The
// following checks refuse them again during a replay.

pub(super) fn check_release_offer(state: &State, release: &str) -> Result<(), Refused> {
    if let Some(Member { name, release, .. }) =
        members(state).find(|member| is_first_release(&member.release))
    {
        return Err(Refused::Update(format!(
            "machine {name} runs release {release}, which takes no updates"
        )));
    }

    let newest_release = &state.update.newest_release;
    if state.level() < LEVEL_ONE && release::is_newer(newest_release, release) {
        return Err(Refused::Update(format!(
            "{release} is too old: this cluster has run release {newest_release} already"
        )));
    }
    Ok(())
}

pub(super) fn check_first_task(state: &State) -> Result<(), Refused> {
    // A node that has not announced itself yet has no release.
    match members(state)
        .find(|member| release::is_valid(&member.release) && is_first_release(&member.release))
    {
        Some(outdated_member) => Err(TaskError::OldRelease(outdated_member.release.clone()).into()),
        None => Ok(()),
    }
}

pub(super) fn check_sink_of_strong_bucket(state: &State) -> Result<(), Refused> {
    state.check_level(LEVEL_TWO)
}

fn members(state: &State) -> impl Iterator<Item = &Member> {
    state.current_members().map(|(_, member)| member)
}

fn is_first_release(name: &str) -> bool {
    release::is_newer(SECOND_RELEASE, name)
}
