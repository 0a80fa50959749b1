//! Performs this machine's part of an update: copies the release from another machine, runs the
//! release's preflight check, restarts with the release while no other machine is restarting, and
//! reports the result. `proto::control::update` decides each step.
//!
//! Each release is stored in its own directory, called a slot. The launcher is the parent process
//! that chooses and starts a release. A new release first runs on probation: if it fails during
//! that period, the launcher starts the previous release again. After an update, a rollback stays
//! possible until the update is finished, which ends the "rollback window".

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::process;

use crate::update::program::launcher_release;
use crate::update::{Updates, io_error, size_and_digest, slot_digest};
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::release;
use ringfort_base::time::{self, WallTime};
use ringfort_proto::cluster::clock::ExpiryTime;
use ringfort_proto::control::Command;
use ringfort_proto::control::members::MemberState;
use ringfort_proto::control::update::{
    Action, LocalUpdateStatus, MachineProgress, Rollout, Stage, UpdateCommand,
};
use ringfort_proto::diagnostics::dates;
use ringfort_proto::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};
use ringfort_proto::level::Level;
use ringfort_proto::release_file::ReleaseFile;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::queries::DIAGNOSIS_TIMEOUT;
use ringfort_runtime::cluster::status::are_all_partitions_synced;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::program::WORKER_OF_VAR;
use ringfort_runtime::telemetry::Operation;
use ringfort_runtime::worker::{Wake, Worker};
use ringfort_runtime::{procfs, worker};
use ringfort_store::slots;
use ringfort_store::slots::{Slots, Trial};

/// How many bytes of a release file one request copies from another machine.
const RELEASE_PIECE_BYTES: u64 = 1024 * 1024;
/// A rollback proceeds without a machine that has been missing for this long.
const DOWN_AFTER: Duration = Duration::from_secs(15);
/// Used instead of [`DOWN_AFTER`] for a machine that may be restarting for the rollout. It is the
/// longest time that a restart may take.
const RESTART_MAX: Duration = Duration::from_secs(180);
/// How long a rollback stays possible if nobody finishes the update.
const ROLLBACK_WINDOW: Duration = Duration::from_secs(7 * 24 * 3600);

/// If this environment variable is set, the program does not start a node. It only checks that it
/// can read the files and the configuration of the node that is running (the preflight check).
pub const PREFLIGHT_VAR: &str = "RINGFORT_REHEARSAL";
/// This environment variable holds the version of the launcher that started the program in a slot.
pub const LAUNCHER_RELEASE_VAR: &str = "RINGFORT_INSTALLED";

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The check interval while no rollout is in progress. It can be long, because the only timed event
/// then is the end of the rollback window.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);
/// How long the new program may take to read the configuration and the Raft log.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(60);
/// Limit on the error message of a failed preflight.
const REASON_BYTES_MAX: usize = 500;

/// Returns a lower bound on the time since an update began. It must not overestimate, for example
/// after a clock jump, because closing the rollback window cannot be undone. If `begun_ms` came
/// from a wrong clock, returns `uptime`: the update restarted this process, so it is at least that
/// old.
fn update_age(begun_ms: u64, trusted_time: ExpiryTime, now_ms: u64, uptime: Duration) -> Duration {
    if dates::is_too_early(begun_ms) || dates::is_future(begun_ms, now_ms) {
        return uptime;
    }
    Duration::from_millis(trusted_time.now_ms_for(begun_ms).saturating_sub(begun_ms))
}

/// The result of copying a release from one machine.
enum CopyResult {
    Complete,
    /// The machine does not have the file, or has a different build of the release.
    Missing,
    NoResponse,
}

/// The time at which each missing peer was first found unreachable.
#[derive(Default)]
struct MissingPeers(BTreeMap<NodeId, Instant>);

