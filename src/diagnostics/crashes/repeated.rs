//! Updates the repeat counts in crash reports about the app (the customer's deployed code). While
//! one version of the app runs, each distinct failure gets one report, and its recurrences are only
//! counted.

use std::io;
use std::time::{Duration, Instant};

use crate::crashes::CrashReports;
use ringfort_base::time;
use ringfort_observe::crash::repeats::RepeatCounter;
use ringfort_observe::crash::{CrashId, Report};
use ringfort_runtime::worker;
use ringfort_store::crashes::CrashReportDir;

/// How often a repeat count is saved. The interval is long, because each save rewrites the report
/// on this node and on two peers, and an app may keep failing for months.
pub(super) const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// The repeat count of one reported failure, and the count that was last saved to disk.
#[derive(Debug)]
pub(super) struct TrackedRepeats {
    counter: RepeatCounter,
    saved_count: u64,
    /// The report, if it could not be stored yet.
    unsaved_report: Option<Report>,
    last_save_attempt: Option<Instant>,
}

impl TrackedRepeats {
    pub(super) fn new(counter: RepeatCounter, unsaved_report: Option<Report>) -> Self {
        Self {
            counter,
            saved_count: 0,
            unsaved_report,
            last_save_attempt: None,
        }
    }
}

impl CrashReports {
    /// Saves all repeat counts. Call this at shutdown, once no call to the app is running.
    pub async fn flush_repeat_counts(&self) {
        self.save_repeat_counts(Duration::ZERO).await;
    }

    /// Saves each report whose count has changed, and marks it for delivery to peers. While a count
    /// can still rise, its report is saved at most once per `interval`.
    pub(super) async fn save_repeat_counts(&self, interval: Duration) {
        let mut reports_to_save = Vec::new();
        self.tracked_repeats.lock().retain(|id, tracked| {
            let is_final = tracked.counter.is_last_clone();
            let repeat_count = tracked.counter.count();
            let has_changed =
                repeat_count > tracked.saved_count || tracked.unsaved_report.is_some();
            if has_changed
                && (is_final
                    || tracked
                        .last_save_attempt
                        .is_none_or(|attempted_at| attempted_at.elapsed() >= interval))
            {
                tracked.last_save_attempt = Some(time::mono());
                reports_to_save.push((
                    id.clone(),
                    tracked.unsaved_report.clone(),
                    repeat_count,
                    tracked.counter.last_repeat_ms(),
                ));
            }
            !is_final
        });

        for (id, unsaved_report, repeat_count, last_repeat_ms) in reports_to_save {
            let (crash_dir, report_id) = (self.crash_dir(), id.clone());
            let task_description = "counting the repeats of a crash";
            let save_task = worker::run_blocking_io(task_description, move || {
                save_repeat_count(
                    &crash_dir,
                    &report_id,
                    unsaved_report,
                    repeat_count,
                    last_repeat_ms,
                )
            });

            match save_task.await {
                Ok(()) => {
                    if let Some(tracked) = self.tracked_repeats.lock().get_mut(&id) {
                        tracked.saved_count = repeat_count;
                        tracked.unsaved_report = None;
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, id = id.as_str(), "the repeats of a crash could not be saved")
                }
            }
        }
    }
}

fn save_repeat_count(
    crash_dir: &CrashReportDir,
    id: &CrashId,
    unsaved_report: Option<Report>,
    repeats: u64,
    last_repeat_ms: u64,
) -> io::Result<()> {
    // If the report was stored before but is now missing, it was evicted to make room for newer
    // ones. Do not store it again.
    let Some(report) = crash_dir.read(id)?.or(unsaved_report) else {
        return Ok(());
    };

    let repeated_at = (repeats > 0).then(|| time::rfc3339(last_repeat_ms));
    crash_dir.store(&Report {
        repeats,
        repeated_at,
        ..report
    })?;
    crash_dir.mark_undelivered(id)
}

#[cfg(test)]
mod tests {
    use super::{CrashId, CrashReportDir, Report, save_repeat_count};
    use ringfort_base::id::NodeId;
    use ringfort_observe::crash::Kind;

    #[test]
    fn unsaved_report_is_stored_later_but_an_evicted_report_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let (crash_dir, id) = (
            CrashReportDir::in_data_dir(dir.path()),
            CrashId::new(1, NodeId(1), 1),
        );
        save_repeat_count(&crash_dir, &id, None, 4, 9).unwrap();
        assert_eq!(crash_dir.read(&id).unwrap(), None);

        let report = Report::new(
            id.clone(),
            String::new(),
            1,
            Kind::App,
            "it threw".to_owned(),
        );
        save_repeat_count(&crash_dir, &id, Some(report), 4, 9).unwrap();
        assert_eq!(crash_dir.read(&id).unwrap().unwrap().repeats, 4);
    }
}
