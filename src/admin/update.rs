//! The update service accepts release files and operators' commands, and stores each release in its
//! own directory, called a slot. A rollout restarts the machines with the new release, one at a
//! time. The module [`machine`] performs this machine's part of a rollout, and
//! `proto::control::update` holds the rollout's replicated state.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::sync::{Mutex, watch};

use crate::update::archive::ReleaseError;
use crate::update::program::InstalledProgram;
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
use ringfort_proto::level::Level;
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
use ringfort_runtime::stopping::Stopping;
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

const RECEIVING_A_RELEASE: &str = "receiving a release";

/// An operator's command for the current update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OperatorCommand {
    Pause,
    Resume,
    RollBack,
    /// Makes the update final, so that it can no longer be rolled back.
    Finish,
    /// Drops a release that is waiting to be rolled out.
    Cancel,
    /// Raises the format level, which allows the data formats of this release, now instead of at
    /// the first use of a new feature.
    RaiseFormatLevel,
}

impl OperatorCommand {
    pub fn from_name(name: &str) -> Option<Self> {
        [
            ("pause", Self::Pause),
            ("resume", Self::Resume),
            ("rollback", Self::RollBack),
            ("finish", Self::Finish),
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

/// The release and digest that the vendor has announced for a download.
#[derive(Debug, Clone)]
pub struct ExpectedRelease {
    pub release: String,
    pub sha256: Option<[u8; 32]>,
}

fn io_error(source: io::Error) -> NodeError {
    NodeError::Io {
        doing: RECEIVING_A_RELEASE,
        source,
    }
}

/// Receives releases, and does this machine's part of an update.
pub struct Updates {
    clock: Arc<WallClock>,
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    stopping: Stopping,
    telemetry: Arc<Telemetry>,
    program: InstalledProgram,
    /// Ensures that one release is received at a time.
    receive_lock: Mutex<()>,
    slot_digest: Arc<slot_digest::SlotDigestCache>,
    /// Becomes true when this process should exit, so that another release can start.
    pub restart_requested: watch::Sender<bool>,
}

impl Updates {
    pub fn new(runtime: &Runtime) -> Self {
        Self {
            clock: runtime.clock.clone(),
            cluster: runtime.cluster.clone(),
            configuration: runtime.configuration.clone(),
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
            stopping: runtime.stopping.clone(),
            telemetry: runtime.telemetry.clone(),
            program: InstalledProgram::new(runtime),
            receive_lock: Mutex::default(),
            slot_digest: Arc::default(),
            restart_requested: watch::Sender::default(),
        }
    }

    /// Receives a signed release and offers it to all machines. The rollout starts at once unless
    /// `needs_confirmation` is set.
    pub async fn offer_release(
        &self,
        caller: &Caller,
        pieces: BodyChunks,
        needs_confirmation: bool,
    ) -> Result<UpdateView, NodeError> {
        let _receiving = self.receive_lock.lock().await;
        self.write_upload(pieces).await?;
        let preview = self.verify_received(None).await?;

        if needs_confirmation {
            return self
                .hold_for_confirmation(caller, preview, ReleaseOrigin::Upload)
                .await;
        }
        self.begin_rollout(caller, preview).await
    }

    /// Downloads the vendor's newest release and offers it to all machines. Returns `None` if this
    /// machine already runs that release.
    pub async fn fetch_release(
        self: &Arc<Self>,
        caller: &Caller,
        channel: ReleaseChannel,
        needs_confirmation: bool,
    ) -> Result<Option<UpdateView>, NodeError> {
        let (updates, caller) = (Arc::clone(self), caller.clone());
        worker::run_to_completion(RECEIVING_A_RELEASE, async move {
            updates
                .fetch_and_offer(&caller, channel, needs_confirmation)
                .await
        })
        .await
    }

    async fn fetch_and_offer(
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
        let vendor = self
            .configuration
            .current()
            .update_server
            .clone()
            .ok_or_else(no_vendor_error)?;
        let download: DownloadFn = Box::new(move |data_dir: &Path| {
            Ok(vendor.fetch_newest_release(release::own(), channel, Some(data_dir))?)
        });

        let Some(preview) = self.download_release(download, None).await? else {
            return Ok(None);
        };

        if needs_confirmation {
            return self
                .hold_for_confirmation(caller, preview, ReleaseOrigin::List)
                .await
                .map(Some);
        }
        self.begin_rollout(caller, preview).await.map(Some)
    }

    /// Downloads and verifies a release, and stores it on this machine.
    pub async fn download_release(
        &self,
        download: DownloadFn,
        expected: Option<ExpectedRelease>,
    ) -> Result<Option<PendingRelease>, NodeError> {
        let data_dir = self.disk.dir().to_owned();
        // Download into a separate file before taking the lock, so that a slow download does not
        // block an operator's upload.
        let download_task = worker::block(RECEIVING_A_RELEASE, move || {
            download(&data_dir).map_err(|error| NodeError::Unprocessable(error.to_string()))
        });
        let Some(mut file) = download_task.await? else {
            return Ok(None);
        };

        let _receiving = self.receive_lock.lock().await;
        let upload_path = self.create_incoming_dir().await?.join("upload");
        let sha256 = expected.as_ref().and_then(|expected| expected.sha256);
        let copy_and_check = move || {
            File::create(&upload_path)
                .and_then(|mut copy| io::copy(&mut file, &mut copy))
                .map_err(io_error)?;
            if sha256.is_some()
                && sha256 != Some(size_and_digest(&upload_path).map_err(io_error)?.sha256)
            {
                fs::remove_file(&upload_path).map_err(io_error)?;
                return Err(NodeError::Unprocessable(
                    "the file does not have the SHA-256 of the offer".to_owned(),
                ));
            }
            Ok(())
        };
        worker::block(RECEIVING_A_RELEASE, copy_and_check).await?;
        self.verify_received(expected.map(|expected| expected.release))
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
        self.control.submit(caller, Command::Update(offer)).await?;
        Ok(self.view())
    }

    /// Records a verified release as waiting, and returns at once. Its rollout begins when an
    /// operator runs `ringfort update resume`.
    pub async fn hold_for_confirmation(
        &self,
        caller: &Caller,
        preview: PendingRelease,
        origin: ReleaseOrigin,
    ) -> Result<UpdateView, NodeError> {
        let state = self.control.state();
        let replaced_release = state
            .check_offer(&preview.release, preview.file)
            .map_err(NodeError::Control)?;
        let record = preview.audit_record_of_check(origin);
        drop(state);

        if replaced_release.is_some() {
            self.control
                .record_audit(caller, record, preview.describe())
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

        let command = match (operator_command, control.state().waiting_release()) {
            (OperatorCommand::RaiseFormatLevel, _) => {
                control
                    .require_level(caller, Level::of_release(release::own()))
                    .await?;
                return Ok(self.view());
            }
            (OperatorCommand::Resume, Some((preview, ..))) => {
                return self.begin_rollout(caller, preview).await;
            }
            (OperatorCommand::Cancel | OperatorCommand::RollBack, Some((preview, ..))) => {
                control
                    .record_audit(
                        caller,
                        preview.audit_record(AuditAction::CancelRelease),
                        preview.cancellation_text(),
                    )
                    .await?;
                return Ok(self.view());
            }
            (OperatorCommand::Cancel, None) => {
                return Err(NodeError::Control(Refused::Update(
                    "no release waits".to_owned(),
                )));
            }
            (OperatorCommand::Pause, Some(_)) => return Ok(self.view()),
            (OperatorCommand::Pause, None) => UpdateCommand::Pause,
            (OperatorCommand::Resume, None) => UpdateCommand::Resume,
            (OperatorCommand::RollBack, None) => UpdateCommand::RollBack {
                at_ms: WallTime::now().as_millis(),
            },
            (OperatorCommand::Finish, _) => UpdateCommand::Finish,
        };

        control.submit(caller, Command::Update(command)).await?;
        Ok(self.view())
    }

    /// Waits until this process should exit, so that another release can start.
    pub async fn wait_for_restart_request(&self) {
        let mut restart_requested = self.restart_requested.subscribe();
        let _closed = restart_requested
            .wait_for(|is_requested| *is_requested)
            .await;
    }

    /// Updates the launcher (the parent process that starts releases) and the installed executable
    /// to this release, once a rollback is no longer possible.
    pub async fn run_program_update(self: Arc<Self>) {
        tokio::select! {
            () = self.stopping.wait_until_begun() => {}
            () = self.program.update() => {}
        }
    }

    /// Creates an empty directory for an incoming release.
    async fn create_incoming_dir(&self) -> Result<PathBuf, NodeError> {
        let incoming = slots::slot_dir(self.disk.dir(), "incoming");
        worker::block_io(RECEIVING_A_RELEASE, move || {
            match fs::remove_dir_all(&incoming) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => fs::create_dir(&incoming).map(|()| incoming),
            }
        })
        .await
    }

    async fn write_upload(&self, mut pieces: BodyChunks) -> Result<(), NodeError> {
        let incoming_dir = self.create_incoming_dir().await?;
        let path = incoming_dir.join("upload");
        let mut file = worker::block_io(RECEIVING_A_RELEASE, move || File::create(path)).await?;

        let mut received_bytes = 0;
        while let Some(piece) = pieces.recv().await {
            let piece = piece.map_err(io_error)?;
            received_bytes += piece.len() as u64;
            if received_bytes > RELEASE_FILE_BYTES_MAX {
                let max_mib = RELEASE_FILE_BYTES_MAX >> 20;
                return Err(NodeError::Unprocessable(format!(
                    "a release has {max_mib} MiB at most; nothing was changed"
                )));
            }

            file = worker::block_io(RECEIVING_A_RELEASE, move || {
                file.write_all(&piece).map(|()| file)
            })
            .await?;
        }
        Ok(())
    }

    /// Verifies the received file and stores it in its slot. If `expected_release` is given, any
    /// other release is refused.
    async fn verify_received(
        &self,
        expected_release: Option<String>,
    ) -> Result<PendingRelease, NodeError> {
        let upload_path = slots::slot_dir(self.disk.dir(), "incoming").join("upload");
        let strip_and_digest = move || {
            archive::strip_outer_gzip(&upload_path).and_then(|()| size_and_digest(&upload_path))
        };
        let file = worker::block_io(RECEIVING_A_RELEASE, strip_and_digest).await?;

        let unpacked = self.unpack_into_slot(expected_release, Some(file)).await?;
        let release = unpacked
            .map_err(|why| NodeError::Unprocessable(format!("{why}; nothing was changed")))?;
        Ok(PendingRelease { release, file })
    }

    /// Verifies the received file and moves it into its slot. The inner result is the release's
    /// version, or the reason why the file is refused. `offered_file` is the file's size and
    /// digest. It is `None` if the cluster has already accepted the file for a rollout.
    async fn unpack_into_slot(
        &self,
        expected: Option<String>,
        offered_file: Option<ReleaseFile>,
    ) -> Result<Result<String, ReleaseError>, NodeError> {
        let control = Arc::clone(&self.control);
        let data_dir = self.disk.dir().to_owned();
        let keys = self.configuration.current().update_keys.clone();
        worker::block("unpacking a release", move || {
            let incoming_dir = slots::slot_dir(&data_dir, "incoming");
            let unpacked = archive::unpack(
                &incoming_dir,
                &incoming_dir.join("upload"),
                &release_keys::trusted_keys(&keys),
            );
            let unpacked = unpacked.and_then(|release| {
                match expected.filter(|expected| *expected != release) {
                    Some(expected) => Err(ReleaseError::NotAsOffered { release, expected }),
                    None => Ok(release),
                }
            });

            let Ok(release) = &unpacked else {
                fs::remove_dir_all(&incoming_dir).map_err(io_error)?;
                return Ok(unpacked);
            };

            let slot = slots::slot_dir(&data_dir, release);
            if release == release::own() && slot.exists() {
                // This process runs from that slot, so the slot must not be replaced.
                fs::remove_dir_all(&incoming_dir).map_err(io_error)?;
                return Ok(unpacked);
            }

            // Do not overwrite the slot for an offer that the cluster would refuse: the slot may
            // hold the release for a rollback, or the file of the current rollout.
            if let Some(file) = offered_file
                && slot.exists()
                && let Err(refused) = control.state().check_offer(release, file)
            {
                fs::remove_dir_all(&incoming_dir).map_err(io_error)?;
                return Err(NodeError::Control(refused));
            }

            let _may_be_missing = fs::remove_dir_all(&slot);
            fs::rename(&incoming_dir, &slot)
                .and_then(|()| File::open(data_dir.join("slots"))?.sync_all())
                .map_err(io_error)?;
            Ok(unpacked)
        })
        .await
    }

    fn failed_update_finding(&self, this_machine: Subject) -> Option<Finding> {
        let state = self.control.state();
        let rollout = state.update.rollout.as_ref()?;
        let Some(MachineProgress::Failed { reason }) =
            rollout.machines.get(&self.cluster.identity.node)
        else {
            return None;
        };

        let release = &rollout.release;
        let own_release = release::own();
        let cause = format!(
            "The update to {release} has stopped here: {reason}. The machine runs {own_release}. Stored data is safe."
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

impl Subsystem for Updates {
    fn own_findings(&self, this_machine: Subject) -> Vec<Finding> {
        self.failed_update_finding(this_machine)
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
    let mut hash = digest_io::IoWrapper(Sha256::new());
    let bytes = io::copy(&mut file, &mut hash)?;
    Ok(ReleaseFile {
        bytes,
        sha256: hash.0.finalize().into(),
    })
}
