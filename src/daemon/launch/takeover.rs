//! Replaces this process with the program of a newer release, once that release can no longer be
//! rolled back. This *takeover* updates the launcher (the node's first process) and the CLI even if
//! the service cannot overwrite its executable, as in a container.
//!
//! The *installed program* is the originally installed executable. An upgrade stores each newer
//! release in a *slot*, a directory under the data directory.
//!
//! The installed program delegates CLI commands to a slot only for the user who owns the slots.
//! Other users, including root, run the old CLI until the installed program itself is replaced
//! (`cli::install::replace`).

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde::{Deserialize, Serialize};

use crate::daemon::launch::LAUNCHER_PID_ENV;
use ringfort_admin::update::machine::PREFLIGHT_VAR;
use ringfort_base::{program, release};
use ringfort_cli::output;
use ringfort_cli::place::NodeArguments;
use ringfort_diagnostics::rescue::RESCUE_ENV_VAR;
use ringfort_runtime::program::SUPERVISOR_ID_VAR;
use ringfort_store::data_dir::DataDirError;
use ringfort_store::slots::launcher::{self, Takeover};
use ringfort_store::{data_dir, slots};

/// The environment variable with the [`LauncherState`].
const LAUNCHER_STATE_ENV: &str = "RINGFORT_LAUNCHER_STATE";

/// The state that a running launcher passes to the next release's launcher. For compatibility,
/// never remove a field, and give each new field a default.
///
/// It includes the settings that the launcher needs, so that the new launcher does not read the
/// configuration file. An invalid edit of that file must not stop a running service.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LauncherState {
    /// The launcher's pid. Child processes inherit the state through the environment, but ignore it
    /// because this pid is not their own.
    pub pid: u32,
    /// The data directory.
    #[serde(rename = "data")]
    pub data_dir: OsString,
    /// The path of the control socket.
    #[serde(rename = "socket")]
    pub control_socket: OsString,
    /// The log filter.
    #[serde(rename = "log")]
    pub log_filter: String,
    /// The pid of the supervisor (the launcher's child process), if one is running. That supervisor
    /// already runs the new launcher's release.
    #[serde(rename = "supervisor")]
    pub supervisor_pid: Option<u32>,
    /// The descriptor of the pipe with that supervisor's standard error.
    #[serde(rename = "output")]
    pub stderr_fd: Option<i32>,
}

impl LauncherState {
    /// Reads the state from the environment. Returns `None` unless a launcher has replaced itself
    /// with this program through `exec`.
    pub fn inherited() -> Option<Self> {
        let state: Self = serde_json::from_str(&std::env::var(LAUNCHER_STATE_ENV).ok()?).ok()?;
        (state.pid == std::process::id()).then_some(state)
    }

    pub fn to_env_var(&self) -> io::Result<(&'static str, String)> {
        Ok((LAUNCHER_STATE_ENV, serde_json::to_string(self)?))
    }
}

/// Delegates the command line to a newer release through `exec`. Returns only if this process
/// should run the command itself, or the newer release cannot be started.
///
/// This runs before the command line and the configuration are parsed, because they may contain
/// options and keys that only the newer release knows.
pub fn exec_newer_release(arguments: &[OsString]) {
    // Never delegate in one of the service's child processes. Its parent has already chosen the
    // release.
    if [
        SUPERVISOR_ID_VAR,
        LAUNCHER_PID_ENV,
        PREFLIGHT_VAR,
        RESCUE_ENV_VAR,
    ]
    .iter()
    .any(|name| std::env::var_os(name).is_some())
    {
        return;
    }

    let node_arguments = NodeArguments {
        data: option_value(arguments, "--data"),
        config: option_value(arguments, "--config"),
        ..NodeArguments::default()
    };
    let data_dir = node_arguments.lenient_data_dir();
    let owns_slots_dir = data_dir
        .join("slots")
        .metadata()
        .is_ok_and(|metadata| metadata.uid() == rustix::process::geteuid().as_raw());
    if !owns_slots_dir || data_dir::refuse_root_in_foreign_dir(&data_dir).is_err() {
        return;
    }

    // A second `ringfort run` must not call `become_launcher` while the service is running. That
    // would overwrite the takeover record, the file that names the running launcher's release.
    let is_service_running =
        || matches!(data_dir::lock(&data_dir), Err(DataDirError::InUse { .. }));
    let is_run_command = arguments.first().is_some_and(|command| command == "run");
    let (release, error) =
        if is_run_command && newer_settled_release(&data_dir).is_some() && !is_service_running() {
            let Some(release) = newer_settled_release(&data_dir) else {
                return;
            };
            if data_dir::verify_and_restrict(&data_dir).is_err() {
                return;
            }

            let error = match check_program_runs(&data_dir, &release) {
                Ok(()) => become_launcher(&data_dir, &release, arguments, &[]),
                Err(error) => error,
            };
            (release, error)
        } else {
            let Some(release) = newer_release_for_commands(&data_dir) else {
                return;
            };
            let error = Command::new(slots::program_path(&data_dir, &release))
                .args(arguments)
                .exec();
            (release, error)
        };

    output::note(format_args!(
        "release {release} cannot be started ({error}); this is release {}",
        release::own()
    ));
}

