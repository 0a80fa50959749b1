//! A rollout updates all machines to another release. It has no leader: each machine reads this
//! state and takes its own next step ([`Rollout::next_action`]). So the rollout continues whichever
//! machine dies.
//!
//! Invariants:
//! - Only one machine is away at a time. A rollback does not wait for one that is down.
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

/// Marks the reason of a failed update. Two releases apply the same control log, so both must look
/// for this phrase.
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
    pub before: String,
    /// The signed file; `None` for a release that was installed by hand.
    pub file: Option<ReleaseFile>,
    /// The signed file of the previous release.
    pub file_before: Option<ReleaseFile>,
    /// This rollout is itself a rollback, which cannot be rolled back.
    pub is_back: bool,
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
    Going,
    /// Rollback is no longer possible, so formats that only this release reads may be written.
    Finished,
}

/// Stored: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachineProgress {
    /// The machine has the release and can run it.
    Ready,
    /// The machine is restarting, or is on probation.
    Away,
    Updated {
        /// How long the machine did not respond.
        away_ms: u64,
        /// How many requests it has failed since its restart.
        failed: u64,
    },
    /// The machine runs the previous release.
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
    /// A machine's report on itself.
    Report {
        node: NodeId,
        /// The `begun_ms` of the rollout that is meant, which may have been replaced.
        of_ms: u64,
        progress: MachineProgress,
    },
}

/// The local state of an update on one machine.
#[derive(Debug, Clone, Copy)]
pub struct Local<'a> {
    pub running: &'a str,
    /// The new release is still being watched, and may be rolled back.
    pub on_probation: bool,
    /// The machine has the release and can run it.
    pub has_release: bool,
    /// Why this machine gave up the release.
    pub refused: Option<&'a str>,
    /// The machine serves, and has all the data that it should have.
    pub is_well: bool,
    /// All other machines are up and healthy.
    pub others_are_well: bool,
    /// Machines that have been away for longer than a restart takes.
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
    /// Restart with the release.
    Switch,
    /// Restart with the previous release, because the new one crashed at every start on that
    /// machine.
    FallBack {
        with: NodeId,
    },
}

impl Update {
    /// The releases that machines may yet switch to.
    pub fn open_releases(&self) -> impl Iterator<Item = &str> {
        let open = self
            .rollout
            .iter()
            .filter(|rollout| rollout.stage != Stage::Finished);
        open.flat_map(|rollout| [rollout.before.as_str(), rollout.release.as_str()])
    }

    /// Whether no machine will go back from this release any more. An outdated state never claims
    /// that wrongly, because it requires the rollout to name the release.
    pub fn has_settled(&self, release: &str) -> bool {
        self.rollout.as_ref().is_some_and(|rollout| {
            let rollback_target = if rollout.is_back {
                &rollout.release
            } else {
                &rollout.before
            };
            release == rollback_target
                || (release == rollout.release && rollout.stage == Stage::Finished)
        })
    }
}

