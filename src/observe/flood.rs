//! Limits the log rate of each call site with a token bucket, and counts the dropped lines. That
//! count is reported periodically, along with a line that is let through, or on its own once the
//! call site has gone quiet.

use std::collections::BTreeMap;

/// The number of lines that one call site may log in a burst. A burst of this size is still
/// readable.
const LOG_SITE_BURST: u32 = 500;
/// The sustained rate of one call site. Further lines are dropped and counted.
const LOG_SITE_PER_SECOND: u32 = 50;
/// The shortest interval between two reports of a call site's dropped lines. After a call site has
/// been quiet for this long, its dropped lines are reported on their own.
const LOG_SITE_REPORT_MS: u64 = 1000;

const TOKENS_PER_LINE: u64 = 1000;

#[derive(Debug, Clone, Copy)]
struct Bucket {
    /// The remaining budget, in thousandths of a line.
    tokens: u64,
    refilled_at_ms: u64,
    dropped: u64,
    /// When dropped lines were last reported.
    reported_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FloodVerdict {
    /// The line may be logged. The caller must also report that `dropped` earlier lines were
    /// dropped.
    Allowed {
        dropped: u64,
    },
    Dropped,
}

/// The token buckets of all call sites, which `P` identifies. The map stays small, because the
/// program has a fixed number of call sites.
#[derive(Debug)]
pub struct Flood<P> {
    sites: BTreeMap<P, Bucket>,
    dropped: u64,
}

impl<P> Default for Flood<P> {
    fn default() -> Self {
        Self {
            sites: BTreeMap::new(),
            dropped: 0,
        }
    }
}

impl<P: Ord + Copy> Flood<P> {
    pub fn handle_line(&mut self, site: P, now_ms: u64) -> FloodVerdict {
        let capacity = u64::from(LOG_SITE_BURST) * TOKENS_PER_LINE;
        let bucket = self.sites.entry(site).or_insert(Bucket {
            tokens: capacity,
            refilled_at_ms: now_ms,
            dropped: 0,
            reported_ms: None,
        });

        let elapsed_ms = now_ms.saturating_sub(bucket.refilled_at_ms);
        bucket.tokens = capacity.min(
            bucket
                .tokens
                .saturating_add(elapsed_ms.saturating_mul(u64::from(LOG_SITE_PER_SECOND))),
        );
        bucket.refilled_at_ms = now_ms.max(bucket.refilled_at_ms);

        if let Some(tokens) = bucket.tokens.checked_sub(TOKENS_PER_LINE) {
            bucket.tokens = tokens;
            // Limit the reports too, because a report with every line that is let through would
            // double the volume.
            let is_report_due = bucket
                .reported_ms
                .is_none_or(|reported_ms| now_ms.saturating_sub(reported_ms) >= LOG_SITE_REPORT_MS);
            let dropped = if is_report_due {
                std::mem::take(&mut bucket.dropped)
            } else {
                0
            };
            if dropped > 0 {
                bucket.reported_ms = Some(now_ms);
            }
            return FloodVerdict::Allowed { dropped };
        }

        bucket.dropped += 1;
        self.dropped += 1;
        FloodVerdict::Dropped
    }

    /// Returns the call sites that have gone quiet, each with its unreported number of dropped
    /// lines.
    pub fn handle_timeout(&mut self, now_ms: u64) -> Vec<(P, u64)> {
        let mut reports = Vec::new();
        for (site, bucket) in &mut self.sites {
            if bucket.dropped > 0
                && now_ms.saturating_sub(bucket.refilled_at_ms) >= LOG_SITE_REPORT_MS
            {
                reports.push((*site, std::mem::take(&mut bucket.dropped)));
            }
        }
        reports
    }

    pub fn dropped(&self) -> u64 {
        self.dropped
    }
}

#[cfg(test)]
mod tests {
    use super::{Flood, FloodVerdict, LOG_SITE_BURST, LOG_SITE_PER_SECOND};

    #[test]
    fn a_site_gets_its_burst_then_its_rate_and_drops_are_reported_once() {
        let mut flood = Flood::default();
        let is_logged = |flood: &mut Flood<u8>, site, now_ms| {
            flood.handle_line(site, now_ms) != FloodVerdict::Dropped
        };
        let logged_of_1000 = |flood: &mut Flood<u8>, now_ms: u64| -> usize {
            (0..1000)
                .map(|_| usize::from(is_logged(flood, 1, now_ms)))
                .sum()
        };
        assert_eq!(logged_of_1000(&mut flood, 0), LOG_SITE_BURST as usize);
        assert!(is_logged(&mut flood, 2, 0), "another place is not harmed");
        assert_eq!(
            flood.handle_line(1, 1000),
            FloodVerdict::Allowed { dropped: 500 }
        );
        let logged_after_burst = logged_of_1000(&mut flood, 1000);
        assert_eq!(logged_after_burst, LOG_SITE_PER_SECOND as usize - 1);
        assert_eq!(flood.dropped(), 500 + 1000 - logged_after_burst as u64);
        assert_eq!(flood.handle_timeout(1500), []);
        assert_eq!(
            flood.handle_timeout(2000),
            [(1, 1000 - logged_after_burst as u64)]
        );
        assert_eq!(flood.handle_timeout(9000), []);
    }

    #[test]
    fn a_sustained_flood_is_reported_once_a_second() {
        let mut flood = Flood::default();
        let lines = (0..5000).flat_map(|now_ms| std::iter::repeat_n(now_ms, 100));
        let mut logged_count = 0;
        let mut reports = Vec::new();
        for now_ms in lines {
            if let FloodVerdict::Allowed { dropped } = flood.handle_line(1, now_ms) {
                logged_count += 1;
                reports.extend((dropped > 0).then_some(dropped));
            }
        }
        assert!((4..=6).contains(&reports.len()), "{reports:?}");
        reports.extend(
            flood
                .handle_timeout(9000)
                .iter()
                .map(|(_, dropped)| dropped),
        );
        assert_eq!(
            logged_count + reports.iter().sum::<u64>(),
            500_000,
            "{reports:?}"
        );
    }

    #[test]
    fn a_backward_clock_jump_neither_adds_nor_removes_tokens() {
        let mut flood = Flood::default();
        while flood.handle_line(1, 5000) != FloodVerdict::Dropped {}
        assert_eq!(flood.handle_line(1, 0), FloodVerdict::Dropped);
        assert_eq!(flood.handle_line(1, 5000), FloodVerdict::Dropped);
        assert_eq!(
            flood.handle_line(1, 5020),
            FloodVerdict::Allowed { dropped: 3 }
        );
    }
}
