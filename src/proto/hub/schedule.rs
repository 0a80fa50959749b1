//! Decides when a site (a customer's cluster) contacts its software vendor's server: at a regular
//! interval, or earlier to report a change or to retry after a failure. All times come from a
//! monotonic clock.

/// The delay before the first retry. The delay doubles with each failure, up to the regular
/// interval.
const FIRST_RETRY_DELAY_MS: u64 = 60_000;

/// The delays between contacts with the vendor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Intervals {
    /// The regular interval between contacts.
    pub regular_ms: u64,
    /// The delay from the start of the process to the first contact. A restart resets the schedule,
    /// so without this delay a node in a restart loop would contact the vendor at every start.
    pub initial_delay_ms: u64,
    /// The shortened interval that applies when the site has a change to report.
    pub after_change_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule {
    started_ms: u64,
    last_contact_ms: Option<u64>,
    failure_count: u32,
}

impl Schedule {
    pub fn new(now_ms: u64) -> Self {
        Self {
            started_ms: now_ms,
            last_contact_ms: None,
            failure_count: 0,
        }
    }

    pub fn is_due(&self, intervals: Intervals, has_changed: bool, now_ms: u64) -> bool {
        let (delay_start_ms, delay_ms) = match (self.last_contact_ms, self.failure_count) {
            (None, _) => (self.started_ms, intervals.initial_delay_ms),
            (Some(last_contact_ms), 0) if has_changed => {
                (last_contact_ms, intervals.after_change_ms)
            }
            (Some(last_contact_ms), 0) => (last_contact_ms, intervals.regular_ms),
            (Some(last_contact_ms), failure_count) => (
                last_contact_ms,
                ringfort_base::backoff::doubled_ms(
                    FIRST_RETRY_DELAY_MS,
                    failure_count - 1,
                    intervals.regular_ms,
                ),
            ),
        };
        now_ms >= delay_start_ms + delay_ms.min(intervals.regular_ms)
    }

    pub fn is_failing(&self) -> bool {
        self.failure_count > 0
    }

    pub fn record_contact<T, E>(&mut self, result: &Result<T, E>, now_ms: u64) {
        self.last_contact_ms = Some(now_ms);
        self.failure_count = if result.is_ok() {
            0
        } else {
            self.failure_count.saturating_add(1)
        };
    }
}
