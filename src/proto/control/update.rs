//! A rollout updates all machines to another release. It has no coordinator: each machine reads
//! this state and takes its own next step ([`Rollout::next_action`]). So the rollout continues
//! whichever machine dies.
//!
//! Invariants:
//! - Only one machine restarts at a time. A rollback does not wait for a machine that is down.
//! - No machine restarts before all have the release.
//! - The first failure stops the rollout.
//!
//! Two releases apply these commands side by side, and replay each other's log. So a rule of
//! `State::update` may change only together with the format level. A rule of
//! [`Rollout::next_action`] may change in any release.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::applied::Applied;
use crate::control::State;
use crate::control::members::{Member, MemberState, without_removed};
use crate::control::migrate;
use crate::hub::OfferKind;
use crate::refusal::Refused;
use crate::release_file::ReleaseFile;
use ringfort_base::id::NodeId;
use ringfort_base::release;

pub mod preflight;
pub mod preview;

#[cfg(test)]
mod tests;

/// The phrase in a failure reason that signals a crash loop. It must not change, because the old
/// and the new release both search the same control log for it.
pub const CRASH_LOOP: &str = "crashed at every start";

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Update {
    /// The newest release that a machine was ever updated to.
    pub newest: String,
    pub rollout: Option<Rollout>,
}

/// The update of all machines to one release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    pub release: String,
    /// The previous release, which a rollback returns to.
    pub previous_release: String,
    /// The signed file of `release`; `None` for a release that was installed by hand.
    pub file: Option<ReleaseFile>,
    /// The signed file of the previous release.
    pub previous_file: Option<ReleaseFile>,
    /// This rollout is itself a rollback, which cannot be rolled back.
    pub is_rollback: bool,
    /// When the rollout began, by the wall clock.
    pub begun_ms: u64,
    pub stage: Stage,
    pub machines: BTreeMap<NodeId, MachineProgress>,
}

/// Stored: variants are appended, never reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// No further machine restarts.
    Paused,
    /// Machines restart one at a time.
    Going,
    /// Rollback is no longer possible, so formats that only this release reads may be written.
    Finished,
}

/// Stored: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachineProgress {
    /// The machine has the release and can run it.
    Ready,
    /// The machine is restarting, or runs the new release on probation (it may still be rolled
    /// back).
    Away,
    Updated {
        /// How long the machine did not respond.
        away_ms: u64,
        /// How many requests the machine has failed since its restart.
        failed: u64,
    },
    /// The update has failed on this machine, which runs the previous release.
    Failed { reason: String },
}

/// Stored: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpdateCommand {
    Offer {
        release: String,
        file: ReleaseFile,
        at_ms: u64,
        /// Whether the rollout starts paused.
        waits: bool,
    },
    Pause,
    /// Continues, and retries the machines that failed.
    Resume,
    RollBack {
        at_ms: u64,
    },
    Finish,
    /// A machine's report of its own progress.
    Report {
        node: NodeId,
        /// The `begun_ms` of the rollout that this report is about. A report about a replaced
        /// rollout is refused.
        rollout_begun_ms: u64,
        progress: MachineProgress,
    },
}

/// The local state of an update on one machine.
#[derive(Debug, Clone, Copy)]
pub struct LocalUpdateStatus<'a> {
    /// The release that this machine runs.
    pub running: &'a str,
    /// Whether the new release is still being monitored on this machine, and may be rolled back.
    pub on_probation: bool,
    /// The machine has the release and can run it.
    pub has_release: bool,
    /// Why the new release has failed on this machine, if it has.
    pub failure_reason: Option<&'a str>,
    /// The machine serves, and has all the data that it should have.
    pub is_healthy: bool,
    /// All other machines are up and healthy.
    pub others_are_healthy: bool,
    /// Machines that have been unreachable for longer than a restart takes.
    pub down: &'a BTreeSet<NodeId>,
    /// Every other machine is either up or in `down`.
    pub nobody_restarts: bool,
    /// The machine still has the previous release.
    pub has_previous: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Wait,
    Fetch,
    Report(MachineProgress),
    /// Restart with the rollout's release.
    Switch,
    /// Restart with the previous release, because the new one crashed at every start on the machine
    /// `crashed_node`.
    FallBack {
        crashed_node: NodeId,
    },
}

