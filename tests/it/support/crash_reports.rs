//! Reads and creates crash reports.

use std::path::{Path, PathBuf};

use ringfort::base::id::NodeId;
use ringfort::base::time;
use ringfort::observe::crash::{CrashId, Kind, Report};
use serde_json::Value;

/// Reports of a node by its number that lie in a data directory, oldest first.
pub fn reports(data: &Path, node: u64) -> Vec<Value> {
    let Ok(files) = std::fs::read_dir(data.join("crashes")) else {
        return Vec::new();
    };
    let mut paths: Vec<PathBuf> = files.map(|file| file.unwrap().path()).collect();
    paths.retain(|path| path.extension().is_some_and(|end| end == "json"));
    paths.sort();
    let read = |path: PathBuf| serde_json::from_slice::<Value>(&std::fs::read(path).ok()?).ok();
    paths
        .into_iter()
        .filter_map(read)
        .filter(|report| report["node"] == node)
        .collect()
}

pub fn reason(report: &Value) -> String {
    report["reason"].as_str().unwrap().to_owned()
}

/// A report of the first node.
pub fn crash(at_ms: u64) -> Report {
    let id = CrashId::new(at_ms, NodeId(1), 7);
    Report::new(
        id,
        time::rfc3339(at_ms),
        at_ms,
        Kind::Exit,
        "exit status 1".to_owned(),
    )
    .finalize()
}
