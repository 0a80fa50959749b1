//! Decides when a site contacts its vendor: at an interval, sooner after a change, and again after
//! a failure. Times are those of a monotonic clock.

/// The delay before the first retry. The delay doubles with each failure, up to the regular
/// interval.
const RETRY_MS: u64 = 60_000;

/// The delays between contacts with the vendor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pace {
    /// The regular interval.
    pub every_ms: u64,
    /// The delay from the start of the process to the first contact. It keeps frequent restarts
    /// from defeating a long interval.
    pub initial_delay_ms: u64,
    /// The minimum time since the last contact before a change causes an early contact.
    pub min_gap_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule {
    started_ms: u64,
    last_contact_ms: Option<u64>,
    failures: u32,
}

impl Schedule {
    pub fn new(now_ms: u64) -> Self {
        Self {
            started_ms: now_ms,
            last_contact_ms: None,
            failures: 0,
        }
    }

    pub fn is_due(&self, pace: Pace, has_changed: bool, now_ms: u64) -> bool {
        let (since_ms, delay_ms) = match (self.last_contact_ms, self.failures) {
            (None, _) => (self.started_ms, pace.initial_delay_ms),
            (Some(last_contact_ms), 0) if has_changed => (last_contact_ms, pace.min_gap_ms),
            (Some(last_contact_ms), 0) => (last_contact_ms, pace.every_ms),
            (Some(last_contact_ms), failures) => (
                last_contact_ms,
                ringfort_base::backoff::doubled_ms(RETRY_MS, failures - 1, pace.every_ms),
            ),
        };
        now_ms >= since_ms + delay_ms.min(pace.every_ms)
    }

    pub fn is_failing(&self) -> bool {
        self.failures > 0
    }

    pub fn record<T, E>(&mut self, result: &Result<T, E>, now_ms: u64) {
        self.last_contact_ms = Some(now_ms);
        self.failures = if result.is_ok() {
            0
        } else {
            self.failures.saturating_add(1)
        };
    }
}
