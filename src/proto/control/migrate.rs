//! Keeps the replay of old Raft logs deterministic: a log that an older release wrote must produce
//! the same control state as it did on that release. So each newer behaviour applies only from a
//! certain format level (the cluster-wide version of the data formats).
//!
//! [`crate::migrate`] lists the other compatibility code.

use crate::control::members::Member;
use crate::control::{Command, State};
use crate::kv::bucket::Kind;
use crate::level::{FormatLevel, LEVEL_ONE};
use crate::refusal::Refused;
use crate::tasks::TaskError;
use ringfort_base::id::BucketId;
use ringfort_base::release;

/// The format level that release 0.4.0 introduced.
const LEVEL_TWO: FormatLevel = FormatLevel(2);

/// The first release that supports rolling upgrades and scheduled tasks.
const RELEASE_0_2: &str = "0.2.0";

/// A behaviour of `State::apply` that older releases lacked. Each rule applies from a certain
/// format level on.
#[derive(Debug, Clone, Copy)]
pub(super) enum VersionedRule {
    /// The state retains the hash and name of a removed token.
    RemembersRemovedTokens,
    /// Each device of a fleet has a default limit on the bytes that it may write per hour.
    LimitsFleetVolumes,
    /// After a restore or a recovery, new document versions skip all numbers that the lost state
    /// may have issued.
    SkipsDocumentVersions,
    /// A `map` bucket that is shared with a second site cannot get a TTL.
    RefusesTtlOnLinkedMaps,
    /// Redefining a register bucket also redefines its refused-states bucket. That internal bucket
    /// stores the writes that were rejected because of an outdated fencing token.
    RedefinesRefusedStatesBucket,
    /// The audit entry of a recovery has a typed record as well as its text.
    RecoveriesHaveAuditRecords,
    /// When a bucket that a restore has closed to clients is removed, a sink (an export of changes)
    /// that also has other buckets is kept. Older releases removed the whole sink.
    KeepsSinksOfOpenBuckets,
    /// Rolled-back versions are recorded, so that they are not installed again automatically.
    RecordsRollbacks,
    /// Removals of fleets are counted, so that a recreated fleet differs from its predecessor.
    CountsFleetRemovals,
}

impl State {
    pub(super) fn is_rule_active(&self, rule: VersionedRule) -> bool {
        let min_level = match rule {
            VersionedRule::RemembersRemovedTokens => LEVEL_ONE,
            VersionedRule::LimitsFleetVolumes
            | VersionedRule::SkipsDocumentVersions
            | VersionedRule::RefusesTtlOnLinkedMaps
            | VersionedRule::RedefinesRefusedStatesBucket => LEVEL_TWO,
            VersionedRule::RecoveriesHaveAuditRecords
            | VersionedRule::KeepsSinksOfOpenBuckets
            | VersionedRule::RecordsRollbacks => FormatLevel::OLDEST,
            VersionedRule::CountsFleetRemovals => FormatLevel::FOUR,
        };
        self.level() >= min_level
    }
}

/// Converts the state after its format level has risen from `old_level`.
pub(super) fn after_level_raise(state: &mut State, old_level: FormatLevel) {
    // Below level 4, the pending admin operations are derived from the audit log. From level 4 on
    // they are stored. Derive them once more at this transition, or the stored value would depend
    // on when each node last restarted.
    if old_level < FormatLevel::FOUR {
        state.derive_operations();
    }
    if old_level >= LEVEL_TWO || state.level() < LEVEL_TWO {
        return;
    }
    state.sections.first_bucket_scoped_by_name = Some(BucketId(state.next_bucket_id));

    // Below level 2, changing a register's replica count (`n`) did not update its refused-states
    // bucket. Reapply each register's definition to update that bucket.
    let registers = state
        .user_buckets()
        .filter(|(_, bucket)| bucket.definition.kind == Kind::Register);
    let registers: Vec<_> = registers
        .map(|(name, bucket)| (name.clone(), bucket.definition.clone()))
        .collect();
    for (name, definition) in registers {
        // `PutBucket` can be refused while partitions move to new owners. Ignore that: the next
        // `ringfort bucket set` for this register will update its refused-states bucket.
        let _put_result = state.apply(Command::PutBucket { name, definition });
    }

    // Below level 2, fleets had no limit on the bytes written per hour. Existing fleets stay
    // unlimited until an admin sets a limit.
    state
        .sections
        .fleet_write_limits
        .extend(state.sections.fleets.keys().map(|name| (name.clone(), 0)));
}

// A Raft log can hold commands that an older release refused when it applied them. The following
// `check_*` functions refuse the same commands during a replay.

pub(super) fn check_release_offer(state: &State, offered_release: &str) -> Result<(), Refused> {
    if let Some(Member { name, release, .. }) =
        members(state).find(|member| predates_release_0_2(&member.release))
    {
        return Err(Refused::UpgradeConflict(format!(
            "machine {name} runs release {release}, which takes no updates"
        )));
    }

    let newest_release = &state.upgrade.newest_release;
    if state.level() < LEVEL_ONE && release::is_newer(newest_release, offered_release) {
        return Err(Refused::UpgradeConflict(format!(
            "{offered_release} is too old: this cluster has run release {newest_release} already"
        )));
    }
    Ok(())
}

pub(super) fn check_tasks_supported(state: &State) -> Result<(), Refused> {
    // Skip nodes that have not announced their release yet.
    match members(state)
        .find(|member| release::is_valid(&member.release) && predates_release_0_2(&member.release))
    {
        Some(outdated_member) => Err(TaskError::OldRelease(outdated_member.release.clone()).into()),
        None => Ok(()),
    }
}

pub(super) fn check_strong_sinks_supported(state: &State) -> Result<(), Refused> {
    state.check_level(LEVEL_TWO)
}

fn members(state: &State) -> impl Iterator<Item = &Member> {
    state.current_members().map(|(_, member)| member)
}

fn predates_release_0_2(release_name: &str) -> bool {
    release::is_newer(RELEASE_0_2, release_name)
}
