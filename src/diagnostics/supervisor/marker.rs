//! The run marker is a file that exists while a node runs. It is removed after a clean stop, or
//! once the end is reported. If it exists at a start, the last run ended together with its
//! supervisor, as in a power loss.

use std::io::Read;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::blackbox::figures::FIGURES_DIR;
use crate::crashes::classify;
use crate::timeline::TIMELINE_DIR;
use crate::{blackbox, logs};
use ringfort_base::flight::CrashContext;
use ringfort_base::time::{self, WallTime};
use ringfort_observe::crash::{Kind, Report, UNNOTED};
use ringfort_proto::diagnostics::stamp::Stamp;
use ringfort_runtime::procfs;
use ringfort_store::crashes::Crashes;
use ringfort_store::identity::Identity;
use ringfort_store::{data_dir, identity};

/// The file holds only a few numbers.
const BYTES_MAX: u64 = 4096;
/// Under the data directory.
const FILE: &str = "blackbox/running.json";

#[derive(Debug, Serialize, Deserialize)]
struct Running {
    boot: String,
    supervisor: u32,
    worker: u32,
    started: String,
    /// See [`procfs::oom_kills`]. Older releases write none.
    #[serde(default)]
    oom_kills: Option<u64>,
}

pub struct Marker {
    path: PathBuf,
    /// The pid of the worker that the file names, once it is written.
    of: Option<u32>,
    /// The previous run's last sign of life, in wall milliseconds.
    alive_ms: Option<u64>,
}

impl Marker {
    /// Call it before the first worker starts, because that worker adds its own signs of life.
    pub fn of(data: &Path) -> Self {
        let path = data.join(FILE);
        let alive_ms = if path.exists() {
            last_sign_of_life(data)
        } else {
            None
        };
        Self {
            path,
            of: None,
            alive_ms,
        }
    }

    /// Writes the marker once the worker holds the directory. The first write returns a report
    /// about the previous run if that left its marker behind.
    pub fn note_holding(&mut self, holds: bool, worker: u32, data: &Path) -> Option<Report> {
        if !holds || self.of == Some(worker) {
            return None;
        }
        let before = if self.of.is_none() {
            self.found()
        } else {
            None
        };
        let reported = before.and_then(|before| report(&before, self.alive_ms, data));
        self.of = Some(worker);
        let now = Running {
            boot: procfs::boot_id(),
            supervisor: std::process::id(),
            worker,
            started: WallTime::now().rfc3339(),
            oom_kills: procfs::oom_kills(),
        };
        let written = serde_json::to_vec(&now).map_err(std::io::Error::other);
        if let Err(error) = written.and_then(|bytes| data_dir::write_whole(&self.path, &bytes)) {
            tracing::warn!(%error, "it cannot be noted that this node runs; if all of it is killed nobody will know");
        }
        reported
    }

    fn found(&self) -> Option<Running> {
        let mut bytes = Vec::new();
        std::fs::File::open(&self.path)
            .ok()?
            .take(BYTES_MAX)
            .read_to_end(&mut bytes)
            .ok()?;
        serde_json::from_slice(&bytes).ok()
    }

    /// Call it when the run ended cleanly or its end is reported.
    pub fn remove(&mut self) {
        // Remove only this supervisor's marker: another process may hold the directory.
        if self.of.is_some() {
            let _missing = std::fs::remove_file(&self.path);
        }
    }
}

/// When the node last wrote its figures (every ten seconds) or its timeline. The log does not
/// count, because a refused start writes to it too.
fn last_sign_of_life(data: &Path) -> Option<u64> {
    let last_line = |log: &str| {
        logs::reader(data.join(blackbox::DIR).join(log))
            .tail(1)
            .ok()?
            .pop()
    };
    [FIGURES_DIR, TIMELINE_DIR]
        .into_iter()
        .filter_map(last_line)
        .map(|line| Stamp(line.mark.stamp).ms())
        .max()
}

