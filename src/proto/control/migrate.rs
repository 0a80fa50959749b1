//! Makes the replay of an older release's control log give the same result that it gave on that
//! release. Release 0.3.0 introduced format level 1. [`crate::migrate`] lists the other
//! compatibility code.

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

/// The first release with updates and tasks.
const SECOND_RELEASE: &str = "0.2.0";

/// A rule of `State::apply` that older releases lacked. Each rule applies from a certain format
/// level on.
#[derive(Debug, Clone, Copy)]
pub(super) enum Rule {
    RemembersRemovedTokens,
    LimitsFleetVolumes,
    SkipsDocumentVersions,
    RefusesTtlOnLinkedMaps,
    /// A register's internal bucket of refused states follows changes of the register's definition.
    RefusedStatesFollowRegister,
    /// The audit entry of a recovery has a typed record as well as its text.
    TypesRecoveryRecords,
    /// Removing a bucket that a restore has closed keeps a sink that also sends other buckets.
    KeepsSinksOfOpenBuckets,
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
            Rule::TypesRecoveryRecords | Rule::KeepsSinksOfOpenBuckets | Rule::RecordsRollbacks => {
                Level::OLDEST
            }
            Rule::CountsFleetRemovals => Level::FOUR,
        };
        self.level() >= first_level
    }
}

/// Converts the state after its format level has risen from `old_level`.
pub(super) fn after_raise(state: &mut State, old_level: Level) {
    // The `operations` section is stored from level 4 on. Derive it again now, so that all nodes
    // store the same value regardless of when each last restarted.
    if old_level < Level::FOUR {
        state.derive_operations();
    }
    if old_level >= LEVEL_TWO || state.level() < LEVEL_TWO {
        return;
    }
    state.sections.first_bucket_scoped_by_name = Some(BucketId(state.next_bucket));

    // A register's internal bucket of refused states did not follow a change of `n` below level 2.
    // Applying the register's definition again updates it.
    let registers = state
        .user_buckets()
        .filter(|(_, bucket)| bucket.definition.kind == Kind::Register);
    let registers: Vec<_> = registers
        .map(|(name, bucket)| (name.clone(), bucket.definition.clone()))
        .collect();
    for (name, definition) in registers {
        // The command is refused while partitions move. The register's next `bucket set` then
        // updates the internal bucket.
        let _best_effort = state.apply(Command::PutBucket { name, definition });
    }

    // Fleets had no volume limit below level 2. Existing fleets stay unlimited until an admin sets
    // a limit.
    state
        .sections
        .fleet_volumes
        .extend(state.sections.fleets.keys().map(|name| (name.clone(), 0)));
}

// An old control log also holds commands that the old release refused when applying them. The
// following checks refuse them again during a replay.

pub(super) fn check_offer(state: &State, release: &str) -> Result<(), Refused> {
    if let Some(Member { name, release, .. }) =
        members(state).find(|member| is_first_release(&member.release))
    {
        return Err(Refused::Update(format!(
            "machine {name} runs release {release}, which takes no updates"
        )));
    }

    let newest = &state.update.newest;
    if state.level() < LEVEL_ONE && release::is_newer(newest, release) {
        return Err(Refused::Update(format!(
            "{release} is too old: this cluster has run release {newest} already"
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
