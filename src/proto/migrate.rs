//! The compatibility code for releases 0.1.0 to 0.4.0 and their format levels 0 to 2. A node serves
//! only at [`Level::OLDEST`] or above, so no other module has a second code path for them.
//!
//! - [`raise`] decides how a cluster that was stopped on such a release reaches that level.
//! - [`Rule`] lets an old control log replay as its release has applied it.
//! - [`audit`], [`texts`] and [`quotes`] convert records that were stored as sentences, when they
//!   are read.

pub mod audit;
pub mod quotes;
pub mod raise;
#[cfg(test)]
mod tests;
pub mod texts;

use crate::access::audit::Attribution;
use crate::access::audit::record::AuditRecord;
use crate::control::format::Level;
use crate::control::members::Member;
use crate::control::{Command, Refused, State};
use crate::kv::bucket::Kind;
use crate::tasks::TaskError;
use ringfort_base::id::BucketId;
use ringfort_base::release;

/// The format level that release 0.3.0 introduced. Before that a cluster had none, which counts as
/// level 0.
pub(crate) const LEVEL_ONE: Level = Level(1);
/// The format level that release 0.4.0 introduced.
const LEVEL_TWO: Level = Level(2);
/// The first release with updates and tasks.
const SECOND_RELEASE: &str = "0.2.0";

/// Whether the cluster has yet to raise its level. None of its nodes serves meanwhile.
pub fn is_pending(state: &State) -> bool {
    state.level() < Level::OLDEST
}

/// A rule of `State::apply` that older releases lacked. Every rule holds in a cluster that serves.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Rule {
    RemembersRemovedTokens,
    LimitsFleetVolumes,
    SkipsDocumentVersions,
    RefusesTtlOnLinkedMaps,
    RefusedStatesFollowRegister,
    TypesRecoveryRecords,
    KeepsSinksOfOpenBuckets,
    RecordsRollbacks,
}

impl State {
    pub(crate) fn has_rule(&self, rule: Rule) -> bool {
        let first_level = match rule {
            Rule::RemembersRemovedTokens => LEVEL_ONE,
            Rule::LimitsFleetVolumes
            | Rule::SkipsDocumentVersions
            | Rule::RefusesTtlOnLinkedMaps
            | Rule::RefusedStatesFollowRegister => LEVEL_TWO,
            Rule::TypesRecoveryRecords | Rule::KeepsSinksOfOpenBuckets | Rule::RecordsRollbacks => {
                Level::OLDEST
            }
        };
        self.level() >= first_level
    }
}

/// Converts the state after its level has risen from `old`.
pub(crate) fn after_raise(state: &mut State, old: Level) {
    if old >= LEVEL_TWO || state.level() < LEVEL_TWO {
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

    // Fleets had no volume limit below level 2, and keep none until an admin sets one.
    state
        .sections
        .fleet_volumes
        .extend(state.sections.fleets.keys().map(|name| (name.clone(), 0)));
}

/// Like [`Command::with_audit`], but for a stopped node, whose directory may be of any release.
pub fn with_audit(
    state: &State,
    command: Command,
    by: Attribution,
    what: String,
    record: AuditRecord,
) -> Command {
    if is_pending(state) {
        return Command::Ordered {
            by,
            what,
            command: Box::new(command),
        };
    }
    command.with_audit(by, what, record)
}

// An old control log also holds the commands that its release refused. The following checks refuse
// them again during a replay.

pub(crate) fn check_offer(state: &State, release: &str) -> Result<(), Refused> {
    if let Some(Member { name, release, .. }) =
        members(state).find(|it| is_first_release(&it.release))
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

pub(crate) fn check_first_task(state: &State) -> Result<(), Refused> {
    // A node that has not announced itself yet has no release.
    match members(state).find(|it| release::is_one(&it.release) && is_first_release(&it.release)) {
        Some(old) => Err(TaskError::OldRelease(old.release.clone()).into()),
        None => Ok(()),
    }
}

pub(crate) fn check_sink_of_strong_bucket(state: &State) -> Result<(), Refused> {
    state.check_level(LEVEL_TWO)
}

fn members(state: &State) -> impl Iterator<Item = &Member> {
    state.members.keys().filter_map(|node| state.member(*node))
}

fn is_first_release(name: &str) -> bool {
    release::is_newer(SECOND_RELEASE, name)
}