impl MissingPeers {
    /// Records the missing nodes, and returns those that count as down.
    fn update_and_list_down(
        &mut self,
        missing: &BTreeSet<NodeId>,
        rollout: &Rollout,
    ) -> BTreeSet<NodeId> {
        self.0.retain(|node, _| missing.contains(node));
        let is_down = |node: &NodeId| {
            let may_restart = matches!(
                rollout.machines.get(node),
                Some(MachineProgress::Ready | MachineProgress::Updating)
            );
            self.0.entry(*node).or_insert_with(time::mono).elapsed()
                >= if may_restart { RESTART_MAX } else { DOWN_AFTER }
        };
        missing.iter().copied().filter(is_down).collect()
    }
}

/// The previous release that this machine could fall back to, if it is available locally.
fn local_previous_release(rollout: &Rollout, data_dir: &Path, launcher: &str) -> Option<String> {
    let is_in_a_slot = |name: &str| {
        release::is_newer(name, launcher) && slots::program_path(data_dir, name).exists()
    };
    rollout
        .rollback_target(release::own())
        .filter(|name| *name == launcher || is_in_a_slot(name))
        .map(str::to_owned)
}

impl Updates {
    /// Gathers this machine's state and takes the rollout's next action. Returns how long to wait
    /// before the next check. `downtime_ms` is how long the machine was down during its last
    /// restart.
    async fn advance_rollout(
        &self,
        downtime_ms: u64,
        missing: &mut MissingPeers,
    ) -> Result<Duration, NodeError> {
        let state = self.control.state();
        let own_id = self.cluster.identity.node;
        let Some(rollout) = &state.update.rollout else {
            return Ok(IDLE_INTERVAL);
        };

        let data_dir = self.disk.dir().to_owned();
        let (current_rollout, digests) = (rollout.clone(), self.slot_digest.clone());
        let read_slots = move || {
            let launcher = launcher_release(&data_dir);
            let has_release = digests
                .has_release(&data_dir, &current_rollout)
                .map_err(io_error)?
                || current_rollout.release == launcher;
            Ok::<_, NodeError>((
                Slots::read(&data_dir),
                has_release,
                local_previous_release(&current_rollout, &data_dir, &launcher),
            ))
        };
        let (slots, has_release, previous) =
            worker::block("reading which release runs", read_slots).await?;

        let has_previous_release = previous.is_some();
        // Do not write during a probation, because the launcher writes the same file when the
        // probation ends.
        if slots.previous != previous && slots.trial.is_none() {
            self.update_slots(|slots| slots.previous = previous).await?;
        }

        let reachable_nodes = self.cluster.reachable_nodes();
        let members = state
            .members
            .keys()
            .copied()
            .filter(|node| state.member(*node).is_some());
        let unreachable_nodes: BTreeSet<_> = members
            .filter(|node| !reachable_nodes.contains(node))
            .collect();
        let down = missing.update_and_list_down(&unreachable_nodes, rollout);

        let refused = slots
            .refused
            .as_ref()
            .filter(|refused| refused.release == rollout.release);
        let local_status = LocalUpdateStatus {
            running_release: release::own(),
            on_probation: slots.trial.is_some(),
            has_release,
            failure_reason: refused.map(|refused| refused.reason.as_str()),
            is_healthy: self.cluster.is_serving()
                && self.cluster.has_seen_majority()
                && self.cluster.needed_unreachable_nodes().is_empty(),
            others_are_healthy: unreachable_nodes.is_empty() && are_all_partitions_synced(&state),
            down_nodes: &down,
            no_peer_is_restarting: unreachable_nodes == down,
            has_previous_release,
        };

        self.perform_action(
            rollout.next_action(own_id, &state.members, local_status),
            rollout,
            downtime_ms,
        )
        .await
    }

