//! Provides the time. Use this module instead of the standard library's clocks, which clippy
//! forbids elsewhere. Each clock has its own type, so that readings of different clocks cannot be
//! mixed up.
//!
//! The wall clock can jump. It is used to timestamp events, to expire values, and to order
//! concurrent writes under last-write-wins. Timeouts and leases use the monotonic clocks.

mod clocks;

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use jiff::civil::DateTime;
use jiff::fmt::temporal::DateTimePrinter;

pub use clocks::{BootTime, Clock, MonotonicTime, Timestamp, Uptime, WallTime};

const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// The offset that fault injection has added to this process's wall clock.
static WALL_OFFSET_MS: AtomicI64 = AtomicI64::new(0);

/// Shifts the wall clock of this process, for fault injection. 0 resets it.
pub fn set_wall_offset(offset_ms: i64) {
    WALL_OFFSET_MS.store(offset_ms, Ordering::Relaxed);
}

/// Returns the shift that [`set_wall_offset`] has set.
pub fn wall_offset_ms() -> i64 {
    WALL_OFFSET_MS.load(Ordering::Relaxed)
}

/// Milliseconds since 1970 by the system's wall clock, without the offset from [`set_wall_offset`].
#[expect(
    clippy::disallowed_methods,
    reason = "the one reader of the wall clock"
)]
pub fn system_clock_ms() -> u64 {
    let since_epoch = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or(Duration::ZERO);
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// Reads the standard library's monotonic clock, which stops while the machine is suspended. Unlike
/// [`MonotonicTime::now`], it returns an [`Instant`].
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

/// Parses a UTC timestamp in the format of [`rfc3339`], and returns milliseconds since 1970. The
/// fraction may be missing or have another length, and `+00:00` may replace `Z`. Returns `None` for
/// any other text.
pub fn parse_rfc3339(text: &str) -> Option<u64> {
    let utc_text = text
        .strip_suffix('Z')
        .or_else(|| text.strip_suffix("+00:00"))?;
    let wall_ms = u64::try_from(
        utc_text
            .parse::<DateTime>()
            .ok()?
            .duration_since(EPOCH)
            .as_millis(),
    )
    .ok()?;

    // `jiff` also accepts other forms, such as leap seconds and offsets. Reject those by comparing
    // the text with the output of `rfc3339`.
    let (date_and_time, fraction) = utc_text.split_at_checked(19)?;
    let is_valid_fraction = fraction
        .bytes()
        .all(|byte| byte == b'.' || byte.is_ascii_digit());
    (is_valid_fraction && rfc3339(wall_ms).starts_with(date_and_time)).then_some(wall_ms)
}

#[cfg(test)]
mod tests {
    use super::{parse_rfc3339, rfc3339};

    #[test]
    fn timestamps_are_formatted_as_utc_calendar_dates() {
        assert_eq!(rfc3339(u64::MAX), "9999-12-31T23:59:59.999Z");
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(rfc3339(951_782_400_000), "2000-02-29T00:00:00.000Z");
        assert_eq!(rfc3339(1_795_188_990_123), "2026-11-20T15:36:30.123Z");
    }

    #[test]
    fn timestamps_round_trip_and_other_forms_are_rejected() {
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
        let expected = parse_rfc3339("2026-11-20T15:36:30.500Z");
        for equivalent in [
            "2026-11-20T15:36:30.5Z",
            "2026-11-20T15:36:30.500999Z",
            "2026-11-20T15:36:30.50+00:00",
        ] {
            assert_eq!(parse_rfc3339(equivalent), expected, "{equivalent}");
        }
        assert_eq!(
            parse_rfc3339("2026-11-20T15:36:30Z"),
            parse_rfc3339("2026-11-20T15:36:30.000Z")
        );
        for invalid_text in [
            "2026-11-20T15:36:30",
            "2026-11-20T15:36:30.Z",
            "2026-11-20T15:36:30.5+01:00",
            "2026-11-20T15:36:60Z",
        ] {
            assert_eq!(parse_rfc3339(invalid_text), None, "{invalid_text}");
        }
        for invalid_text in [
            "",
            "2026-11-20",
            "2026-13-20T15:36:30.123Z",
            "2026-02-30T00:00:00.000Z",
            "0000-00-00T00:00:00.000Z",
        ] {
            assert_eq!(parse_rfc3339(invalid_text), None, "{invalid_text}");
        }
    }
}
