//! The run marker is a file that exists while a node runs. A node consists of a supervisor process
//! and its child, the worker. The supervisor writes the marker once the worker has locked the data
//! directory, and removes it after a clean stop or after reporting a crash. So a marker that exists
//! at startup means that both processes died together, as in a power loss.

use std::io::Read;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::blackbox::TIMELINE_DIR;
use crate::blackbox::figures::FIGURES_DIR;
use crate::crashes::{classify, store_for_delivery};
use crate::{blackbox, logs};
use ringfort_base::flight::CrashContext;
use ringfort_base::time::{self, WallTime};
use ringfort_observe::crash::{Kind, Report, UNRECORDED_EXIT_REASON};
use ringfort_proto::diagnostics::stamp::Stamp;
use ringfort_runtime::procfs;
use ringfort_store::crashes::CrashReportDir;
use ringfort_store::identity::Identity;
use ringfort_store::{data_dir, identity};

/// The maximum number of bytes read from the marker, which holds only a few numbers.
const MARKER_BYTES_MAX: u64 = 4096;
/// The marker's path within the data directory.
const MARKER_FILE: &str = "blackbox/running.json";

/// The content of the marker.
#[derive(Debug, Serialize, Deserialize)]
struct MarkerContent {
    /// The kernel's boot id, which shows whether the machine has rebooted since the marker was
    /// written.
    #[serde(rename = "boot")]
    boot_id: String,
    #[serde(rename = "supervisor")]
    supervisor_pid: u32,
    #[serde(rename = "worker")]
    worker_pid: u32,
    #[serde(rename = "started")]
    started_at: String,
    /// The kernel's count of OOM kills when the marker was written; see [`procfs::oom_kill_count`].
    /// Markers of older releases lack this field.
    #[serde(default)]
    oom_kills: Option<u64>,
}

pub struct RunMarker {
    path: PathBuf,
    /// The worker pid in the marker. `None` until this supervisor has written the marker.
    worker_pid: Option<u32>,
    /// When the previous run was last known to be active, in Unix milliseconds.
    last_active_ms: Option<u64>,
}

impl RunMarker {
    /// Determines when the previous run was last active, from its logs. Call this before the first
    /// worker starts, because that worker appends to the same logs.
    pub fn open(data_dir: &Path) -> Self {
        let path = data_dir.join(MARKER_FILE);
        let last_active_ms = if path.exists() {
            last_activity_ms(data_dir)
        } else {
            None
        };
        Self {
            path,
            worker_pid: None,
            last_active_ms,
        }
    }

    /// Writes the marker once the worker has locked the data directory. If the previous run left
    /// its marker behind, the first write also returns a crash report about that run.
    pub fn write_if_locked(
        &mut self,
        worker_holds_data_dir: bool,
        worker_pid: u32,
        data_dir: &Path,
    ) -> Option<Report> {
        if !worker_holds_data_dir || self.worker_pid == Some(worker_pid) {
            return None;
        }

        let previous_marker = if self.worker_pid.is_none() {
            self.read_previous()
        } else {
            None
        };
        let report = previous_marker.and_then(|previous_marker| {
            report_unobserved_exit(&previous_marker, self.last_active_ms, data_dir)
        });

        self.worker_pid = Some(worker_pid);
        let content = MarkerContent {
            boot_id: procfs::boot_id(),
            supervisor_pid: std::process::id(),
            worker_pid,
            started_at: WallTime::now().rfc3339(),
            oom_kills: procfs::oom_kill_count(),
        };
        let encoded = serde_json::to_vec(&content).map_err(std::io::Error::other);
        if let Err(error) = encoded.and_then(|bytes| data_dir::write_atomically(&self.path, &bytes))
        {
            tracing::warn!(%error, "the run marker cannot be written, so a kill of all processes would go unreported");
        }
        report
    }

    fn read_previous(&self) -> Option<MarkerContent> {
        let mut bytes = Vec::new();
        std::fs::File::open(&self.path)
            .ok()?
            .take(MARKER_BYTES_MAX)
            .read_to_end(&mut bytes)
            .ok()?;
        serde_json::from_slice(&bytes).ok()
    }

