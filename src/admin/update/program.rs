//! Upgrades the launcher and the installed program to the running release, once that release has
//! settled, which means that it can no longer be rolled back.
//!
//! The launcher is the parent process that starts a release. The installed program is the
//! executable that the system service and the command line run. A slot is the subdirectory of the
//! data directory that stores one release.
//!
//! This code runs in the worker process, which is the launcher's child. The worker cannot replace
//! the launcher or the installed program, so it only records that the release has settled. The old
//! launcher sees that record, and replaces itself with this release's launcher. That step is called
//! a takeover (`daemon::launch::takeover`).
//!
//! Under systemd, the worker also triggers the installer unit, which installs the signed release
//! file as root (`cli::install::replace`). If the launcher or the program stays outdated, an alarm
//! advises the operator.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use parking_lot::Mutex;
use serde::Deserialize;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::update::machine::LAUNCHER_RELEASE_VAR;
use crate::update::slot_digest;
use ringfort_base::{program, release, time};
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::slots::launcher::{self, Takeover};
use ringfort_store::slots::{self, Slots};

/// A symlink to the signed release file. When it exists, `ringfort-update.path` starts the
/// installer unit.
const INSTALL_REQUEST_PATH: &str = "/run/ringfort/release";
/// The file in which the installer unit records why it last failed.
const INSTALL_FAILURE_PATH: &str = "/run/ringfort-update/failure";
/// The first release whose launcher lets a newer launcher take over.
const FIRST_RELEASE_WITH_TAKEOVER: &str = "0.6.0";

/// The name of this upgrade in error messages.
const UPGRADE_ACTIVITY: &str = "updating the installed program";

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for the new launcher to take over. The old launcher checks for a settled
/// release every second.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the installer unit. It unpacks the release twice, which takes a few
/// seconds.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(300);

/// Returns the version of the launcher that this worker process runs under. Does blocking file I/O.
pub(super) fn launcher_release(data_dir: &Path) -> String {
    let release_at_start =
        std::env::var(LAUNCHER_RELEASE_VAR).unwrap_or_else(|_unset| release::own().to_owned());
    match Takeover::read(data_dir) {
        Some(takeover)
            if supports_takeover(&release_at_start)
                && release::is_newer(&takeover.release, &release_at_start) =>
        {
            takeover.release
        }
        Some(_) | None => release_at_start,
    }
}

fn supports_takeover(launcher_version: &str) -> bool {
    !release::is_newer(FIRST_RELEASE_WITH_TAKEOVER, launcher_version)
}

/// The part of the installation that still belongs to an older release.
#[derive(Debug, Clone)]
enum OutdatedPart {
    Launcher {
        release: String,
    },
    InstalledProgram {
        path: PathBuf,
        release: String,
        /// Why the installer unit last failed, if it recorded a reason.
        failure: Option<String>,
    },
    /// The upgrade attempt failed with this error, so the installed release is unknown.
    Unknown(String),
}

/// Upgrades the launcher and the installed program, and reports if either stays outdated.
pub struct ProgramUpgrader {
    control: Arc<Control>,
    data_dir: PathBuf,
    /// How an operator can install this release by hand. It is computed once, because building an
    /// alarm must not wait for the disk.
    manual_install_advice: String,
    outdated_part: Mutex<Option<OutdatedPart>>,
}

impl ProgramUpgrader {
    pub(super) fn new(runtime: &Runtime) -> Self {
        Self {
            control: runtime.control.clone(),
            data_dir: runtime.disk.dir().to_owned(),
            manual_install_advice: format!("{}. No data changes.", manual_install_advice()),
            outdated_part: Mutex::default(),
        }
    }

