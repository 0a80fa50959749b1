//! Runs the programs of `docs/examples`.

use std::path::Path;
use std::process::{Child, Command};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::{BINARY, ended, python};

pub const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/examples");

/// A program in `dir` that finds this binary, and a Python with this client.
pub fn program(dir: &Path, name: &str, words: &[&str]) -> Command {
    let python = python();
    let bins = [Path::new(python.get_program()), Path::new(BINARY)]
        .map(|path| path.parent().unwrap().display());
    let mut command = Command::new(name);
    command
        .args(words)
        .current_dir(dir)
        .env("PYTHONDONTWRITEBYTECODE", "1");
    command.env(
        "PATH",
        format!("{}:{}:{}", bins[0], bins[1], std::env::var("PATH").unwrap()),
    );
    command.env(
        "PYTHONPATH",
        format!("{EXAMPLES}:{EXAMPLES}/../../clients/python/src"),
    );
    command
}

/// A script that stops at its first failure, and talks to no cluster of the caller.
pub fn shell(dir: &Path, script: &str) -> Command {
    let mut command = program(dir, "bash", &["-ec", script]);
    command
        .env_remove("RINGFORT_URL")
        .env_remove("RINGFORT_TOKEN")
        .env_remove("RINGFORT_DATA");
    command
}

pub fn output_of(command: Command) -> String {
    let ran = ended(command);
    assert_eq!(ran.code, 0, "{ran:?}");
    ran.out
}

/// Runs a statement in one of the example's SQLite files. Gives the first number of the result,
/// or 0.
pub fn sql(dir: &Path, file: &str, statement: &str) -> u64 {
    let code = "import sqlite3, sys\nwith sqlite3.connect(sys.argv[1]) as db: print(*db.execute(sys.argv[2]).fetchone() or [0])";
    ended(program(dir, "python3", &["-c", code, file, statement]))
        .out
        .trim()
        .parse()
        .unwrap_or(0)
}

pub fn pid(child: &Child) -> Pid {
    Pid::from_child(child)
}

/// Stops the example in order, so that it takes its programs along.
pub struct Example(pub Child);

impl Drop for Example {
    fn drop(&mut self) {
        let _gone = kill_process(pid(&self.0), Signal::TERM);
        let _reaped = self.0.wait();
    }
}
