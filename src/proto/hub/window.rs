//! Parses the setting `update_window`: the weekly hours during which software upgrades from
//! Ringfort's vendor are installed automatically.

use std::str::FromStr;

use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};

const DAY_NAMES: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];
const MINUTES_PER_DAY: u16 = 24 * 60;
/// The minimum length of a window. A shorter window could pass entirely while the vendor's server
/// is unreachable.
const LENGTH_MINUTES_MIN: u16 = 15;

/// A weekly window, written as `[DAYS] HH:MM-HH:MM [ZONE]`. A window that crosses midnight belongs
/// to the day on which it opens.
#[derive(Debug, Clone)]
pub struct Window {
    /// Whether the window opens on each day of the week, starting with Monday.
    days: [bool; 7],
    start_minute: u16,
    length_minutes: u16,
    zone: TimeZone,
}

/// Why a string cannot be parsed as a [`Window`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WindowError {
    #[error(
        "write it as `Sun 02:00-04:00 Europe/Berlin`; without days it is daily, and without a zone UTC"
    )]
    Malformed,
    #[error("a window lasts at least {LENGTH_MINUTES_MIN} minutes; a whole day is 00:00-24:00")]
    TooShort,
    #[error("`{zone}` is no time zone; write it as Europe/Berlin or UTC")]
    UnknownZone { zone: String },
    #[error("write days as Sun, as Sat,Sun or as Mon-Fri")]
    InvalidDays,
}

impl Window {
    pub fn is_open_at(&self, now_ms: u64) -> bool {
        let now = i64::try_from(now_ms)
            .ok()
            .and_then(|signed_ms| Timestamp::from_millisecond(signed_ms).ok());
        let Some(now) = now.map(|now| self.zone.to_datetime(now)) else {
            return false;
        };
        let minute_of_day =
            u16::from(now.hour().unsigned_abs()) * 60 + u16::from(now.minute().unsigned_abs());

        let opening_day = if minute_of_day >= self.start_minute {
            now.weekday()
        } else {
            now.weekday().previous()
        };
        let day_index = usize::from(opening_day.to_monday_zero_offset().unsigned_abs());
        let minutes_since_opening =
            (minute_of_day + MINUTES_PER_DAY - self.start_minute) % MINUTES_PER_DAY;
        self.days.get(day_index) == Some(&true) && minutes_since_opening < self.length_minutes
    }
}

impl FromStr for Window {
    type Err = WindowError;

    fn from_str(text: &str) -> Result<Self, WindowError> {
        // Accept an en dash too, because word processors substitute it for a hyphen.
        let text = text.replace('–', "-");
        let words = Vec::from_iter(text.split_whitespace());
        let time_range_index = words
            .iter()
            .position(|word| word.contains(':'))
            .ok_or(WindowError::Malformed)?;
        let (days, time_range, zone) = match words.split_at(time_range_index) {
            (days, [time_range]) => (days, time_range, "UTC"),
            (days, [time_range, zone]) => (days, time_range, *zone),
            _ => return Err(WindowError::Malformed),
        };

        let (start_text, end_text) = time_range.split_once('-').ok_or(WindowError::Malformed)?;
        let (start_minute, end_minute) = parse_minute_of_day(start_text)
            .zip(parse_minute_of_day(end_text))
            .ok_or(WindowError::Malformed)?;
        let length_minutes = if end_minute >= start_minute {
            end_minute - start_minute
        } else {
            end_minute + MINUTES_PER_DAY - start_minute
        };
        if length_minutes < LENGTH_MINUTES_MIN || start_minute == MINUTES_PER_DAY {
            return Err(WindowError::TooShort);
        }

        let known_zone = TimeZoneDatabase::bundled()
            .get(zone)
            .ok()
            .filter(|zone| zone.iana_name().is_some());
        let zone = known_zone.ok_or_else(|| WindowError::UnknownZone {
            zone: zone.to_owned(),
        })?;
        let days = parse_days(&days.join(",")).ok_or(WindowError::InvalidDays)?;
        Ok(Self {
            days,
            start_minute,
            length_minutes,
            zone,
        })
    }
}

fn parse_minute_of_day(text: &str) -> Option<u16> {
    let (hour, minute) = text
        .split_once(':')
        .filter(|(_, minute)| minute.len() == 2)?;
    let (hour, minute) = (hour.parse::<u8>().ok()?, minute.parse::<u8>().ok()?);
    let minute_of_day = u16::from(hour) * 60 + u16::from(minute);
    (minute < 60 && minute_of_day <= MINUTES_PER_DAY).then_some(minute_of_day)
}

fn parse_days(text: &str) -> Option<[bool; 7]> {
    let day_index = |name: &str| {
        DAY_NAMES
            .iter()
            .position(|day| day.eq_ignore_ascii_case(name))
    };
    let mut days = [text.is_empty(); 7];
    for range in text.split(',').filter(|range| !range.is_empty()) {
        let (first_day, last_day) = range.split_once('-').unwrap_or((range, range));
        let (first_day, last_day) = (day_index(first_day)?, day_index(last_day)?);
        for offset in 0..=(last_day + 7 - first_day) % 7 {
            *days.get_mut((first_day + offset) % 7)? = true;
        }
    }
    days.contains(&true).then_some(days)
}