    /// Performs `action`, and returns how long to wait before the next check.
    async fn perform_action(
        &self,
        action: Action,
        rollout: &Rollout,
        downtime_ms: u64,
    ) -> Result<Duration, NodeError> {
        let state = self.control.state();
        let own_id = self.cluster.identity.node;

        match action {
            Action::Wait if rollout.is_complete(&state.members) => {
                self.remove_unused_releases().await;
                self.finish_if_window_expired(rollout).await?;
                return Ok(IDLE_INTERVAL);
            }
            Action::Wait => return Ok(CHECK_INTERVAL),
            Action::Fetch if !self.fetch_from_peers(rollout).await? => return Ok(CHECK_INTERVAL),
            Action::Fetch => {}
            Action::Report(MachineProgress::Ready) => {
                self.update_slots(|slots| slots.refused = None).await?;
                // Starting an update ends the rollback window of the previous update. The running
                // release can therefore now replace the launcher with its own version. Do that
                // before the preflight check, because the new release may refuse an older launcher.
                let launcher = if state.update.has_settled(release::own()) {
                    self.program.take_over_launcher().await?
                } else {
                    let data_dir = self.disk.dir().to_owned();
                    worker::block("reading which release runs", move || {
                        Ok(launcher_release(&data_dir))
                    })
                    .await?
                };

                let release = &rollout.release;
                let progress = match self.preflight(release, &launcher).await {
                    Ok(()) => MachineProgress::Ready,
                    Err(error) => MachineProgress::Failed {
                        reason: format!("release {release} does not run on this machine: {error}"),
                    },
                };
                self.report_progress(rollout, progress).await?;
            }
            Action::Report(MachineProgress::Updated { .. }) => {
                // Count the 5xx responses (the last status class). Leave out `Operation::Other`,
                // which includes the 503s that `/readyz` returns during every probation.
                let mut counts = Vec::from(self.telemetry.counts());
                counts.remove(Operation::Other as usize);
                let failed_requests = counts
                    .iter()
                    .filter_map(|counts| counts.status_classes.last())
                    .sum();

                let was_restarting =
                    rollout.machines.get(&own_id) == Some(&MachineProgress::Updating);
                let progress = MachineProgress::Updated {
                    downtime_ms: if was_restarting { downtime_ms } else { 0 },
                    failed_requests: if was_restarting { failed_requests } else { 0 },
                };
                self.report_progress(rollout, progress).await?;
            }
            Action::Report(progress) => self.report_progress(rollout, progress).await?,
            Action::Switch => {
                let memory = procfs::memory_usage(std::process::id(), None)
                    .resident
                    .unwrap_or_default();
                let trial = Trial {
                    release: rollout.release.clone(),
                    starts: 0,
                    memory,
                };
                self.update_slots(|slots| {
                    (slots.trial, slots.refused, slots.stopped_ms) =
                        (Some(trial), None, WallTime::now().as_millis())
                })
                .await?;

                tracing::info!(
                    release = rollout.release,
                    "this machine restarts with another release"
                );
                self.restart_requested.send_replace(true);
                self.stopping.wait_until_begun().await;
            }
            Action::FallBack { crashed_node } => {
                let name = state
                    .member(crashed_node)
                    .map_or("another machine", |member| &member.name);
                let data_dir = self.disk.dir().to_owned();
                let reason = format!("it followed {name}, where the release kept crashing");
                let fall_back = move || slots::roll_back(&data_dir, &reason).map_err(io_error);
                let Some(previous) =
                    worker::block("deciding which release runs", fall_back).await?
                else {
                    return Ok(CHECK_INTERVAL);
                };

                tracing::warn!(
                    previous,
                    with = name,
                    "this machine goes back to the previous release"
                );
                self.restart_requested.send_replace(true);
                self.stopping.wait_until_begun().await;
            }
        }
        Ok(Duration::ZERO)
    }

    /// Applies `change` to the file that records which release runs, and writes the file only if
    /// its content has changed.
    async fn update_slots(
        &self,
        change: impl FnOnce(&mut Slots) + Send + 'static,
    ) -> Result<(), NodeError> {
        let data_dir = self.disk.dir().to_owned();
        worker::block("deciding which release runs", move || {
            let old_slots = Slots::read(&data_dir);
            let mut slots = Slots::read(&data_dir);
            change(&mut slots);
            if slots == old_slots {
                Ok(())
            } else {
                slots.write(&data_dir).map_err(io_error)
            }
        })
        .await
    }

