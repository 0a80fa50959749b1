//! A rollout updates all machines to another release. It has no coordinator: each machine reads
//! this state and takes its own next step ([`Rollout::next_action`]). So the rollout does not
//! depend on any single machine to drive it.
//!
//! Invariants:
//! - Only one machine restarts at a time. A rollback does not wait for a machine that is down.
//! - No machine restarts before all have the release.
//! - The first failure stops the rollout.
//!
//! The old and the new release apply the same log of [`UpdateCommand`]s, and must reach the same
//! state. So the behaviour of `State::apply_to_update` may change only together with the cluster's
//! format level. [`Rollout::next_action`] may change in any release.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::applied::Applied;
use crate::control::State;
use crate::control::members::{Member, MemberState, non_removed_members};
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
/// and the new release both search the same failure reports for it.
pub const CRASH_LOOP_PHRASE: &str = "crashed at every start";

/// The part of the control state that tracks rolling updates.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Update {
    /// The newest release that a machine was ever updated to.
    pub newest_release: String,
    /// The latest rollout, which may be finished.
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
    /// Whether this rollout is itself a rollback. A rollback cannot be rolled back.
    pub is_rollback: bool,
    /// When the rollout began, by the wall clock.
    pub begun_ms: u64,
    pub stage: Stage,
    pub machines: BTreeMap<NodeId, MachineProgress>,
}

/// The stage of a rollout. This type is stored, so variants are appended, never reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// No further machine restarts.
    Paused,
    /// Machines restart one at a time.
    InProgress,
    /// Rollback is no longer possible, so formats that only this release reads may be written.
    Finalized,
}

/// One machine's progress in a rollout. This type is stored, so variants are appended, never
/// reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachineProgress {
    /// The machine has the release and can run it.
    Ready,
    /// The machine is restarting, or runs the new release on probation (it may still be rolled
    /// back).
    Updating,
    Updated {
        /// How long the machine was unavailable during its restart.
        downtime_ms: u64,
        /// How many requests have failed on the machine since its restart.
        failed_requests: u64,
    },
    /// The update has failed on this machine, which runs the previous release.
    Failed { reason: String },
}

/// A command that starts, controls or reports on a rollout. This type is stored, so variants are
/// appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpdateCommand {
    /// Starts a rollout of `release`.
    Offer {
        release: String,
        file: ReleaseFile,
        at_ms: u64,
        /// Whether the rollout starts paused.
        starts_paused: bool,
    },
    Pause,
    /// Continues, and retries the machines that failed.
    Resume,
    RollBack {
        at_ms: u64,
    },
    /// Finalizes a rollout in which all machines are updated, so that it can no longer be rolled
    /// back.
    Finish,
    /// A machine's report of its own progress.
    Report {
        node: NodeId,
        /// The `begun_ms` of the rollout that this report is about. A report about an earlier
        /// rollout is refused.
        rollout_begun_ms: u64,
        progress: MachineProgress,
    },
}

/// The local state of an update on one machine.
#[derive(Debug, Clone, Copy)]
pub struct LocalUpdateStatus<'a> {
    /// The release that this machine runs.
    pub running_release: &'a str,
    /// Whether the new release is still being monitored on this machine, and may be rolled back.
    pub on_probation: bool,
    /// The machine has the release and can run it.
    pub has_release: bool,
    /// Why the new release has failed on this machine, if it has.
    pub failure_reason: Option<&'a str>,
    /// The machine serves requests, and has all the data that it should have.
    pub is_healthy: bool,
    /// All other machines are up and healthy.
    pub others_are_healthy: bool,
    /// Machines that have been unreachable for longer than a restart takes.
    pub down_nodes: &'a BTreeSet<NodeId>,
    /// Every other machine is either up, or has been unreachable for longer than a restart takes.
    pub no_peer_is_restarting: bool,
    /// The machine still has the previous release.
    pub has_previous_release: bool,
}

