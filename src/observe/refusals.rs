//! Counts refused requests, grouped by error code, access token and bucket, and decides which
//! groups keep failing. That decision ignores a group's share of the traffic, because ten broken
//! devices among a million still need attention. The [`recent`] module tracks the share of all
//! requests that are refused.

use core::net::IpAddr;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::alarm::Moment;
use crate::refusals::recent::{RecentRefusals, RefusalCause};

pub mod recent;

/// The maximum number of groups in one machine's table. A full table takes about 64 KiB. The limit
/// also bounds the number of metric series.
pub const GROUPS_MAX: usize = 256;
/// The longest pause allowed within a streak of refusals. A longer pause always ends the streak.
const PAUSE_MS_MAX: u64 = 5 * 60_000;
/// A streak with many refusals ends after a quiet period of three times its longest pause. This is
/// the minimum quiet period, and `PAUSE_MS_MAX` is the maximum.
const QUIET_MS_MIN: u64 = 15_000;
/// The thresholds for a long streak, as `(refusal count, duration in milliseconds)`. A streak must
/// reach both. A program that keeps retrying reaches them, but a person who mistypes does not.
const LONG_STREAK_THRESHOLDS: (u64, u64) = (20, 30_000);
/// Like [`LONG_STREAK_THRESHOLDS`], for requests with a token that the cluster has issued. A
/// single device that retries every 30 seconds reaches these thresholds.
const TOKEN_STREAK_THRESHOLDS: (u64, u64) = (5, 120_000);

/// The state of a request's access token.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum TokenState {
    None,
    Unknown,
    Removed,
    Expired,
    Valid,
}

impl TokenState {
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Unknown => "unknown",
            Self::Removed => "removed",
            Self::Expired => "expired",
            Self::Valid => "valid",
        }
    }
}

/// One refused request or connection.
#[derive(Debug, Clone, Default)]
pub struct Refusal<'r> {
    pub code: &'static str,
    /// What caused the refusal. With `None`, the refusal is counted in its group, but not in
    /// [`RecentRefusals`].
    pub cause: Option<RefusalCause>,
    /// The response's message, which may quote the request.
    pub message: &'r str,
    /// The bucket name from the request. It has not been validated.
    pub bucket: Option<&'r str>,
    pub details: RefusalDetails,
}

impl<'r> Refusal<'r> {
    /// Creates the refusal of a connection, such as a failed TLS handshake. `message` must not
    /// contain data from the client.
    pub fn of_connection(
        code: &'static str,
        message: &'r str,
        client_address: Option<IpAddr>,
    ) -> Self {
        Self {
            code,
            cause: Some(RefusalCause::Client),
            message,
            bucket: None,
            details: RefusalDetails {
                client_address,
                route: None,
                reason: Some(message.to_owned().into()),
            },
        }
    }
}

/// The properties by which refusals are grouped.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupKey {
    pub code: &'static str,
    pub token_state: TokenState,
    /// The token's name.
    pub token_name: Option<Arc<str>>,
    pub bucket: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupStats {
    pub count: u64,
    /// The times of the first and the last refusal, in wall-clock milliseconds.
    pub first_ms: u64,
    pub last_ms: u64,
    pub last_refusal: RefusalDetails,
    streak: Streak,
}

/// The details of one refusal. Each group stores the details of its latest refusal.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RefusalDetails {
    /// The client's address.
    pub client_address: Option<IpAddr>,
    /// The HTTP method, and the route's path template.
    pub route: Option<(&'static str, &'static str)>,
    /// Why the request was refused. The text contains no data from the request.
    pub reason: Option<Cow<'static, str>>,
}

/// A group's latest run of refusals without a long pause. Times are on the monotonic clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Streak {
    count: u64,
    began_ms: u64,
    last_ms: u64,
    longest_pause_ms: u64,
}

impl Streak {
    fn new(now_ms: u64) -> Self {
        Self {
            count: 0,
            began_ms: now_ms,
            last_ms: now_ms,
            longest_pause_ms: 0,
        }
    }

    fn is_long(self, group: &GroupKey) -> bool {
        let reaches = |(count, duration_ms): (u64, u64)| {
            self.count >= count && self.last_ms - self.began_ms >= duration_ms
        };
        reaches(LONG_STREAK_THRESHOLDS)
            || (group.token_name.is_some() && reaches(TOKEN_STREAK_THRESHOLDS))
    }

    fn is_over(self, group: &GroupKey, now_ms: u64) -> bool {
        // The client's retry interval is known only after many refusals. Until then, assume a slow
        // device that waits minutes between attempts.
        let is_interval_known = self.is_long(group) || self.count >= LONG_STREAK_THRESHOLDS.0;
        let quiet_ms_max = if is_interval_known {
            (3 * self.longest_pause_ms).clamp(QUIET_MS_MIN, PAUSE_MS_MAX)
        } else {
            PAUSE_MS_MAX
        };
        now_ms.saturating_sub(self.last_ms) > quiet_ms_max
    }
}

impl GroupStats {
    /// Whether the group is in a long streak that has not ended. `monotonic_ms` is the current
    /// time.
    pub fn keeps_failing(&self, group: &GroupKey, monotonic_ms: u64) -> bool {
        self.streak.is_long(group) && !self.streak.is_over(group, monotonic_ms)
    }
}

/// The refusals on one machine since it started.
#[derive(Debug, Clone, Default)]
pub struct RefusalTable {
    pub groups: BTreeMap<GroupKey, GroupStats>,
    /// The number of refusals in groups that were evicted.
    pub evicted_refusal_count: u64,
    pub recent_refusals: RecentRefusals,
}

