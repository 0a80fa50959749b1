//! Performs this machine's part of an upgrade. The machine copies the release from a peer, runs the
//! release's preflight check, restarts with the release, and reports the result. Only one machine
//! restarts at a time. `proto::control::update` decides each step.
//!
//! Each release is stored in its own directory, called a slot. The launcher is the parent process
//! that chooses and starts a release. A new release first runs on probation: if it fails during
//! that period, the launcher starts the previous release again. An upgrade can be rolled back until
//! it is finalized; that period is the "rollback window".

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::process;

use crate::update::program::launcher_release;
use crate::update::{UpgradeService, io_error, size_and_digest, slot_digest};
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::release;
use ringfort_base::time::{self, WallTime};
use ringfort_proto::cluster::clock::ExpiryTime;
use ringfort_proto::control::Command;
use ringfort_proto::control::members::MemberState;
use ringfort_proto::control::update::{
    LocalUpdateStatus, MachineProgress, Rollout, RolloutAction, Stage, UpdateCommand,
};
use ringfort_proto::diagnostics::dates;
use ringfort_proto::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};
use ringfort_proto::level::FormatLevel;
use ringfort_proto::release_file::ReleaseFile;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::queries::DIAGNOSIS_TIMEOUT;
use ringfort_runtime::cluster::status::are_all_partitions_synced;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::program::SUPERVISOR_ID_VAR;
use ringfort_runtime::telemetry::Operation;
use ringfort_runtime::worker::{Wake, Worker};
use ringfort_runtime::{procfs, worker};
use ringfort_store::slots;
use ringfort_store::slots::{Slots, Trial};

/// A release file is copied between machines in chunks of this size, one per request.
const RELEASE_CHUNK_BYTES: u64 = 1024 * 1024;
/// A machine counts as down once it has been unreachable for this long. A rollback does not wait
/// for machines that are down.
const DOWN_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest time that a restart may take. It replaces [`DOWN_TIMEOUT`] for a machine that may be
/// restarting for the rollout.
const RESTART_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a rollback stays possible if no operator finalizes the upgrade.
const ROLLBACK_WINDOW: Duration = Duration::from_secs(7 * 24 * 3600);

/// If this environment variable is set, the program runs only the preflight check, and starts no
/// node. The check verifies that the program can read the running node's files and configuration.
pub const PREFLIGHT_VAR: &str = "RINGFORT_REHEARSAL";
/// The environment variable in which the launcher passes its own version to the release that it
/// starts.
pub const LAUNCHER_RELEASE_VAR: &str = "RINGFORT_INSTALLED";

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The check interval while no rollout is in progress. It can be long, because the only timed event
/// then is the end of the rollback window.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);
/// How long the new program may take to read the configuration and the Raft log.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum length of the error message from a failed preflight check.
const PREFLIGHT_ERROR_BYTES_MAX: usize = 500;

/// Returns a lower bound on the time since an upgrade started. An overestimate, for example after a
/// clock jump, would close the rollback window early, and that cannot be undone.
///
/// If `started_at_ms` is implausible (too early, or in the future), returns this process's
/// `uptime`. The upgrade is at least that old, because it restarted the process.
fn upgrade_age(
    started_at_ms: u64,
    trusted_time: ExpiryTime,
    now_ms: u64,
    uptime: Duration,
) -> Duration {
    if dates::is_too_early(started_at_ms) || dates::is_too_far_ahead(started_at_ms, now_ms) {
        return uptime;
    }
    Duration::from_millis(
        trusted_time
            .now_ms_for(started_at_ms)
            .saturating_sub(started_at_ms),
    )
}

/// The result of copying a release from one machine.
enum CopyResult {
    Complete,
    /// The machine does not have the file, or has a different build of the release.
    Missing,
    NoResponse,
}

/// For each unreachable peer, the time at which it was first found unreachable.
#[derive(Default)]
struct UnreachablePeers(BTreeMap<NodeId, Instant>);

