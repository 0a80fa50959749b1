//! Rolling updates of Ringfort itself. A *rollout* updates all machines to another release. It has
//! no coordinator: each machine reads the replicated [`Rollout`] and chooses its own next step
//! ([`Rollout::next_action`]).
//!
//! Invariants:
//! - Only one machine restarts at a time. A rollback does not wait for a machine that is down.
//! - No machine restarts before all machines have downloaded the release, except in a rollback.
//! - The first failure stops the rollout.
//!
//! During a rollout, the old and the new release apply the same [`UpdateCommand`]s from the Raft
//! log, and must reach the same state. So any change to the behaviour of
//! `State::apply_update_command` must be gated on a new version of the cluster's data formats (a
//! format level). [`Rollout::next_action`] only reads the state, so it may change in any release.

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

/// A failure reason that contains this phrase signals a crash loop. The phrase must not change,
/// because the old and the new release both search for it.
pub const CRASH_LOOP_PHRASE: &str = "crashed at every start";

/// The part of the Raft-replicated control state that tracks rolling updates.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Update {
    /// The newest release that a machine was ever updated to.
    pub newest_release: String,
    /// The latest rollout, even if it has ended.
    pub rollout: Option<Rollout>,
}

/// The update of all machines to one release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    pub release: String,
    /// The previous release, which a rollback returns to.
    pub previous_release: String,
    /// The signed file of `release`; `None` if that release was installed manually.
    pub file: Option<ReleaseFile>,
    /// The signed file of the previous release.
    pub previous_file: Option<ReleaseFile>,
    /// Whether this rollout is itself a rollback. A rollback cannot be rolled back.
    pub is_rollback: bool,
    /// When the rollout started, by the wall clock.
    pub started_at_ms: u64,
    pub stage: Stage,
    pub machine_progress: BTreeMap<NodeId, MachineProgress>,
}

/// The stage of a rollout. This type is stored, so variants are appended, never reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The rollout restarts no more machines until it is resumed.
    Paused,
    /// Machines restart one at a time.
    InProgress,
    /// The rollout can no longer be rolled back. Machines may now write data formats that the
    /// previous release cannot read.
    Finalized,
}

/// One machine's progress in a rollout. This type is stored, so variants are appended, never
/// reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachineProgress {
    /// The machine has the release and can run it.
    Ready,
    /// The machine is restarting, or runs the new release on probation. During probation the
    /// machine is monitored, and may still return to the previous release.
    Updating,
    Updated {
        /// How long the machine was unavailable during its restart.
        downtime_ms: u64,
        /// How many requests have failed on the machine since its restart.
        failed_requests: u64,
    },
    /// The update has failed on this machine. It runs the previous release, if it still has it.
    Failed { reason: String },
}

/// A command that starts, controls or reports on a rollout. This type is stored, so variants are
/// appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpdateCommand {
    /// Offers `release` to all machines, which starts a rollout.
    Offer {
        release: String,
        file: ReleaseFile,
        at_ms: u64,
        /// Whether the rollout starts paused.
        starts_paused: bool,
    },
    Pause,
    /// Resumes the rollout, and retries the update on the machines where it has failed.
    Resume,
    RollBack {
        at_ms: u64,
    },
    /// Finalizes the rollout, so that it can no longer be rolled back. All machines must be
    /// updated.
    Finalize,
    /// A machine's report of its own progress.
    Report {
        node: NodeId,
        /// The start time of the rollout, which identifies it. A report about any other rollout is
        /// refused.
        rollout_started_at_ms: u64,
        progress: MachineProgress,
    },
}

/// The local state of an update on one machine.
#[derive(Debug, Clone, Copy)]
pub struct LocalUpdateStatus<'a> {
    /// The release that this machine runs.
    pub running_release: &'a str,
    /// Whether the new release is on probation: this machine still monitors it, and may roll it
    /// back.
    pub on_probation: bool,
    /// Whether this machine has the rollout's release and can run it.
    pub has_release: bool,
    /// Why the new release has failed on this machine, if it has.
    pub failure_reason: Option<&'a str>,
    /// Whether this machine serves requests, and has all the data that it should have.
    pub is_healthy: bool,
    /// Whether all other machines are up and healthy.
    pub others_are_healthy: bool,
    /// Machines that have been unreachable for longer than a restart takes.
    pub down_nodes: &'a BTreeSet<NodeId>,
    /// Whether every other machine is either up or in `down_nodes`. A machine that is neither is
    /// assumed to be restarting.
    pub no_peer_is_restarting: bool,
    /// Whether this machine still has the previous release.
    pub has_previous_release: bool,
}