    async fn report_progress(
        &self,
        rollout: &Rollout,
        progress: MachineProgress,
    ) -> Result<(), NodeError> {
        let caller = Caller::local_named(&self.cluster.identity.name);
        let command = UpdateCommand::Report {
            node: self.cluster.identity.node,
            rollout_begun_ms: rollout.begun_ms,
            progress,
        };
        self.control
            .submit(&caller, Command::Update(command))
            .await
            .map(|_applied| ())
    }

    /// Finishes the update when the rollback window expires, and then raises the format level,
    /// which allows the data formats of the new release. Only the member with the lowest id does
    /// this.
    async fn finish_if_window_expired(&self, rollout: &Rollout) -> Result<(), NodeError> {
        let is_window_over = update_age(
            rollout.begun_ms,
            self.clock.time_for_removal(),
            WallTime::now().as_millis(),
            self.cluster.started_at.elapsed(),
        ) > ROLLBACK_WINDOW;

        let state = self.control.state();
        let mut members_in_order = state
            .members
            .iter()
            .filter(|(_, member)| member.state != MemberState::Removed);
        let has_lowest_id = members_in_order
            .next()
            .is_some_and(|(node, _)| *node == self.cluster.identity.node);

        let caller = || Caller::local_named(&self.cluster.identity.name);
        if is_window_over && has_lowest_id && rollout.stage != Stage::Finalized {
            self.control
                .submit(&caller(), Command::Update(UpdateCommand::Finish))
                .await?;
        }

        // Normally the level rises at the first use of a new feature. Raise it now, because some of
        // the new release's safeguards also need the new formats.
        let may_raise_level = rollout.stage == Stage::Finalized
            && Level::of_release(&rollout.release) == Level::NEWEST;
        if has_lowest_id
            && may_raise_level
            && let Err(error) = self.control.require_level(&caller(), Level::NEWEST).await
        {
            tracing::debug!(%error, "the format level cannot rise yet");
        }
        Ok(())
    }

    /// Removes the releases that no update or rollback needs.
    pub(super) async fn remove_unused_releases(&self) {
        let state = self.control.state();
        let data_dir = self.disk.dir().to_owned();
        let remove_unused = move || {
            // Keep the directory `incoming`: a release may be arriving there, and the code that
            // receives releases cleans it up.
            let waiting_release = state.waiting_release().map(|(preview, ..)| preview.release);
            let mut slots_to_keep = vec![release::own(), "incoming"];
            slots_to_keep.extend(waiting_release.as_deref());
            if let Some(rollout) = &state.update.rollout {
                slots_to_keep.push(&rollout.release);
                if rollout.stage != Stage::Finalized {
                    slots_to_keep.push(&rollout.previous_release);
                }
            }
            slots::remove_slots_except(&data_dir, &slots_to_keep).map_err(io_error)
        };
        if let Err(error) = worker::block("removing old releases", remove_unused).await {
            tracing::warn!(%error, "old releases could not be removed");
            worker::record_error(&error);
        }
    }

    /// Copies the release from another machine, and reports a failure if it is unusable here.
    /// Returns false if the caller should retry: no machine supplied the file, but some machine did
    /// not respond.
    async fn fetch_from_peers(&self, rollout: &Rollout) -> Result<bool, NodeError> {
        let Some(file) = rollout.file else {
            let reason = format!(
                "this machine does not have release {}; install it there with `ringfort install`, then `ringfort update resume`",
                rollout.release
            );
            self.report_progress(rollout, MachineProgress::Failed { reason })
                .await?;
            return Ok(true);
        };

        let _receiving = self.receive_lock.lock().await;
        let (state, reachable_nodes) = (self.control.state(), self.cluster.reachable_nodes());
        let is_other_member =
            |node: &NodeId| *node != self.cluster.identity.node && state.member(*node).is_some();

        let mut should_retry = false;
        for node in state.members.keys().copied().filter(is_other_member) {
            let copy_result = if reachable_nodes.contains(&node) {
                self.copy_release(node, &rollout.release, file).await?
            } else {
                CopyResult::NoResponse
            };
            match copy_result {
                CopyResult::Complete => {
                    if let Err(error) = self.unpack_into_slot(None, None).await? {
                        let reason = error.to_string();
                        self.report_progress(rollout, MachineProgress::Failed { reason })
                            .await?;
                    }
                    return Ok(true);
                }
                CopyResult::NoResponse => should_retry = true,
                CopyResult::Missing => {}
            }
        }
        if should_retry {
            return Ok(false);
        }

        let reason =
            "no machine has its file any more; upload or install it again, and resume the update"
                .to_owned();
        self.report_progress(rollout, MachineProgress::Failed { reason })
            .await?;
        Ok(true)
    }

