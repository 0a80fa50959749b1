//! Counts refused requests in groups by error code, token and bucket, and decides which groups keep
//! failing. A group's share of the traffic does not matter: ten broken meters among a million are
//! still broken. The [`recent`] module separately tracks the share of all requests that is refused.

use core::net::IpAddr;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::alarm::Moment;
use crate::refusals::recent::{RecentRefusals, RefusalCause};

pub mod recent;

/// The maximum number of groups in one machine's table, which then takes about 64 KiB. This also
/// bounds the number of metric series.
pub const GROUPS_MAX: usize = 256;
/// The longest pause within a streak of refusals. After a longer pause, a new streak begins.
const PAUSE_MS_MAX: u64 = 5 * 60_000;
/// A streak ends after a quiet period of three times its longest pause, but at least this long.
const QUIET_MS_MIN: u64 = 15_000;
/// The minimum count and duration in milliseconds of a long streak. Such a streak comes from a
/// program, not from a person who mistypes.
const LONG_STREAK: (u64, u64) = (20, 30_000);
/// The same thresholds for requests with a token that the cluster has issued. A single device that
/// retries every 30 seconds reaches them.
const LONG_STREAK_WITH_TOKEN: (u64, u64) = (5, 120_000);

/// What the cluster knows of a request's token.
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
    /// Who or what is at fault. With `None`, the refusal counts for its group, but not in
    /// [`RecentRefusals`].
    pub fault: Option<RefusalCause>,
    /// The response's message, which may quote the request.
    pub message: &'r str,
    /// The bucket that the request named, not validated.
    pub bucket: Option<&'r str>,
    pub details: RefusalDetails,
}

impl<'r> Refusal<'r> {
    /// A refusal before routing, such as a failed TLS handshake. `message` must not contain data
    /// from the client.
    pub fn of_connection(
        code: &'static str,
        message: &'r str,
        client_address: Option<IpAddr>,
    ) -> Self {
        Self {
            code,
            fault: Some(RefusalCause::Client),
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
    pub token: Option<Arc<str>>,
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

/// The details of one refusal. A group stores those of its latest refusal.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RefusalDetails {
    /// The client's address.
    pub client_address: Option<IpAddr>,
    /// The HTTP method, and the route's path template.
    pub route: Option<(&'static str, &'static str)>,
    /// Why the request was refused. The text contains no data from the request.
    pub reason: Option<Cow<'static, str>>,
}

/// The latest refusals without a long pause between them, timed on the monotonic clock.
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
        let reaches =
            |(count, ms): (u64, u64)| self.count >= count && self.last_ms - self.began_ms >= ms;
        reaches(LONG_STREAK) || (group.token.is_some() && reaches(LONG_STREAK_WITH_TOKEN))
    }

    fn is_over(self, group: &GroupKey, now_ms: u64) -> bool {
        // After many refusals the interval between retries is known. Until then, allow for a slow
        // device that waits minutes between attempts.
        let is_interval_known = self.is_long(group) || self.count >= LONG_STREAK.0;
        let quiet_ms_max = if is_interval_known {
            (3 * self.longest_pause_ms).clamp(QUIET_MS_MIN, PAUSE_MS_MAX)
        } else {
            PAUSE_MS_MAX
        };
        now_ms.saturating_sub(self.last_ms) > quiet_ms_max
    }
}

impl GroupStats {
    /// Whether the group is in a long streak that has not ended. `steady_ms` is the current time on
    /// the monotonic clock.
    pub fn keeps_failing(&self, group: &GroupKey, steady_ms: u64) -> bool {
        self.streak.is_long(group) && !self.streak.is_over(group, steady_ms)
    }
}

/// The refusals on one machine since it started.
#[derive(Debug, Clone, Default)]
pub struct RefusalTable {
    pub rows: BTreeMap<GroupKey, GroupStats>,
    /// The number of refusals in groups that were evicted.
    pub evicted_refusals: u64,
    pub recent: RecentRefusals,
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
        let Moment { steady_ms, wall_ms } = now;
        self.recent
            .record_refusal(&refusal, total_requests, steady_ms);

