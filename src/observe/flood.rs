//! Limits the log rate of each call site with a token bucket, and counts the dropped lines. While a
//! call site keeps logging, `admit_line` periodically returns its drop count for the caller to
//! report. Once the call site is quiet, `take_quiet_site_drops` returns the remaining count.

use std::collections::BTreeMap;

/// The number of lines that one call site may log in a burst. A person can still read this many.
const SITE_BURST_LINES: u32 = 500;
/// The sustained rate of one call site. Further lines are dropped and counted.
const SITE_LINES_PER_SECOND: u32 = 50;
/// The minimum interval between two drop reports of a call site. A call site counts as quiet once
/// it has not tried to log for this long.
const DROP_REPORT_INTERVAL_MS: u64 = 1000;

const TOKENS_PER_LINE: u64 = 1000;

#[derive(Debug, Clone, Copy)]
struct TokenBucket {
    /// The remaining budget, in thousandths of a line.
    tokens: u64,
    refilled_at_ms: u64,
    unreported_drop_count: u64,
    /// When dropped lines were last reported.
    last_report_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FloodVerdict {
    /// The line may be logged. If `dropped_count` is not 0, the caller must also report that this
    /// many earlier lines were dropped.
    Allowed {
        dropped_count: u64,
    },
    Dropped,
}

/// The token buckets of all call sites. A value of type `Site` identifies a call site. The map
/// stays small, because the program has a fixed number of call sites.
#[derive(Debug)]
pub struct LogRateLimiter<Site> {
    sites: BTreeMap<Site, TokenBucket>,
    dropped_total: u64,
}

impl<Site> Default for LogRateLimiter<Site> {
    fn default() -> Self {
        Self {
            sites: BTreeMap::new(),
            dropped_total: 0,
        }
    }
}

impl<Site: Ord + Copy> LogRateLimiter<Site> {
    /// Decides whether `site` may log one more line.
    pub fn admit_line(&mut self, site: Site, now_ms: u64) -> FloodVerdict {
        let capacity = u64::from(SITE_BURST_LINES) * TOKENS_PER_LINE;
        let bucket = self.sites.entry(site).or_insert(TokenBucket {
            tokens: capacity,
            refilled_at_ms: now_ms,
            unreported_drop_count: 0,
            last_report_ms: None,
        });

        let elapsed_ms = now_ms.saturating_sub(bucket.refilled_at_ms);
        bucket.tokens = capacity.min(
            bucket
                .tokens
                .saturating_add(elapsed_ms.saturating_mul(u64::from(SITE_LINES_PER_SECOND))),
        );
        bucket.refilled_at_ms = now_ms.max(bucket.refilled_at_ms);

        if let Some(tokens) = bucket.tokens.checked_sub(TOKENS_PER_LINE) {
            bucket.tokens = tokens;
            // Rate-limit the drop reports too. One report per allowed line would double the log
            // volume.
            let is_report_due = bucket.last_report_ms.is_none_or(|last_report_ms| {
                now_ms.saturating_sub(last_report_ms) >= DROP_REPORT_INTERVAL_MS
            });
            let dropped_count = if is_report_due {
                std::mem::take(&mut bucket.unreported_drop_count)
            } else {
                0
            };
            if dropped_count > 0 {
                bucket.last_report_ms = Some(now_ms);
            }
            return FloodVerdict::Allowed { dropped_count };
        }

        bucket.unreported_drop_count += 1;
        self.dropped_total += 1;
        FloodVerdict::Dropped
    }

    /// Returns each quiet call site that has unreported drops, with their count, and resets that
    /// count.
    pub fn take_quiet_site_drops(&mut self, now_ms: u64) -> Vec<(Site, u64)> {
        let mut reports = Vec::new();
        for (site, bucket) in &mut self.sites {
            if bucket.unreported_drop_count > 0
                && now_ms.saturating_sub(bucket.refilled_at_ms) >= DROP_REPORT_INTERVAL_MS
            {
                reports.push((*site, std::mem::take(&mut bucket.unreported_drop_count)));
            }
        }
        reports
    }

    pub fn dropped_total(&self) -> u64 {
        self.dropped_total
    }
}

#[cfg(test)]
mod tests {
    use super::{FloodVerdict, LogRateLimiter, SITE_BURST_LINES, SITE_LINES_PER_SECOND};

    #[test]
    fn a_site_gets_its_burst_then_its_rate_and_drops_are_reported_once() {
        let mut limiter = LogRateLimiter::default();
        let is_logged = |limiter: &mut LogRateLimiter<u8>, site, now_ms| {
            limiter.admit_line(site, now_ms) != FloodVerdict::Dropped
        };
        let try_1000_lines = |limiter: &mut LogRateLimiter<u8>, now_ms: u64| -> usize {
            (0..1000)
                .map(|_| usize::from(is_logged(limiter, 1, now_ms)))
                .sum()
        };
        assert_eq!(try_1000_lines(&mut limiter, 0), SITE_BURST_LINES as usize);
        assert!(is_logged(&mut limiter, 2, 0), "another place is not harmed");
        assert_eq!(
            limiter.admit_line(1, 1000),
            FloodVerdict::Allowed { dropped_count: 500 }
        );
        let logged_count = try_1000_lines(&mut limiter, 1000);
        assert_eq!(logged_count, SITE_LINES_PER_SECOND as usize - 1);
        assert_eq!(limiter.dropped_total(), 500 + 1000 - logged_count as u64);
        assert_eq!(limiter.take_quiet_site_drops(1500), []);
        assert_eq!(
            limiter.take_quiet_site_drops(2000),
            [(1, 1000 - logged_count as u64)]
        );
        assert_eq!(limiter.take_quiet_site_drops(9000), []);
    }

    #[test]
    fn a_sustained_flood_is_reported_once_a_second() {
        let mut limiter = LogRateLimiter::default();
        let line_times_ms = (0..5000).flat_map(|now_ms| std::iter::repeat_n(now_ms, 100));
        let mut logged_count = 0;
        let mut reports = Vec::new();
        for now_ms in line_times_ms {
            if let FloodVerdict::Allowed { dropped_count } = limiter.admit_line(1, now_ms) {
                logged_count += 1;
                reports.extend((dropped_count > 0).then_some(dropped_count));
            }
        }
        assert!((4..=6).contains(&reports.len()), "{reports:?}");
        reports.extend(
            limiter
                .take_quiet_site_drops(9000)
                .iter()
                .map(|(_, dropped_count)| dropped_count),
        );
        assert_eq!(
            logged_count + reports.iter().sum::<u64>(),
            500_000,
            "{reports:?}"
        );
    }

    #[test]
    fn a_backward_clock_jump_neither_adds_nor_removes_tokens() {
        let mut limiter = LogRateLimiter::default();
        while limiter.admit_line(1, 5000) != FloodVerdict::Dropped {}
        assert_eq!(limiter.admit_line(1, 0), FloodVerdict::Dropped);
        assert_eq!(limiter.admit_line(1, 5000), FloodVerdict::Dropped);
        assert_eq!(
            limiter.admit_line(1, 5020),
            FloodVerdict::Allowed { dropped_count: 3 }
        );
    }
}
