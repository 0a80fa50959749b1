//! Replaces this process by the program of a newer release, once a rollback from that release is no
//! longer possible. This keeps the launcher and the commands current where the service cannot write
//! the installed program, as in a container.
//!
//! A slot runs only as the user who owns it. For root's commands, root replaces the installed
//! program instead (`cli::install::replace`).

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde::{Deserialize, Serialize};

use crate::daemon::launch::LAUNCHER_PID_ENV;
use ringfort_admin::update::machine::PREFLIGHT;
use ringfort_base::{program, release};
use ringfort_cli::output;
use ringfort_cli::place::RunArguments;
use ringfort_diagnostics::rescue::RESCUE;
use ringfort_runtime::program::WORKER_OF;
use ringfort_store::data_dir::DataDirError;
use ringfort_store::slots::launcher::{self, Takeover};
use ringfort_store::{data_dir, slots};

/// The environment variable with the [`LauncherState`].
const STATE_ENV: &str = "RINGFORT_LAUNCHER_STATE";

/// What a running launcher passes to the launcher of the next release. Fields may only be added,
/// with a default.
///
/// It includes what the launcher needs of the configuration, because an invalid edit of that file
/// must not end a running service.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LauncherState {
    /// Child processes inherit the variable, and ignore it by this field.
    pub pid: u32,
    pub data: OsString,
    pub socket: OsString,
    pub log: String,
    /// The running supervisor, which is of the new launcher's release.
    pub supervisor: Option<u32>,
    /// The descriptor of the pipe with that supervisor's standard error.
    pub output: Option<i32>,
}

impl LauncherState {
    /// The state that an earlier launcher in this process has left.
    pub fn inherited() -> Option<Self> {
        let state: Self = serde_json::from_str(&std::env::var(STATE_ENV).ok()?).ok()?;
        (state.pid == std::process::id()).then_some(state)
    }

    pub fn variable(&self) -> io::Result<(&'static str, String)> {
        Ok((STATE_ENV, serde_json::to_string(self)?))
    }
}

/// Executes the command line with the release that has replaced this program. Returns if there is
/// none.
///
/// It runs before the command line and the configuration are parsed, because both may be valid only
/// for that release.
pub fn delegate(arguments: &[OsString]) {
    // A process of the service runs the release that its parent has chosen.
    if [WORKER_OF, LAUNCHER_PID_ENV, PREFLIGHT, RESCUE]
        .iter()
        .any(|name| std::env::var_os(name).is_some())
    {
        return;
    }

    let run_args = RunArguments {
        data: option_value(arguments, "--data"),
        config: option_value(arguments, "--config"),
        ..RunArguments::default()
    };
    let data = run_args.lenient_data_dir();
    let is_own = data
        .join("slots")
        .metadata()
        .is_ok_and(|slots| slots.uid() == rustix::process::geteuid().as_raw());
    if !is_own || data_dir::refuse_root(&data).is_err() {
        return;
    }

    // A second `run` must leave the record of the running service alone.
    let is_running = || matches!(data_dir::lock(&data), Err(DataDirError::InUse { .. }));
    let is_run_command = arguments.first().is_some_and(|command| command == "run");
    let (release, error) = if is_run_command && newer_launcher(&data).is_some() && !is_running() {
        let Some(release) = newer_launcher(&data) else {
            return;
        };
        if data_dir::claim(&data).is_err() {
            return;
        }

        let error = match probe(&data, &release) {
            Ok(()) => become_launcher(&data, &release, arguments, &[]),
            Err(error) => error,
        };
        (release, error)
    } else {
        let Some(release) = newer_commands(&data) else {
            return;
        };
        let error = Command::new(slots::program(&data, &release))
            .args(arguments)
            .exec();
        (release, error)
    };

    output::note(format_args!(
        "release {release} cannot be started ({error}); this is release {}",
        release::own()
    ));
}

/// The settled release, if it is newer than this program.
pub fn newer_launcher(data: &Path) -> Option<String> {
    launcher::settled(data).filter(|settled| release::is_newer(settled, release::own()))
}

/// The newer release that runs commands in place of this program. Only the installed program
/// delegates; another copy, such as a download, runs its own release.
fn newer_commands(data: &Path) -> Option<String> {
    let takeover = Takeover::read(data)?;
    let is_replaced = release::is_newer(&takeover.release, release::own())
        && program::own().is_ok_and(|own| own == takeover.installed)
        && takeover.is_intact(data);
    is_replaced.then_some(takeover.release)
}

/// Fails if a slot's program is damaged. As the launcher it would crash without a report, and take
/// the commands with it.
pub fn probe(data: &Path, release: &str) -> io::Result<()> {
    let program = slots::program(data, release);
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
    data: &Path,
    release: &str,
    arguments: &[OsString],
    environment: &[(&str, String)],
) -> io::Error {
    let earlier = Takeover::read(data);
    let recorded = installed_program(data, earlier.as_ref())
        .and_then(|path| Takeover::new(data, release, path));
    if let Err(error) = recorded.and_then(|takeover| takeover.write(data)) {
        // A full disk must not keep the service from starting.
        output::note(format_args!(
            "commands stay those of the installed program until the next start: {error}"
        ));
    }

    let error = Command::new(slots::program(data, release))
        .args(arguments)
        .envs(environment.iter().cloned())
        .exec();

    let restored = earlier.filter(|earlier| earlier.release != release);
    let _checked_at_the_next_start = match restored {
        Some(earlier) => earlier.write(data),
        None => Takeover::remove(data),
    };
    error
}

/// Removes the record of a takeover that has not happened at this start.
pub fn remove_stale_record(data: &Path) {
    if Takeover::read(data).is_some_and(|takeover| takeover.release != release::own())
        && let Err(error) = Takeover::remove(data)
    {
        tracing::warn!(%error, "cannot remove the record of an earlier launcher");
    }
}

/// The path of the installed program. That is this program, unless it runs from a slot.
fn installed_program(data: &Path, earlier: Option<&Takeover>) -> io::Result<PathBuf> {
    // The slot of a running launcher is removed when a later update finishes.
    let own = program::replaced().map_or_else(program::own, |path| Ok(path.into()))?;
    match earlier {
        Some(earlier) if own.starts_with(data.join("slots").canonicalize()?) => {
            Ok(earlier.installed.clone())
        }
        Some(_) | None => Ok(own),
    }
}

/// The value of `NAME VALUE` or `NAME=VALUE`.
fn option_value(arguments: &[OsString], name: &str) -> Option<PathBuf> {
    let mut remaining = arguments.iter().take_while(|argument| *argument != "--");
    while let Some(argument) = remaining.next() {
        match argument.as_bytes().strip_prefix(name.as_bytes()) {
            Some([]) => return remaining.next().map(PathBuf::from),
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
    fn the_state_of_an_earlier_launcher_is_read() {
        let passed = r#"{"pid":1,"data":{"Unix":[47,100]},"socket":{"Unix":[115]},"log":"info","supervisor":7,"output":9}"#;
        let state: LauncherState = serde_json::from_str(passed).unwrap();

        assert_eq!(state.data, "/d");
        assert_eq!(
            state.variable().unwrap(),
            ("RINGFORT_LAUNCHER_STATE", passed.to_owned())
        );
    }
}
