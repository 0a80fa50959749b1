//! The upgrade service accepts release files and operator commands. It stores each release in its
//! own directory, called a slot. The CLI and the API call an upgrade an "update".
//!
//! A rollout restarts the machines with the new release, one at a time. The module [`machine`]
//! performs this machine's part of a rollout. `proto::control::update` defines the rollout's
//! replicated state.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::sync::{Mutex, watch};

use crate::update::archive::ReleaseError;
use crate::update::program::ProgramUpgrader;
use crate::update::view::UpdateView;
use ringfort_base::limits::RELEASE_FILE_BYTES_MAX;
use ringfort_base::release;
use ringfort_base::time::WallTime;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::control::Command;
use ringfort_proto::control::update::preview::ReleaseOrigin;
use ringfort_proto::control::update::{MachineProgress, UpdateCommand};
use ringfort_proto::level::FormatLevel;
use ringfort_proto::refusal::Refused;
use ringfort_proto::release_file::PendingRelease;
use ringfort_proto::release_file::ReleaseFile;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::clock::WallClock;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::{BodyChunks, DataDisk};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::hub::HubError;
use ringfort_runtime::settings::{Configuration, release_keys};
use ringfort_runtime::stopping::ShutdownSignal;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Telemetry;
use ringfort_runtime::vendor::ReleaseChannel;
use ringfort_runtime::vendor::error::VendorError;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::slots;

pub mod archive;
pub mod machine;
mod program;
mod slot_digest;
pub mod view;

/// The operation that error messages name when receiving a release fails.
const RECEIVE_OPERATION: &str = "receiving a release";

/// An operator's command for the current upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OperatorCommand {
    Pause,
    Resume,
    RollBack,
    /// Finalizes the upgrade, so that it can no longer be rolled back.
    Finalize,
    /// Discards the pending release, whose rollout has not started.
    Cancel,
    /// Raises the cluster's format level now, which enables the data formats of this release. By
    /// default, the level rises when a new feature is first used.
    RaiseFormatLevel,
}

impl OperatorCommand {
    pub fn from_name(name: &str) -> Option<Self> {
        [
            ("pause", Self::Pause),
            ("resume", Self::Resume),
            ("rollback", Self::RollBack),
            ("finish", Self::Finalize),
            ("cancel", Self::Cancel),
            ("raise", Self::RaiseFormatLevel),
        ]
        .into_iter()
        .find_map(|(command_name, command)| (command_name == name).then_some(command))
    }
}

/// A blocking function that downloads a release into the data directory. It returns `None` if there
/// is no release to download.
pub type DownloadFn = Box<dyn FnOnce(&Path) -> Result<Option<File>, DownloadError> + Send>;