/// Reports the possible causes of an end that no process observed.
fn report(before: &Running, alive_ms: Option<u64>, data: &Path) -> Option<Report> {
    // A report without a node would be useless to peers.
    let Identity { node, name, .. } = identity::read(&data.join("identity")).ok().flatten()?;
    let Running {
        boot,
        started,
        oom_kills,
        ..
    } = before;
    let reason = if *boot == procfs::boot_id() {
        let memory = if procfs::no_oom_kill_since(*oom_kills) {
            format!(", and {}", classify::NO_OOM_KILL)
        } else {
            String::new()
        };
        format!(
            "{UNNOTED}: all its processes were killed at once (SIGKILL of the group, or a container that was stopped hard), or its \
             disk could not be written; the machine did not restart{memory}; it had run since {started}"
        )
    } else {
        format!(
            "{UNNOTED}, and the machine restarted since: its power went, it was reset, all its processes were killed at once, or \
             its disk could not be written; it had run since {started}"
        )
    };
    let mut report = classify::report(node, Kind::Power, reason, &CrashContext::default())?;
    report.name = name;
    report.since_ms = time::parse_rfc3339(started);
    // A clock that was ahead must not date the crash after its report.
    report.at_ms = alive_ms
        .max(report.since_ms)
        .map_or(report.at_ms, |last_ms| last_ms.min(report.at_ms));
    report.at = time::rfc3339(report.at_ms);
    report.uptime_ms = report
        .since_ms
        .map_or(0, |since_ms| report.at_ms.saturating_sub(since_ms));
    let report = report.finish();
    tracing::warn!(
        id = report.id.as_str(),
        reason = report.reason,
        "the run before ended as a whole"
    );
    let crashes = Crashes::of(data);
    if let Err(error) = crashes
        .keep(&report)
        .and_then(|()| crashes.to_deliver(&report.id))
    {
        tracing::error!(%error, "a crash report could not be kept; others are given it");
    }
    Some(report)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::Path;

    use serde_json::json;

    use super::{FIGURES_DIR, FILE, Marker, Stamp, TIMELINE_DIR};
    use crate::logs;
    use ringfort_base::id::NodeId;
    use ringfort_base::time::{self, WallTime};
    use ringfort_observe::crash::Kind;
    use ringfort_observe::figures::Look;
    use ringfort_runtime::procfs;
    use ringfort_store::crashes::Crashes;
    use ringfort_store::identity;
    use ringfort_store::log_file::{Bounds, Writer};

    fn write_line(data: &Path, log: &str, at_ms: u64) {
        let bounds = Bounds {
            segment_bytes: 1 << 20,
            total_bytes: 1 << 22,
        };
        let mut writer =
            Writer::open(&data.join("blackbox").join(log), bounds, logs::read_mark).unwrap();
        let line = Look {
            stamp: Stamp::of_ms(at_ms),
            figures: BTreeMap::new(),
        }
        .to_record(NodeId(1), 1)
        .encode();
        writer
            .append(&logs::read_mark(&line).unwrap(), &line)
            .unwrap();
        writer.flush().unwrap();
    }

    #[test]
    fn a_killed_run_is_dated_by_its_last_sign_of_life() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        std::fs::create_dir(data.join("blackbox")).unwrap();
        std::fs::create_dir(data.join("identity")).unwrap();
        let who = identity::create(&data.join("identity"), "n").unwrap();
        identity::confirm(&data.join("identity"), &who).unwrap();
        let now_ms = WallTime::now().as_millis();
        let started_ms = now_ms - 600_000;
        let alive_ms = now_ms - 120_000;
        let running = json!({ "boot": "b", "supervisor": 1, "worker": 2, "started": time::rfc3339(started_ms) });
        std::fs::write(data.join(FILE), running.to_string()).unwrap();
        write_line(data, TIMELINE_DIR, started_ms);
        write_line(data, FIGURES_DIR, alive_ms);
        let mut marker = Marker::of(data);
        // The new worker writes before its supervisor sees that it holds the directory.
        write_line(data, TIMELINE_DIR, now_ms);
        let report = marker.note_holding(true, 7, data).unwrap();
        assert_eq!((report.at_ms, report.uptime_ms), (alive_ms, 480_000));
        assert!(
            report.at == time::rfc3339(alive_ms) && report.id.made_ms() >= now_ms,
            "{report:?}"
        );
    }

    #[test]
    fn a_run_that_was_never_ended_is_reported_once_and_says_whether_the_machine_restarted() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        std::fs::create_dir(data.join("blackbox")).unwrap();
        std::fs::create_dir(data.join("identity")).unwrap();
        let who = identity::create(&data.join("identity"), "n").unwrap();
        identity::confirm(&data.join("identity"), &who).unwrap();
        assert_eq!(
            Marker::of(data).note_holding(true, 7, data),
            None,
            "the first run"
        );
        let mut second = Marker::of(data);
        assert_eq!(
            second.note_holding(false, 8, data),
            None,
            "the directory is another's"
        );
        let made = second.note_holding(true, 8, data).unwrap();
        assert_eq!(
            second.note_holding(true, 9, data),
            None,
            "its own worker before"
        );
        let report = Crashes::of(data).read(&made.id).unwrap().unwrap();
        assert!(
            report.kind == Kind::Power && report.reason.contains("killed at once"),
            "{}",
            report.reason
        );
        assert!(
            report.reason.contains("the machine did not restart"),
            "{}",
            report.reason
        );
        assert!(
            report == made
                && report
                    .since_ms
                    .is_some_and(|since_ms| since_ms <= report.at_ms),
            "{report:?}"
        );
        let path = data.join("blackbox/running.json");
        let marked = std::fs::read_to_string(&path)
            .unwrap()
            .replace(&procfs::boot_id(), "another");
        std::fs::write(&path, marked).unwrap();
        let report = Marker::of(data).note_holding(true, 1, data).unwrap();
        assert!(
            report.reason.contains("machine restarted"),
            "{}",
            report.reason
        );
        second.remove();
        assert_eq!(
            Marker::of(data).note_holding(true, 2, data),
            None,
            "stopped in order"
        );
    }
}
