//! Provides the time. This is the only module that reads a clock. Each clock has its own type, so
//! that two cannot be mixed.
//!
//! The wall clock can jump. It dates events, expires values and orders concurrent writes to `lww`
//! buckets. Timeouts and leases use the monotonic clocks.

mod clocks;

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use jiff::civil::DateTime;
use jiff::fmt::temporal::DateTimePrinter;

pub use clocks::{BootTime, Clock, SteadyTime, Timestamp, Uptime, WallTime};

const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// By how many milliseconds a drill moved the wall clock of this process.
static MOVED_MS: AtomicI64 = AtomicI64::new(0);

/// Shifts the wall clock of this process for a drill. 0 resets it.
pub fn move_wall(by_ms: i64) {
    MOVED_MS.store(by_ms, Ordering::Relaxed);
}

/// Returns the shift that [`move_wall`] has set.
pub fn moved_ms() -> i64 {
    MOVED_MS.load(Ordering::Relaxed)
}

/// Milliseconds since 1970 by the wall clock as other processes see it, which [`move_wall`] does
/// not reach.
#[expect(
    clippy::disallowed_methods,
    reason = "the one reader of the wall clock"
)]
pub fn system_ms() -> u64 {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or(Duration::ZERO);
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// The monotonic clock. It stops while the machine sleeps.
#[expect(
    clippy::disallowed_methods,
    reason = "the one reader of the monotonic clock"
)]
pub fn mono() -> Instant {
    Instant::now()
}

/// A duration in whole milliseconds, saturating.
#[inline]
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Formats milliseconds since 1970 as `2026-11-20T15:36:30.123Z` (RFC 3339, UTC), up to the end of
/// the year 9999.
pub fn rfc3339(wall_ms: u64) -> String {
    const PRINTER: DateTimePrinter = DateTimePrinter::new().precision(Some(3));
    PRINTER.datetime_to_string(&EPOCH.saturating_add(Duration::from_millis(wall_ms))) + "Z"
}

/// Milliseconds since 1970 of an instant as [`rfc3339`] writes it; `None` for anything else.
pub fn parse_rfc3339(text: &str) -> Option<u64> {
    let utc = text
        .strip_suffix('Z')
        .or_else(|| text.strip_suffix("+00:00"))?;
    let wall_ms = u64::try_from(
        utc.parse::<DateTime>()
            .ok()?
            .duration_since(EPOCH)
            .as_millis(),
    )
    .ok()?;

    // jiff accepts further forms, such as leap seconds and offsets, so compare the text with what
    // `rfc3339` writes.
    let (whole, fraction) = utc.split_at_checked(19)?;
    let is_fraction = fraction
        .bytes()
        .all(|byte| byte == b'.' || byte.is_ascii_digit());
    (is_fraction && rfc3339(wall_ms).starts_with(whole)).then_some(wall_ms)
}

#[cfg(test)]
mod tests {
    use super::{parse_rfc3339, rfc3339};

    #[test]
    fn dates_are_those_of_the_calendar() {
        assert_eq!(rfc3339(u64::MAX), "9999-12-31T23:59:59.999Z");
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(rfc3339(951_782_400_000), "2000-02-29T00:00:00.000Z");
        assert_eq!(rfc3339(1_795_188_990_123), "2026-11-20T15:36:30.123Z");
    }

    #[test]
    fn an_instant_is_read_as_it_was_written() {
        for wall_ms in [
            0,
            951_782_400_000,
            951_868_799_999,
            1_709_251_199_000,
            1_795_188_990_123,
            4_107_542_399_999,
        ] {
            assert_eq!(parse_rfc3339(&rfc3339(wall_ms)), Some(wall_ms));
        }
        let whole = parse_rfc3339("2026-11-20T15:36:30.500Z");
        for same in [
            "2026-11-20T15:36:30.5Z",
            "2026-11-20T15:36:30.500999Z",
            "2026-11-20T15:36:30.50+00:00",
        ] {
            assert_eq!(parse_rfc3339(same), whole, "{same}");
        }
        assert_eq!(
            parse_rfc3339("2026-11-20T15:36:30Z"),
            parse_rfc3339("2026-11-20T15:36:30.000Z")
        );
        for bad in [
            "2026-11-20T15:36:30",
            "2026-11-20T15:36:30.Z",
            "2026-11-20T15:36:30.5+01:00",
            "2026-11-20T15:36:60Z",
        ] {
            assert_eq!(parse_rfc3339(bad), None, "{bad}");
        }
        for bad in [
            "",
            "2026-11-20",
            "2026-13-20T15:36:30.123Z",
            "2026-02-30T00:00:00.000Z",
            "0000-00-00T00:00:00.000Z",
        ] {
            assert_eq!(parse_rfc3339(bad), None, "{bad}");
        }
    }
}
