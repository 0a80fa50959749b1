//! Brings the launcher and the installed program to this release, once a rollback from it is no
//! longer possible.
//!
//! The worker can replace neither. It records that the release has settled, and the launcher then
//! takes over (`daemon::launch::takeover`). Under systemd it also asks root to install the signed
//! file (`cli::install::replace`). If either stays outdated, an alarm names the step that an
//! operator must take.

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

use crate::update::machine::LAUNCHER_RELEASE;
use crate::update::slot_digest;
use ringfort_base::{program, release, time};
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::slots::launcher::{self, Takeover};
use ringfort_store::slots::{self, Slots};

/// `ringfort-update.path` starts root's unit when this link to a signed file exists.
const INSTALL_REQUEST: &str = "/run/ringfort/release";
/// Why root's unit failed last.
const INSTALL_FAILURE: &str = "/run/ringfort-update/failure";
/// The first release whose launcher lets a newer one take over.
const FIRST_TO_TAKE_OVER: &str = "0.6.0";

const UPDATING: &str = "updating the installed program";

const TICK: Duration = Duration::from_secs(1);
/// The launcher checks for a settled release every second.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// Root's unit unpacks the release twice, which takes a few seconds.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_secs(300);

/// The release of the launcher that this worker runs under. Blocks.
pub(super) fn launcher_release(data: &Path) -> String {
    let at_start =
        std::env::var(LAUNCHER_RELEASE).unwrap_or_else(|_unset| release::own().to_owned());
    match Takeover::read(data) {
        Some(takeover)
            if can_take_over(&at_start) && release::is_newer(&takeover.release, &at_start) =>
        {
            takeover.release
        }
        Some(_) | None => at_start,
    }
}

fn can_take_over(launcher: &str) -> bool {
    !release::is_newer(FIRST_TO_TAKE_OVER, launcher)
}

/// What still belongs to an older release.
#[derive(Debug, Clone)]
enum Outdated {
    Launcher {
        release: String,
    },
    Installed {
        path: PathBuf,
        release: String,
        failure: Option<String>,
    },
    /// An error has ended the attempt.
    Unknown(String),
}

pub struct InstalledProgram {
    control: Arc<Control>,
    data: PathBuf,
    /// What an operator can do instead. It is determined once, because a finding must not wait for
    /// the disk.
    manual_step: String,
    outdated: Mutex<Option<Outdated>>,
}

impl InstalledProgram {
    pub(super) fn new(runtime: &Runtime) -> Self {
        Self {
            control: runtime.control.clone(),
            data: runtime.disk.dir().to_owned(),
            manual_step: format!("{}. No data changes.", manual_step()),
            outdated: Mutex::default(),
        }
    }

    /// Returns when the launcher and the installed program are of this release.
    pub(super) async fn update(&self) {
        let mut index_changes = self.control.watch_index();
        while !self.control.state().update.has_settled(release::own()) {
            if index_changes.changed().await.is_err() {
                return;
            }
        }

        loop {
            let outdated = self
                .try_update()
                .await
                .unwrap_or_else(|error| Some(Outdated::Unknown(error.to_string())));
            self.outdated.lock().clone_from(&outdated);
            if outdated.is_none() {
                return;
            }
            sleep(RETRY_AFTER).await;
        }
    }

    async fn try_update(&self) -> Result<Option<Outdated>, NodeError> {
        let launcher = self.settle().await?;
        if release::is_newer(release::own(), &launcher) {
            return Ok(Some(Outdated::Launcher { release: launcher }));
        }

        let takeover = self.with_data(|data| Ok(Takeover::read(data))).await?;
        match takeover
            .map(|it| it.installed)
            .filter(|path| is_installed_by_root(path))
        {
            Some(path) => self.request_installation(path).await,
            None => Ok(None),
        }
    }

    /// Lets this release's launcher take over, and returns the launcher's release afterwards. Call
    /// it only when a rollback from this release is no longer possible.
    pub(super) async fn settle(&self) -> Result<String, NodeError> {
        // A machine that joins after an update has finished still tests the release.
        let is_on_probation = |data: &Path| {
            Ok(Slots::read(data)
                .trial
                .is_some_and(|it| it.release == release::own()))
        };
        while self.with_data(is_on_probation).await? {
            sleep(TICK).await;
        }

        let own = release::own();
        let in_slot = move |data: &Path| slots::program(data, own).exists();
        self.with_data(move |data| {
            if in_slot(data) {
                launcher::settle(data, own)
            } else {
                Ok(())
            }
        })
        .await?;

        let deadline = time::mono() + TAKEOVER_TIMEOUT;
        loop {
            let launcher = self.with_data(|data| Ok(launcher_release(data))).await?;
            if !release::is_newer(own, &launcher)
                || !can_take_over(&launcher)
                || time::mono() >= deadline
            {
                return Ok(launcher);
            }
            sleep(TICK / 4).await;
        }
    }