impl UnreachablePeers {
    /// Records which nodes are unreachable now, and returns those that count as down.
    fn update_and_list_down(
        &mut self,
        unreachable_nodes: &BTreeSet<NodeId>,
        rollout: &Rollout,
    ) -> BTreeSet<NodeId> {
        self.0.retain(|node, _| unreachable_nodes.contains(node));
        let is_down = |node: &NodeId| {
            let may_be_restarting = matches!(
                rollout.machine_progress.get(node),
                Some(MachineProgress::Ready | MachineProgress::Updating)
            );
            self.0.entry(*node).or_insert_with(time::mono).elapsed()
                >= if may_be_restarting {
                    RESTART_TIMEOUT
                } else {
                    DOWN_TIMEOUT
                }
        };
        unreachable_nodes.iter().copied().filter(is_down).collect()
    }
}

/// Returns the release that a rollback would return to, if this machine can run it. The machine can
/// run the launcher's own release, and any newer release that is stored in a slot.
fn local_previous_release(
    rollout: &Rollout,
    data_dir: &Path,
    launcher_version: &str,
) -> Option<String> {
    let is_in_a_slot = |version: &str| {
        release::is_newer(version, launcher_version)
            && slots::program_path(data_dir, version).exists()
    };
    rollout
        .rollback_target(release::own())
        .filter(|version| *version == launcher_version || is_in_a_slot(version))
        .map(str::to_owned)
}

