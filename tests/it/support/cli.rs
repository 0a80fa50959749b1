//! Runs the command line and other programs, and captures their output.

use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::support::{Node, assert_speed};

/// The binary under test.
pub const BINARY: &str = env!("CARGO_BIN_EXE_ringfort");

/// How a command ended.
#[derive(Debug)]
pub struct Ended {
    pub code: i32,
    pub out: String,
    pub err: String,
}

impl Ended {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{error} in {self:?}"))
    }
}

/// The command line, in a directory and with nothing of ours in its environment.
pub fn command(dir: &Path, words: &[&str]) -> Command {
    let mut command = Command::new(BINARY);
    for name in std::env::vars()
        .map(|(name, _)| name)
        .filter(|name| name.starts_with("RINGFORT_"))
    {
        command.env_remove(name);
    }
    command.env("RINGFORT_PEER_LISTEN", "none");
    command
        .args(words)
        .current_dir(dir)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Runs it to its end.
pub fn ended(mut command: Command) -> Ended {
    let output = command.output().unwrap();
    Ended {
        code: output.status.code().unwrap_or(-1),
        out: String::from_utf8_lossy(&output.stdout).into_owned(),
        err: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// Runs the command line and returns its output.
pub fn ringfort(words: &[&str]) -> std::process::Output {
    Command::new(BINARY)
        .args(words)
        .env_remove("RINGFORT_URL")
        .stdin(Stdio::null())
        .output()
        .unwrap()
}

/// Runs the command line in a directory and returns how it ended.
pub fn ringfort_in(dir: &Path, words: &[&str]) -> Ended {
    ended(command(dir, words))
}

/// Python with the packages of `tests/python-tools`.
pub fn python() -> Command {
    let mut tools = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/python-tools"));
    let path = tools
        .arg(concat!(env!("CARGO_TARGET_TMPDIR"), "/python"))
        .output()
        .unwrap()
        .stdout;
    Command::new(String::from_utf8(path).unwrap().trim())
}

pub fn run(node: &Node, words: &[&str]) -> Ended {
    let mut command = command(node.data.parent().unwrap(), words);
    command.env("RINGFORT_DATA", &node.data);
    ended(command)
}

/// A run with `--json` that was answered and in which nothing failed. Whether all that was due
/// could be sent before the end depends on the machine.
#[track_caller]
pub fn nothing_failed(run: &Ended) {
    let report = run.json();
    assert!(report["failed"] == 0, "{run:?}");
    assert!(report["answered"].as_u64().unwrap() > 0, "{run:?}");
    let kept_up = report["missed"] == 0;
    assert!(
        if kept_up {
            run.code == 0
        } else {
            [3, 4].contains(&run.code)
        },
        "{run:?}"
    );
    assert_speed(kept_up, &report);
}
