//! Keeps the count of repeats current in the reports of the app. A failure gets one report in each
//! run of a version.

use std::io;
use std::time::{Duration, Instant};

use crate::crashes::CrashReports;
use ringfort_base::time;
use ringfort_observe::crash::repeats::RepeatCounter;
use ringfort_observe::crash::{CrashId, Report};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_store::crashes::Crashes;

/// Each save rewrites the report on three machines, and an app may fail for months.
pub(super) const SAVE_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Followed {
    counter: RepeatCounter,
    saved_count: u64,
    /// The report, until the disk has taken it.
    unsaved: Option<Report>,
    tried_at: Option<Instant>,
}

impl Followed {
    pub(super) fn new(counter: RepeatCounter, unsaved: Option<Report>) -> Self {
        Self {
            counter,
            saved_count: 0,
            unsaved,
            tried_at: None,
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
        self.followed.lock().retain(|id, followed| {
            let is_final = followed.counter.is_final();
            let count = followed.counter.count();
            let has_changed = count > followed.saved_count || followed.unsaved.is_some();
            if has_changed
                && (is_final || followed.tried_at.is_none_or(|at| at.elapsed() >= interval))
            {
                followed.tried_at = Some(time::mono());
                due.push((
                    id.clone(),
                    followed.unsaved.clone(),
                    count,
                    followed.counter.last_ms(),
                ));
            }
            !is_final
        });

        for (id, unsaved, count, last_ms) in due {
            let (crashes, report_id) = (self.crash_files(), id.clone());
            let doing = "counting the repeats of a crash";
            let saving = worker::block(doing, move || {
                save(&crashes, &report_id, unsaved, count, last_ms)
                    .map_err(|source| NodeError::Io { doing, source })
            });

            match saving.await {
                Ok(()) => {
                    self.followed
                        .lock()
                        .entry(id)
                        .and_modify(|it| (it.saved_count, it.unsaved) = (count, None));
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
    // Newer reports may have evicted it.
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