/// The next step of one machine in a rollout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Wait,
    /// Download the rollout's release.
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
    pub fn possible_target_releases(&self) -> impl Iterator<Item = &str> {
        let unfinished_rollout = self
            .rollout
            .iter()
            .filter(|rollout| rollout.stage != Stage::Finalized);
        unfinished_rollout
            .flat_map(|rollout| [rollout.previous_release.as_str(), rollout.release.as_str()])
    }

    /// Whether `release` can no longer be rolled back. A stale state can give a false negative but
    /// never a false positive, because the result is true only if the recorded rollout is from or
    /// to `release`.
    pub fn has_settled(&self, release: &str) -> bool {
        self.rollout.as_ref().is_some_and(|rollout| {
            let rollback_target = if rollout.is_rollback {
                &rollout.release
            } else {
                &rollout.previous_release
            };
            release == rollback_target
                || (release == rollout.release && rollout.stage == Stage::Finalized)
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
            self.stage != Stage::Finalized && local.running_release == self.previous_release;
        // A newer release than the rollout's also counts as done, because an operator may have
        // installed it by hand.
        let is_done =
            !runs_previous_release && !release::is_newer(&self.release, local.running_release);

        // Machines roll back from a bad release one at a time, in the order of their ids. Each
        // machine announces its release after its restart, which lets the next one start.
        let is_next_to_roll_back = || {
            let runs_bad_release = |(id, member): &(&NodeId, &Member)| {
                let is_down_or_failed = local.down_nodes.contains(id)
                    || matches!(self.machines.get(id), Some(MachineProgress::Failed { .. }));
                member.state != MemberState::Removed
                    && member.release == local.running_release
                    && !is_down_or_failed
            };
            let is_first = members
                .iter()
                .find(runs_bad_release)
                .is_some_and(|(id, _)| *id == node);
            is_first
                && local.is_healthy
                && local.no_peer_is_restarting
                && self.rollback_target(local.running_release).is_some()
        };

        match self.machines.get(&node) {
            Some(MachineProgress::Failed { .. }) => Action::Wait,
            Some(MachineProgress::Updated { .. }) if is_done => match self
                .find_crash_looping_node(members)
            {
                Some(_)
                    if !local.has_previous_release
                        && self.rollback_target(local.running_release).is_some() =>
                {
                    Action::Report(MachineProgress::Failed {
                        reason: format!("it does not have {} to go back to", self.previous_release),
                    })
                }
                Some(crashed_node) if local.others_are_healthy && is_next_to_roll_back() => {
                    Action::FallBack { crashed_node }
                }
                Some(_) | None => Action::Wait,
            },
            _ if is_done && (local.on_probation || !local.is_healthy) => Action::Wait,
            _ if is_done => Action::Report(MachineProgress::Updated {
                downtime_ms: 0,
                failed_requests: 0,
            }),
            Some(MachineProgress::Updating) => match local.failure_reason {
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
            // A rollback must not wait for machines that are down. So bypass `next_machine`, which
            // requires all machines to be ready.
            Some(MachineProgress::Ready)
                if local.has_release
                    && self.is_rollback
                    && self.stage == Stage::InProgress
                    && !local.down_nodes.is_empty() =>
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
                    Action::Report(MachineProgress::Updating)
                } else {
                    Action::Wait
                }
            }
            _ if local.has_release => Action::Report(MachineProgress::Ready),
            // This machine may have joined with an older release after the rollout finished. The
            // rollout has no file to fetch, so the machine does nothing.
            _ if self.stage == Stage::Finalized && self.file.is_none() => Action::Wait,
            _ => Action::Fetch,
        }
    }

    /// The older release that a machine can still roll back to, given that it runs the release
    /// `running`.
    pub fn rollback_target(&self, running: &str) -> Option<&str> {
        let (newer, older) = if self.is_rollback {
            (&self.previous_release, &self.release)
        } else {
            (&self.release, &self.previous_release)
        };
        (self.stage != Stage::Finalized && running == newer).then_some(older)
    }

    /// Returns a machine that has gone back to the previous release because the new release crashed
    /// at every start.
    fn find_crash_looping_node(&self, members: &BTreeMap<NodeId, Member>) -> Option<NodeId> {
        let is_member = |node| {
            members
                .get(node)
                .is_some_and(|member| member.state != MemberState::Removed)
        };
        let is_crash_loop = |progress: &MachineProgress| matches!(progress, MachineProgress::Failed { reason } if reason.contains(CRASH_LOOP_PHRASE));
        self.machines
            .iter()
            .find(|(node, progress)| is_member(*node) && is_crash_loop(progress))
            .map(|(node, _)| *node)
    }

    /// Returns the next machine to restart: the first that is not updated. `None` while the rollout
    /// is paused, or while any machine is neither ready nor updated.
    pub fn next_machine(&self, members: &BTreeMap<NodeId, Member>) -> Option<NodeId> {
        let current_members = || non_removed_members(members).map(|(node, _)| node);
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

        // Keep the entry of a machine that is restarting, so that the other machines wait for it.
        self.machines
            .retain(|_, progress| *progress == MachineProgress::Updating);

        self.is_rollback = true;
        self.begun_ms = at_ms;
        self.stage = Stage::InProgress;
    }

    /// Whether all members are updated. A complete rollout can still be rolled back until it is
    /// finalized.
    pub fn is_complete(&self, members: &BTreeMap<NodeId, Member>) -> bool {
        non_removed_members(members).all(|(node, _)| {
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
    pub fn oldest_possible_release(&self) -> &str {
        let releases = self
            .current_members()
            .map(|(_, member)| member.release.as_str())
            .chain(self.update.possible_target_releases());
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
            starts_paused,
        } = command
        {
            return self.start_rollout(release, file, at_ms, starts_paused);
        }

        let Some(rollout) = &mut self.update.rollout else {
            return refuse("there is no update");
        };
        let is_complete = rollout.is_complete(&self.members);
        let is_finished = rollout.stage == Stage::Finalized;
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
                    rollout.stage = Stage::InProgress;
                }
                rollout
                    .machines
                    .retain(|_, progress| !matches!(progress, MachineProgress::Failed { .. }));
            }
            // A repeated request for a rollback changes nothing.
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
            UpdateCommand::Finish => rollout.stage = Stage::Finalized,
            UpdateCommand::Report {
                node,
                rollout_begun_ms,
                progress,
            } => {
                if rollout_begun_ms != rollout.begun_ms
                    || progress == MachineProgress::Updating
                        && rollout.next_machine(&self.members) != Some(node)
                {
                    return refuse("the update has gone on meanwhile");
                }

                let is_updated = matches!(progress, MachineProgress::Updated { .. });
                rollout.machines.insert(node, progress);
                if is_updated && release::is_newer(&rollout.release, &self.update.newest_release) {
                    self.update.newest_release.clone_from(&rollout.release);
                }
                if rollout.is_rollback && rollout.is_complete(&self.members) {
                    rollout.stage = Stage::Finalized;
                }
            }
            UpdateCommand::Offer { .. } => {}
        }

        if let Some(release) = failed_release {
            self.record_rollback(OfferKind::Release, release);
        }
        Ok(Applied::Changed)
    }

    fn start_rollout(
        &mut self,
        release: String,
        file: ReleaseFile,
        at_ms: u64,
        starts_paused: bool,
    ) -> Result<Applied, Refused> {
        let Some(previous_release) = self.check_offer(&release, file)? else {
            return Ok(Applied::Unchanged);
        };

        let stage = if starts_paused {
            Stage::Paused
        } else {
            Stage::InProgress
        };
        let previous_file = self
            .update
            .rollout
            .as_ref()
            .filter(|last_rollout| last_rollout.release == previous_release)
            .and_then(|last_rollout| last_rollout.file);
        let file = Some(file);
        let machines = BTreeMap::new();
        let rollout = Rollout {
            release,
            previous_release,
            file,
            previous_file,
            is_rollback: false,
            begun_ms: at_ms,
            stage,
            machines,
        };
        self.update.rollout = Some(rollout);
        Ok(Applied::Created)
    }

    /// Validates an offer of `release`, and returns the release that the update would start from.
    /// `None` if the same update is already under way.
    pub fn check_offer(&self, release: &str, file: ReleaseFile) -> Result<Option<String>, Refused> {
        migrate::check_release_offer(self, release)?;

        let last_rollout = self.update.rollout.as_ref();
        if let Some(last_rollout) = last_rollout.filter(|last_rollout| {
            last_rollout.stage != Stage::Finalized && !last_rollout.is_complete(&self.members)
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
        let previous_release = running_releases
            .max_by(|one, other| release::compare(one, other))
            .unwrap_or_default()
            .to_owned();
        if !release::is_newer(release, &previous_release) {
            return Err(Refused::Update(format!(
                "{release} is no update: release {previous_release} runs here"
            )));
        }
        Ok(Some(previous_release))
    }
}

impl UpdateCommand {
    /// Returns the audit text, a phrase that follows the author's name, such as "pauses the
    /// update".
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Offer {
                release,
                starts_paused: true,
                ..
            } => format!("offers release {release}"),
            Self::Offer {
                release,
                starts_paused: false,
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
                progress: MachineProgress::Updating,
                ..
            } => "restarts with the release".to_owned(),
            Self::Report {
                progress:
                    MachineProgress::Updated {
                        downtime_ms,
                        failed_requests,
                    },
                ..
            } => {
                format!(
                    "runs the release: {downtime_ms} ms away, {failed_requests} requests failed"
                )
            }
            Self::Report {
                progress: MachineProgress::Failed { reason },
                ..
            } => format!("gives the release up: {reason}"),
        }
    }
}