impl Update {
    /// The releases that machines may yet switch to.
    pub fn open_releases(&self) -> impl Iterator<Item = &str> {
        let unfinished_rollout = self
            .rollout
            .iter()
            .filter(|rollout| rollout.stage != Stage::Finished);
        unfinished_rollout
            .flat_map(|rollout| [rollout.previous_release.as_str(), rollout.release.as_str()])
    }

    /// Whether no machine can roll back from `release` any more. A stale state never returns true
    /// wrongly, because the result is true only if the recorded rollout names that release.
    pub fn has_settled(&self, release: &str) -> bool {
        self.rollout.as_ref().is_some_and(|rollout| {
            let rollback_target = if rollout.is_rollback {
                &rollout.release
            } else {
                &rollout.previous_release
            };
            release == rollback_target
                || (release == rollout.release && rollout.stage == Stage::Finished)
        })
    }
}

impl Rollout {
    /// Returns the next step for `node`. It depends only on the current state, so a machine that
    /// lost power at any step can continue.
    pub fn next_action(
        &self,
        node: NodeId,
        members: &BTreeMap<NodeId, Member>,
        local: LocalUpdateStatus<'_>,
    ) -> Action {
        let runs_previous_release =
            self.stage != Stage::Finished && local.running == self.previous_release;
        // An operator may have installed a newer release by hand.
        let is_done = !runs_previous_release && !release::is_newer(&self.release, local.running);

        // Machines roll back from a bad release one at a time, in the order of their ids. Each
        // machine announces its release after its restart, which lets the next one start.
        let is_next_to_roll_back = || {
            let runs_bad_release = |(id, member): &(&NodeId, &Member)| {
                let is_down_or_failed = local.down.contains(id)
                    || matches!(self.machines.get(id), Some(MachineProgress::Failed { .. }));
                member.state != MemberState::Removed
                    && member.release == local.running
                    && !is_down_or_failed
            };
            let is_first = members
                .iter()
                .find(runs_bad_release)
                .is_some_and(|(id, _)| *id == node);
            is_first
                && local.is_healthy
                && local.nobody_restarts
                && self.previous(local.running).is_some()
        };

        match self.machines.get(&node) {
            Some(MachineProgress::Failed { .. }) => Action::Wait,
            Some(MachineProgress::Updated { .. }) if is_done => match self
                .find_crash_looping_node(members)
            {
                Some(_) if !local.has_previous && self.previous(local.running).is_some() => {
                    Action::Report(MachineProgress::Failed {
                        reason: format!("it does not have {} to go back to", self.previous_release),
                    })
                }
                Some(with) if local.others_are_healthy && is_next_to_roll_back() => {
                    Action::FallBack { crashed_node: with }
                }
                Some(_) | None => Action::Wait,
            },
            _ if is_done && (local.on_probation || !local.is_healthy) => Action::Wait,
            _ if is_done => Action::Report(MachineProgress::Updated {
                away_ms: 0,
                failed: 0,
            }),
            Some(MachineProgress::Away) => match local.failure_reason {
                Some(reason) => Action::Report(MachineProgress::Failed {
                    reason: reason.to_owned(),
                }),
                None => Action::Switch,
            },
            Some(MachineProgress::Updated { .. } | MachineProgress::Ready)
                if let Some(reason) = local.failure_reason =>
            {
                Action::Report(MachineProgress::Failed {
                    reason: reason.to_owned(),
                })
            }
            // In a rollback, `next_machine` would wait until the machines that are down are ready.
            Some(MachineProgress::Ready)
                if local.has_release
                    && self.is_rollback
                    && self.stage == Stage::Going
                    && !local.down.is_empty() =>
            {
                if is_next_to_roll_back() {
                    Action::Switch
                } else {
                    Action::Wait
                }
            }
            Some(MachineProgress::Ready) if local.has_release => {
                let may_restart = self.next_machine(members) == Some(node)
                    && local.is_healthy
                    && local.others_are_healthy;
                if may_restart {
                    Action::Report(MachineProgress::Away)
                } else {
                    Action::Wait
                }
            }
            _ if local.has_release => Action::Report(MachineProgress::Ready),
            // A machine that joined later may run any release.
            _ if self.stage == Stage::Finished && self.file.is_none() => Action::Wait,
            _ => Action::Fetch,
        }
    }

    /// The older release that a machine can still roll back to, given that it runs the release
    /// `running`.
    pub fn previous(&self, running: &str) -> Option<&str> {
        let (newer, older) = if self.is_rollback {
            (&self.previous_release, &self.release)
        } else {
            (&self.release, &self.previous_release)
        };
        (self.stage != Stage::Finished && running == newer).then_some(older)
    }

