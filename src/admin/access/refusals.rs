//! Logs and counts refused requests. Only a few refusals are logged per minute, so that the log
//! cannot fill the disk. The module [`table`] counts all refusals, logged or not.

pub mod table;

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ringfort_base::time::MonotonicTime;
use serde_json::json;

use ringfort_features::fleets::Fleets;
use ringfort_observe::refusals::RefusalTable;
use ringfort_observe::refusals::recent::{RefusedShare, RefusedTokens};
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Telemetry;

/// The maximum number of refusals of one kind that are logged per [`LOG_LIMIT_WINDOW`]. The next
/// logged line reports how many were suppressed.
const LOG_LINES_PER_WINDOW_MAX: u32 = 10;
const LOG_LIMIT_WINDOW: Duration = Duration::from_secs(60);

/// Rate-limits the log lines for one kind of refusal.
#[derive(Default)]
pub struct LogLimiter(Mutex<LogWindow>);

/// This node's record of refused requests. Each kind of refusal has its own log limit, so that a
/// flood of one kind does not hide the others.
pub struct Refusals {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    telemetry: Arc<Telemetry>,
    table: Mutex<RefusalTable>,
    fleets: Arc<Fleets>,
    /// Limits the log lines about unknown tokens and sessions.
    pub unknown_credential_log_limiter: LogLimiter,
    /// Limits the log lines about known callers without the required rights.
    pub forbidden_log_limiter: LogLimiter,
    /// Limits the log lines about requests whose `Host` does not name this node.
    pub misdirected_log_limiter: LogLimiter,
}

impl Refusals {
    pub fn new(runtime: &Runtime, fleets: Arc<Fleets>) -> Self {
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            telemetry: runtime.telemetry.clone(),
            table: Default::default(),
            fleets,
            unknown_credential_log_limiter: Default::default(),
            forbidden_log_limiter: Default::default(),
            misdirected_log_limiter: Default::default(),
        }
    }

    /// Summarizes the refused requests of the last minute, if they are a large fraction of all
    /// requests.
    pub fn alarming_refused_share(&self) -> Option<RefusedShare> {
        let request_count = self.telemetry.data_requests_total();
        let now_ms = MonotonicTime::now().as_millis();
        self.table
            .lock()
            .recent_refusals
            .alarming_share(request_count, now_ms)
    }

    /// Summarizes the last minute's token refusals, if there are enough for an alarm.
    pub fn alarming_token_refusals(&self) -> Option<RefusedTokens> {
        let request_count = self.telemetry.data_requests_total();
        let now_ms = MonotonicTime::now().as_millis();
        self.table
            .lock()
            .recent_refusals
            .alarming_token_refusals(request_count, now_ms)
    }
}

impl Subsystem for Refusals {
    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::of_all_machines("refused", async {
            json!(self.cluster_refusals().await)
        }))
    }
}

#[derive(Default)]
struct LogWindow {
    window_start: Option<Instant>,
    logged_line_count: u32,
    suppressed_line_count: u64,
}

impl LogLimiter {
    /// Returns `None` if this refusal should not be logged. Otherwise returns how many refusals
    /// were suppressed since the last logged line.
    pub fn admit(&self, now: Instant) -> Option<u64> {
        let mut window = self.0.lock();
        if window.window_start.is_none_or(|window_start| {
            now.saturating_duration_since(window_start) >= LOG_LIMIT_WINDOW
        }) {
            window.window_start = Some(now);
            window.logged_line_count = 0;
        }

        if window.logged_line_count >= LOG_LINES_PER_WINDOW_MAX {
            window.suppressed_line_count += 1;
            return None;
        }
        window.logged_line_count += 1;
        Some(std::mem::take(&mut window.suppressed_line_count))
    }
}

#[cfg(test)]
mod tests {
    use super::{LOG_LIMIT_WINDOW, LOG_LINES_PER_WINDOW_MAX, LogLimiter};
    use ringfort_base::time;

    #[test]
    fn log_lines_are_rate_limited_and_suppressed_lines_are_counted() {
        let limiter = LogLimiter::default();
        let start = time::mono();
        let mut logged_count = 0;
        for _ in 0..1000 {
            if limiter.admit(start).is_some() {
                logged_count += 1;
            }
        }
        assert_eq!(logged_count, LOG_LINES_PER_WINDOW_MAX as usize);
        assert_eq!(
            limiter.admit(start + LOG_LIMIT_WINDOW),
            Some(1000 - u64::from(LOG_LINES_PER_WINDOW_MAX))
        );
        assert_eq!(limiter.admit(start + LOG_LIMIT_WINDOW), Some(0));
    }
}