    async fn request_installation(&self, path: PathBuf) -> Result<Option<Outdated>, NodeError> {
        if !release::is_newer(release::own(), &release_of(&path).await?) {
            return Ok(None);
        }

        self.with_data(link_signed_file).await?;
        // The unit removes the link when it ends.
        let deadline = time::mono() + INSTALL_TIMEOUT;
        let is_pending = |_: &Path| Path::new(INSTALL_REQUEST).try_exists();
        while self.with_data(is_pending).await? && time::mono() < deadline {
            sleep(TICK).await;
        }

        let release = release_of(&path).await?;
        if !release::is_newer(release::own(), &release) {
            tracing::info!(path = %path.display(), release, "the installed program is updated");
            return Ok(None);
        }
        let failure = self
            .with_data(|_| Ok(fs::read_to_string(INSTALL_FAILURE).ok()))
            .await?;
        Ok(Some(Outdated::Installed {
            path,
            release,
            failure,
        }))
    }

    async fn with_data<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, NodeError> {
        let data = self.data.clone();
        worker::block_io(UPDATING, move || work(&data)).await
    }

    pub(super) fn finding(&self, me: Subject) -> Option<Finding> {
        let outdated = self.outdated.lock().clone()?;
        let (own, by_hand) = (release::own(), &self.manual_step);
        let retry =
            format!("Fix the cause; the machine tries again every five minutes. Or {by_hand}");

        let (cause, to_do) = match outdated {
            Outdated::Launcher { release } => (
                format!(
                    "It runs release {own}, but its launcher and its commands are still those of {release}. A later \
                     release may refuse that launcher."
                ),
                format!("On one machine after another, {by_hand}"),
            ),
            Outdated::Installed {
                path,
                release,
                failure,
            } => (
                format!(
                    "It runs release {own}, but {} and so its commands are still those of {release}: {}.",
                    path.display(),
                    failure
                        .as_deref()
                        .unwrap_or("the unit ringfort-update.path has not installed the release"),
                ),
                retry,
            ),
            Outdated::Unknown(error) => (
                format!(
                    "It runs release {own}, but its commands may be those of an older one: {error}."
                ),
                retry,
            ),
        };
        Some(Finding::new(Code::ProgramOutdated, me, cause, to_do))
    }
}

fn io_error(source: io::Error) -> NodeError {
    NodeError::Io {
        doing: UPDATING,
        source,
    }
}

/// Describes how an operator installs this release by hand. It never names the program in a slot,
/// which root must not run.
fn manual_step() -> String {
    let own = release::own();
    if program::is_packaged() {
        format!("install the Debian package of {own} with `sudo apt install ./FILE.deb`")
    } else if Path::new(program::INSTALLED_LIST).exists() {
        format!("download release {own} from your vendor, and run `sudo sh install.sh` beside it")
    } else {
        format!("restart it from the container image or the program file of release {own}")
    }
}

/// Whether this service is the one of `ringfort install` or of the Debian package.
fn is_installed_by_root(path: &Path) -> bool {
    let runtime_directory = std::env::var_os("RUNTIME_DIRECTORY").map(PathBuf::from);
    [program::INSTALLED, program::PACKAGED]
        .map(Path::new)
        .contains(&path)
        && runtime_directory.as_deref() == Path::new(INSTALL_REQUEST).parent()
}

fn link_signed_file(data: &Path) -> io::Result<()> {
    let signed = slot_digest::signed_file(data, release::own())?.ok_or(io::ErrorKind::NotFound)?;
    match fs::remove_file(INSTALL_REQUEST) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => symlink(signed.canonicalize()?, INSTALL_REQUEST),
    }
}

/// Runs a program to learn its release. The program inherits the worker's environment, so it does
/// not delegate the command to a slot.
async fn release_of(program: &Path) -> Result<String, NodeError> {
    #[derive(Deserialize)]
    struct Version {
        release: String,
    }

    let mut command = Command::new(program);
    command
        .args(["version", "--json"])
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = timeout(INSTALL_TIMEOUT, command.output())
        .await
        .map_err(|late| io_error(late.into()))?;

    let version = serde_json::from_slice::<Version>(&output.map_err(io_error)?.stdout);
    Ok(version.map_err(|error| io_error(error.into()))?.release)
}
