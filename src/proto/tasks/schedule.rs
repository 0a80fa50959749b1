//! Computes when a task should run. Each such time is a *tick*. Ticks depend only on the schedule,
//! never on when the last run happened.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use serde::{Deserialize, Serialize};

use crate::tasks::TaskError;
use ringfort_base::{time, units};

/// The maximum number of cron ticks in one [`Ticks`] series. A series is recorded as one row of a
/// task's history. The limit exists because the scheduler cannot handle heartbeats while it
/// enumerates ticks.
const TICKS_PER_ROW_MAX: u64 = 20_000;

/// This enum is persisted by variant index, so add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Schedule {
    /// Ticks are the multiples of the interval since 1970.
    Every { interval_ms: u64 },
    /// A cron expression in a time zone. The day-of-month and day-of-week fields, and daylight
    /// saving changes, are handled as in Debian's cron.
    Cron { expression: String, zone: String },
    /// The task runs continuously and has no ticks. A new run begins whenever the previous one has
    /// ended.
    Always,
}

/// A series of consecutive ticks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticks {
    pub first_ms: u64,
    pub last_ms: u64,
    pub count: u64,
}

impl Ticks {
    pub fn single(at_ms: u64) -> Self {
        Self {
            first_ms: at_ms,
            last_ms: at_ms,
            count: 1,
        }
    }
}

impl Schedule {
    /// Builds a schedule from a five-field cron expression and an IANA time zone name. Fails if
    /// either is invalid, or if the expression never matches.
    pub fn cron(expression: &str, zone: &str) -> Result<Self, TaskError> {
        let expression = expression.split_whitespace().collect::<Vec<_>>().join(" ");
        let zoned_cron = ZonedCron::new(&expression, zone.trim())?;
        zoned_cron
            .next_tick_after(0)
            .ok_or_else(|| TaskError::invalid("cron", format!("`{expression}` is never due")))?;

        Ok(Self::Cron {
            expression,
            zone: zoned_cron.zone.iana_name().unwrap_or(zone).to_owned(),
        })
    }

    /// The first tick after `after_ms`.
    pub fn next_tick_after(&self, after_ms: u64) -> Option<u64> {
        match self {
            Self::Every { interval_ms } => {
                (after_ms.checked_div(*interval_ms)? + 1).checked_mul(*interval_ms)
            }
            Self::Cron { expression, zone } => ZonedCron::new(expression, zone)
                .ok()?
                .next_tick_after(after_ms),
            Self::Always => None,
        }
    }

    /// Returns the ticks from `first_ms` up to and including `now_ms`. `first_ms` must itself be a
    /// tick. For a cron schedule, returns at most `TICKS_PER_ROW_MAX` ticks.
    pub fn due_ticks(&self, first_ms: u64, now_ms: u64) -> Ticks {
        self.due_ticks_except_latest(first_ms, self.next_tick_after(now_ms).unwrap_or(now_ms))
    }

    /// Like [`Self::due_ticks`], but omits the latest due tick, unless that is the tick at
    /// `first_ms`.
    pub fn due_ticks_except_latest(&self, first_ms: u64, now_ms: u64) -> Ticks {
        let mut ticks = Ticks::single(first_ms);
        match self {
            Self::Every { interval_ms } => {
                ticks.count = now_ms
                    .saturating_sub(first_ms)
                    .checked_div(*interval_ms)
                    .unwrap_or(1)
                    .max(1);
                ticks.last_ms += (ticks.count - 1) * interval_ms;
            }
            Self::Cron { expression, zone } => {
                let Ok(zoned_cron) = ZonedCron::new(expression, zone) else {
                    return ticks;
                };
                let later_ticks =
                    std::iter::successors(zoned_cron.next_tick_after(first_ms), |at_ms| {
                        zoned_cron.next_tick_after(*at_ms)
                    });
                let mut later_ticks = later_ticks.take_while(|at_ms| *at_ms <= now_ms).peekable();
                // Stop before the latest due tick.
                while let Some(last_ms) = later_ticks.next()
                    && later_ticks.peek().is_some()
                    && ticks.count < TICKS_PER_ROW_MAX
                {
                    ticks = Ticks {
                        first_ms,
                        last_ms,
                        count: ticks.count + 1,
                    };
                }
            }
            Self::Always => {}
        }
        ticks
    }
}

impl std::fmt::Display for Schedule {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Every { interval_ms } => {
                write!(f, "every {}", units::exact_duration(*interval_ms))
            }
            Self::Cron { expression, zone } => write!(f, "{expression} in {zone}"),
            Self::Always => f.write_str("always"),
        }
    }
}

struct ZonedCron {
    cron: Cron,
    zone: TimeZone,
}

impl ZonedCron {
    fn new(expression: &str, zone: &str) -> Result<Self, TaskError> {
        let parser = CronParser::builder()
            .seconds(Seconds::Disallowed)
            .year(Year::Disallowed);
        // Debian's cron looks only at the first character of a field, so `*/2` counts as a wildcard
        // and `0-23/2` does not.
        let is_wildcard = |field_index| {
            expression
                .split(' ')
                .nth(field_index)
                .is_some_and(|text| text.starts_with('*'))
        };
        let [is_any_minute, is_any_hour, is_any_day, is_any_weekday] =
            [0, 1, 2, 4].map(is_wildcard);

        // If a daylight saving change repeats or skips a fixed time, a task scheduled for that time
        // still runs exactly once. A task with a wildcard minute or hour follows the wall clock.
        let follows_wall_clock =
            is_any_minute || is_any_hour || expression.eq_ignore_ascii_case("@hourly");
        let daylight_saving_rule = if follows_wall_clock {
            FixedTimeRule::NoWildcard
        } else {
            FixedTimeRule::All
        };
        let parser = parser
            .sloppy_ranges(true)
            .dom_and_dow(is_any_day || is_any_weekday)
            .fixed_time_rule(daylight_saving_rule)
            .build();
        let cron = parser.parse(expression).map_err(|error| {
            let format_hint = "write minute, hour, day, month and weekday, such as `0 2 * * *`";
            TaskError::invalid(
                "cron",
                format!("`{expression}` is not understood ({error}); {format_hint}"),
            )
        })?;

        // Use the bundled time zone database, because the machine may have none, or a different
        // version than its peers.
        let time_zone = TimeZoneDatabase::bundled()
            .get(zone)
            .ok()
            .filter(|zone| zone.iana_name().is_some());
        let unknown_zone_error = || {
            TaskError::invalid(
                "zone",
                format!("`{zone}` is no time zone; write it as Europe/Stockholm or UTC"),
            )
        };

        Ok(Self {
            cron,
            zone: time_zone.ok_or_else(unknown_zone_error)?,
        })
    }

    fn next_tick_after(&self, after_ms: u64) -> Option<u64> {
        let after = Timestamp::from_second(i64::try_from(after_ms / 1000).ok()?).ok()?;
        let next_time = self
            .cron
            .find_next_occurrence(&after.to_zoned_datetime(self.zone.clone()), false)
            .ok()?;
        u64::try_from(next_time.timestamp().as_millisecond()).ok()
    }
}

/// Formats a tick as an RFC 3339 time in UTC, such as `2026-12-19T01:00:00Z`.
pub fn format_tick(tick_ms: u64) -> String {
    time::rfc3339(tick_ms).replace(".000Z", "Z")
}