    /// Returns a machine on which the new release passed its test but then crashed repeatedly, so
    /// that the machine runs the previous release again.
    fn find_crash_looping_node(&self, members: &BTreeMap<NodeId, Member>) -> Option<NodeId> {
        let is_member = |node| {
            members
                .get(node)
                .is_some_and(|member| member.state != MemberState::Removed)
        };
        let crashed = |progress: &MachineProgress| matches!(progress, MachineProgress::Failed { reason } if reason.contains(CRASH_LOOP));
        self.machines
            .iter()
            .find(|(node, progress)| is_member(*node) && crashed(progress))
            .map(|(node, _)| *node)
    }

    /// Returns the next machine to restart: the first that is not updated. `None` while the rollout
    /// is paused, or while any machine is neither ready nor updated.
    pub fn next_machine(&self, members: &BTreeMap<NodeId, Member>) -> Option<NodeId> {
        let current_members = || without_removed(members).map(|(node, _)| node);
        let is_updated = |node: &NodeId| {
            matches!(
                self.machines.get(node),
                Some(MachineProgress::Updated { .. })
            )
        };
        let is_ready =
            |node: &NodeId| matches!(self.machines.get(node), Some(MachineProgress::Ready));

        if self.stage == Stage::Paused
            || !current_members().all(|node| is_updated(&node) || is_ready(&node))
        {
            return None;
        }
        current_members().find(|node| !is_updated(node))
    }

    /// Turns this rollout into the rollback to the previous release.
    fn begin_rollback(&mut self, at_ms: u64) {
        std::mem::swap(&mut self.release, &mut self.previous_release);
        std::mem::swap(&mut self.file, &mut self.previous_file);

        // A machine that is restarting must come back first.
        self.machines
            .retain(|_, progress| *progress == MachineProgress::Away);

        self.is_rollback = true;
        self.begun_ms = at_ms;
        self.stage = Stage::Going;
    }

    pub fn is_complete(&self, members: &BTreeMap<NodeId, Member>) -> bool {
        without_removed(members).all(|(node, _)| {
            matches!(
                self.machines.get(&node),
                Some(MachineProgress::Updated { .. })
            )
        })
    }
}

impl State {
    /// The oldest release that any machine runs or may roll back to. Only its formats may be
    /// written, because every machine can read them even after a rollback.
    pub fn agreed_release(&self) -> &str {
        let releases = self
            .current_members()
            .map(|(_, member)| member.release.as_str())
            .chain(self.update.open_releases());
        releases
            .min_by(|one, other| release::compare(one, other))
            .unwrap_or_default()
    }

    pub(super) fn apply_to_update(&mut self, command: UpdateCommand) -> Result<Applied, Refused> {
        let refuse = |reason: &str| Err(Refused::Update(reason.to_owned()));
        if let UpdateCommand::Offer {
            release,
            file,
            at_ms,
            waits,
        } = command
        {
            return self.offer(release, file, at_ms, waits);
        }

        let Some(rollout) = &mut self.update.rollout else {
            return refuse("there is no update");
        };
        let is_complete = rollout.is_complete(&self.members);
        let is_finished = rollout.stage == Stage::Finished;
        let abandons_release = matches!(
            command,
            UpdateCommand::RollBack { .. }
                | UpdateCommand::Report {
                    progress: MachineProgress::Failed { .. },
                    ..
                }
        );
        let failed_release =
            (abandons_release && !rollout.is_rollback).then(|| rollout.release.clone());

        match command {
            UpdateCommand::Pause | UpdateCommand::Resume if is_complete => {
                return refuse("the update is complete");
            }
            UpdateCommand::Pause if is_finished => return refuse("the update is finished"),
            UpdateCommand::Pause => rollout.stage = Stage::Paused,
            UpdateCommand::Resume => {
                if !is_finished {
                    rollout.stage = Stage::Going;
                }
                rollout
                    .machines
                    .retain(|_, progress| !matches!(progress, MachineProgress::Failed { .. }));
            }
            // A repeated request changes nothing.
            UpdateCommand::RollBack { .. } if rollout.is_rollback && !is_finished => {
                return Ok(Applied::Unchanged);
            }
            UpdateCommand::RollBack { .. } if is_finished => {
                return refuse("the update is finished: there is no way back any more");
            }
            UpdateCommand::RollBack { at_ms } => rollout.begin_rollback(at_ms),
            UpdateCommand::Finish if is_finished => return Ok(Applied::Unchanged),
            UpdateCommand::Finish if !is_complete => {
                return refuse("not all machines are updated yet");
            }
            UpdateCommand::Finish => rollout.stage = Stage::Finished,
            UpdateCommand::Report {
                node,
                rollout_begun_ms: of_ms,
                progress,
            } => {
                if of_ms != rollout.begun_ms
                    || progress == MachineProgress::Away
                        && rollout.next_machine(&self.members) != Some(node)
                {
                    return refuse("the update has gone on meanwhile");
                }

                let is_updated = matches!(progress, MachineProgress::Updated { .. });
                rollout.machines.insert(node, progress);
                if is_updated && release::is_newer(&rollout.release, &self.update.newest) {
                    self.update.newest.clone_from(&rollout.release);
                }
                if rollout.is_rollback && rollout.is_complete(&self.members) {
                    rollout.stage = Stage::Finished;
                }
            }
            UpdateCommand::Offer { .. } => {}
        }

        if let Some(release) = failed_release {
            self.record_rollback(OfferKind::Release, release);
        }
        Ok(Applied::Changed)
    }

