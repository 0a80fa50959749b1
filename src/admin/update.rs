//! The update service accepts release files and operators' commands, and stores each release in its
//! own directory, called a slot. [`machine`] performs this machine's part of a rollout.
//! `proto::control::update` holds the replicated state of the update.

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
use ringfort_proto::control::update::preview::Origin;
use ringfort_proto::control::update::{MachineProgress, UpdateCommand};
use ringfort_proto::level::Level;
use ringfort_proto::refusal::Refused;
use ringfort_proto::release_file::Preview;
use ringfort_proto::release_file::ReleaseFile;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::clock::WallClock;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::{DataDisk, Pieces};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::hub::HubError;
use ringfort_runtime::settings::{Configuration, release_keys};
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Telemetry;
use ringfort_runtime::vendor::Channel;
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
    Finish,
    /// Drops a release that is waiting to be rolled out.
    Cancel,
    /// Raises the format level now, instead of at the first use of a new feature.
    Raise,
}

impl OperatorCommand {
    pub fn from_name(name: &str) -> Option<Self> {
        [
            ("pause", Self::Pause),
            ("resume", Self::Resume),
            ("rollback", Self::RollBack),
            ("finish", Self::Finish),
            ("cancel", Self::Cancel),
            ("raise", Self::Raise),
        ]
        .into_iter()
        .find_map(|(command_name, command)| (command_name == name).then_some(command))
    }
}

/// A blocking function that downloads a release into the data directory. It returns `None` if there
/// is no release to download.
pub type Download = Box<dyn FnOnce(&Path) -> Result<Option<File>, DownloadError> + Send>;

