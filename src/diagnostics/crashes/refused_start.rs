//! Sends peers a crash report about a *refused start*: a fatal startup error, such as an invalid
//! configuration. The report contains the error message that is printed to the terminal.
//!
//! A service manager retries the start every few seconds, so repeats are suppressed for
//! `REFUSAL_REPORT_INTERVAL`.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use crate::crashes::{classify, crash_sender, store_for_delivery};
use ringfort_base::exit::Exit;
use ringfort_base::flight::CrashContext;
use ringfort_base::limits::CRASH_SEND_TIMEOUT;
use ringfort_base::{checksum, time};
use ringfort_observe::crash::{CrashId, Kind, Report};
use ringfort_proto::diagnostics::dates;
use ringfort_store::crashes::CrashReportDir;
use ringfort_store::data_dir::DataDirError;
use ringfort_store::{data_dir, identity};

/// Repeats of a refused start are suppressed for this long. They would otherwise crowd out all
/// other reports.
const REFUSAL_REPORT_INTERVAL: Duration = Duration::from_secs(3600);

/// Reports the refused start to peers if the data directory has an identity and a peer list. Does
/// nothing if another process has locked the directory, because the node is then already running.
/// Sending times out after [`CRASH_SEND_TIMEOUT`].
pub async fn report_refused_start(data_path: &Path, exit: Exit, message: &str) {
    if let Some(report) = build_report(data_path, exit, message) {
        deliver_report(data_path, report).await;
    }
}

/// Like [`report_refused_start`], but takes a finished report. Use it if the worker process (the
/// supervised child that runs the node) ended before locking the data directory, and will not be
/// restarted.
pub async fn deliver_report(data_path: &Path, report: Report) {
    // Node id 0 means that the node's identity is unknown.
    if report.node.0 == 0 || !may_report(data_path) {
        return;
    }
    let Some(report) = store_unless_repeated(data_path, report) else {
        return;
    };

    match tokio::time::timeout(
        CRASH_SEND_TIMEOUT,
        crash_sender::deliver(data_path, &report),
    )
    .await
    {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => {
            tracing::debug!(
                reason = error.to_string(),
                "the refused start could not be reported to the peers"
            );
        }
        Err(_elapsed) => {
            tracing::debug!("the refused start could not be reported to the peers in time")
        }
    }
}

fn build_report(data_path: &Path, exit: Exit, message: &str) -> Option<Report> {
    let node_identity = identity::read(&data_path.join("identity")).ok().flatten()?;
    if !may_report(data_path) {
        return None;
    }

    let reason = format!(
        "exit status {}: {}; it did not start: {message}",
        exit.code(),
        exit.description()
    );
    let mut report = classify::build_report(
        node_identity.node,
        Kind::Exit,
        reason,
        &CrashContext::default(),
    )?;
    report.name = node_identity.name;
    report.exit_status = Some(exit.code().into());
    Some(report.finalize())
}

fn may_report(data_path: &Path) -> bool {
    data_dir::refuse_root_in_foreign_dir(data_path).is_ok()
        && crash_sender::knows_peers(data_path)
        && !matches!(data_dir::lock(data_path), Err(DataDirError::InUse { .. }))
}