        if !self.rows.contains_key(group) {
            self.make_room(steady_ms);
            let row = GroupStats {
                count: 0,
                first_ms: wall_ms,
                last_ms: wall_ms,
                last_refusal: RefusalDetails::default(),
                streak: Streak::new(steady_ms),
            };
            self.rows.insert(group.clone(), row);
        }

        let Some(row) = self.rows.get_mut(group) else {
            return;
        };
        row.count += 1;
        row.last_ms = wall_ms;
        row.last_refusal = refusal.details;
        row.last_refusal.client_address = row
            .last_refusal
            .client_address
            .map(|from| from.to_canonical());

        let streak = &mut row.streak;
        if streak.is_over(group, steady_ms) {
            *streak = Streak::new(steady_ms);
        }
        streak.longest_pause_ms = streak
            .longest_pause_ms
            .max(steady_ms.saturating_sub(streak.last_ms));
        streak.count += 1;
        streak.last_ms = streak.last_ms.max(steady_ms);
    }

    /// If the table is full, evicts a group that has stopped failing, or else the group with the
    /// fewest refusals. A client that keeps inventing new bucket names therefore evicts only its
    /// own groups.
    fn make_room(&mut self, steady_ms: u64) {
        if self.rows.len() < GROUPS_MAX {
            return;
        }

        let retention_rank = |(group, row): &(&GroupKey, &GroupStats)| {
            (
                !row.streak.is_over(group, steady_ms),
                row.count,
                row.streak.last_ms,
            )
        };
        let evicted = self
            .rows
            .iter()
            .min_by_key(retention_rank)
            .map(|(group, _)| group.clone());
        if let Some(group) = evicted
            && let Some(row) = self.rows.remove(&group)
        {
            self.evicted_refusals += row.count;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{GROUPS_MAX, GroupKey, Refusal, RefusalTable, TokenState};
    use crate::alarm::Moment;

    fn group(token: Option<&str>, bucket: &str) -> GroupKey {
        let token = token.map(Into::into);
        let bucket = Some(bucket.to_owned());
        GroupKey {
            code: "no_such_bucket",
            token_state: TokenState::Valid,
            token,
            bucket,
        }
    }

    fn moment_at(second: u64) -> Moment {
        Moment {
            steady_ms: second * 1000,
            wall_ms: 1_000_000 + second * 1000,
        }
    }

    fn is_failing(group: &GroupKey, seconds: impl IntoIterator<Item = u64>, now_s: u64) -> bool {
        let mut table = RefusalTable::default();
        seconds.into_iter().for_each(|second| {
            table.record_refusal(group, Refusal::default(), 0, moment_at(second))
        });
        table.rows[group].keeps_failing(group, now_s * 1000)
    }

    #[test]
    fn a_group_keeps_failing_only_during_a_long_streak_of_refusals() {
        let with_token = group(Some("meters"), "b");
        let without_token = group(None, "b");
        assert!(is_failing(&without_token, 0..=30, 31));
        assert!(
            is_failing(&with_token, (0..=120).step_by(30), 140),
            "one slow device"
        );
        assert!(
            !is_failing(&without_token, (0..=120).step_by(30), 140),
            "a scanner"
        );
        assert!(
            !is_failing(&with_token, [0, 10, 25, 40, 50], 51),
            "a person"
        );
        assert!(!is_failing(&with_token, [5; 1000], 6), "a burst");
        assert!(
            !is_failing(&with_token, [5; 1000].into_iter().chain([200]), 201),
            "a burst and a straggler"
        );
        assert!(!is_failing(&with_token, 0..=60, 80), "it has stopped");
        assert!(
            !is_failing(&with_token, (0..=60).chain([100]), 101),
            "one more does not bring it back"
        );
    }

    #[test]
    fn invented_names_do_not_evict_a_group_that_keeps_failing() {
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
        let row = &table.rows[&failing_group];
        assert_eq!(
            (table.rows.len(), row.count, row.first_ms, row.last_ms),
            (GROUPS_MAX, 100, 1_000_000, 1_099_000)
        );
        assert_eq!(
            table.evicted_refusals + table.rows.values().map(|row| row.count).sum::<u64>(),
            10_100
        );
    }
}