impl RefusalTable {
    /// Counts a refusal. `total_requests` is the number of all requests since the node started.
    pub fn record_refusal(
        &mut self,
        group: &GroupKey,
        refusal: Refusal<'_>,
        total_requests: u64,
        now: Moment,
    ) {
        let Moment {
            monotonic_ms,
            wall_ms,
        } = now;
        self.recent_refusals
            .record_refusal(&refusal, total_requests, monotonic_ms);

        if !self.groups.contains_key(group) {
            self.evict_if_full(monotonic_ms);
            let stats = GroupStats {
                count: 0,
                first_ms: wall_ms,
                last_ms: wall_ms,
                last_refusal: RefusalDetails::default(),
                streak: Streak::new(monotonic_ms),
            };
            self.groups.insert(group.clone(), stats);
        }

        let Some(stats) = self.groups.get_mut(group) else {
            return;
        };
        stats.count += 1;
        stats.last_ms = wall_ms;
        stats.last_refusal = refusal.details;
        stats.last_refusal.client_address = stats
            .last_refusal
            .client_address
            .map(|address| address.to_canonical());

        let streak = &mut stats.streak;
        if streak.is_over(group, monotonic_ms) {
            *streak = Streak::new(monotonic_ms);
        }
        streak.longest_pause_ms = streak
            .longest_pause_ms
            .max(monotonic_ms.saturating_sub(streak.last_ms));
        streak.count += 1;
        streak.last_ms = streak.last_ms.max(monotonic_ms);
    }

    /// If the table is full, evicts one group. Prefers groups whose streak is over, then those with
    /// the fewest refusals. A client that keeps inventing bucket names creates groups with one
    /// refusal each, so it cannot evict a group that keeps failing.
    fn evict_if_full(&mut self, monotonic_ms: u64) {
        if self.groups.len() < GROUPS_MAX {
            return;
        }

        let retention_rank = |(group, stats): &(&GroupKey, &GroupStats)| {
            (
                !stats.streak.is_over(group, monotonic_ms),
                stats.count,
                stats.streak.last_ms,
            )
        };
        let evicted_group = self
            .groups
            .iter()
            .min_by_key(retention_rank)
            .map(|(group, _)| group.clone());
        if let Some(group) = evicted_group
            && let Some(stats) = self.groups.remove(&group)
        {
            self.evicted_refusal_count += stats.count;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{GROUPS_MAX, GroupKey, Refusal, RefusalTable, TokenState};
    use crate::alarm::Moment;

    fn group(token_name: Option<&str>, bucket: &str) -> GroupKey {
        let token_name = token_name.map(Into::into);
        let bucket = Some(bucket.to_owned());
        GroupKey {
            code: "no_such_bucket",
            token_state: TokenState::Valid,
            token_name,
            bucket,
        }
    }

    fn moment_at(second: u64) -> Moment {
        Moment {
            monotonic_ms: second * 1000,
            wall_ms: 1_000_000 + second * 1000,
        }
    }

    fn is_failing(
        group: &GroupKey,
        refusal_times_s: impl IntoIterator<Item = u64>,
        now_s: u64,
    ) -> bool {
        let mut table = RefusalTable::default();
        refusal_times_s.into_iter().for_each(|second| {
            table.record_refusal(group, Refusal::default(), 0, moment_at(second))
        });
        table.groups[group].keeps_failing(group, now_s * 1000)
    }

    #[test]
    fn a_group_keeps_failing_only_during_a_long_streak_of_refusals() {
        let token_group = group(Some("meters"), "b");
        let tokenless_group = group(None, "b");
        assert!(is_failing(&tokenless_group, 0..=30, 31));
        assert!(
            is_failing(&token_group, (0..=120).step_by(30), 140),
            "one slow device"
        );
        assert!(
            !is_failing(&tokenless_group, (0..=120).step_by(30), 140),
            "a scanner"
        );
        assert!(
            !is_failing(&token_group, [0, 10, 25, 40, 50], 51),
            "a person"
        );
        assert!(!is_failing(&token_group, [5; 1000], 6), "a burst");
        assert!(
            !is_failing(&token_group, [5; 1000].into_iter().chain([200]), 201),
            "a burst and a straggler"
        );
        assert!(!is_failing(&token_group, 0..=60, 80), "it has stopped");
        assert!(
            !is_failing(&token_group, (0..=60).chain([100]), 101),
            "one more does not bring it back"
        );
    }

    #[test]
    fn invented_bucket_names_do_not_evict_a_group_that_keeps_failing() {
        let mut table = RefusalTable::default();
        let failing_group = group(Some("meters"), "reedings");
        for second in 0..100 {
            table.record_refusal(&failing_group, Refusal::default(), 0, moment_at(second));
            (0..100).for_each(|number| {
                table.record_refusal(
                    &group(Some("fuzzer"), &format!("b{second}-{number}")),
                    Refusal::default(),
                    0,
                    moment_at(second),
                )
            });
        }
        let stats = &table.groups[&failing_group];
        assert_eq!(
            (
                table.groups.len(),
                stats.count,
                stats.first_ms,
                stats.last_ms
            ),
            (GROUPS_MAX, 100, 1_000_000, 1_099_000)
        );
        assert_eq!(
            table.evicted_refusal_count
                + table.groups.values().map(|stats| stats.count).sum::<u64>(),
            10_100
        );
    }
}
