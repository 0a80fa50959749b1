//! Determines how this node's previous run ended. It uses the last entry of the node's timeline
//! (its log of events), and the crash reports created after that entry.

use std::time::Duration;

use crate::timeline::Timeline;
use crate::{crashes, logs};
use ringfort_base::limits::SUPERVISOR_TICK;
use ringfort_base::time::{self, WallTime};
use ringfort_observe::crash::{Short, UNRECORDED_EXIT_REASON};
use ringfort_observe::event::Kind;
use ringfort_observe::logline::LogRecord;
use ringfort_observe::timeline::TimelineEntry;
use ringfort_proto::diagnostics::dates;
use ringfort_proto::diagnostics::facts::CrashCause;
use ringfort_runtime::worker;

/// How long a starting node waits for the supervisor, its parent process, to store the crash report
/// of the previous run. This spans several `SUPERVISOR_TICK` intervals.
const CRASH_REPORT_WAIT: Duration = Duration::from_secs(1);

impl Timeline {
    /// Describes how this node's previous run ended, if it did not stop cleanly.
    pub(crate) async fn last_unclean_exit(&self) -> Option<(String, CrashCause)> {
        let dir = self.dir();
        let read_task =
            worker::run_blocking_io("reading the timeline", move || logs::reader(dir).tail(1));
        let lines = read_task.await.unwrap_or_default();
        let last_entry = lines
            .last()
            .and_then(|line| LogRecord::parse(&line.bytes))
            .and_then(TimelineEntry::from_record)?;
        if last_entry.kind == Kind::NodeStopped.name() {
            return None;
        }

        let deadline = time::mono() + CRASH_REPORT_WAIT;
        loop {
            if let Some(report) = self.fatal_report_since(last_entry.timestamp_ms()).await {
                return Some((
                    format!("failed at {}: {}", report.at, report.reason),
                    report.cause(),
                ));
            }
            if time::mono() >= deadline {
                let text = format!(
                    "failed: {UNRECORDED_EXIT_REASON}: it crashed, was killed, lost its power, or could not write to it"
                );
                return Some((text, CrashCause::Unrecorded));
            }
            // The supervisor may still be writing its crash report.
            tokio::time::sleep(SUPERVISOR_TICK).await;
        }
    }

    /// The latest report of a fatal crash of this node since `since_ms`. Ignores reports dated
    /// implausibly far in the future.
    async fn fatal_report_since(&self, since_ms: u64) -> Option<Short> {
        let local_node = self.cluster.identity.node;
        let reports = crashes::list_stored_reports(self.disk.dir())
            .await
            .map(|listing| listing.reports)
            .unwrap_or_default();
        let parse_ms = |at: &str| time::parse_rfc3339(at).unwrap_or_default();
        let mut local_fatal_reports = reports
            .into_iter()
            .rev()
            .filter(|report| report.node == local_node && report.fatal);
        let valid_range_ms = since_ms
            ..=dates::latest_plausible_ms(WallTime::now().as_millis().max(since_ms))
                .unwrap_or(u64::MAX);
        local_fatal_reports.find(|report| valid_range_ms.contains(&parse_ms(&report.at)))
    }
}
