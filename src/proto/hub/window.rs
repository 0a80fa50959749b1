//! The setting `update_window`: the hours of the week in which the vendor's offered updates are
//! installed automatically.

use std::str::FromStr;

use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};

const DAY_NAMES: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];
const DAY_MINUTES: u16 = 24 * 60;
/// The minimum length of a window. A shorter window could be missed while contacts with the
/// vendor's server are failing.
const MINUTES_MIN: u16 = 15;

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

/// Why a text is not a [`Window`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WindowError {
    #[error(
        "write it as `Sun 02:00-04:00 Europe/Berlin`; without days it is daily, and without a zone UTC"
    )]
    Malformed,
    #[error("a window lasts at least {MINUTES_MIN} minutes; a whole day is 00:00-24:00")]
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
            .and_then(|ms| Timestamp::from_millisecond(ms).ok());
        let Some(now) = now.map(|now| self.zone.to_datetime(now)) else {
            return false;
        };
        let minute =
            u16::from(now.hour().unsigned_abs()) * 60 + u16::from(now.minute().unsigned_abs());

        let opening_day = if minute >= self.start_minute {
            now.weekday()
        } else {
            now.weekday().previous()
        };
        let day_index = usize::from(opening_day.to_monday_zero_offset().unsigned_abs());
        let minutes_since_opening = (minute + DAY_MINUTES - self.start_minute) % DAY_MINUTES;
        self.days.get(day_index) == Some(&true) && minutes_since_opening < self.length_minutes
    }
}

impl FromStr for Window {
    type Err = WindowError;

    fn from_str(text: &str) -> Result<Self, WindowError> {
        // Word processors turn a hyphen into a dash.
        let text = text.replace('–', "-");
        let words = Vec::from_iter(text.split_whitespace());
        let hours_index = words
            .iter()
            .position(|word| word.contains(':'))
            .ok_or(WindowError::Malformed)?;
        let (days, hours, zone) = match words.split_at(hours_index) {
            (days, [hours]) => (days, hours, "UTC"),
            (days, [hours, zone]) => (days, hours, *zone),
            _ => return Err(WindowError::Malformed),
        };

        let (start_minute, end_minute) = hours.split_once('-').ok_or(WindowError::Malformed)?;
        let (start_minute, end_minute) = parse_minute_of_day(start_minute)
            .zip(parse_minute_of_day(end_minute))
            .ok_or(WindowError::Malformed)?;
        let length_minutes = if end_minute >= start_minute {
            end_minute - start_minute
        } else {
            end_minute + DAY_MINUTES - start_minute
        };
        if length_minutes < MINUTES_MIN || start_minute == DAY_MINUTES {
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
    let total = u16::from(hour) * 60 + u16::from(minute);
    (minute < 60 && total <= DAY_MINUTES).then_some(total)
}

fn parse_days(text: &str) -> Option<[bool; 7]> {
    let day_index = |name: &str| {
        DAY_NAMES
            .iter()
            .position(|day| day.eq_ignore_ascii_case(name))
    };
    let mut days = [text.is_empty(); 7];
    for range in text.split(',').filter(|range| !range.is_empty()) {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (first, last) = (day_index(first)?, day_index(last)?);
        for offset in 0..=(last + 7 - first) % 7 {
            *days.get_mut((first + offset) % 7)? = true;
        }
    }
    days.contains(&true).then_some(days)
}