    /// Waits until this release has settled. Then upgrades the launcher and the installed program,
    /// and retries until both belong to this release.
    pub(super) async fn upgrade(&self) {
        let mut control_changes = self.control.watch_index();
        while !self.control.state().upgrade.has_settled(release::own()) {
            if control_changes.changed().await.is_err() {
                return;
            }
        }

        loop {
            let outdated_part = self
                .try_upgrade()
                .await
                .unwrap_or_else(|error| Some(OutdatedPart::Unknown(error.to_string())));
            self.outdated_part.lock().clone_from(&outdated_part);
            if outdated_part.is_none() {
                return;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn try_upgrade(&self) -> Result<Option<OutdatedPart>, NodeError> {
        let launcher_version = self.request_launcher_takeover().await?;
        if release::is_newer(release::own(), &launcher_version) {
            return Ok(Some(OutdatedPart::Launcher {
                release: launcher_version,
            }));
        }

        let takeover = self
            .run_blocking(|data_dir| Ok(Takeover::read(data_dir)))
            .await?;
        match takeover
            .map(|takeover| takeover.installed_program)
            .filter(|path| is_installed_by_root(path))
        {
            Some(path) => self.request_installation(path).await,
            None => Ok(None),
        }
    }

    /// Requests a takeover by this release's launcher. Returns the version of the launcher that
    /// runs afterwards. Call this only after this release has settled.
    pub(super) async fn request_launcher_takeover(&self) -> Result<String, NodeError> {
        // Wait until this release's probation, its trial period on this machine, has ended. If the
        // machine joined after the upgrade, a settled release can still be on probation.
        let is_on_probation = |data_dir: &Path| {
            Ok(Slots::read(data_dir)
                .trial
                .is_some_and(|trial| trial.release == release::own()))
        };
        while self.run_blocking(is_on_probation).await? {
            sleep(POLL_INTERVAL).await;
        }

        let running_release = release::own();
        let is_in_slot =
            move |data_dir: &Path| slots::program_path(data_dir, running_release).exists();
        self.run_blocking(move |data_dir| {
            if is_in_slot(data_dir) {
                launcher::record_settled_release(data_dir, running_release)
            } else {
                Ok(())
            }
        })
        .await?;

        let deadline = time::mono() + TAKEOVER_TIMEOUT;
        loop {
            let launcher_version = self
                .run_blocking(|data_dir| Ok(launcher_release(data_dir)))
                .await?;
            if !release::is_newer(running_release, &launcher_version)
                || !supports_takeover(&launcher_version)
                || time::mono() >= deadline
            {
                return Ok(launcher_version);
            }
            sleep(POLL_INTERVAL / 4).await;
        }
    }

    async fn request_installation(
        &self,
        program_path: PathBuf,
    ) -> Result<Option<OutdatedPart>, NodeError> {
        if !release::is_newer(release::own(), &query_release(&program_path).await?) {
            return Ok(None);
        }

        self.run_blocking(link_signed_file).await?;
        // The installer unit removes the symlink when it exits.
        let deadline = time::mono() + INSTALL_TIMEOUT;
        let is_pending = |_: &Path| Path::new(INSTALL_REQUEST_PATH).try_exists();
        while self.run_blocking(is_pending).await? && time::mono() < deadline {
            sleep(POLL_INTERVAL).await;
        }

        let release = query_release(&program_path).await?;
        if !release::is_newer(release::own(), &release) {
            tracing::info!(path = %program_path.display(), release, "the installed program is updated");
            return Ok(None);
        }
        let failure = self
            .run_blocking(|_| Ok(fs::read_to_string(INSTALL_FAILURE_PATH).ok()))
            .await?;
        Ok(Some(OutdatedPart::InstalledProgram {
            path: program_path,
            release,
            failure,
        }))
    }

    /// Runs `work` on a blocking thread, and passes it the data directory.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, NodeError> {
        let data_dir = self.data_dir.clone();
        worker::run_blocking_io(UPGRADE_ACTIVITY, move || work(&data_dir)).await
    }

    pub(super) fn outdated_program_finding(&self, this_machine: Subject) -> Option<Finding> {
        let outdated_part = self.outdated_part.lock().clone()?;
        let (running_release, manual_advice) = (release::own(), &self.manual_install_advice);
        let retry_advice = format!(
            "Fix the cause; the machine tries again every five minutes. Or {manual_advice}"
        );

        let (cause, advice) = match outdated_part {
            OutdatedPart::Launcher { release } => (
                format!(
                    "It runs release {running_release}, but its launcher and its commands are still those of {release}. A later \
                     release may refuse that launcher."
                ),
                format!("On one machine after another, {manual_advice}"),
            ),
            OutdatedPart::InstalledProgram {
                path,
                release,
                failure,
            } => (
                format!(
                    "It runs release {running_release}, but {} and so its commands are still those of {release}: {}.",
                    path.display(),
                    failure
                        .as_deref()
                        .unwrap_or("the unit ringfort-update.path has not installed the release"),
                ),
                retry_advice,
            ),
            OutdatedPart::Unknown(error) => (
                format!(
                    "It runs release {running_release}, but its commands may be those of an older one: {error}."
                ),
                retry_advice,
            ),
        };
        Some(Finding::new(
            Code::ProgramOutdated,
            this_machine,
            cause,
            advice,
        ))
    }
}

fn upgrade_io_error(source: io::Error) -> NodeError {
    NodeError::Io {
        operation: UPGRADE_ACTIVITY,
        source,
    }
}

/// Describes how an operator installs this release by hand. The text never suggests running the
/// executable from a slot. The service account can modify that file, so root must not run it.
fn manual_install_advice() -> String {
    let running_release = release::own();
    if program::is_package_installed() {
        format!(
            "install the Debian package of {running_release} with `sudo apt install ./FILE.deb`"
        )
    } else if Path::new(program::INSTALL_MANIFEST_PATH).exists() {
        format!(
            "download release {running_release} from your vendor, and run `sudo sh install.sh` beside it"
        )
    } else {
        format!(
            "restart it from the container image or the program file of release {running_release}"
        )
    }
}

/// Whether `path` is where `ringfort install` or the Debian package puts the program, and this
/// process runs in the systemd service that they set up.
fn is_installed_by_root(path: &Path) -> bool {
    let runtime_directory = std::env::var_os("RUNTIME_DIRECTORY").map(PathBuf::from);
    [program::INSTALLED_PATH, program::PACKAGED_PATH]
        .map(Path::new)
        .contains(&path)
        && runtime_directory.as_deref() == Path::new(INSTALL_REQUEST_PATH).parent()
}

/// Triggers the installer unit, by linking `INSTALL_REQUEST_PATH` to this release's signed file.
fn link_signed_file(data_dir: &Path) -> io::Result<()> {
    let signed_path =
        slot_digest::signed_file_path(data_dir, release::own())?.ok_or(io::ErrorKind::NotFound)?;
    match fs::remove_file(INSTALL_REQUEST_PATH) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => symlink(signed_path.canonicalize()?, INSTALL_REQUEST_PATH),
    }
}

/// Returns the version of the executable `program`, by running `program version --json`.
async fn query_release(program: &Path) -> Result<String, NodeError> {
    #[derive(Deserialize)]
    struct VersionOutput {
        release: String,
    }

    // The child inherits the worker's environment variables. Without them, the installed program
    // would delegate the command to a newer executable in a slot, and report that one's version.
    let mut command = Command::new(program);
    command
        .args(["version", "--json"])
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = timeout(INSTALL_TIMEOUT, command.output())
        .await
        .map_err(|elapsed| upgrade_io_error(elapsed.into()))?;

    let version =
        serde_json::from_slice::<VersionOutput>(&output.map_err(upgrade_io_error)?.stdout);
    Ok(version
        .map_err(|error| upgrade_io_error(error.into()))?
        .release)
}
