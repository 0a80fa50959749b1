//! Finds a shift: a lasting rise or fall of one series that is abrupt, statistically significant
//! and still ongoing. A shift is ignored as ordinary if the series had a similar value in the hour
//! before, or moved in the same way at that time of an earlier day.

use super::Measure;
use super::history::{Means, Merged, Point, STEP_S, mean};

const FIVE_MINUTES_S: u64 = 300;
const HOUR_S: u64 = 3600;
pub(super) const DAY_S: u64 = 24 * HOUR_S;

/// How far the time of a daily pattern may move from day to day. It allows for daylight saving
/// time.
const LEEWAY_S: u64 = HOUR_S + FIVE_MINUTES_S;

/// A fall must end at or below this multiple of the earlier value.
const FALL_FACTOR_MAX: f64 = 0.6;
/// A rise must reach this multiple of the earlier value.
const RISE_FACTOR_MIN: f64 = 3.0;

/// The threshold of the G-test: five standard deviations, squared. It is high because hundreds of
/// series are tested, each at many split points.
const G_TEST_MIN: f64 = 25.0;
/// The lower threshold for clients that send on a timer, whose rate hardly varies.
const G_TEST_PERIODIC_MIN: f64 = 12.0;

/// The most points before a shift that form its baseline.
const BASELINE_POINTS_MAX: usize = 30;

/// A shift is no longer reported once it has lasted this many times as long as the series was in
/// use before it.
const NEW_NORMAL_FACTOR: u64 = 5;

/// One resolution at which a series is examined. Rare events show only in points that span a long
/// time.
struct Scale {
    tier: usize,
    slots_per_point: usize,
    /// The fewest points that must follow a shift.
    after_min: usize,
    /// The fewest points that must precede a shift.
    before_min: usize,
}

const SCALES: [Scale; 7] = [
    Scale {
        tier: 0,
        slots_per_point: 1,
        after_min: 9,
        before_min: 3,
    },
    Scale {
        tier: 0,
        slots_per_point: 3,
        after_min: 3,
        before_min: 3,
    },
    Scale {
        tier: 0,
        slots_per_point: 6,
        after_min: 3,
        before_min: 3,
    },
    Scale {
        tier: 1,
        slots_per_point: 1,
        after_min: 3,
        before_min: 4,
    },
    Scale {
        tier: 1,
        slots_per_point: 6,
        after_min: 3,
        before_min: 4,
    },
    Scale {
        tier: 2,
        slots_per_point: 1,
        after_min: 3,
        before_min: 24,
    },
    // With daily points a shift must last three days, so that a weekend does not count as one.
    Scale {
        tier: 2,
        slots_per_point: 24,
        after_min: 3,
        before_min: 2,
    },
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Up,
    Down,
}

/// A lasting rise or fall from `before` to `now`, which are means per step.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Shift {
    pub(super) direction: Direction,
    pub(super) before: f64,
    pub(super) now: f64,
    /// The shift began this long ago, give or take `uncertainty_s`.
    pub(super) age_s: u64,
    pub(super) uncertainty_s: u64,
    /// The time that `before` covers.
    pub(super) before_s: u64,
}

pub(super) struct ShiftDetector<'m> {
    pub(super) merged: &'m Merged,
    pub(super) means: &'m Means,
    pub(super) measure: Measure,
    /// How long the series has been in use. Older points are ignored, because their zeros are no
    /// baseline.
    pub(super) active_s: u64,
}

/// How long a series has been in use, without its first slot, which may be partly empty.
pub(super) fn active_s(merged: &Merged, means: &Means) -> u64 {
    merged
        .curve(means)
        .iter()
        .rfind(|point| point.value > 0.0)
        .map_or(0, |point| point.age_s)
}

