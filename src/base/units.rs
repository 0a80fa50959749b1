//! Formats sizes, counts and durations for people, and parses the durations that they type.

use std::borrow::Borrow;
use std::num::ParseIntError;

/// Units of a size, each 1024 times the one before.
const SIZE_UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];

/// Formats a size in the largest unit that fits: `12 B`, `3.4 KiB`, `567 MiB`.
pub fn size(bytes: impl Borrow<u64>) -> String {
    let bytes = *bytes.borrow();
    let mut unit_index = 0;
    let mut unit_bytes = 1_u64;
    while unit_index + 1 < SIZE_UNITS.len() && bytes / unit_bytes >= 1024 {
        (unit_index, unit_bytes) = (unit_index + 1, unit_bytes * 1024);
    }

    let unit_name = SIZE_UNITS.get(unit_index).copied().unwrap_or_default();
    let tenths = u128::from(bytes) * 10 / u128::from(unit_bytes);
    match (unit_index, tenths) {
        (0, _) => format!("{bytes} {unit_name}"),
        (_, 0..1000) => format!("{}.{} {unit_name}", tenths / 10, tenths % 10),
        _ => format!("{} {unit_name}", tenths / 10),
    }
}

/// Formats a number with thousands separators: `1,234,567`.
pub fn count(number: impl Borrow<u64>) -> String {
    let digits = number.borrow().to_string();
    let mut grouped = String::with_capacity(digits.len() + digits.len() / 3);
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index) % 3 == 0 {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    grouped
}

/// Formats a count with its noun, as in `1 machine` or `2 machines`.
pub fn plural(number: impl Borrow<u64>, singular: &str, plural_form: &str) -> String {
    let number = *number.borrow();
    format!(
        "{} {}",
        count(number),
        if number == 1 { singular } else { plural_form }
    )
}

/// Formats a duration in one unit, rounded down, such as `40 s`, `2 min`, `3 h` or `5 days`. Days
/// are used from 48 hours on.
pub fn duration(seconds: impl Borrow<u64>) -> String {
    match *seconds.borrow() {
        seconds @ 0..60 => format!("{seconds} s"),
        seconds @ 60..3600 => format!("{} min", seconds / 60),
        seconds @ 3600..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", count(seconds / 86_400)),
    }
}

/// Formats a latency that is given in microseconds: `850 µs`, `4.2 ms`, `1.5 s`.
pub fn latency(micros: impl Borrow<u64>) -> String {
    match *micros.borrow() {
        micros @ 0..1000 => format!("{micros} µs"),
        micros @ 1000..1_000_000 => format!("{}.{} ms", micros / 1000, micros / 100 % 10),
        micros => format!("{}.{} s", micros / 1_000_000, micros / 100_000 % 10),
    }
}

/// Formats a duration in up to two units: `40 s`, `2 min 5 s`, `5 days 3 h`. Days are used from 48
/// hours on.
pub fn two_unit_duration(ms: u64) -> String {
    let seconds = ms / 1000;
    let minutes = ms / 60_000;
    let hours = ms / 3_600_000;
    match (hours, minutes) {
        (0, 0) => format!("{seconds} s"),
        (0, _) => format!("{minutes} min {} s", seconds % 60),
        (..48, _) => format!("{hours} h {} min", minutes % 60),
        (_, _) => format!("{} days {} h", hours / 24, hours % 24),
    }
}

/// Formats a duration exactly, in the largest unit that divides it: `30d`. [`parse_duration_ms`]
/// accepts the result.
pub fn exact_duration(ms: u64) -> String {
    let units = [
        (86_400_000, "d"),
        (3_600_000, "h"),
        (60_000, "m"),
        (1000, "s"),
    ];
    let dividing_unit = units
        .into_iter()
        .find(|(unit_ms, _)| ms > 0 && ms.is_multiple_of(*unit_ms));
    match dividing_unit {
        Some((unit_ms, unit_name)) => format!("{}{unit_name}", ms / unit_ms),
        None => format!("{ms}ms"),
    }
}

/// Why a text is not a duration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseDurationError {
    #[error("`{text}` has no unit: write it as 500ms, 30s, 10m, 2h or 7d")]
    NoUnit { text: String },
    #[error("`{text}` is not a duration: write it as 500ms, 30s, 10m, 2h or 7d")]
    UnknownUnit { text: String },
    #[error("`{text}` is not a duration ({source}): write it as 30s, 10m, 2h or 7d")]
    InvalidNumber { text: String, source: ParseIntError },
    #[error("`{text}` is too long")]
    Overflow { text: String },
}

/// Parses `500ms`, `30s`, `10m`, `2h`, `7d` into milliseconds. A number without a unit is refused,
/// because it is ambiguous.
pub fn parse_duration_ms(text: &str) -> Result<u64, ParseDurationError> {
    let digit_count = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let (number, unit) = text.split_at(digit_count);
    let unit_ms: u64 = match unit {
        "ms" => 1,
        "s" => 1000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        "" => return Err(ParseDurationError::NoUnit { text: text.into() }),
        _ => return Err(ParseDurationError::UnknownUnit { text: text.into() }),
    };

    let number: u64 = number
        .parse()
        .map_err(|source| ParseDurationError::InvalidNumber {
            text: text.into(),
            source,
        })?;
    number
        .checked_mul(unit_ms)
        .ok_or_else(|| ParseDurationError::Overflow { text: text.into() })
}

#[cfg(test)]
mod tests {
    use super::{count, latency, parse_duration_ms, size};

    #[test]
    fn sizes_counts_and_latencies_are_formatted_readably() {
        assert_eq!(
            [12_u64, 3500, 5_767_168].map(size),
            ["12 B", "3.4 KiB", "5.5 MiB"]
        );
        assert_eq!(
            [76_271_u64 << 20, 234 << 20, u64::MAX].map(size),
            ["74.4 GiB", "234 MiB", "16777215 TiB"]
        );
        assert_eq!(count(1_234_567), "1,234,567");
        assert_eq!(
            [850_u64, 4200, 1_500_000].map(latency),
            ["850 µs", "4.2 ms", "1.5 s"]
        );
    }

    #[test]
    fn a_duration_needs_its_unit() {
        assert_eq!(parse_duration_ms("90s"), Ok(90_000));
        assert_eq!(parse_duration_ms("7d"), Ok(604_800_000));
        for invalid_text in [
            "90",
            "",
            "s",
            "-1s",
            "1y",
            "99999999999999999999s",
            "18446744073709551615d",
        ] {
            assert!(parse_duration_ms(invalid_text).is_err(), "{invalid_text}");
        }
    }
}