/// Why a [`DownloadFn`] fails.
#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    #[error(transparent)]
    Vendor(#[from] VendorError),
    #[error(transparent)]
    Hub(#[from] HubError),
}

/// The version and digest that the vendor has announced for a download.
#[derive(Debug, Clone)]
pub struct ExpectedRelease {
    pub release: String,
    pub sha256: Option<[u8; 32]>,
}

fn io_error(source: io::Error) -> NodeError {
    NodeError::Io {
        operation: RECEIVE_OPERATION,
        source,
    }
}

/// Receives releases, and performs this machine's part of an upgrade.
pub struct UpgradeService {
    clock: Arc<WallClock>,
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    stopping: ShutdownSignal,
    telemetry: Arc<Telemetry>,
    program: ProgramUpgrader,
    /// Ensures that one release is received at a time.
    receive_lock: Mutex<()>,
    digest_cache: Arc<slot_digest::SlotDigestCache>,
    /// Becomes true when this process should exit, so that another release can start.
    pub restart_requested: watch::Sender<bool>,
}

impl UpgradeService {
    pub fn new(runtime: &Runtime) -> Self {
        Self {
            clock: runtime.clock.clone(),
            cluster: runtime.cluster.clone(),
            configuration: runtime.configuration.clone(),
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
            stopping: runtime.stopping.clone(),
            telemetry: runtime.telemetry.clone(),
            program: ProgramUpgrader::new(runtime),
            receive_lock: Mutex::default(),
            digest_cache: Arc::default(),
            restart_requested: watch::Sender::default(),
        }
    }

    /// Receives and verifies an uploaded release file. Starts its rollout at once, unless
    /// `needs_confirmation` is set.
    pub async fn upload_release(
        &self,
        caller: &Caller,
        chunks: BodyChunks,
        needs_confirmation: bool,
    ) -> Result<UpdateView, NodeError> {
        let _receive_guard = self.receive_lock.lock().await;
        self.write_upload(chunks).await?;
        let pending_release = self.verify_and_store(None).await?;

        if needs_confirmation {
            return self
                .hold_for_confirmation(caller, pending_release, ReleaseOrigin::Upload)
                .await;
        }
        self.begin_rollout(caller, pending_release).await
    }

    /// Downloads the vendor's newest release. Starts its rollout at once, unless
    /// `needs_confirmation` is set. Returns `None` if the vendor has no release newer than the one
    /// that this machine runs.
    pub async fn fetch_release(
        self: &Arc<Self>,
        caller: &Caller,
        channel: ReleaseChannel,
        needs_confirmation: bool,
    ) -> Result<Option<UpdateView>, NodeError> {
        let (service, caller) = (Arc::clone(self), caller.clone());
        worker::run_to_completion(RECEIVE_OPERATION, async move {
            service
                .fetch_and_roll_out(&caller, channel, needs_confirmation)
                .await
        })
        .await
    }

    async fn fetch_and_roll_out(
        &self,
        caller: &Caller,
        channel: ReleaseChannel,
        needs_confirmation: bool,
    ) -> Result<Option<UpdateView>, NodeError> {
        self.control.state().check_not_restored_copy()?;
        let no_vendor_error = || {
            NodeError::Unprocessable(
                "`update_url` names no vendor on this machine; nothing was changed".to_owned(),
            )
        };
        let release_server = self
            .configuration
            .current()
            .release_server
            .clone()
            .ok_or_else(no_vendor_error)?;
        let download: DownloadFn = Box::new(move |data_dir: &Path| {
            Ok(release_server.fetch_newest_release(release::own(), channel, Some(data_dir))?)
        });

        let Some(pending_release) = self.download_release(download, None).await? else {
            return Ok(None);
        };

        if needs_confirmation {
            return self
                .hold_for_confirmation(caller, pending_release, ReleaseOrigin::ReleaseList)
                .await
                .map(Some);
        }
        self.begin_rollout(caller, pending_release).await.map(Some)
    }

    /// Downloads and verifies a release, and stores it on this machine. Returns `None` if there is
    /// no release to download.
    pub async fn download_release(
        &self,
        download: DownloadFn,
        expected: Option<ExpectedRelease>,
    ) -> Result<Option<PendingRelease>, NodeError> {
        let data_dir = self.disk.dir().to_owned();
        // Download into a separate file before taking `receive_lock`, so that a slow download does
        // not block an operator's upload.
        let download_task = worker::run_blocking(RECEIVE_OPERATION, move || {
            download(&data_dir).map_err(|error| NodeError::Unprocessable(error.to_string()))
        });
        let Some(mut file) = download_task.await? else {
            return Ok(None);
        };

        let _receive_guard = self.receive_lock.lock().await;
        let upload_path = self.create_incoming_dir().await?.join("upload");
        let expected_sha256 = expected.as_ref().and_then(|expected| expected.sha256);
        let copy_and_check = move || {
            File::create(&upload_path)
                .and_then(|mut copy| io::copy(&mut file, &mut copy))
                .map_err(io_error)?;
            if expected_sha256.is_some()
                && expected_sha256 != Some(size_and_digest(&upload_path).map_err(io_error)?.sha256)
            {
                fs::remove_file(&upload_path).map_err(io_error)?;
                return Err(NodeError::Unprocessable(
                    "the file does not have the SHA-256 of the offer".to_owned(),
                ));
            }
            Ok(())
        };
        worker::run_blocking(RECEIVE_OPERATION, copy_and_check).await?;
        self.verify_and_store(expected.map(|expected| expected.release))
            .await
            .map(Some)
    }

    /// Begins the rollout of a release that this machine has stored.
    pub async fn begin_rollout(
        &self,
        caller: &Caller,
        PendingRelease { release, file }: PendingRelease,
    ) -> Result<UpdateView, NodeError> {
        let offer = UpdateCommand::Offer {
            release,
            file,
            at_ms: self.cluster.earliest_time_ms(),
            starts_paused: false,
        };
        self.control.submit(caller, Command::Upgrade(offer)).await?;
        Ok(self.view())
    }

    /// Marks a verified release as pending, so that `ringfort update resume` can start its rollout
    /// later. Does nothing if this release is already being rolled out.
    pub async fn hold_for_confirmation(
        &self,
        caller: &Caller,
        pending_release: PendingRelease,
        origin: ReleaseOrigin,
    ) -> Result<UpdateView, NodeError> {
        let state = self.control.state();
        let replaced_release = state
            .check_offer(&pending_release.release, pending_release.file)
            .map_err(NodeError::Control)?;
        let record = pending_release.verification_audit_record(origin);
        drop(state);

        // Applying this audit entry also marks the release as pending in the replicated state.
        if replaced_release.is_some() {
            self.control
                .record_audit(caller, record, pending_release.verification_audit_text())
                .await?;
        }
        Ok(self.view())
    }

    pub async fn run_operator_command(
        &self,
        caller: &Caller,
        operator_command: OperatorCommand,
    ) -> Result<UpdateView, NodeError> {
        let control = &self.control;
        control.raft.catch_up().await?;

        let command = match (operator_command, control.state().pending_release()) {
            (OperatorCommand::RaiseFormatLevel, _) => {
                control
                    .ensure_format_level(caller, FormatLevel::of_release(release::own()))
                    .await?;
                return Ok(self.view());
            }
            (OperatorCommand::Resume, Some((pending_release, ..))) => {
                return self.begin_rollout(caller, pending_release).await;
            }
            (OperatorCommand::Cancel | OperatorCommand::RollBack, Some((pending_release, ..))) => {
                control
                    .record_audit(
                        caller,
                        pending_release.audit_record(AuditAction::CancelRelease),
                        pending_release.cancellation_text(),
                    )
                    .await?;
                return Ok(self.view());
            }
            (OperatorCommand::Cancel, None) => {
                return Err(NodeError::Control(Refused::UpgradeConflict(
                    "no release waits".to_owned(),
                )));
            }
            (OperatorCommand::Pause, Some(_)) => return Ok(self.view()),
            (OperatorCommand::Pause, None) => UpdateCommand::Pause,
            (OperatorCommand::Resume, None) => UpdateCommand::Resume,
            (OperatorCommand::RollBack, None) => UpdateCommand::RollBack {
                at_ms: WallTime::now().as_millis(),
            },
            (OperatorCommand::Finalize, _) => UpdateCommand::Finalize,
        };

        control.submit(caller, Command::Upgrade(command)).await?;
        Ok(self.view())
    }

    /// Waits until this process should exit, so that another release can start.
    pub async fn wait_for_restart_request(&self) {
        let mut restart_requested = self.restart_requested.subscribe();
        let _wait_result = restart_requested
            .wait_for(|is_requested| *is_requested)
            .await;
    }

    /// Waits until this release can no longer be rolled back. Then upgrades the launcher (the
    /// parent process that starts releases) and the installed executable to this release.
    pub async fn upgrade_installation(self: Arc<Self>) {
        tokio::select! {
            () = self.stopping.wait_until_begun() => {}
            () = self.program.upgrade() => {}
        }
    }

    /// Creates an empty directory for an incoming release.
    async fn create_incoming_dir(&self) -> Result<PathBuf, NodeError> {
        let incoming_dir = slots::slot_dir(self.disk.dir(), "incoming");
        worker::run_blocking_io(RECEIVE_OPERATION, move || {
            match fs::remove_dir_all(&incoming_dir) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => fs::create_dir(&incoming_dir).map(|()| incoming_dir),
            }
        })
        .await
    }

    async fn write_upload(&self, mut chunks: BodyChunks) -> Result<(), NodeError> {
        let incoming_dir = self.create_incoming_dir().await?;
        let path = incoming_dir.join("upload");
        let mut file =
            worker::run_blocking_io(RECEIVE_OPERATION, move || File::create(path)).await?;

        let mut received_bytes = 0;
        while let Some(chunk) = chunks.recv().await {
            let chunk = chunk.map_err(io_error)?;
            received_bytes += chunk.len() as u64;
            if received_bytes > RELEASE_FILE_BYTES_MAX {
                let max_mib = RELEASE_FILE_BYTES_MAX >> 20;
                return Err(NodeError::Unprocessable(format!(
                    "a release has {max_mib} MiB at most; nothing was changed"
                )));
            }

            file = worker::run_blocking_io(RECEIVE_OPERATION, move || {
                file.write_all(&chunk).map(|()| file)
            })
            .await?;
        }
        Ok(())
    }

    /// Verifies the received file and stores it in its slot. If `expected_release` is given, any
    /// other release is refused.
    async fn verify_and_store(
        &self,
        expected_release: Option<String>,
    ) -> Result<PendingRelease, NodeError> {
        let upload_path = slots::slot_dir(self.disk.dir(), "incoming").join("upload");
        let strip_and_digest = move || {
            archive::strip_outer_gzip(&upload_path).and_then(|()| size_and_digest(&upload_path))
        };
        let file = worker::run_blocking_io(RECEIVE_OPERATION, strip_and_digest).await?;

        let unpack_result = self.unpack_into_slot(expected_release, Some(file)).await?;
        let release = unpack_result
            .map_err(|reason| NodeError::Unprocessable(format!("{reason}; nothing was changed")))?;
        Ok(PendingRelease { release, file })
    }

    /// Verifies the received file and moves it into its slot. The inner result is the release's
    /// version, or the reason why the file is refused.
    ///
    /// `offered_file` is the file's size and digest if the file is about to be proposed for a new
    /// rollout. It is `None` if the file was copied from a peer for a rollout that has already
    /// begun.
    async fn unpack_into_slot(
        &self,
        expected_release: Option<String>,
        offered_file: Option<ReleaseFile>,
    ) -> Result<Result<String, ReleaseError>, NodeError> {
        let control = Arc::clone(&self.control);
        let data_dir = self.disk.dir().to_owned();
        let configured_keys = self.configuration.current().release_keys.clone();
        worker::run_blocking("unpacking a release", move || {
            let incoming_dir = slots::slot_dir(&data_dir, "incoming");
            let unpack_result = archive::unpack(
                &incoming_dir,
                &incoming_dir.join("upload"),
                &release_keys::trusted_keys(&configured_keys),
            );
            let unpack_result = unpack_result.and_then(|release| {
                match expected_release.filter(|expected| *expected != release) {
                    Some(expected) => Err(ReleaseError::VersionMismatch { release, expected }),
                    None => Ok(release),
                }
            });

            let Ok(release) = &unpack_result else {
                fs::remove_dir_all(&incoming_dir).map_err(io_error)?;
                return Ok(unpack_result);
            };

            let slot_dir = slots::slot_dir(&data_dir, release);
            if release == release::own() && slot_dir.exists() {
                // This process runs from `slot_dir`, so that directory must not be replaced.
                fs::remove_dir_all(&incoming_dir).map_err(io_error)?;
                return Ok(unpack_result);
            }

            // If the cluster would refuse to roll out this file, keep the existing slot of the same
            // version. The current rollout or a rollback may still need that slot's content.
            if let Some(file) = offered_file
                && slot_dir.exists()
                && let Err(refusal) = control.state().check_offer(release, file)
            {
                fs::remove_dir_all(&incoming_dir).map_err(io_error)?;
                return Err(NodeError::Control(refusal));
            }

            let _may_be_missing = fs::remove_dir_all(&slot_dir);
            fs::rename(&incoming_dir, &slot_dir)
                .and_then(|()| File::open(data_dir.join("slots"))?.sync_all())
                .map_err(io_error)?;
            Ok(unpack_result)
        })
        .await
    }

    fn failed_upgrade_finding(&self, this_machine: Subject) -> Option<Finding> {
        let state = self.control.state();
        let rollout = state.upgrade.rollout.as_ref()?;
        let Some(MachineProgress::Failed { reason }) =
            rollout.machine_progress.get(&self.cluster.identity.node)
        else {
            return None;
        };

        let release = &rollout.release;
        let running_release = release::own();
        let cause = format!(
            "The update to {release} has stopped here: {reason}. The machine runs {running_release}. Stored data is safe."
        );
        let advice = "Tell your vendor. `ringfort update resume` tries again, `ringfort update rollback` brings the old release \
                     back on all machines.";
        Some(Finding::new(
            Code::UpdateFailed,
            this_machine,
            cause,
            advice,
        ))
    }
}

impl Subsystem for UpgradeService {
    fn local_findings(&self, this_machine: Subject) -> Vec<Finding> {
        self.failed_upgrade_finding(this_machine)
            .into_iter()
            .chain(self.program.outdated_program_finding(this_machine))
            .collect()
    }

    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::new("update", async { json!(self.view()) }))
    }
}

/// Returns the size and the SHA-256 of a file. Does blocking file I/O.
fn size_and_digest(path: &Path) -> io::Result<ReleaseFile> {
    let mut file = File::open(path)?;
    let mut hasher = digest_io::IoWrapper(Sha256::new());
    let size_bytes = io::copy(&mut file, &mut hasher)?;
    Ok(ReleaseFile {
        size_bytes,
        sha256: hasher.0.finalize().into(),
    })
}
