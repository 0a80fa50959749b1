//! Reports a start that is refused before a worker runs. Other nodes get the error message that the
//! terminal shows, once per reason and period, because a service manager retries every few seconds.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use crate::crashes::{classify, crash_sender, keep_for_delivery};
use ringfort_base::exit::Exit;
use ringfort_base::flight::CrashContext;
use ringfort_base::limits::CRASH_SENDER_BUDGET;
use ringfort_base::{checksum, time};
use ringfort_observe::crash::{CrashId, Kind, Report};
use ringfort_proto::diagnostics::dates;
use ringfort_store::crashes::Crashes;
use ringfort_store::data_dir::DataDirError;
use ringfort_store::{data_dir, identity};

/// A refusal with the same reason is not reported again within this time. Repeats would crowd out
/// all other reports.
const REFUSAL_REPORT_INTERVAL: Duration = Duration::from_secs(3600);

/// Reports the refusal to peers if the directory has an identity and a peer list. Does nothing if
/// another process holds the directory, because the node then runs regardless. Returns within
/// [`CRASH_SENDER_BUDGET`].
pub async fn report_refusal(data: &Path, exit: Exit, message: &str) {
    if let Some(report) = build_report(data, exit, message) {
        deliver_report(data, report).await;
    }
}

/// Works like [`report_refusal`], for a worker that ended before it held the directory and is not
/// restarted.
pub async fn deliver_report(data: &Path, report: Report) {
    if report.node.0 == 0 || !may_report(data) {
        return;
    }
    let Some(report) = store_unless_repeated(data, report) else {
        return;
    };

    match tokio::time::timeout(CRASH_SENDER_BUDGET, crash_sender::deliver(data, &report)).await {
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

fn build_report(data: &Path, exit: Exit, message: &str) -> Option<Report> {
    let who = identity::read(&data.join("identity")).ok().flatten()?;
    if !may_report(data) {
        return None;
    }

    let reason = format!(
        "exit status {}: {}; it did not start: {message}",
        exit.code(),
        exit.means()
    );
    let mut report = classify::report(who.node, Kind::Exit, reason, &CrashContext::default())?;
    report.name = who.name;
    report.exit_status = Some(exit.code().into());
    Some(report.finish())
}

fn may_report(data: &Path) -> bool {
    data_dir::refuse_root(data).is_ok()
        && crash_sender::knows_peers(data)
        && !matches!(data_dir::lock(data), Err(DataDirError::InUse { .. }))
}

/// Stores the report if possible, and returns what to send. Returns `None` if peers got the same
/// report since the node last ran, and within [`REFUSAL_REPORT_INTERVAL`].
fn store_unless_repeated(data: &Path, report: Report) -> Option<Report> {
    let crashes = Crashes::of(data);

    // Each worker writes the peer list after its start, so the file shows when the node last ran.
    let peer_list = crash_sender::peer_list_metadata(data).ok()?;
    let last_run_ms = u64::try_from(peer_list.mtime()).unwrap_or(0) * 1000;
    // A future date comes from a wrong clock, and says nothing about recent reports.
    let latest_ms = report.at_ms.saturating_add(dates::AHEAD_MS_MAX);
    let last_run_ms = if last_run_ms > latest_ms {
        0
    } else {
        last_run_ms
    };
    let from_ms = report
        .at_ms
        .saturating_sub(time::millis(REFUSAL_REPORT_INTERVAL))
        .max(last_run_ms);

    let is_same = |other: &Report| {
        other.node == report.node
            && other.fingerprint == report.fingerprint
            && (from_ms..=latest_ms).contains(&other.at_ms)
    };
    let earlier = crashes
        .find(&is_same, None)
        .ok()
        .and_then(|found| found.reports.into_iter().next());
    if let Some(earlier) = earlier {
        if !crashes.undelivered().contains(&earlier.id) {
            return None;
        }
        return crashes.read(&earlier.id).ok().flatten();
    }

    // Only the directory's owner stores the report, because it could not remove files that root
    // wrote there.
    let is_ours = peer_list.uid() == rustix::process::geteuid().as_raw();
    if is_ours && keep_for_delivery(&crashes, &report).is_ok() {
        return Some(report);
    }

    // The report cannot be stored here, so derive a stable id by which peers recognise a repeat.
    let interval_ms = time::millis(REFUSAL_REPORT_INTERVAL);
    let modified_s = peer_list.mtime().to_le_bytes();
    let modified_ns = peer_list.mtime_nsec().to_le_bytes();
    let digest = checksum::sha256(&[report.reason.as_bytes(), &modified_s, &modified_ns]);
    let suffix = digest
        .first_chunk()
        .map_or(0, |bytes| u32::from_le_bytes(*bytes));
    let id = CrashId::new(
        report.at_ms - report.at_ms % interval_ms,
        report.node,
        suffix,
    );
    Some(Report { id, ..report })
}

#[cfg(test)]
mod tests {
    use crate::crashes::crash_sender::PeerList;
    use ringfort_base::exit::Exit;
    use ringfort_base::id::NodeId;
    use ringfort_observe::crash::Report;
    use ringfort_store::crashes::Crashes;
    use ringfort_store::{data_dir, identity};

    #[test]
    fn a_refusal_is_reported_once_per_reason_even_if_it_cannot_be_stored() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        let report_of = |message: &str| super::build_report(data, Exit::Config, message);
        assert_eq!(report_of("no"), None, "nobody knows who it is");
        std::fs::create_dir(data.join("identity")).unwrap();
        std::fs::create_dir(data.join("blackbox")).unwrap();
        let who = identity::create(&data.join("identity"), "n").unwrap();
        identity::confirm(&data.join("identity"), &who).unwrap();
        assert_eq!(report_of("no"), None, "nobody is to be told");
        PeerList::of_one(NodeId(9), "127.0.0.1:1")
            .write(data)
            .unwrap();
        let kept = |message: &str| super::store_unless_repeated(data, report_of(message).unwrap());
        let first = kept("no").unwrap();
        assert_eq!(
            first.reason,
            "exit status 78: the configuration is wrong; it did not start: no"
        );
        assert_eq!(kept("no"), Some(first.clone()), "it is not delivered yet");
        Crashes::of(data).delivered(&first.id);
        assert_eq!((kept("no"), kept("other").is_some()), (None, true));
        // A file is in the way.
        std::fs::remove_dir_all(data.join("crashes")).unwrap();
        std::fs::write(data.join("crashes"), "").unwrap();
        let ids = |report: Option<Report>| report.unwrap().id;
        let again = ids(kept("no"));
        assert!(again == ids(kept("no")));
        assert!(again != ids(kept("other")));
        assert!(again.node() == who.node);
        let _held = data_dir::lock(data).unwrap();
        assert_eq!(report_of("no"), None, "another one runs there");
    }
}