/// The next step of one machine in a rollout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RolloutAction {
    Wait,
    /// Download the rollout's release.
    Fetch,
    Report(MachineProgress),
    /// Restart with the rollout's release.
    Switch,
    /// Restart with the previous release, because the new release is in a crash loop on
    /// `crashed_node`.
    FallBack {
        crashed_node: NodeId,
    },
}

impl Update {
    /// The releases that machines may still switch to: the rollout's old and new release, until the
    /// rollout is finalized.
    pub fn possible_target_releases(&self) -> impl Iterator<Item = &str> {
        let unfinalized_rollout = self
            .rollout
            .iter()
            .filter(|rollout| rollout.stage != Stage::Finalized);
        unfinalized_rollout
            .flat_map(|rollout| [rollout.previous_release.as_str(), rollout.release.as_str()])
    }

    /// Whether `release` has *settled*: no rollback can return the machines to an older release.
    ///
    /// The state records only the latest rollout, so this returns false for any release other than
    /// that rollout's old and new one. A stale state may report a settled release as unsettled, but
    /// never the reverse.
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
    /// Returns the next step for `node`. The step depends only on the current state, so a machine
    /// can continue after a power loss at any point.
    pub fn next_action(
        &self,
        node: NodeId,
        members: &BTreeMap<NodeId, Member>,
        local: LocalUpdateStatus<'_>,
    ) -> RolloutAction {
        let runs_previous_release =
            self.stage != Stage::Finalized && local.running_release == self.previous_release;
        // Treat a release that is newer than the target as the target, because an operator may have
        // installed it manually. The exception is `previous_release`, which is newer than the
        // target during a rollback.
        let runs_target_release =
            !runs_previous_release && !release::is_newer(&self.release, local.running_release);

        // Machines roll back from a bad release one at a time, in the order of their ids. After its
        // restart, a machine announces which release it runs. Only then does the next machine take
        // its turn.
        let is_next_to_roll_back = || {
            let runs_bad_release = |(id, member): &(&NodeId, &Member)| {
                let is_down_or_failed = local.down_nodes.contains(id)
                    || matches!(
                        self.machine_progress.get(id),
                        Some(MachineProgress::Failed { .. })
                    );
                member.state != MemberState::Removed
                    && member.release == local.running_release
                    && !is_down_or_failed
            };
            let has_lowest_id = members
                .iter()
                .find(runs_bad_release)
                .is_some_and(|(id, _)| *id == node);
            has_lowest_id
                && local.is_healthy
                && local.no_peer_is_restarting
                && self.rollback_target(local.running_release).is_some()
        };

        match self.machine_progress.get(&node) {
            Some(MachineProgress::Failed { .. }) => RolloutAction::Wait,
            Some(MachineProgress::Updated { .. }) if runs_target_release => match self
                .find_crash_looping_node(members)
            {
                Some(_)
                    if !local.has_previous_release
                        && self.rollback_target(local.running_release).is_some() =>
                {
                    RolloutAction::Report(MachineProgress::Failed {
                        reason: format!("it does not have {} to go back to", self.previous_release),
                    })
                }
                Some(crashed_node) if local.others_are_healthy && is_next_to_roll_back() => {
                    RolloutAction::FallBack { crashed_node }
                }
                Some(_) | None => RolloutAction::Wait,
            },
            _ if runs_target_release && (local.on_probation || !local.is_healthy) => {
                RolloutAction::Wait
            }
            _ if runs_target_release => RolloutAction::Report(MachineProgress::Updated {
                downtime_ms: 0,
                failed_requests: 0,
            }),
            Some(MachineProgress::Updating) => match local.failure_reason {
                Some(reason) => RolloutAction::Report(MachineProgress::Failed {
                    reason: reason.to_owned(),
                }),
                None => RolloutAction::Switch,
            },
            Some(MachineProgress::Updated { .. } | MachineProgress::Ready)
                if let Some(reason) = local.failure_reason =>
            {
                RolloutAction::Report(MachineProgress::Failed {
                    reason: reason.to_owned(),
                })
            }
            // A rollback must not wait for machines that are down. This arm therefore bypasses
            // `next_machine`, which requires all machines to be ready.
            Some(MachineProgress::Ready)
                if local.has_release
                    && self.is_rollback
                    && self.stage == Stage::InProgress
                    && !local.down_nodes.is_empty() =>
            {
                if is_next_to_roll_back() {
                    RolloutAction::Switch
                } else {
                    RolloutAction::Wait
                }
            }
            Some(MachineProgress::Ready) if local.has_release => {
                let may_restart = self.next_machine(members) == Some(node)
                    && local.is_healthy
                    && local.others_are_healthy;
                if may_restart {
                    RolloutAction::Report(MachineProgress::Updating)
                } else {
                    RolloutAction::Wait
                }
            }
            _ if local.has_release => RolloutAction::Report(MachineProgress::Ready),
            // This machine may have joined with an older release after the rollout was finalized.
            // It cannot update itself, because the release was installed manually and there is no
            // file to download.
            _ if self.stage == Stage::Finalized && self.file.is_none() => RolloutAction::Wait,
            _ => RolloutAction::Fetch,
        }
    }