    async fn copy_release(
        &self,
        source_node: NodeId,
        release: &str,
        expected: ReleaseFile,
    ) -> Result<CopyResult, NodeError> {
        let path = self.create_incoming_dir().await?.join("upload");
        let mut offset = 0;
        while offset < expected.bytes {
            let request = DiagnosisRequest::ReleasePiece {
                release: release.to_owned(),
                offset,
            };
            let piece = match self
                .cluster
                .diagnose(source_node, &request, DIAGNOSIS_TIMEOUT)
                .await
            {
                Ok(DiagnosisResponse::ReleasePiece(piece)) if !piece.0.is_empty() => piece,
                Ok(DiagnosisResponse::ReleasePiece(_) | DiagnosisResponse::Unavailable) => {
                    return Ok(CopyResult::Missing);
                }
                Ok(_) | Err(_) => return Ok(CopyResult::NoResponse),
            };

            offset += piece.0.len() as u64;
            let path = path.clone();
            worker::block("copying a release", move || {
                let mut file = fs::OpenOptions::new()
                    .append(true)
                    .create(true)
                    .open(path)
                    .map_err(io_error)?;
                file.write_all(&piece.0).map_err(io_error)
            })
            .await?;
        }

        let copied_file = worker::block("copying a release", move || {
            size_and_digest(&path).map_err(io_error)
        })
        .await?;
        Ok(if copied_file == expected {
            CopyResult::Complete
        } else {
            CopyResult::Missing
        })
    }

    /// Returns a chunk of the signed release file for another machine, or `Unavailable` if this
    /// machine does not have the file.
    pub async fn read_release_piece(&self, release: String, offset: u64) -> DiagnosisResponse {
        let data_dir = self.disk.dir().to_owned();
        // `release` becomes part of a path, so an invalid version could point anywhere.
        if !release::is_valid(&release) {
            return DiagnosisResponse::Unavailable;
        }

        let read_piece = move || {
            let signed_path =
                slot_digest::signed_file_path(&data_dir, &release).map_err(io_error)?;
            let mut file = File::open(signed_path.unwrap_or_default()).map_err(io_error)?;
            file.seek(SeekFrom::Start(offset)).map_err(io_error)?;
            let mut piece = Vec::new();
            file.take(RELEASE_PIECE_BYTES)
                .read_to_end(&mut piece)
                .map_err(io_error)?;
            Ok::<_, NodeError>(piece)
        };
        worker::block("reading a release", read_piece)
            .await
            .map_or(DiagnosisResponse::Unavailable, |piece| {
                DiagnosisResponse::ReleasePiece(Blob(piece.into()))
            })
    }

    /// Runs the new program to check this machine's configuration and files, before the running
    /// program stops.
    async fn preflight(&self, release: &str, launcher: &str) -> Result<(), PreflightError> {
        let program = slots::program_path(self.disk.dir(), release);
        if release == launcher || !program.exists() {
            // The launcher's own release has already run on this machine. It starts from the
            // launcher's file, even if a refused upload has left a slot of that version.
            return Ok(());
        }

        let mut command = process::Command::new(program);
        command
            .args(std::env::args_os().skip(1))
            .env(PREFLIGHT_VAR, release)
            .env_remove(WORKER_OF_VAR);
        command.env(LAUNCHER_RELEASE_VAR, launcher);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true);

