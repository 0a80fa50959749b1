//! Extracts the examples of Markdown pages and runs them.

use std::path::Path;
use std::process::Command;

use crate::support::{BINARY, Node, ended};

/// Returns the language and the code of each fenced block, in page order.
pub fn fenced_blocks(page: &str) -> impl Iterator<Item = (&str, &str)> {
    page.split("```")
        .skip(1)
        .step_by(2)
        .map(|block| block.split_once('\n').expect("a newline after the fence"))
}

/// Returns the blocks in one language. Panics if there are none, so that a test cannot pass by
/// running nothing.
#[track_caller]
pub fn code_blocks<'p>(page: &'p str, language: &str) -> Vec<&'p str> {
    let blocks: Vec<_> = fenced_blocks(page)
        .filter(|(tag, _)| *tag == language)
        .map(|(_, code)| code)
        .collect();
    assert!(!blocks.is_empty(), "the page has no `{language}` block");
    blocks
}

/// Runs the `sh` blocks of a page of the manual as one script, and returns what it printed.
pub async fn run_manual(page: &str, node: &Node) -> String {
    let script = code_blocks(page, "sh").concat();
    let dir = tempfile::tempdir().unwrap();
    let bin = std::path::Path::new(BINARY).parent().unwrap();
    let mut shell = Command::new("bash");
    shell
        .args(["-euo", "pipefail", "-c", &script])
        .current_dir(dir.path());
    shell.env(
        "PATH",
        format!("{}:{}", bin.display(), std::env::var("PATH").unwrap()),
    );
    shell
        .env("RINGFORT_URL", node.url().await)
        .env("RINGFORT_TOKEN", node.token("manual", &["admin"]).await);
    let ran = ended(shell);
    assert_eq!(ran.code, 0, "{ran:?}");
    ran.out
}

/// Runs a script as the node's owner, beside its data directory. Expects this exit code, and
/// returns all output.
#[track_caller]
pub fn shell(node: &Node, script: &str, code: i32) -> String {
    let path = format!(
        "{}:{}",
        Path::new(BINARY).parent().unwrap().display(),
        std::env::var("PATH").unwrap()
    );
    let mut command = Command::new("sh");
    command
        .args(["-ec", &script.replace("sudo ", "")])
        .current_dir(node.data.parent().unwrap());
    command
        .env_clear()
        .env("PATH", path)
        .env("RINGFORT_DATA", &node.data);
    let ended = ended(command);
    assert_eq!(ended.code, code, "{script}: {ended:?}");
    ended.out + &ended.err
}
