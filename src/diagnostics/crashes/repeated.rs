//! Keeps the count of repeats current in the reports of the app. A failure gets one report in each run of a version.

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
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Followed {
    counter: RepeatCounter,
    saved_count: u64,
    tried_at: Option<Instant>,
}

impl CrashReports {
    pub fn follow_repeats(&self, id: CrashId, counter: RepeatCounter) {
        self.followed.lock().insert(id, Followed { counter, saved_count: 0, tried_at: None });
    }

    /// Writes the counts that have grown, and marks their reports for delivery.
    pub(super) async fn save_repeats(&self) {
        let mut due = Vec::new();
        self.followed.lock().retain(|id, followed| {
            let is_final = followed.counter.is_final();
            let count = followed.counter.count();
            let has_grown = count > followed.saved_count;
            if has_grown && (is_final || followed.tried_at.is_none_or(|at| at.elapsed() >= SAVE_INTERVAL)) {
                followed.tried_at = Some(time::mono());
                due.push((id.clone(), count, followed.counter.last_ms()));
            }
            !is_final
        });

        for (id, count, last_ms) in due {
            let (crashes, report_id) = (self.crash_files(), id.clone());
            let doing = "counting the repeats of a crash";
            let saving = worker::block(doing, move || {
                save(&crashes, &report_id, count, last_ms).map_err(|source| NodeError::Io { doing, source })
            });

            match saving.await {
                Ok(()) => {
                    self.followed.lock().entry(id).and_modify(|it| it.saved_count = count);
                }
                Err(error) => tracing::warn!(%error, id = id.as_str(), "the repeats of a crash could not be saved"),
            }
        }
    }
}

fn save(crashes: &Crashes, id: &CrashId, repeats: u64, last_ms: u64) -> io::Result<()> {
    // Newer reports may have evicted it.
    let Some(report) = crashes.read(id)? else { return Ok(()) };
    crashes.keep(&Report { repeats, repeated_at: Some(time::rfc3339(last_ms)), ..report })?;
    crashes.to_deliver(id)
}