/// The latest settled release (one that can no longer be rolled back), if it is newer than this
/// program.
pub fn newer_settled_release(data_dir: &Path) -> Option<String> {
    launcher::settled_release(data_dir)
        .filter(|settled_release| release::is_newer(settled_release, release::own()))
}

/// Returns the newer release to which this program delegates CLI commands. Only the installed
/// program delegates. Another copy, such as a download, runs the commands itself.
fn newer_release_for_commands(data_dir: &Path) -> Option<String> {
    let takeover = Takeover::read(data_dir)?;
    let should_delegate = release::is_newer(&takeover.release, release::own())
        && program::executable_path().is_ok_and(|own_path| own_path == takeover.installed_program)
        && takeover.is_intact(data_dir);
    should_delegate.then_some(takeover.release)
}

/// Fails if a slot's program is damaged. Such a program must not take over: the launcher would
/// crash without a report, and every delegated command would fail.
pub fn check_program_runs(data_dir: &Path, release: &str) -> io::Result<()> {
    let program = slots::program_path(data_dir, release);
    let mut command = Command::new(&program);
    command.arg("version").arg("--help").stdin(Stdio::null());

    let status = command.output()?.status;
    if status.success() {
        return Ok(());
    }
    let program = program.display();
    Err(io::Error::other(format!(
        "{program} ends with {status}; install release {release} by hand"
    )))
}

/// Replaces this process by the launcher of `release`. Returns only if that fails.
pub fn become_launcher(
    data_dir: &Path,
    release: &str,
    arguments: &[OsString],
    environment: &[(&str, String)],
) -> io::Error {
    let previous_takeover = Takeover::read(data_dir);
    let new_takeover = installed_program_path(data_dir, previous_takeover.as_ref())
        .and_then(|path| Takeover::new(data_dir, release, path));
    if let Err(error) = new_takeover.and_then(|takeover| takeover.write(data_dir)) {
        // A full disk must not keep the service from starting.
        output::note(format_args!(
            "commands stay those of the installed program until the next start: {error}"
        ));
    }

    let error = Command::new(slots::program_path(data_dir, release))
        .args(arguments)
        .envs(environment.iter().cloned())
        .exec();

    // `exec` has failed, so undo the change of the takeover record. An error is ignored, because
    // the next start checks the record again.
    let takeover_to_restore =
        previous_takeover.filter(|previous_takeover| previous_takeover.release != release);
    let _restore_result = match takeover_to_restore {
        Some(previous_takeover) => previous_takeover.write(data_dir),
        None => Takeover::remove(data_dir),
    };
    error
}

/// Removes the takeover record (the file that names the launcher's release) if it names a release
/// other than this program's.
pub fn remove_stale_record(data_dir: &Path) {
    if Takeover::read(data_dir).is_some_and(|takeover| takeover.release != release::own())
        && let Err(error) = Takeover::remove(data_dir)
    {
        tracing::warn!(%error, "cannot remove the record of an earlier launcher");
    }
}

/// Returns the path of the installed program. If this program runs from a slot, the path comes from
/// `previous_takeover`. Otherwise it is this program's own path.
fn installed_program_path(
    data_dir: &Path,
    previous_takeover: Option<&Takeover>,
) -> io::Result<PathBuf> {
    // This program's file may have been deleted, because an upgrade can remove the slot of the
    // running launcher. In that case, use the file's former path.
    let own_path = program::path_if_replaced()
        .map_or_else(program::executable_path, |path| Ok(path.into()))?;
    match previous_takeover {
        Some(previous_takeover) if own_path.starts_with(data_dir.join("slots").canonicalize()?) => {
            Ok(previous_takeover.installed_program.clone())
        }
        Some(_) | None => Ok(own_path),
    }
}

/// Returns the value of the command-line option `name`, given as `NAME VALUE` or `NAME=VALUE`.
fn option_value(arguments: &[OsString], name: &str) -> Option<PathBuf> {
    let mut remaining_arguments = arguments.iter().take_while(|argument| *argument != "--");
    while let Some(argument) = remaining_arguments.next() {
        match argument.as_bytes().strip_prefix(name.as_bytes()) {
            Some([]) => return remaining_arguments.next().map(PathBuf::from),
            Some([b'=', value @ ..]) => return Some(OsStr::from_bytes(value).into()),
            Some(_) | None => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::LauncherState;

    #[test]
    fn the_json_state_of_an_earlier_release_round_trips() {
        let json = r#"{"pid":1,"data":{"Unix":[47,100]},"socket":{"Unix":[115]},"log":"info","supervisor":7,"output":9}"#;
        let state: LauncherState = serde_json::from_str(json).unwrap();

        assert_eq!(state.data_dir, "/d");
        assert_eq!(
            state.to_env_var().unwrap(),
            ("RINGFORT_LAUNCHER_STATE", json.to_owned())
        );
    }
}
