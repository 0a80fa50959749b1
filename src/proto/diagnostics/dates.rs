//! Detects timestamps from a wrong clock in logs, timelines, charts and reports. Without these
//! checks, entries written while a clock was a year ahead would count as the newest for a year.

use ringfort_base::limits::PEER_CLOCK_AHEAD_MS_MAX;

/// 2026-01-01, a date before Ringfort's first release. A machine without a working clock battery
/// boots with an earlier date.
const EARLIEST_PLAUSIBLE_MS: u64 = 1_767_225_600_000;

/// How far a correct timestamp can be ahead of the local clock. This is twice
/// `PEER_CLOCK_AHEAD_MS_MAX`, because two effects can add up: a node may adopt the timestamp of a
/// peer whose clock is ahead, and the local clock may later be set back.
pub const AHEAD_MS_MAX: u64 = 2 * PEER_CLOCK_AHEAD_MS_MAX;

/// Whether `at_ms` is so early that it must come from a clock that was behind.
pub fn is_too_early(at_ms: u64) -> bool {
    at_ms < EARLIEST_PLAUSIBLE_MS
}

/// The latest timestamp that a correct clock can have written. Returns `None` if `now_ms` itself is
/// implausibly early, because a limit based on it would reject every correct timestamp.
pub fn latest_plausible_ms(now_ms: u64) -> Option<u64> {
    (!is_too_early(now_ms)).then(|| now_ms.saturating_add(AHEAD_MS_MAX))
}

/// Whether `at_ms` is so far after `now_ms` that it must come from a clock that was ahead. Always
/// false if `now_ms` itself is implausibly early.
pub fn is_too_far_ahead(at_ms: u64, now_ms: u64) -> bool {
    latest_plausible_ms(now_ms).is_some_and(|latest_ms| at_ms > latest_ms)
}
