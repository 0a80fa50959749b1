//! Extracts the examples of Markdown pages and runs them.

use std::path::Path;
use std::process::Command;

use crate::support::{BINARY, Node, ended};

/// Runs the `sh` blocks of a page of the manual as one script, and returns what it printed.
pub async fn run_manual(page: &str, node: &Node) -> String {
    let script: String = page.split("```sh\n").skip(1).filter_map(|block| block.split("```").next()).collect();
    let dir = tempfile::tempdir().unwrap();
    let bin = std::path::Path::new(BINARY).parent().unwrap();
    let mut shell = Command::new("bash");
    shell.args(["-euo", "pipefail", "-c", &script]).current_dir(dir.path());
    shell.env("PATH", format!("{}:{}", bin.display(), std::env::var("PATH").unwrap()));
    shell.env("RINGFORT_URL", node.url().await).env("RINGFORT_TOKEN", node.token("manual", &["admin"]).await);
    let ran = ended(shell);
    assert_eq!(ran.code, 0, "{ran:?}");
    ran.out
}

/// The fenced blocks of a page that are in this language.
pub fn code_blocks<'p>(page: &'p str, language: &str) -> Vec<&'p str> {
    page.split("```").skip(1).step_by(2).filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
}

/// Runs a script as the node's owner, beside its data directory. Expects this exit code, and returns all output.
#[track_caller]
pub fn shell(node: &Node, script: &str, code: i32) -> String {
    let path = format!("{}:{}", Path::new(BINARY).parent().unwrap().display(), std::env::var("PATH").unwrap());
    let mut command = Command::new("sh");
    command.args(["-ec", &script.replace("sudo ", "")]).current_dir(node.data.parent().unwrap());
    command.env_clear().env("PATH", path).env("RINGFORT_DATA", &node.data);
    let ended = ended(command);
    assert_eq!(ended.code, code, "{script}: {ended:?}");
    ended.out + &ended.err
}
