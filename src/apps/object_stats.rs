//! One node's in-memory statistics about the app's stored objects. A stored object is a JavaScript
//! object whose state is stored in a database row. A failed method call does not write that row, so
//! the call's error is recorded here for operators.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::view::{AppTimerStats, ObjectFailure};
use ringfort_base::time;
use ringfort_features::due::DueRowFinder;
use ringfort_proto::app::call::ObjectCall;

const FAILURES_MAX: usize = 1000;
/// A timer that fires more than this long after its scheduled time counts as late.
const LATE_TIMER_THRESHOLD_MS: u64 = 2_000;

#[derive(Default)]
pub(crate) struct ObjectStats {
    /// For each class name, the scanner that finds the objects whose timers are due.
    pub(crate) timer_scanners: Mutex<BTreeMap<String, Arc<DueRowFinder>>>,
    timer_stats: Mutex<AppTimerStats>,
    /// The class, id and last failure of each recently failed object, newest first.
    failures: Mutex<VecDeque<(String, String, ObjectFailure)>>,
}

impl ObjectStats {
    pub(crate) fn record_fired_timer(&self, lag_ms: u64) {
        let mut timer_stats = self.timer_stats.lock();
        timer_stats.fired += 1;
        timer_stats.late += u64::from(lag_ms > LATE_TIMER_THRESHOLD_MS);
    }

    pub(crate) fn timer_stats(&self) -> AppTimerStats {
        let lag_ms = self
            .timer_scanners
            .lock()
            .values()
            .map(|scanner| scanner.lag_ms())
            .max()
            .unwrap_or(0);
        AppTimerStats {
            lag_ms,
            ..*self.timer_stats.lock()
        }
    }

    pub(crate) fn record_failure(&self, call: &ObjectCall, error: &str, failed_at_ms: u64) {
        let mut failures = self.failures.lock();
        failures.retain(|(class, id, _)| (id, class) != (&call.id, &call.class));
        failures.push_front((
            call.class.clone(),
            call.id.clone(),
            ObjectFailure {
                at: time::rfc3339(failed_at_ms),
                error: error.to_owned(),
            },
        ));
        failures.truncate(FAILURES_MAX);
    }

    pub(crate) fn last_failure(&self, class: &str, id: &str) -> Option<ObjectFailure> {
        self.failures
            .lock()
            .iter()
            .find(|(failed_class, failed_id, _)| failed_class == class && failed_id == id)
            .map(|(_, _, failure)| failure.clone())
    }
}