    /// The older release that a machine can still roll back to from `running_release`.
    pub fn rollback_target(&self, running_release: &str) -> Option<&str> {
        let (newer, older) = if self.is_rollback {
            (&self.previous_release, &self.release)
        } else {
            (&self.release, &self.previous_release)
        };
        (self.stage != Stage::Finalized && running_release == newer).then_some(older)
    }

    /// Returns a member that has reported a crash loop of the new release. That member has already
    /// returned to the previous release.
    fn find_crash_looping_node(&self, members: &BTreeMap<NodeId, Member>) -> Option<NodeId> {
        let is_member = |node| {
            members
                .get(node)
                .is_some_and(|member| member.state != MemberState::Removed)
        };
        let is_crash_loop = |progress: &MachineProgress| matches!(progress, MachineProgress::Failed { reason } if reason.contains(CRASH_LOOP_PHRASE));
        self.machine_progress
            .iter()
            .find(|(node, progress)| is_member(*node) && is_crash_loop(progress))
            .map(|(node, _)| *node)
    }

    /// Returns the next machine to restart: the one with the lowest id that is not updated yet.
    /// Returns `None` if the rollout is paused or complete, or if any machine is neither ready nor
    /// updated.
    pub fn next_machine(&self, members: &BTreeMap<NodeId, Member>) -> Option<NodeId> {
        let current_members = || non_removed_members(members).map(|(node, _)| node);
        let is_updated = |node: &NodeId| {
            matches!(
                self.machine_progress.get(node),
                Some(MachineProgress::Updated { .. })
            )
        };
        let is_ready = |node: &NodeId| {
            matches!(
                self.machine_progress.get(node),
                Some(MachineProgress::Ready)
            )
        };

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

        // Clear the progress of all machines, except one that is restarting. The others must still
        // wait for that restart to end.
        self.machine_progress
            .retain(|_, progress| *progress == MachineProgress::Updating);

        self.is_rollback = true;
        self.started_at_ms = at_ms;
        self.stage = Stage::InProgress;
    }

    /// Whether all members are updated. A complete rollout can still be rolled back until it is
    /// finalized.
    pub fn is_complete(&self, members: &BTreeMap<NodeId, Member>) -> bool {
        non_removed_members(members).all(|(node, _)| {
            matches!(
                self.machine_progress.get(&node),
                Some(MachineProgress::Updated { .. })
            )
        })
    }
}

impl State {
    /// The oldest release that any machine runs or may roll back to. Machines must write only the
    /// data formats of the returned release, so that all machines can read the data even after a
    /// rollback.
    pub fn oldest_possible_release(&self) -> &str {
        let releases = self
            .current_members()
            .map(|(_, member)| member.release.as_str())
            .chain(self.upgrade.possible_target_releases());
        releases
            .min_by(|one, other| release::compare(one, other))
            .unwrap_or_default()
    }

