//! Recognises dates that a wrong clock left in logs, timelines, charts and reports. Without this
//! check, entries that a machine wrote while its clock was a year ahead would count as the newest
//! for a year.

use ringfort_base::limits::PEER_CLOCK_AHEAD_MS_MAX;

/// 2026-01-01, before the first release. A machine without a working clock battery starts with an
/// earlier date.
const EARLIEST_MS: u64 = 1_767_225_600_000;

/// How far a correct date can be ahead of the local clock. A log timestamp may follow that of a
/// peer whose clock is ahead, and the local clock may have been set back since.
pub const AHEAD_MS_MAX: u64 = 2 * PEER_CLOCK_AHEAD_MS_MAX;

/// Whether a clock that shows this date is certainly behind.
pub fn is_too_early(at_ms: u64) -> bool {
    at_ms < EARLIEST_MS
}

/// The latest date that a correct clock can have written. `None` if the local clock is certainly
/// behind, because every correct date would then seem to be in the future.
pub fn latest_plausible_ms(now_ms: u64) -> Option<u64> {
    (!is_too_early(now_ms)).then(|| now_ms.saturating_add(AHEAD_MS_MAX))
}

/// Whether the date comes from a clock that was ahead.
pub fn is_future(at_ms: u64, now_ms: u64) -> bool {
    latest_plausible_ms(now_ms).is_some_and(|latest_ms| at_ms > latest_ms)
}
