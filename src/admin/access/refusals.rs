//! Logs and counts refused requests. Only a few are logged per minute, with a count of the rest, so
//! that they cannot fill the disk. The [`table`] counts them all.

pub mod table;

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ringfort_base::time::SteadyTime;
use serde_json::json;

use ringfort_features::fleets::Fleets;
use ringfort_observe::refusals::Table;
use ringfort_observe::refusals::recent::{RefusedShare, RefusedTokens};
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Telemetry;

/// The most refusals of one kind that are logged per [`LOG_LIMIT_WINDOW`]. The next logged line
/// reports how many were suppressed.
const LOG_LINES_PER_WINDOW_MAX: u32 = 10;
const LOG_LIMIT_WINDOW: Duration = Duration::from_secs(60);

/// Rate-limits the log lines for one kind of refusal.
#[derive(Default)]
pub struct LogLimiter(Mutex<RecentRefusals>);

/// This node's record of refused requests. Each kind of refusal has its own log limit, so that a
/// flood of one kind does not hide the others.
pub struct Refusals {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    telemetry: Arc<Telemetry>,
    table: Mutex<Table>,
    fleets: Arc<Fleets>,
    /// Limits the log lines about unknown tokens and sessions.
    pub unknown: LogLimiter,
    /// Limits the log lines about known callers without the required rights.
    pub not_enough: LogLimiter,
    /// Limits the log lines about requests whose `Host` does not name this node.
    pub misdirected: LogLimiter,
}

impl Refusals {
    pub fn new(runtime: &Runtime, fleets: Arc<Fleets>) -> Self {
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            telemetry: runtime.telemetry.clone(),
            table: Default::default(),
            fleets,
            unknown: Default::default(),
            not_enough: Default::default(),
            misdirected: Default::default(),
        }
    }

    /// The refused requests of the last minute, if they are a large share of all.
    pub fn large_share(&self) -> Option<RefusedShare> {
        let requests = self.telemetry.data_requests_total();
        let now_ms = SteadyTime::now().as_millis();
        self.table.lock().recent.large_share(requests, now_ms)
    }

    /// The refused tokens of the last minute, if there are many.
    pub fn many_tokens(&self) -> Option<RefusedTokens> {
        let requests = self.telemetry.data_requests_total();
        let now_ms = SteadyTime::now().as_millis();
        self.table.lock().recent.many_tokens(requests, now_ms)
    }
}

impl Subsystem for Refusals {
    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::of_all_machines("refused", async {
            json!(self.view().await)
        }))
    }
}

#[derive(Default)]
struct RecentRefusals {
    since: Option<Instant>,
    lines: u32,
    dropped: u64,
}

impl LogLimiter {
    /// `Some` if this refusal should be logged, with the number suppressed before it.
    pub fn admit(&self, now: Instant) -> Option<u64> {
        let mut recent = self.0.lock();
        if recent
            .since
            .is_none_or(|since| now.saturating_duration_since(since) >= LOG_LIMIT_WINDOW)
        {
            recent.since = Some(now);
            recent.lines = 0;
        }

        if recent.lines >= LOG_LINES_PER_WINDOW_MAX {
            recent.dropped += 1;
            return None;
        }
        recent.lines += 1;
        Some(std::mem::take(&mut recent.dropped))
    }
}

#[cfg(test)]
mod tests {
    use super::{LOG_LIMIT_WINDOW, LOG_LINES_PER_WINDOW_MAX, LogLimiter};
    use ringfort_base::time;

    #[test]
    fn a_few_lines_a_minute_count_what_is_left_out() {
        let refusals = LogLimiter::default();
        let start = time::mono();
        let mut logged = 0;
        for _ in 0..1000 {
            if refusals.admit(start).is_some() {
                logged += 1;
            }
        }
        assert_eq!(logged, LOG_LINES_PER_WINDOW_MAX as usize);
        assert_eq!(
            refusals.admit(start + LOG_LIMIT_WINDOW),
            Some(1000 - u64::from(LOG_LINES_PER_WINDOW_MAX))
        );
        assert_eq!(refusals.admit(start + LOG_LIMIT_WINDOW), Some(0));
    }
}