impl UpgradeService {
    /// Collects this machine's state and performs the rollout's next action. Returns how long to
    /// wait before the next check. `downtime_ms` is how long the machine was down during its last
    /// restart.
    async fn advance_rollout(
        &self,
        downtime_ms: u64,
        unreachable_peers: &mut UnreachablePeers,
    ) -> Result<Duration, NodeError> {
        let state = self.control.state();
        let local_node = self.cluster.identity.node;
        let Some(rollout) = &state.upgrade.rollout else {
            return Ok(IDLE_INTERVAL);
        };

        let data_dir = self.disk.dir().to_owned();
        let (current_rollout, digest_cache) = (rollout.clone(), self.digest_cache.clone());
        let read_release_state = move || {
            let launcher_version = launcher_release(&data_dir);
            let has_release = digest_cache
                .has_release(&data_dir, &current_rollout)
                .map_err(io_error)?
                || current_rollout.release == launcher_version;
            Ok::<_, NodeError>((
                Slots::read(&data_dir),
                has_release,
                local_previous_release(&current_rollout, &data_dir, &launcher_version),
            ))
        };
        let (slots, has_release, previous_release) =
            worker::run_blocking("reading which release runs", read_release_state).await?;

        let has_previous_release = previous_release.is_some();
        // Record the rollback target in the slots' state file. Skip this during probation
        // (`slots.trial`), to avoid a race with the launcher, which writes that file when probation
        // ends.
        if slots.previous != previous_release && slots.trial.is_none() {
            self.update_slots(|slots| slots.previous = previous_release)
                .await?;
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
        let down_nodes = unreachable_peers.update_and_list_down(&unreachable_nodes, rollout);

        let failed_release = slots
            .last_failure
            .as_ref()
            .filter(|failed_release| failed_release.release == rollout.release);
        let local_status = LocalUpdateStatus {
            running_release: release::own(),
            on_probation: slots.trial.is_some(),
            has_release,
            failure_reason: failed_release.map(|failed_release| failed_release.reason.as_str()),
            is_healthy: self.cluster.is_serving()
                && self.cluster.has_seen_majority()
                && self.cluster.unreachable_nodes_blocking_quorum().is_empty(),
            others_are_healthy: unreachable_nodes.is_empty() && are_all_partitions_synced(&state),
            down_nodes: &down_nodes,
            no_peer_is_restarting: unreachable_nodes == down_nodes,
            has_previous_release,
        };

        self.perform_action(
            rollout.next_action(local_node, &state.members, local_status),
            rollout,
            downtime_ms,
        )
        .await
    }

    /// Performs `action`, and returns how long to wait before the next check.
    async fn perform_action(
        &self,
        action: RolloutAction,
        rollout: &Rollout,
        downtime_ms: u64,
    ) -> Result<Duration, NodeError> {
        let state = self.control.state();
        let local_node = self.cluster.identity.node;

        match action {
            RolloutAction::Wait if rollout.is_complete(&state.members) => {
                self.remove_unused_releases().await;
                self.finalize_if_window_expired(rollout).await?;
                return Ok(IDLE_INTERVAL);
            }
            RolloutAction::Wait => return Ok(CHECK_INTERVAL),
            RolloutAction::Fetch if !self.fetch_from_peers(rollout).await? => {
                return Ok(CHECK_INTERVAL);
            }
            RolloutAction::Fetch => {}
            RolloutAction::Report(MachineProgress::Ready) => {
                self.update_slots(|slots| slots.last_failure = None).await?;
                // The new release may refuse an old launcher, so update the launcher to the running
                // release before the preflight check. That is allowed only if the running release
                // can no longer be rolled back (`has_settled`), which is the case once a new
                // upgrade has started.
                let launcher_version = if state.upgrade.has_settled(release::own()) {
                    self.program.request_launcher_takeover().await?
                } else {
                    let data_dir = self.disk.dir().to_owned();
                    worker::run_blocking("reading which release runs", move || {
                        Ok(launcher_release(&data_dir))
                    })
                    .await?
                };

                let release = &rollout.release;
                let progress = match self.preflight(release, &launcher_version).await {
                    Ok(()) => MachineProgress::Ready,
                    Err(error) => MachineProgress::Failed {
                        reason: format!("release {release} does not run on this machine: {error}"),
                    },
                };
                self.report_progress(rollout, progress).await?;
            }
            RolloutAction::Report(MachineProgress::Updated { .. }) => {
                // Count the 5xx responses (the last status class). Exclude `Operation::Other`,
                // because it includes the 503s that `/readyz` returns during every probation.
                let mut counts_by_operation = Vec::from(self.telemetry.counts());
                counts_by_operation.remove(Operation::Other as usize);
                let failed_requests = counts_by_operation
                    .iter()
                    .filter_map(|counts| counts.status_classes.last())
                    .sum();

                let was_restarting =
                    rollout.machine_progress.get(&local_node) == Some(&MachineProgress::Updating);
                let progress = MachineProgress::Updated {
                    downtime_ms: if was_restarting { downtime_ms } else { 0 },
                    failed_requests: if was_restarting { failed_requests } else { 0 },
                };
                self.report_progress(rollout, progress).await?;
            }
            RolloutAction::Report(progress) => self.report_progress(rollout, progress).await?,
            RolloutAction::Switch => {
                let resident_bytes = procfs::memory_usage(std::process::id(), None)
                    .resident
                    .unwrap_or_default();
                let trial = Trial {
                    release: rollout.release.clone(),
                    starts: 0,
                    previous_memory_bytes: resident_bytes,
                };
                self.update_slots(|slots| {
                    (slots.trial, slots.last_failure, slots.stopped_at_ms) =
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
            RolloutAction::FallBack { crashed_node } => {
                let crashed_name = state
                    .member(crashed_node)
                    .map_or("another machine", |member| &member.name);
                let data_dir = self.disk.dir().to_owned();
                let reason = format!("it followed {crashed_name}, where the release kept crashing");
                let fall_back = move || slots::roll_back(&data_dir, &reason).map_err(io_error);
                let Some(previous) =
                    worker::run_blocking("deciding which release runs", fall_back).await?
                else {
                    return Ok(CHECK_INTERVAL);
                };

                tracing::warn!(
                    previous,
                    with = crashed_name,
                    "this machine goes back to the previous release"
                );
                self.restart_requested.send_replace(true);
                self.stopping.wait_until_begun().await;
            }
        }
        Ok(Duration::ZERO)
    }

    /// Applies `change` to the slots' state file, which records which release runs. Writes the file
    /// only if its content has changed.
    async fn update_slots(
        &self,
        change: impl FnOnce(&mut Slots) + Send + 'static,
    ) -> Result<(), NodeError> {
        let data_dir = self.disk.dir().to_owned();
        worker::run_blocking("deciding which release runs", move || {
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
            rollout_started_at_ms: rollout.started_at_ms,
            progress,
        };
        self.control
            .submit(&caller, Command::Upgrade(command))
            .await
            .map(|_applied| ())
    }

    /// Finalizes the upgrade if the rollback window has expired. For an upgrade that is already
    /// finalized, raises the cluster's format level, which enables the new release's data formats.
    /// Does nothing unless this node is the member with the lowest id.
    async fn finalize_if_window_expired(&self, rollout: &Rollout) -> Result<(), NodeError> {
        let has_window_expired = upgrade_age(
            rollout.started_at_ms,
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
        if has_window_expired && has_lowest_id && rollout.stage != Stage::Finalized {
            self.control
                .submit(&caller(), Command::Upgrade(UpdateCommand::Finalize))
                .await?;
        }

        // Raise the format level now instead of at the first use of a new feature, because some of
        // the new release's safeguards also need the new formats.
        let may_raise_level = rollout.stage == Stage::Finalized
            && FormatLevel::of_release(&rollout.release) == FormatLevel::NEWEST;
        if has_lowest_id
            && may_raise_level
            && let Err(error) = self
                .control
                .ensure_format_level(&caller(), FormatLevel::NEWEST)
                .await
        {
            tracing::debug!(%error, "the format level cannot rise yet");
        }
        Ok(())
    }

    /// Removes the releases that no upgrade or rollback needs.
    pub(super) async fn remove_unused_releases(&self) {
        let state = self.control.state();
        let data_dir = self.disk.dir().to_owned();
        let remove_unused = move || {
            // Keep the directory `incoming`, because a release may be arriving there. The receiving
            // code cleans up that directory.
            let pending_version = state.pending_release().map(|(pending, ..)| pending.release);
            let mut slots_to_keep = vec![release::own(), "incoming"];
            slots_to_keep.extend(pending_version.as_deref());
            if let Some(rollout) = &state.upgrade.rollout {
                slots_to_keep.push(&rollout.release);
                if rollout.stage != Stage::Finalized {
                    slots_to_keep.push(&rollout.previous_release);
                }
            }
            slots::remove_slots_except(&data_dir, &slots_to_keep).map_err(io_error)
        };
        if let Err(error) = worker::run_blocking("removing old releases", remove_unused).await {
            tracing::warn!(%error, "old releases could not be removed");
            worker::record_error(&error);
        }
    }

    /// Copies the release from a peer. Reports a failure to the cluster if the release is
    /// unavailable or unusable. Returns false if the caller should retry: no peer supplied the
    /// file, and at least one did not respond.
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

        let _receive_guard = self.receive_lock.lock().await;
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
        expected_file: ReleaseFile,
    ) -> Result<CopyResult, NodeError> {
        let path = self.create_incoming_dir().await?.join("upload");
        let mut offset = 0;
        while offset < expected_file.size_bytes {
            let request = DiagnosisRequest::ReleaseChunk {
                release: release.to_owned(),
                offset,
            };
            let chunk = match self
                .cluster
                .diagnose_peer(source_node, &request, DIAGNOSIS_TIMEOUT)
                .await
            {
                Ok(DiagnosisResponse::ReleaseChunk(chunk)) if !chunk.0.is_empty() => chunk,
                Ok(DiagnosisResponse::ReleaseChunk(_) | DiagnosisResponse::Unavailable) => {
                    return Ok(CopyResult::Missing);
                }
                Ok(_) | Err(_) => return Ok(CopyResult::NoResponse),
            };

            offset += chunk.0.len() as u64;
            let path = path.clone();
            worker::run_blocking("copying a release", move || {
                let mut file = fs::OpenOptions::new()
                    .append(true)
                    .create(true)
                    .open(path)
                    .map_err(io_error)?;
                file.write_all(&chunk.0).map_err(io_error)
            })
            .await?;
        }

        let copied_file = worker::run_blocking("copying a release", move || {
            size_and_digest(&path).map_err(io_error)
        })
        .await?;
        Ok(if copied_file == expected_file {
            CopyResult::Complete
        } else {
            CopyResult::Missing
        })
    }

    /// Returns a chunk of the signed release file for another machine, or `Unavailable` if this
    /// machine does not have the file.
    pub async fn read_release_chunk(&self, release: String, offset: u64) -> DiagnosisResponse {
        let data_dir = self.disk.dir().to_owned();
        // `release` becomes part of a path, so validate it to prevent path traversal.
        if !release::is_valid(&release) {
            return DiagnosisResponse::Unavailable;
        }

        let read_chunk = move || {
            let signed_path =
                slot_digest::signed_file_path(&data_dir, &release).map_err(io_error)?;
            let mut file = File::open(signed_path.unwrap_or_default()).map_err(io_error)?;
            file.seek(SeekFrom::Start(offset)).map_err(io_error)?;
            let mut chunk = Vec::new();
            file.take(RELEASE_CHUNK_BYTES)
                .read_to_end(&mut chunk)
                .map_err(io_error)?;
            Ok::<_, NodeError>(chunk)
        };
        worker::run_blocking("reading a release", read_chunk)
            .await
            .map_or(DiagnosisResponse::Unavailable, |chunk| {
                DiagnosisResponse::ReleaseChunk(Blob(chunk.into()))
            })
    }

    /// Runs the new program's preflight check on this machine's configuration and files, while the
    /// current program still runs.
    async fn preflight(&self, release: &str, launcher_version: &str) -> Result<(), PreflightError> {
        let program = slots::program_path(self.disk.dir(), release);
        if release == launcher_version || !program.exists() {
            // The launcher's own release needs no check, because it has already run on this
            // machine. If a refused upload has left a slot with the same version, the launcher
            // never runs that slot.
            return Ok(());
        }

        let mut command = process::Command::new(program);
        command
            .args(std::env::args_os().skip(1))
            .env(PREFLIGHT_VAR, release)
            .env_remove(SUPERVISOR_ID_VAR);
        command.env(LAUNCHER_RELEASE_VAR, launcher_version);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true);

        let result = tokio::time::timeout(PREFLIGHT_TIMEOUT, command.output()).await;
        let output = result.map_err(|_elapsed| PreflightError::Timeout)??;
        if output.status.success() {
            return Ok(());
        }

        let stderr_text = String::from_utf8_lossy(&output.stderr);
        let last_line = stderr_text.lines().last().unwrap_or_default();
        let last_line = last_line
            .get(..last_line.floor_char_boundary(PREFLIGHT_ERROR_BYTES_MAX))
            .unwrap_or(last_line);
        Err(if last_line.is_empty() {
            PreflightError::Exited {
                status: output.status,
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
pub struct RolloutWorkerState {
    /// How long this machine was down before this process started.
    downtime_ms: Option<u64>,
    unreachable_peers: UnreachablePeers,
}

/// Performs this machine's part of each upgrade.
impl Worker<RolloutWorkerState> for UpgradeService {
    const NAME: &str = "updates";

    async fn work(self: &Arc<Self>, worker_state: &mut RolloutWorkerState) -> Wake {
        if worker_state.downtime_ms.is_none() {
            let data_dir = self.disk.dir().to_owned();
            let process_start_ms = WallTime::now().as_millis();
            let slots = worker::run_blocking("reading which release runs", move || {
                Ok(Slots::read(&data_dir))
            });
            worker_state.downtime_ms = slots
                .await
                .ok()
                .map(|slots| process_start_ms.saturating_sub(slots.stopped_at_ms));
        }

        let downtime_ms = *worker_state.downtime_ms.get_or_insert(0);
        match self
            .advance_rollout(downtime_ms, &mut worker_state.unreachable_peers)
            .await
        {
            Ok(delay) if delay > CHECK_INTERVAL => {
                // Forget which peers were unreachable, because they are not monitored during a long
                // delay. A peer could recover and fail again, and would seem to have been down the
                // whole time.
                worker_state.unreachable_peers = UnreachablePeers::default();
                Wake::ControlChangeOrTick(delay)
            }
            Ok(delay) => Wake::After(delay),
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

    use super::upgrade_age;
    use ringfort_proto::cluster::clock::{ClockHistory, ClockReading, ExpiryTime};

    #[test]
    fn a_wrong_clock_does_not_distort_the_age_of_an_upgrade() {
        const DAY_MS: u64 = 86_400_000;
        let now_ms = 21_000 * DAY_MS;
        let future_ms = 21_365 * DAY_MS;
        let distant_past_ms = 19_000 * DAY_MS;
        let uptime = Duration::from_secs(5);
        let mut clock = ClockHistory::for_new_node(ClockReading {
            boot_id: 1,
            monotonic_ms: 0,
            wall_ms: now_ms,
        });
        clock.record_reading(ClockReading {
            boot_id: 2,
            monotonic_ms: 0,
            wall_ms: future_ms,
        });
        assert_eq!(
            upgrade_age(now_ms - DAY_MS, clock.expiry_time(), future_ms, uptime),
            Duration::from_millis(DAY_MS)
        );
        let ages = [now_ms - 8 * DAY_MS, future_ms, distant_past_ms].map(|started_at_ms| {
            upgrade_age(
                started_at_ms,
                ExpiryTime::fully_trusted(now_ms),
                now_ms,
                uptime,
            )
        });
        assert_eq!(ages, [Duration::from_millis(8 * DAY_MS), uptime, uptime]);
    }
}