/// Stores the report if possible, and returns the report to send.
///
/// A report is a repeat if one with the same fingerprint was stored within
/// [`REFUSAL_REPORT_INTERVAL`], and the node has not run since. A repeat is not stored. Instead,
/// this returns the earlier report, or `None` if that one was already delivered.
fn store_unless_repeated(data_path: &Path, report: Report) -> Option<Report> {
    let crash_dir = CrashReportDir::in_data_dir(data_path);

    // Each worker process writes the peer list when it starts, so the file's modification time
    // shows when the node last ran.
    let peer_list_metadata = crash_sender::peer_list_metadata(data_path).ok()?;
    let last_run_ms = u64::try_from(peer_list_metadata.mtime()).unwrap_or(0) * 1000;
    // Ignore a modification time in the future, which comes from a wrong clock.
    let window_end_ms = report.at_ms.saturating_add(dates::AHEAD_MS_MAX);
    let last_run_ms = if last_run_ms > window_end_ms {
        0
    } else {
        last_run_ms
    };
    let window_start_ms = report
        .at_ms
        .saturating_sub(time::millis(REFUSAL_REPORT_INTERVAL))
        .max(last_run_ms);

    let is_same_refusal = |other: &Report| {
        other.node == report.node
            && other.fingerprint == report.fingerprint
            && (window_start_ms..=window_end_ms).contains(&other.at_ms)
    };
    let earlier_report = crash_dir
        .find(&is_same_refusal, None)
        .ok()
        .and_then(|listing| listing.reports.into_iter().next());
    if let Some(earlier_report) = earlier_report {
        if !crash_dir.undelivered_ids().contains(&earlier_report.id) {
            return None;
        }
        return crash_dir.read(&earlier_report.id).ok().flatten();
    }

    // Store the report only if this process runs as the data directory's owner. If it ran as root,
    // for example, it would create files that the owner cannot remove.
    let is_directory_owner = peer_list_metadata.uid() == rustix::process::geteuid().as_raw();
    if is_directory_owner && store_for_delivery(&crash_dir, &report).is_ok() {
        return Some(report);
    }

    // The report was not stored, so this node cannot recognize a repeat. Give all repeats the same
    // id, so that the peers deduplicate them. The id depends only on the node, the reason, the time
    // of the last run and the current `REFUSAL_REPORT_INTERVAL` period.
    let interval_ms = time::millis(REFUSAL_REPORT_INTERVAL);
    let modified_s = peer_list_metadata.mtime().to_le_bytes();
    let modified_subsec_ns = peer_list_metadata.mtime_nsec().to_le_bytes();
    let digest = checksum::sha256(&[report.reason.as_bytes(), &modified_s, &modified_subsec_ns]);
    let id_suffix = digest
        .first_chunk()
        .map_or(0, |bytes| u32::from_le_bytes(*bytes));
    let id = CrashId::new(
        report.at_ms - report.at_ms % interval_ms,
        report.node,
        id_suffix,
    );
    Some(Report { id, ..report })
}

#[cfg(test)]
mod tests {
    use crate::crashes::crash_sender::PeerList;
    use ringfort_base::exit::Exit;
    use ringfort_base::id::NodeId;
    use ringfort_observe::crash::Report;
    use ringfort_store::crashes::CrashReportDir;
    use ringfort_store::{data_dir, identity};

    #[test]
    fn refused_start_is_reported_once_per_reason_even_if_the_report_cannot_be_stored() {
        let dir = tempfile::tempdir().unwrap();
        let data_path = dir.path();
        let report_of = |message: &str| super::build_report(data_path, Exit::Config, message);
        assert_eq!(report_of("no"), None, "nobody knows who it is");
        std::fs::create_dir(data_path.join("identity")).unwrap();
        std::fs::create_dir(data_path.join("blackbox")).unwrap();
        let node_identity = identity::create(&data_path.join("identity"), "n").unwrap();
        identity::mark_initialized(&data_path.join("identity"), &node_identity).unwrap();
        assert_eq!(report_of("no"), None, "nobody is to be told");
        PeerList::with_one_peer(NodeId(9), "127.0.0.1:1")
            .write(data_path)
            .unwrap();
        let report_to_send =
            |message: &str| super::store_unless_repeated(data_path, report_of(message).unwrap());
        let first_report = report_to_send("no").unwrap();
        assert_eq!(
            first_report.reason,
            "exit status 78: the configuration is wrong; it did not start: no"
        );
        assert_eq!(
            report_to_send("no"),
            Some(first_report.clone()),
            "it is not delivered yet"
        );
        CrashReportDir::in_data_dir(data_path).mark_delivered(&first_report.id);
        assert_eq!(
            (report_to_send("no"), report_to_send("other").is_some()),
            (None, true)
        );
        // A file in place of the directory `crashes` prevents the report from being stored.
        std::fs::remove_dir_all(data_path.join("crashes")).unwrap();
        std::fs::write(data_path.join("crashes"), "").unwrap();
        let id_of = |report: Option<Report>| report.unwrap().id;
        let derived_id = id_of(report_to_send("no"));
        assert!(derived_id == id_of(report_to_send("no")));
        assert!(derived_id != id_of(report_to_send("other")));
        assert!(derived_id.node() == node_identity.node);
        let _lock = data_dir::lock(data_path).unwrap();
        assert_eq!(report_of("no"), None, "another one runs there");
    }
}