impl ShiftDetector<'_> {
    pub(super) fn shift(&self, direction: Direction) -> Option<Shift> {
        let at_scale = |scale: &Scale| {
            let points = self.points(scale.tier, scale.slots_per_point);
            // Try the earliest split first, so that the finding names the true beginning of the
            // shift.
            let shift = (scale.after_min..points.len())
                .rev()
                .find_map(|at| self.split(&points, at, scale, direction))?;
            (self.is_established(&shift) && self.is_ongoing(&shift) && !self.is_ordinary(&shift))
                .then_some(shift)
        };
        SCALES
            .iter()
            .find_map(at_scale)
            .or_else(|| self.against_last_week(direction))
    }

    fn points(&self, tier: usize, slots_per_point: usize) -> Vec<Point> {
        let mut points = self.merged.points(self.means, tier, slots_per_point);
        points.retain(|point| point.began_s() <= self.active_s);
        points
    }

    /// Compares the newest `at` points with earlier ones. Up to two points between them may hold
    /// the change itself.
    fn split(
        &self,
        points: &[Point],
        at: usize,
        scale: &Scale,
        direction: Direction,
    ) -> Option<Shift> {
        let (after, rest) = points.split_at_checked(at)?;
        let first = after.last()?;
        (0..=2).find_map(|between| {
            let before = rest.get(between..rest.len().min(between + BASELINE_POINTS_MAX))?;
            let last = before.first()?;
            if before.len() < scale.before_min || !direction.has_gap(last.value, first.value) {
                return None;
            }

            let usual = direction.outer_decile(before);
            let shift = Shift {
                direction,
                before: mean(before),
                now: mean(after),
                age_s: first.began_s(),
                uncertainty_s: last.age_s.saturating_sub(first.began_s()) + last.span_s,
                before_s: before.len() as u64 * last.span_s,
            };

            let is_shift = self.is_large(&shift)
                && self.is_significant(&shift, before)
                && after
                    .iter()
                    .all(|point| direction.has_gap(usual, point.value));
            // Leave the first points after the split out of the new mean. They may lie in the
            // transition, and would make a complete stop look like a fall.
            is_shift.then(|| Shift {
                now: mean(after.iter().take(at - 1 - at / 4)),
                ..shift
            })
        })
    }

    /// Whether the shift is beyond the noise of the points before it.
    fn is_significant(&self, shift: &Shift, before: &[Point]) -> bool {
        let points = before.len() as f64;
        let variance = before
            .iter()
            .map(|point| (point.value - shift.before).powi(2))
            .sum::<f64>()
            / (points - 1.0);
        let exceeds_noise = |variance: f64| {
            shift.now == 0.0 || (shift.now - shift.before).powi(2) > 16.0 * variance
        };
        if self.measure != Measure::Count {
            return exceeds_noise(variance);
        }

        // The G-test compares two rates of independent events. Requests on a timer vary far less,
        // so they get a lower threshold.
        let sides = [(shift.before, shift.before_s), (shift.now, shift.age_s)]
            .map(|(rate, span_s)| (rate, (span_s / STEP_S) as f64));
        let [(_, steps_before), (_, steps_after)] = sides;
        let pooled = sides.iter().map(|(rate, steps)| rate * steps).sum::<f64>()
            / (steps_before + steps_after);
        let g_statistic: f64 = sides
            .iter()
            .filter(|(rate, _)| *rate > 0.0)
            .map(|(rate, steps)| 2.0 * rate * steps * (rate / pooled).ln())
            .sum();

        let poisson_variance = shift.before * points / steps_before;
        let is_on_a_timer =
            variance <= poisson_variance / 8.0 && (before.len() >= 5 || shift.before == 0.0);
        let threshold = if is_on_a_timer {
            G_TEST_PERIODIC_MIN
        } else {
            G_TEST_MIN
        };
        g_statistic >= threshold && exceeds_noise(variance - poisson_variance)
    }

    fn is_large(&self, shift: &Shift) -> bool {
        let Shift {
            direction,
            before,
            now,
            age_s,
            ..
        } = *shift;
        let steps = (age_s / STEP_S) as f64;
        match (direction, self.measure) {
            // A count of independent events varies by its square root.
            (Direction::Down, Measure::Count) => {
                now <= FALL_FACTOR_MAX * before
                    && (before - now) * steps >= 4.0 * (before * steps).sqrt()
            }
            (Direction::Up, Measure::Count) => {
                now >= RISE_FACTOR_MIN * before && (now - before) * steps >= 20.0
            }
            (Direction::Down, Measure::Level | Measure::ClusterLevel) => {
                now <= FALL_FACTOR_MAX * before && before - now >= 3.0
            }
            (Direction::Up, Measure::Level | Measure::ClusterLevel) => {
                now >= RISE_FACTOR_MIN * before && now - before >= 20.0
            }
        }
    }

    /// Whether the series was in use for long enough before the shift. This ignores the end of a
    /// short job on a long-running cluster.
    fn is_established(&self, shift: &Shift) -> bool {
        let active_before_s = self.active_s.saturating_sub(shift.age_s);
        let known_s = self.merged.known_s().saturating_sub(shift.age_s);
        active_before_s * NEW_NORMAL_FACTOR >= shift.age_s
            && (shift.direction == Direction::Up || active_before_s >= HOUR_S.min(known_s / 4))
    }

    /// Whether the shift still holds. Coarse points lag, so this checks the last minute and the
    /// last half hour.
    fn is_ongoing(&self, shift: &Shift) -> bool {
        let latest = self.merged.points(self.means, 0, 1);
        [6, latest.len()]
            .into_iter()
            .filter(|steps| *steps as u64 * STEP_S <= shift.age_s)
            .all(|steps| {
                let recent_mean = mean(latest.iter().take(steps));
                let is_too_rare = shift.before.max(shift.now) * (steps as f64) < 10.0;
                if shift.now == 0.0 {
                    recent_mean == 0.0
                } else {
                    is_too_rare || shift.progress(recent_mean) >= 0.5
                }
            })
    }

    /// Whether the series has made a similar move before, or has only returned to its usual value.
    fn is_ordinary(&self, shift: &Shift) -> bool {
        let minutes = self.points(1, 1);
        let hours = self.points(2, 1);
        let has_yesterday =
            around(&minutes, DAY_S + shift.age_s).any(|point| shift.resembles_baseline(point));
        // Days before yesterday have only hourly slots, in which a short pause hardly shows. Accept
        // such weak evidence only if yesterday is not comparable, as on a Monday.
        let slot_s = if has_yesterday {
            FIVE_MINUTES_S
        } else {
            HOUR_S
        };
        let recurred_on = |day| {
            shift.recurs_in(&minutes, day, FIVE_MINUTES_S) || shift.recurs_in(&hours, day, slot_s)
        };

        shift.has_precedent(&self.points(0, 3))
            || shift.has_precedent(&minutes)
            || shift.is_back_to_normal(&hours)
            || (1..=14)
                .filter(|day| day * DAY_S > shift.age_s + LEEWAY_S)
                .any(recurred_on)
    }

    /// Compares the last day with the same day a week ago. This covers a series that is idle at
    /// night or on weekends, and so has no steady baseline.
    fn against_last_week(&self, direction: Direction) -> Option<Shift> {
        const WEEK: usize = 7 * 24;
        let hours = self.points(2, 1);

        // The two windows differ in length, so that a nightly job at their edge counts in favour of
        // "no change".
        let (recent, earlier) = if direction == Direction::Down {
            (0..26, 1..25)
        } else {
            (1..25, 0..26)
        };
        let day = |number: usize| {
            hours
                .get(number * 24 + earlier.start..number * 24 + earlier.end)
                .map(mean)
        };

        let mut days: Vec<f64> = (1..14).filter_map(day).collect();
        days.sort_by(f64::total_cmp);
        let median = *days.get(days.len() / 2)?;
        let before = if direction == Direction::Down {
            day(7)?.min(median)
        } else {
            day(7)?.max(median)
        };

        let pairs = hours
            .iter()
            .zip(hours.get(WEEK..)?)
            .filter(|(now, week_ago)| now.value.max(week_ago.value) > before / 2.0);
        let (first, _) = pairs
            .take_while(|(now, week_ago)| direction.has_gap(week_ago.value, now.value))
            .last()?;
        let now = mean(hours.get(recent)?);
        let shift = Shift {
            direction,
            before,
            now,
            age_s: first.began_s(),
            uncertainty_s: HOUR_S,
            before_s: DAY_S,
        };
        let is_large = before > 0.0
            && self.is_large(&Shift {
                age_s: DAY_S,
                ..shift
            });
        (is_large && (now > 0.0 || self.is_ongoing(&shift))).then_some(shift)
    }
}