impl Rollout {
    /// Decides from the current state alone, so a machine that lost power at any step can continue.
    pub fn next_action(
        &self,
        node: NodeId,
        members: &BTreeMap<NodeId, Member>,
        local: Local<'_>,
    ) -> Action {
        let goes_back = self.stage != Stage::Finished && local.running == self.before;
        // An operator may have installed a newer release by hand.
        let is_done = !goes_back && !release::is_newer(&self.release, local.running);

        // Machines leave a bad release in the order of their ids. Each announces its release when
        // it is back.
        let leaves_next = || {
            let runs_bad_release = |(id, member): &(&NodeId, &Member)| {
                let is_out = local.down.contains(id)
                    || matches!(self.machines.get(id), Some(MachineProgress::Failed { .. }));
                member.state != MemberState::Removed && member.release == local.running && !is_out
            };
            let is_first = members
                .iter()
                .find(runs_bad_release)
                .is_some_and(|(id, _)| *id == node);
            is_first
                && local.is_well
                && local.nobody_restarts
                && self.previous(local.running).is_some()
        };

        match self.machines.get(&node) {
            Some(MachineProgress::Failed { .. }) => Action::Wait,
            Some(MachineProgress::Updated { .. }) if is_done => match self.crash_loop(members) {
                Some(_) if !local.has_previous && self.previous(local.running).is_some() => {
                    Action::Report(MachineProgress::Failed {
                        reason: format!("it does not have {} to go back to", self.before),
                    })
                }
                Some(with) if local.others_are_well && leaves_next() => Action::FallBack { with },
                Some(_) | None => Action::Wait,
            },
            _ if is_done && (local.on_probation || !local.is_well) => Action::Wait,
            _ if is_done => Action::Report(MachineProgress::Updated {
                away_ms: 0,
                failed: 0,
            }),
            Some(MachineProgress::Away) => match local.refused {
                Some(reason) => Action::Report(MachineProgress::Failed {
                    reason: reason.to_owned(),
                }),
                None => Action::Switch,
            },
            Some(MachineProgress::Updated { .. } | MachineProgress::Ready)
                if let Some(reason) = local.refused =>
            {
                Action::Report(MachineProgress::Failed {
                    reason: reason.to_owned(),
                })
            }
            // In a rollback, `next_machine` would wait until the machines that are down are ready.
            Some(MachineProgress::Ready)
                if local.has_release
                    && self.is_back
                    && self.stage == Stage::Going
                    && !local.down.is_empty() =>
            {
                if leaves_next() {
                    Action::Switch
                } else {
                    Action::Wait
                }
            }
            Some(MachineProgress::Ready) if local.has_release => {
                let may_restart = self.next_machine(members) == Some(node)
                    && local.is_well
                    && local.others_are_well;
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

    /// The release that a machine which runs `running` may go back to.
    pub fn previous(&self, running: &str) -> Option<&str> {
        let (newer, older) = if self.is_back {
            (&self.before, &self.release)
        } else {
            (&self.release, &self.before)
        };
        (self.stage != Stage::Finished && running == newer).then_some(older)
    }

    /// A machine on which the release crashed repeatedly after its test, and which runs the
    /// previous release again.
    fn crash_loop(&self, members: &BTreeMap<NodeId, Member>) -> Option<NodeId> {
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

    /// The first machine that is not updated, once all are ready or updated.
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
        std::mem::swap(&mut self.release, &mut self.before);
        std::mem::swap(&mut self.file, &mut self.file_before);

        // A machine that is restarting must come back first.
        self.machines
            .retain(|_, progress| *progress == MachineProgress::Away);

        self.is_back = true;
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
    /// The release whose formats may be written, because all machines read them even after a
    /// rollback.
    pub fn agreed_release(&self) -> &str {
        let all = self
            .current_members()
            .map(|(_, member)| member.release.as_str())
            .chain(self.update.open_releases());
        all.min_by(|one, other| release::compare(one, other))
            .unwrap_or_default()
    }

    pub(super) fn update(&mut self, command: UpdateCommand) -> Result<Applied, Refused> {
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
        let gives_up = matches!(
            command,
            UpdateCommand::RollBack { .. }
                | UpdateCommand::Report {
                    progress: MachineProgress::Failed { .. },
                    ..
                }
        );
        let failed_release = (gives_up && !rollout.is_back).then(|| rollout.release.clone());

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
            UpdateCommand::RollBack { .. } if rollout.is_back && !is_finished => {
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
                of_ms,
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
                if rollout.is_back && rollout.is_complete(&self.members) {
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
            .filter(|last| last.release == before)
            .and_then(|last| last.file);
        let file = Some(file);
        let machines = BTreeMap::new();
        let rollout = Rollout {
            release,
            before,
            file,
            file_before,
            is_back: false,
            begun_ms: at_ms,
            stage,
            machines,
        };
        self.update.rollout = Some(rollout);
        Ok(Applied::Made)
    }

    /// The release that this update would start from. `None` if it is already under way.
    pub fn check_offer(&self, release: &str, file: ReleaseFile) -> Result<Option<String>, Refused> {
        migrate::check_offer(self, release)?;

        let last = self.update.rollout.as_ref();
        if let Some(last) =
            last.filter(|last| last.stage != Stage::Finished && !last.is_complete(&self.members))
        {
            // A machine may have lost the file before another one had it.
            if last.release == release && last.file == Some(file) {
                return Ok(None);
            }
            let under_way = &last.release;
            return Err(Refused::Update(format!(
                "the update to {under_way} is not complete; go on with it or roll it back"
            )));
        }

        let running = self.current_members().map(|(_, it)| it.release.as_str());
        let before = running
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
    /// The audit text: the rest of a sentence that begins with the author.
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