    pub(super) fn apply_update_command(
        &mut self,
        command: UpdateCommand,
    ) -> Result<Applied, Refused> {
        let refuse = |reason: &str| Err(Refused::UpgradeConflict(reason.to_owned()));
        if let UpdateCommand::Offer {
            release,
            file,
            at_ms,
            starts_paused,
        } = command
        {
            return self.start_rollout(release, file, at_ms, starts_paused);
        }

        let Some(rollout) = &mut self.upgrade.rollout else {
            return refuse("there is no update");
        };
        let is_complete = rollout.is_complete(&self.members);
        let is_finalized = rollout.stage == Stage::Finalized;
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
            UpdateCommand::Pause if is_finalized => return refuse("the update is finished"),
            UpdateCommand::Pause => rollout.stage = Stage::Paused,
            UpdateCommand::Resume => {
                if !is_finalized {
                    rollout.stage = Stage::InProgress;
                }
                rollout
                    .machine_progress
                    .retain(|_, progress| !matches!(progress, MachineProgress::Failed { .. }));
            }
            // A repeated request for a rollback changes nothing.
            UpdateCommand::RollBack { .. } if rollout.is_rollback && !is_finalized => {
                return Ok(Applied::Unchanged);
            }
            UpdateCommand::RollBack { .. } if is_finalized => {
                return refuse("the update is finished: there is no way back any more");
            }
            UpdateCommand::RollBack { at_ms } => rollout.begin_rollback(at_ms),
            UpdateCommand::Finalize if is_finalized => return Ok(Applied::Unchanged),
            UpdateCommand::Finalize if !is_complete => {
                return refuse("not all machines are updated yet");
            }
            UpdateCommand::Finalize => rollout.stage = Stage::Finalized,
            UpdateCommand::Report {
                node,
                rollout_started_at_ms,
                progress,
            } => {
                if rollout_started_at_ms != rollout.started_at_ms
                    || progress == MachineProgress::Updating
                        && rollout.next_machine(&self.members) != Some(node)
                {
                    return refuse("the update has gone on meanwhile");
                }

                let is_updated = matches!(progress, MachineProgress::Updated { .. });
                rollout.machine_progress.insert(node, progress);
                if is_updated && release::is_newer(&rollout.release, &self.upgrade.newest_release) {
                    self.upgrade.newest_release.clone_from(&rollout.release);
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
        started_at_ms: u64,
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
            .upgrade
            .rollout
            .as_ref()
            .filter(|last_rollout| last_rollout.release == previous_release)
            .and_then(|last_rollout| last_rollout.file);
        let file = Some(file);
        let machine_progress = BTreeMap::new();
        let rollout = Rollout {
            release,
            previous_release,
            file,
            previous_file,
            is_rollback: false,
            started_at_ms,
            stage,
            machine_progress,
        };
        self.upgrade.rollout = Some(rollout);
        Ok(Applied::Created)
    }

    /// Checks that a rollout of `release` may start, and returns the release that it would replace.
    /// Returns `None` if the same rollout is already in progress.
    pub fn check_offer(&self, release: &str, file: ReleaseFile) -> Result<Option<String>, Refused> {
        migrate::check_release_offer(self, release)?;

        let last_rollout = self.upgrade.rollout.as_ref();
        if let Some(last_rollout) = last_rollout.filter(|last_rollout| {
            last_rollout.stage != Stage::Finalized && !last_rollout.is_complete(&self.members)
        }) {
            // Accept a repeated offer, so that an admin can supply the file again if its only copy
            // was lost before another machine downloaded it.
            if last_rollout.release == release && last_rollout.file == Some(file) {
                return Ok(None);
            }
            let incomplete_release = &last_rollout.release;
            return Err(Refused::UpgradeConflict(format!(
                "the update to {incomplete_release} is not complete; go on with it or roll it back"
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
            return Err(Refused::UpgradeConflict(format!(
                "{release} is no update: release {previous_release} runs here"
            )));
        }
        Ok(Some(previous_release))
    }
}

impl UpdateCommand {
    /// Returns the audit log text. It follows the author's name, as in "alice pauses the update".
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
            Self::Finalize => "finishes the update".to_owned(),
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
