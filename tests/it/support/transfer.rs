//! Imports rows through the API and through shell scripts.

use std::process::Command;

use ringfort::cli::client::Client;
use serde_json::Value;

use crate::support::{self, Node, Reply, call};

pub async fn start(dir: &tempfile::TempDir) -> Node {
    Node::start(&dir.path().join("data")).await
}

/// Sends rows to `/v1/buckets/{bucket}/import`.
pub async fn import(client: &Client, bucket: &str, query: &str, rows: impl Into<Vec<u8>>) -> Reply {
    call(
        client,
        "POST",
        &format!("/v1/buckets/{bucket}/import?{query}"),
        &[],
        rows.into(),
    )
    .await
}

/// Rows read, stored, there already, rejected.
pub fn counts(report: &Value) -> [u64; 4] {
    ["rows", "stored", "unchanged", "rejected"]
        .map(|name| report[name].as_u64().unwrap_or_else(|| panic!("{report}")))
}

/// `fails TEXT COMMAND…` expects a failure with that text. `holds BUCKET` compares a bucket with
/// `in.csv`.
const PRELUDE: &str = r#"
    exec 9>&2; BASH_XTRACEFD=9
    set -euxo pipefail
    r() { timeout 60 "$0" "$@"; }
    fails() { if "${@:2}" 2> said; then return 1; fi; grep -F -- "$1" said || { cat said; return 1; }; }
    holds() { r export "$1" --format csv | cmp - want.csv; }
    odd=$'caf\xe9' long=$(printf %0251d 0)
    printf 'id,site\na,north\nb,south\n' > in.csv
    r import parts in.csv
    r export parts want.csv
    grep south want.csv
"#;

/// Runs a bash script beside a node. Every line must succeed.
pub async fn succeeds(script: &str) {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let mut shell = Command::new("bash");
    shell
        .args(["-c", &format!("{PRELUDE}{script}"), support::BINARY])
        .current_dir(dir.path());
    shell
        .env("RINGFORT_DATA", &node.data)
        .env("URL", node.url().await);
    shell.env("FIXTURES", support::airports().parent().unwrap());
    let ended = support::ended(shell);
    assert_eq!(ended.code, 0, "{}{}", ended.err, ended.out);
}