        let result = tokio::time::timeout(PREFLIGHT_TIMEOUT, command.output()).await;
        let result = result.map_err(|_late| PreflightError::Timeout)??;
        if result.status.success() {
            return Ok(());
        }

        let stderr_text = String::from_utf8_lossy(&result.stderr);
        let last_line = stderr_text.lines().last().unwrap_or_default();
        let last_line = last_line
            .get(..last_line.floor_char_boundary(REASON_BYTES_MAX))
            .unwrap_or(last_line);
        Err(if last_line.is_empty() {
            PreflightError::Exited {
                status: result.status,
            }
        } else {
            PreflightError::Refused {
                last_line: last_line.to_owned(),
            }
        })
    }
}

#[derive(Debug, thiserror::Error)]
enum PreflightError {
    #[error("it does not answer")]
    Timeout,
    #[error("{source}{}", spawn_advice(source))]
    Spawn {
        #[from]
        source: io::Error,
    },
    /// The program has failed without writing a reason to standard error.
    #[error("{status}")]
    Exited { status: ExitStatus },
    #[error("{last_line}")]
    Refused { last_line: String },
}

fn spawn_advice(error: &io::Error) -> &'static str {
    if error.kind() != io::ErrorKind::PermissionDenied {
        return "";
    }
    "; releases run from the data directory, so mount it without `noexec`, or install this release by hand with \
     `ringfort install`"
}

#[derive(Default)]
pub struct RolloutProgress {
    /// How long this machine was down before this process started.
    downtime_ms: Option<u64>,
    missing: MissingPeers,
}

/// Does this machine's part of updates.
impl Worker<RolloutProgress> for Updates {
    const NAME: &str = "updates";

    async fn work(self: &Arc<Self>, progress: &mut RolloutProgress) -> Wake {
        if progress.downtime_ms.is_none() {
            let data_dir = self.disk.dir().to_owned();
            let process_start_ms = WallTime::now().as_millis();
            let slots = worker::block("reading which release runs", move || {
                Ok(Slots::read(&data_dir))
            });
            progress.downtime_ms = slots
                .await
                .ok()
                .map(|slots| process_start_ms.saturating_sub(slots.stopped_ms));
        }

        let downtime_ms = *progress.downtime_ms.get_or_insert(0);
        match self
            .advance_rollout(downtime_ms, &mut progress.missing)
            .await
        {
            Ok(pause) if pause > CHECK_INTERVAL => {
                // Peers are not monitored during a long pause, and one may come back unnoticed. So
                // forget since when each has been missing.
                progress.missing = MissingPeers::default();
                Wake::ControlChangeOrTick(pause)
            }
            Ok(pause) => Wake::After(pause),
            Err(error) => {
                tracing::warn!(%error, "the update cannot continue yet");
                worker::record_error(&error);
                Wake::After(CHECK_INTERVAL)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::update_age;
    use ringfort_proto::cluster::clock::{ClockHistory, ClockReading, ExpiryTime};

    #[test]
    fn a_wrong_clock_does_not_distort_the_age_of_an_update() {
        const DAY_MS: u64 = 86_400_000;
        let now_ms = 21_000 * DAY_MS;
        let ahead_ms = 21_365 * DAY_MS;
        let behind_ms = 19_000 * DAY_MS;
        let uptime = Duration::from_secs(5);
        let mut clock = ClockHistory::for_new_node(ClockReading {
            boot_id: 1,
            steady_ms: 0,
            wall_ms: now_ms,
        });
        clock.record_reading(ClockReading {
            boot_id: 2,
            steady_ms: 0,
            wall_ms: ahead_ms,
        });
        assert_eq!(
            update_age(now_ms - DAY_MS, clock.time(), ahead_ms, uptime),
            Duration::from_millis(DAY_MS)
        );
        let ages = [now_ms - 8 * DAY_MS, ahead_ms, behind_ms].map(|begun_ms| {
            update_age(begun_ms, ExpiryTime::fully_trusted(now_ms), now_ms, uptime)
        });
        assert_eq!(ages, [Duration::from_millis(8 * DAY_MS), uptime, uptime]);
    }
}