    fn offer(
        &mut self,
        release: String,
        file: ReleaseFile,
        at_ms: u64,
        waits: bool,
    ) -> Result<Applied, Refused> {
        let Some(before) = self.check_offer(&release, file)? else {
            return Ok(Applied::Unchanged);
        };

        let stage = if waits { Stage::Paused } else { Stage::Going };
        let file_before = self
            .update
            .rollout
            .as_ref()
            .filter(|last_rollout| last_rollout.release == before)
            .and_then(|last_rollout| last_rollout.file);
        let file = Some(file);
        let machines = BTreeMap::new();
        let rollout = Rollout {
            release,
            previous_release: before,
            file,
            previous_file: file_before,
            is_rollback: false,
            begun_ms: at_ms,
            stage,
            machines,
        };
        self.update.rollout = Some(rollout);
        Ok(Applied::Made)
    }

    /// Validates an offer of `release`, and returns the release that the update would start from.
    /// `None` if the same update is already under way.
    pub fn check_offer(&self, release: &str, file: ReleaseFile) -> Result<Option<String>, Refused> {
        migrate::check_offer(self, release)?;

        let last_rollout = self.update.rollout.as_ref();
        if let Some(last_rollout) = last_rollout.filter(|last_rollout| {
            last_rollout.stage != Stage::Finished && !last_rollout.is_complete(&self.members)
        }) {
            // Allow the same file to be offered again: the only machine that had it may have lost
            // it before another machine fetched it.
            if last_rollout.release == release && last_rollout.file == Some(file) {
                return Ok(None);
            }
            let pending_release = &last_rollout.release;
            return Err(Refused::Update(format!(
                "the update to {pending_release} is not complete; go on with it or roll it back"
            )));
        }

        let running_releases = self
            .current_members()
            .map(|(_, member)| member.release.as_str());
        let before = running_releases
            .max_by(|one, other| release::compare(one, other))
            .unwrap_or_default()
            .to_owned();
        if !release::is_newer(release, &before) {
            return Err(Refused::Update(format!(
                "{release} is no update: release {before} runs here"
            )));
        }
        Ok(Some(before))
    }
}

impl UpdateCommand {
    /// Returns the audit text, a phrase that follows the author's name, such as "pauses the
    /// update".
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Offer {
                release,
                waits: true,
                ..
            } => format!("offers release {release}"),
            Self::Offer {
                release,
                waits: false,
                ..
            } => format!("begins the update to release {release}"),
            Self::Pause => "pauses the update".to_owned(),
            Self::Resume => "lets the update go on".to_owned(),
            Self::RollBack { .. } => "rolls the update back".to_owned(),
            Self::Finish => "finishes the update".to_owned(),
            Self::Report {
                progress: MachineProgress::Ready,
                ..
            } => "has the release, and can run it".to_owned(),
            Self::Report {
                progress: MachineProgress::Away,
                ..
            } => "restarts with the release".to_owned(),
            Self::Report {
                progress: MachineProgress::Updated { away_ms, failed },
                ..
            } => {
                format!("runs the release: {away_ms} ms away, {failed} requests failed")
            }
            Self::Report {
                progress: MachineProgress::Failed { reason },
                ..
            } => format!("gives the release up: {reason}"),
        }
    }
}