/// Why a [`Download`] fails.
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
    receiving: Mutex<()>,
    slot_digest: Arc<slot_digest::SlotDigest>,
    /// Becomes true when this worker process should stop, so that another release can start.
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
            receiving: Mutex::default(),
            slot_digest: Arc::default(),
            restart_requested: watch::Sender::default(),
        }
    }

    /// Receives a signed release and offers it to all machines. The rollout starts at once unless
    /// `needs_confirmation` is set.
    pub async fn offer_release(
        &self,
        caller: &Caller,
        pieces: Pieces,
        needs_confirmation: bool,
    ) -> Result<UpdateView, NodeError> {
        let _receiving = self.receiving.lock().await;
        self.receive(pieces).await?;
        let preview = self.verify_received(None).await?;

        if needs_confirmation {
            return self
                .await_confirmation(caller, preview, Origin::Upload)
                .await;
        }
        self.begin(caller, preview).await
    }

    /// Downloads the vendor's newest release and offers it. Returns `None` if this machine already
    /// runs it.
    pub async fn fetch_release(
        self: &Arc<Self>,
        caller: &Caller,
        channel: Channel,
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
        channel: Channel,
        needs_confirmation: bool,
    ) -> Result<Option<UpdateView>, NodeError> {
        self.control.state().check_not_copy()?;
        let no_vendor_error = || {
            NodeError::Unsuitable(
                "`update_url` names no vendor on this machine; nothing was changed".to_owned(),
            )
        };
        let vendor = self
            .configuration
            .current()
            .vendor
            .clone()
            .ok_or_else(no_vendor_error)?;
        let download: Download = Box::new(move |data_dir: &Path| {
            Ok(vendor.fetch_newest_release(release::own(), channel, Some(data_dir))?)
        });

        let Some(preview) = self.download(download, None).await? else {
            return Ok(None);
        };

        if needs_confirmation {
            return self
                .await_confirmation(caller, preview, Origin::List)
                .await
                .map(Some);
        }
        self.begin(caller, preview).await.map(Some)
    }

    /// Downloads and verifies a release, and stores it on this machine.
    pub async fn download(
        &self,
        download: Download,
        expected: Option<ExpectedRelease>,
    ) -> Result<Option<Preview>, NodeError> {
        let data_dir = self.disk.dir().to_owned();
        // Download into a separate file, so that a slow vendor does not block an upload.
        let download_task = worker::block(RECEIVING_A_RELEASE, move || {
            download(&data_dir).map_err(|error| NodeError::Unsuitable(error.to_string()))
        });
        let Some(mut file) = download_task.await? else {
            return Ok(None);
        };

        let _receiving = self.receiving.lock().await;
        let upload = self.incoming().await?.join("upload");
        let sha256 = expected.as_ref().and_then(|expected| expected.sha256);
        let copy = move || {
            File::create(&upload)
                .and_then(|mut copy| io::copy(&mut file, &mut copy))
                .map_err(io_error)?;
            if sha256.is_some() && sha256 != Some(describe_file(&upload).map_err(io_error)?.sha256)
            {
                fs::remove_file(&upload).map_err(io_error)?;
                return Err(NodeError::Unsuitable(
                    "the file does not have the SHA-256 of the offer".to_owned(),
                ));
            }
            Ok(())
        };
        worker::block(RECEIVING_A_RELEASE, copy).await?;
        self.verify_received(expected.map(|expected| expected.release))
            .await
            .map(Some)
    }

    /// Begins the rollout of a release that this machine has stored.
    pub async fn begin(
        &self,
        caller: &Caller,
        Preview { release, file }: Preview,
    ) -> Result<UpdateView, NodeError> {
        let offer = UpdateCommand::Offer {
            release,
            file,
            at_ms: self.cluster.time_ms(),
            waits: false,
        };
        self.control.submit(caller, Command::Update(offer)).await?;
        Ok(self.view())
    }

    /// Holds back a verified release until an operator confirms it with `update resume`.
    pub async fn await_confirmation(
        &self,
        caller: &Caller,
        preview: Preview,
        origin: Origin,
    ) -> Result<UpdateView, NodeError> {
        let state = self.control.state();
        let replaced = state
            .check_offer(&preview.release, preview.file)
            .map_err(NodeError::Control)?;
        let record = preview.audit_record_of_check(origin);
        drop(state);

        if replaced.is_some() {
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
        control.group.catch_up().await?;

        let command = match (operator_command, control.state().waiting_release()) {
            (OperatorCommand::Raise, _) => {
                control
                    .require_level(caller, Level::of_release(release::own()))
                    .await?;
                return Ok(self.view());
            }
            (OperatorCommand::Resume, Some((preview, ..))) => {
                return self.begin(caller, preview).await;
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

    /// Returns when this worker process should stop, so that another release can start.
    pub async fn wait_for_switch(&self) {
        let mut restart_requested = self.restart_requested.subscribe();
        let _closed = restart_requested
            .wait_for(|is_requested| *is_requested)
            .await;
    }

    /// Updates the launcher and the installed program to this release, once a rollback is no longer
    /// possible.
    pub async fn run_program_update(self: Arc<Self>) {
        tokio::select! {
            () = self.stopping.wait_until_begun() => {}
            () = self.program.update() => {}
        }
    }

    /// Creates an empty directory for an incoming release.
    async fn incoming(&self) -> Result<PathBuf, NodeError> {
        let incoming = slots::directory(self.disk.dir(), "incoming");
        worker::block_io(RECEIVING_A_RELEASE, move || {
            match fs::remove_dir_all(&incoming) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => fs::create_dir(&incoming).map(|()| incoming),
            }
        })
        .await
    }

    async fn receive(&self, mut pieces: Pieces) -> Result<(), NodeError> {
        let incoming = self.incoming().await?;
        let path = incoming.join("upload");
        let mut file = worker::block_io(RECEIVING_A_RELEASE, move || File::create(path)).await?;

        let mut received_bytes = 0;
        while let Some(piece) = pieces.recv().await {
            let piece = piece.map_err(io_error)?;
            received_bytes += piece.len() as u64;
            if received_bytes > RELEASE_FILE_BYTES_MAX {
                let max = RELEASE_FILE_BYTES_MAX >> 20;
                return Err(NodeError::Unsuitable(format!(
                    "a release has {max} MiB at most; nothing was changed"
                )));
            }

            file = worker::block_io(RECEIVING_A_RELEASE, move || {
                file.write_all(&piece).map(|()| file)
            })
            .await?;
        }
        Ok(())
    }

    /// Verifies the received file and stores it in its slot. If `expected` names a release, any
    /// other release is refused.
    async fn verify_received(&self, expected: Option<String>) -> Result<Preview, NodeError> {
        let upload = slots::directory(self.disk.dir(), "incoming").join("upload");
        let strip =
            move || archive::strip_outer_gzip(&upload).and_then(|()| describe_file(&upload));
        let file = worker::block_io(RECEIVING_A_RELEASE, strip).await?;

        let unpacked = self.unpack(expected, Some(file)).await?;
        let release =
            unpacked.map_err(|why| NodeError::Unsuitable(format!("{why}; nothing was changed")))?;
        Ok(Preview { release, file })
    }

    /// Verifies the received file and moves it into its slot. The inner result is the release's
    /// version, or the reason why the file is refused. `offered` is the file's size and digest if
    /// the cluster has not accepted the file yet.
    async fn unpack(
        &self,
        expected: Option<String>,
        offered: Option<ReleaseFile>,
    ) -> Result<Result<String, ReleaseError>, NodeError> {
        let control = Arc::clone(&self.control);
        let data_dir = self.disk.dir().to_owned();
        let keys = self.configuration.current().update_keys.clone();
        worker::block("unpacking a release", move || {
            let incoming = slots::directory(&data_dir, "incoming");
            let unpacked = archive::unpack(
                &incoming,
                &incoming.join("upload"),
                &release_keys::trusted(&keys),
            );
            let unpacked = unpacked.and_then(|release| {
                match expected.filter(|expected| *expected != release) {
                    Some(expected) => Err(ReleaseError::NotAsOffered { release, expected }),
                    None => Ok(release),
                }
            });

            let Ok(release) = &unpacked else {
                fs::remove_dir_all(&incoming).map_err(io_error)?;
                return Ok(unpacked);
            };

            let slot = slots::directory(&data_dir, release);
            if release == release::own() && slot.exists() {
                // This process runs from that slot, so the slot must not be replaced.
                fs::remove_dir_all(&incoming).map_err(io_error)?;
                return Ok(unpacked);
            }

            // Do not overwrite the slot for an offer that the cluster would refuse: the slot may
            // hold the release for a rollback, or the file of the current rollout.
            if let Some(file) = offered
                && slot.exists()
                && let Err(refused) = control.state().check_offer(release, file)
            {
                fs::remove_dir_all(&incoming).map_err(io_error)?;
                return Err(NodeError::Control(refused));
            }

            let _may_be_missing = fs::remove_dir_all(&slot);
            fs::rename(&incoming, &slot)
                .and_then(|()| File::open(data_dir.join("slots"))?.sync_all())
                .map_err(io_error)?;
            Ok(unpacked)
        })
        .await
    }

    fn finding(&self, me: Subject) -> Option<Finding> {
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
        Some(Finding::new(Code::UpdateFailed, me, cause, advice))
    }
}

impl Subsystem for Updates {
    fn own_findings(&self, me: Subject) -> Vec<Finding> {
        self.finding(me)
            .into_iter()
            .chain(self.program.finding(me))
            .collect()
    }

    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::new("update", async { json!(self.view()) }))
    }
}

/// Returns the size and the SHA-256 of a file. Blocks.
fn describe_file(path: &Path) -> io::Result<ReleaseFile> {
    let mut file = File::open(path)?;
    let mut hash = digest_io::IoWrapper(Sha256::new());
    let bytes = io::copy(&mut file, &mut hash)?;
    Ok(ReleaseFile {
        bytes,
        sha256: hash.0.finalize().into(),
    })
}