impl Direction {
    /// Whether `now` is clearly beyond `before` in this direction.
    fn has_gap(self, before: f64, now: f64) -> bool {
        match self {
            Self::Down => now < 0.75 * before,
            Self::Up => now > 2.0 * before,
        }
    }

    /// The value that only a tenth of the points pass in this direction.
    fn outer_decile(self, points: &[Point]) -> f64 {
        let mut values: Vec<f64> = points.iter().map(|point| point.value).collect();
        values.sort_by(|one, other| {
            if self == Self::Down {
                one.total_cmp(other)
            } else {
                other.total_cmp(one)
            }
        });
        values.get(values.len() / 10).copied().unwrap_or(0.0)
    }
}

impl Shift {
    /// Where `value` lies within the shift: 0 at the old mean, and 1 at the new mean.
    fn progress(&self, value: f64) -> f64 {
        (value - self.before) / (self.now - self.before)
    }

    /// Whether the series already stayed near its new value for some time in the hour before the
    /// shift.
    fn has_precedent(&self, points: &[Point]) -> bool {
        let from_s = self.age_s + self.uncertainty_s;
        let earlier = points
            .iter()
            .filter(|point| (from_s..from_s + LEEWAY_S).contains(&point.age_s));
        let earlier: Vec<Point> = earlier.copied().collect();
        let Some(span_s) = earlier.first().map(|point| point.span_s) else {
            return false;
        };

        // Require a long window, so that a normal gap between rare events does not count as an
        // earlier stop.
        let needed_s = (self.age_s / 2).min(self.before_s);
        let count = usize::try_from(needed_s.div_ceil(span_s))
            .unwrap_or(usize::MAX)
            .max(1);
        earlier
            .windows(count)
            .any(|window| self.progress(mean(window)) >= 0.6 * visible_share(self.age_s, span_s))
    }

