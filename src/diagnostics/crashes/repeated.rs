//! Keeps the count of repeats current in the reports of the app. A failure gets one report in each
//! run of a version.

use std::io;
use std::time::{Duration, Instant};

use crate::crashes::CrashReports;
use ringfort_base::time;
use ringfort_observe::crash::repeats::RepeatCounter;
use ringfort_observe::crash::{CrashId, Report};
use ringfort_runtime::worker;
use ringfort_store::crashes::Crashes;

/// The count is saved rarely, because each save rewrites the report on three machines, and an app
/// may fail for months.
pub(super) const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// The repeats of one reported failure, and how many of them are on disk.
#[derive(Debug)]
pub(super) struct TrackedRepeats {
    counter: RepeatCounter,
    saved_count: u64,
    /// The report, as long as it could not be stored.
    unsaved: Option<Report>,
    last_attempt: Option<Instant>,
}

impl TrackedRepeats {
    pub(super) fn new(counter: RepeatCounter, unsaved: Option<Report>) -> Self {
        Self {
            counter,
            saved_count: 0,
            unsaved,
            last_attempt: None,
        }
    }
}

impl CrashReports {
    /// Writes all counts, once the node has ended its last call of the app.
    pub async fn save_last_repeats(&self) {
        self.save_repeats(Duration::ZERO).await;
    }

    /// Writes each report that has changed, at most once in `interval`, and marks it for delivery.
    pub(super) async fn save_repeats(&self, interval: Duration) {
        let mut due = Vec::new();
        self.tracked_repeats.lock().retain(|id, tracked| {
            let is_final = tracked.counter.is_final();
            let count = tracked.counter.count();
            let has_changed = count > tracked.saved_count || tracked.unsaved.is_some();
            if has_changed
                && (is_final
                    || tracked
                        .last_attempt
                        .is_none_or(|at| at.elapsed() >= interval))
            {
                tracked.last_attempt = Some(time::mono());
                due.push((
                    id.clone(),
                    tracked.unsaved.clone(),
                    count,
                    tracked.counter.last_ms(),
                ));
            }
            !is_final
        });

        for (id, unsaved, count, last_ms) in due {
            let (crashes, report_id) = (self.crash_files(), id.clone());
            let doing = "counting the repeats of a crash";
            let saving = worker::block_io(doing, move || {
                save(&crashes, &report_id, unsaved, count, last_ms)
            });

            match saving.await {
                Ok(()) => {
                    if let Some(tracked) = self.tracked_repeats.lock().get_mut(&id) {
                        tracked.saved_count = count;
                        tracked.unsaved = None;
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, id = id.as_str(), "the repeats of a crash could not be saved")
                }
            }
        }
    }
}

fn save(
    crashes: &Crashes,
    id: &CrashId,
    unsaved: Option<Report>,
    repeats: u64,
    last_ms: u64,
) -> io::Result<()> {
    // Newer reports may have evicted this one, and then it is not stored again.
    let Some(report) = crashes.read(id)?.or(unsaved) else {
        return Ok(());
    };

    let repeated_at = (repeats > 0).then(|| time::rfc3339(last_ms));
    crashes.keep(&Report {
        repeats,
        repeated_at,
        ..report
    })?;
    crashes.to_deliver(id)
}

#[cfg(test)]
mod tests {
    use super::{CrashId, Crashes, Report, save};
    use ringfort_base::id::NodeId;
    use ringfort_observe::crash::Kind;

    #[test]
    fn a_report_that_the_disk_has_refused_is_saved_later_and_an_evicted_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let (crashes, id) = (Crashes::of(dir.path()), CrashId::new(1, NodeId(1), 1));
        save(&crashes, &id, None, 4, 9).unwrap();
        assert_eq!(crashes.read(&id).unwrap(), None);

        let report = Report::new(
            id.clone(),
            String::new(),
            1,
            Kind::App,
            "it threw".to_owned(),
        );
        save(&crashes, &id, Some(report), 4, 9).unwrap();
        assert_eq!(crashes.read(&id).unwrap().unwrap().repeats, 4);
    }
}