    /// Removes the marker. Call it after a clean stop, or once the crash is reported.
    pub fn remove(&mut self) {
        // Remove the marker only if this supervisor has written it. Any other marker may belong to
        // a running node that has locked the data directory.
        if self.worker_pid.is_some() {
            let _remove_result = std::fs::remove_file(&self.path);
        }
    }
}

/// Returns when the node last wrote its metrics (every ten seconds) or its event timeline. The text
/// log is ignored, because even a worker that fails at startup writes to it.
fn last_activity_ms(data_dir: &Path) -> Option<u64> {
    let last_line = |log_dir: &str| {
        logs::reader(data_dir.join(blackbox::BLACKBOX_DIR).join(log_dir))
            .tail(1)
            .ok()?
            .pop()
    };
    [FIGURES_DIR, TIMELINE_DIR]
        .into_iter()
        .filter_map(last_line)
        .map(|line| Stamp(line.properties.timestamp).ms())
        .max()
}

/// Builds and stores the crash report for a previous run whose exit no process observed. The report
/// lists the possible causes.
fn report_unobserved_exit(
    previous: &MarkerContent,
    last_active_ms: Option<u64>,
    data_dir: &Path,
) -> Option<Report> {
    // A report without a node id would be useless to peers.
    let Identity { node, name, .. } = identity::read(&data_dir.join("identity")).ok().flatten()?;

    let MarkerContent {
        boot_id: previous_boot_id,
        started_at: run_started_at,
        oom_kills,
        ..
    } = previous;
    let reason = if *previous_boot_id == procfs::boot_id() {
        let oom_note = if procfs::no_oom_kill_since(*oom_kills) {
            format!(", and {}", classify::NO_OOM_KILL)
        } else {
            String::new()
        };
        format!(
            "{UNRECORDED_EXIT_REASON}: all its processes were killed at once (SIGKILL of the group, or a container that was stopped hard), or its \
             disk could not be written; the machine did not restart{oom_note}; it had run since {run_started_at}"
        )
    } else {
        format!(
            "{UNRECORDED_EXIT_REASON}, and the machine restarted since: its power went, it was reset, all its processes were killed at once, or \
             its disk could not be written; it had run since {run_started_at}"
        )
    };

    let mut report = classify::build_report(node, Kind::Power, reason, &CrashContext::default())?;
    report.name = name;
    report.since_ms = time::parse_rfc3339(run_started_at);
    // Use the time of the last activity as the time of the crash. Cap it at the current time,
    // because the previous run's clock may have been ahead.
    report.at_ms = last_active_ms
        .max(report.since_ms)
        .map_or(report.at_ms, |last_ms| last_ms.min(report.at_ms));
    report.at = time::rfc3339(report.at_ms);
    report.uptime_ms = report
        .since_ms
        .map_or(0, |since_ms| report.at_ms.saturating_sub(since_ms));
    let report = report.finalize();

    tracing::warn!(
        id = report.id.as_str(),
        reason = report.reason,
        "the run before ended as a whole"
    );

    let report_dir = CrashReportDir::in_data_dir(data_dir);
    if let Err(error) = store_for_delivery(&report_dir, &report) {
        tracing::error!(%error, "a crash report could not be kept; others are given it");
    }
    Some(report)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::Path;

    use serde_json::json;

    use super::{FIGURES_DIR, MARKER_FILE, RunMarker, Stamp, TIMELINE_DIR};
    use crate::logs;
    use ringfort_base::id::NodeId;
    use ringfort_base::time::{self, WallTime};
    use ringfort_observe::crash::Kind;
    use ringfort_observe::figures::FigureSample;
    use ringfort_runtime::procfs;
    use ringfort_store::crashes::CrashReportDir;
    use ringfort_store::identity;
    use ringfort_store::log_file::{SizeLimits, Writer};

    /// The data directory of a node that has an identity.
    fn node_dir() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let identity_dir = dir.path().join("identity");
        std::fs::create_dir(dir.path().join("blackbox")).unwrap();
        std::fs::create_dir(&identity_dir).unwrap();
        let node_identity = identity::create(&identity_dir, "n").unwrap();
        identity::mark_initialized(&identity_dir, &node_identity).unwrap();
        dir
    }

    fn write_line(data_dir: &Path, log_dir: &str, at_ms: u64) {
        let size_limits = SizeLimits {
            segment_bytes: 1 << 20,
            total_bytes: 1 << 22,
        };
        let mut writer = Writer::open(
            &data_dir.join("blackbox").join(log_dir),
            size_limits,
            logs::indexed_properties,
        )
        .unwrap();
        let sample = FigureSample {
            stamp: Stamp::start_of_ms(at_ms),
            figures: BTreeMap::new(),
        };
        logs::append(&mut writer, &sample.to_record(NodeId(1), 1)).unwrap();
        writer.flush().unwrap();
    }

    #[test]
    fn a_killed_run_is_dated_by_its_last_activity() {
        let dir = node_dir();
        let data_dir = dir.path();
        let now_ms = WallTime::now().as_millis();
        let started_ms = now_ms - 600_000;
        let last_active_ms = now_ms - 120_000;
        let marker_json = json!({ "boot": "b", "supervisor": 1, "worker": 2, "started": time::rfc3339(started_ms) });
        std::fs::write(data_dir.join(MARKER_FILE), marker_json.to_string()).unwrap();
        write_line(data_dir, TIMELINE_DIR, started_ms);
        write_line(data_dir, FIGURES_DIR, last_active_ms);
        let mut marker = RunMarker::open(data_dir);
        // The new worker writes to the timeline before its supervisor notices that the worker has
        // locked the data directory.
        write_line(data_dir, TIMELINE_DIR, now_ms);
        let report = marker.write_if_locked(true, 7, data_dir).unwrap();
        assert_eq!((report.at_ms, report.uptime_ms), (last_active_ms, 480_000));
        assert!(report.at == time::rfc3339(last_active_ms), "{report:?}");
        assert!(report.id.created_ms() >= now_ms, "{report:?}");
    }

    #[test]
    fn killed_run_is_reported_once_and_states_whether_the_machine_rebooted() {
        let dir = node_dir();
        let data_dir = dir.path();
        assert_eq!(
            RunMarker::open(data_dir).write_if_locked(true, 7, data_dir),
            None,
            "the first run"
        );
        let mut second_marker = RunMarker::open(data_dir);
        assert_eq!(
            second_marker.write_if_locked(false, 8, data_dir),
            None,
            "the directory is another's"
        );
        let returned_report = second_marker.write_if_locked(true, 8, data_dir).unwrap();
        assert_eq!(
            second_marker.write_if_locked(true, 9, data_dir),
            None,
            "its own worker before"
        );
        let report = CrashReportDir::in_data_dir(data_dir)
            .read(&returned_report.id)
            .unwrap()
            .unwrap();
        assert!(report.kind == Kind::Power, "{}", report.reason);
        for expected_phrase in ["killed at once", "the machine did not restart"] {
            assert!(report.reason.contains(expected_phrase), "{}", report.reason);
        }
        assert!(report == returned_report, "{report:?}");
        assert!(
            report
                .since_ms
                .is_some_and(|since_ms| since_ms <= report.at_ms),
            "{report:?}"
        );
        let path = data_dir.join("blackbox/running.json");
        let marker_text = std::fs::read_to_string(&path)
            .unwrap()
            .replace(&procfs::boot_id(), "another");
        std::fs::write(&path, marker_text).unwrap();
        let report = RunMarker::open(data_dir)
            .write_if_locked(true, 1, data_dir)
            .unwrap();
        assert!(
            report.reason.contains("machine restarted"),
            "{}",
            report.reason
        );
        second_marker.remove();
        assert_eq!(
            RunMarker::open(data_dir).write_if_locked(true, 2, data_dir),
            None,
            "stopped in order"
        );
    }
}