    /// Whether the series is back where it has been most of the time, as after an outage or a
    /// burst.
    fn is_back_to_normal(&self, hours: &[Point]) -> bool {
        let earlier = hours.iter().filter(|point| point.age_s >= self.age_s);
        2 * earlier
            .clone()
            .filter(|point| (point.value - self.now).abs() < 0.25 * self.now)
            .count()
            > earlier.count()
    }

    /// Whether the series made the same move at these times, `day` days ago.
    fn recurs_in(&self, points: &[Point], day: u64, slot_s: u64) -> bool {
        let is_new =
            |point: &Point| self.progress(point.value) >= 0.45 * visible_share(self.age_s, slot_s);
        let at_start = || around(points, day * DAY_S + self.age_s);
        at_start().any(|point| self.resembles_baseline(point))
            && at_start().any(is_new)
            && around(points, day * DAY_S).any(is_new)
    }

    /// Whether a point resembles the time before the shift.
    fn resembles_baseline(&self, point: &Point) -> bool {
        1.0 - self.progress(point.value) >= 0.4 * visible_share(self.before_s, point.span_s)
    }
}

/// The points within [`LEEWAY_S`] of the given age.
fn around(points: &[Point], age_s: u64) -> impl Iterator<Item = &Point> {
    points
        .iter()
        .filter(move |point| point.began_s() + LEEWAY_S > age_s && point.age_s < age_s + LEEWAY_S)
}

/// How much of a change that lasts `lasts_s` shows in the mean of a slot.
fn visible_share(lasts_s: u64, slot_s: u64) -> f64 {
    (lasts_s as f64 / slot_s as f64).min(1.0)
}
