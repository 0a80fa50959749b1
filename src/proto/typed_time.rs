//! Parses the dates and times that users type: a day, an hour or an instant. A `T` or a space may
//! separate the date from the time, and the UTC offset is optional.

use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;
use ringfort_base::units;

/// Describes the accepted forms, for error messages.
pub const ACCEPTED_FORMS: &str = "a day such as 2026-12-20, or a time such as 2026-12-20 14:05 (UTC) or 2026-12-20T15:05:00+01:00";
/// The forms that [`Period::parse_absolute_or_relative`] accepts.
pub const ACCEPTED_FORMS_WITH_RELATIVE: &str = "a day such as 2026-12-20, a time such as 2026-12-20 14:05 (UTC) or \
                                2026-12-20T15:05:00+01:00, or how long ago such as 10m";

const HOUR_MS: u64 = 3_600_000;
const DATE_LEN: usize = "2026-12-20".len();

/// The time span that a text denotes: a whole day, a whole hour, or one millisecond. Both ends are
/// inclusive, in Unix milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Period {
    pub first_ms: u64,
    pub last_ms: u64,
    /// False if UTC was assumed, because the text had no offset. True for text with an offset, and
    /// for a relative time such as `10m`.
    pub is_zone_known: bool,
}

impl Period {
    /// Returns `None` for text in none of the [`ACCEPTED_FORMS`], and for a time before 1970.
    pub fn parse(text: &str) -> Option<Self> {
        let text = normalize_offset(text.trim());
        let pieces = Pieces::parse(text.as_str()).ok()?;
        let offset = pieces.to_numeric_offset();
        // Refuse a time zone name without a numeric offset, because the time would be misread as
        // UTC.
        if offset.is_none() && pieces.time_zone_annotation().is_some() {
            return None;
        }

        let local_datetime = pieces.date().to_datetime(pieces.time().unwrap_or_default());
        let first_ms = u64::try_from(
            offset
                .unwrap_or(Offset::UTC)
                .to_timestamp(local_datetime)
                .ok()?
                .as_millisecond(),
        )
        .ok()?;

        let length_ms = match pieces.time() {
            None => 24 * HOUR_MS,
            Some(_)
                if text.len() == "2026-12-20T14".len()
                    && !text.contains(':')
                    && offset.is_none() =>
            {
                HOUR_MS
            }
            Some(_) => 1,
        };
        Some(Self {
            first_ms,
            last_ms: first_ms + length_ms - 1,
            is_zone_known: offset.is_some(),
        })
    }

    /// Like [`Self::parse`], but also accepts a duration before now, such as `10m`.
    pub fn parse_absolute_or_relative(text: &str, now_ms: u64) -> Option<Self> {
        let Ok(ago_ms) = units::parse_duration_ms(text.trim()) else {
            return Self::parse(text);
        };
        let instant_ms = now_ms.saturating_sub(ago_ms);
        Some(Self {
            first_ms: instant_ms,
            last_ms: instant_ms,
            is_zone_known: true,
        })
    }
}

/// Removes the space that the `date` and `git` commands print before a UTC offset, and replaces
/// `UTC` or `GMT` with `Z`. Also restores an offset's `+` that URL decoding has turned into a
/// space.
fn normalize_offset(text: &str) -> String {
    match text
        .rsplit_once(' ')
        .filter(|(date_and_time, _)| date_and_time.len() > DATE_LEN)
    {
        None => text.to_owned(),
        Some((date_and_time, "UTC" | "GMT" | "Z")) => format!("{date_and_time}Z"),
        Some((date_and_time, offset)) if offset.starts_with(['+', '-']) => {
            format!("{date_and_time}{offset}")
        }
        Some((date_and_time, offset)) => format!("{}+{offset}", date_and_time.trim_end()),
    }
}

#[cfg(test)]
mod tests {
    use super::{HOUR_MS, Period};

    const NOW_MS: u64 = 1_795_188_960_000;

    fn parse_bounds(text: &str) -> Option<(u64, u64)> {
        Period::parse_absolute_or_relative(text, NOW_MS)
            .map(|period| (period.first_ms, period.last_ms))
    }

    #[test]
    fn an_instant_is_read_in_every_usual_form() {
        for text in [
            "2026-11-20T15:36:00.000Z",
            "2026-11-20t15:36z",
            "2026-11-20T15:36",
            " 2026-11-20 15:36:00 ",
            "2026-11-20 15:36:00 UTC",
            "2026-11-20T16:36:00+01:00",
            "2026-11-20T16:36:00 01:00",
            "2026-11-20 16:36:00 +0100",
            "2026-11-20 16:36:00  0100",
            "2026-11-20 10:06-05:30",
            "2026-11-20T16:36+01:00[Europe/Berlin]",
            "0s",
        ] {
            assert_eq!(parse_bounds(text), Some((NOW_MS, NOW_MS)), "{text}");
        }
        assert_eq!(
            parse_bounds("10m"),
            Some((NOW_MS - 600_000, NOW_MS - 600_000))
        );
    }

    #[test]
    fn day_and_hour_cover_their_whole_period() {
        assert_eq!(
            parse_bounds("1970-01-02"),
            Some((24 * HOUR_MS, 48 * HOUR_MS - 1))
        );
        assert_eq!(
            parse_bounds("1970-01-01 02"),
            Some((2 * HOUR_MS, 3 * HOUR_MS - 1))
        );
    }

    #[test]
    fn invalid_and_ambiguous_times_are_refused() {
        let ambiguous_texts = [
            "2026-11-20 15:36 CET",
            "2026-11-20T15:36[Europe/Berlin]",
            "2026-11-20 3:36 PM",
            "20.11.2026",
        ];
        for text in [
            "",
            "yesterday",
            "10",
            "ü",
            "2026-02-30",
            "2026-11-20T24",
            "1969-12-31",
        ]
        .into_iter()
        .chain(ambiguous_texts)
        {
            assert_eq!(parse_bounds(text), None, "{text}");
        }
    }
}
