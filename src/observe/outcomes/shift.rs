//! Finds shifts. A shift is a lasting rise or fall of one time series. It must be abrupt,
//! statistically significant and still ongoing. A shift is ignored as ordinary if the series had a
//! similar value in the preceding hour, or if it had a similar shift at the same time on an earlier
//! day.
//!
//! A step is one sampling interval of ten seconds. The history has three tiers (0 to 2), whose time
//! slots span one step, five minutes and one hour. A point is the mean of one or more slots, and
//! lists of points are sorted newest first. A split is a candidate start of a shift: it divides the
//! points into older and newer ones.

use super::Measure;
use super::history::{MergedHistory, Point, STEP_S, SlotMeans, mean};

const FIVE_MINUTES_S: u64 = 300;
const HOUR_S: u64 = 3600;
pub(super) const DAY_S: u64 = 24 * HOUR_S;

/// How far the time of a daily pattern may move from day to day. The tolerance allows for daylight
/// saving time.
const TIME_OF_DAY_TOLERANCE_S: u64 = HOUR_S + FIVE_MINUTES_S;

/// After a fall, the value must be at most this multiple of the earlier value.
const FALL_FACTOR_MAX: f64 = 0.6;
/// A rise must reach this multiple of the earlier value.
const RISE_FACTOR_MIN: f64 = 3.0;

/// The significance threshold of the G-test (a likelihood-ratio test). It corresponds to five
/// standard deviations. The threshold is high because hundreds of series are tested, each at many
/// splits.
const G_TEST_MIN: f64 = 25.0;
/// The G-test threshold for clients that send on a timer. It is lower, because their rate hardly
/// varies.
const G_TEST_PERIODIC_MIN: f64 = 12.0;

/// The maximum number of points before a shift that form its baseline.
const BASELINE_POINTS_MAX: usize = 30;

/// A shift stops being reported once it has lasted this many times as long as the series was in use
/// before it. For example, a shift after one day of use is reported for five days.
const NEW_NORMAL_FACTOR: u64 = 5;

/// One resolution at which a series is examined. Several are needed, because rare events are
/// visible only in points that span a long time.
struct Resolution {
    tier: usize,
    slots_per_point: usize,
    /// The minimum number of points after a shift.
    points_after_min: usize,
    /// The minimum number of points before a shift.
    points_before_min: usize,
}

const RESOLUTIONS: [Resolution; 7] = [
    Resolution {
        tier: 0,
        slots_per_point: 1,
        points_after_min: 9,
        points_before_min: 3,
    },
    Resolution {
        tier: 0,
        slots_per_point: 3,
        points_after_min: 3,
        points_before_min: 3,
    },
    Resolution {
        tier: 0,
        slots_per_point: 6,
        points_after_min: 3,
        points_before_min: 3,
    },
    Resolution {
        tier: 1,
        slots_per_point: 1,
        points_after_min: 3,
        points_before_min: 4,
    },
    Resolution {
        tier: 1,
        slots_per_point: 6,
        points_after_min: 3,
        points_before_min: 4,
    },
    Resolution {
        tier: 2,
        slots_per_point: 1,
        points_after_min: 3,
        points_before_min: 24,
    },
    // With daily points a shift must last three days, so that a weekend does not count as one.
    Resolution {
        tier: 2,
        slots_per_point: 24,
        points_after_min: 3,
        points_before_min: 2,
    },
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Up,
    Down,
}

/// A lasting rise or fall. The two means are per step.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Shift {
    pub(super) direction: Direction,
    pub(super) mean_before: f64,
    pub(super) mean_after: f64,
    /// The shift began this long ago, give or take `uncertainty_s`.
    pub(super) age_s: u64,
    pub(super) uncertainty_s: u64,
    /// The length of the baseline: the period that `mean_before` averages.
    pub(super) baseline_s: u64,
}

pub(super) struct ShiftDetector<'m> {
    pub(super) history: &'m MergedHistory,
    pub(super) means: &'m SlotMeans,
    pub(super) measure: Measure,
    /// How long the series has been in use. Older points are ignored, because zeros from before the
    /// first use are not a valid baseline.
    pub(super) in_use_s: u64,
}

/// How long a series has been in use, excluding its first slot, which may be partly empty.
pub(super) fn time_in_use_s(history: &MergedHistory, means: &SlotMeans) -> u64 {
    history
        .points_of_all_tiers(means)
        .iter()
        .rfind(|point| point.value > 0.0)
        .map_or(0, |point| point.age_s)
}

impl ShiftDetector<'_> {
    pub(super) fn find_shift(&self, direction: Direction) -> Option<Shift> {
        let shift_at_resolution = |resolution: &Resolution| {
            let points = self.points(resolution.tier, resolution.slots_per_point);
            // Try the oldest split first, so that the result has the shift's true start time.
            let shift =
                (resolution.points_after_min..points.len())
                    .rev()
                    .find_map(|split_index| {
                        self.shift_at_split(&points, split_index, resolution, direction)
                    })?;
            (self.was_in_use_long_enough(&shift)
                && self.is_ongoing(&shift)
                && !self.is_ordinary(&shift))
            .then_some(shift)
        };
        RESOLUTIONS
            .iter()
            .find_map(shift_at_resolution)
            .or_else(|| self.shift_since_last_week(direction))
    }

    fn points(&self, tier: usize, slots_per_point: usize) -> Vec<Point> {
        let mut points = self
            .history
            .points_of_tier(self.means, tier, slots_per_point);
        points.retain(|point| point.start_age_s() <= self.in_use_s);
        points
    }

    /// Tests for a shift between the newest `split_index` points and the older points. Up to two
    /// points just before the split may be skipped, because they may contain the transition.
    fn shift_at_split(
        &self,
        points: &[Point],
        split_index: usize,
        resolution: &Resolution,
        direction: Direction,
    ) -> Option<Shift> {
        let (points_after, older_points) = points.split_at_checked(split_index)?;
        let first_point_after = points_after.last()?;
        (0..=2).find_map(|skipped_count| {
            let points_before = older_points
                .get(skipped_count..older_points.len().min(skipped_count + BASELINE_POINTS_MAX))?;
            let last_point_before = points_before.first()?;
            if points_before.len() < resolution.points_before_min
                || !direction.is_clear_change(last_point_before.value, first_point_after.value)
            {
                return None;
            }

            let baseline_bound = direction.outer_decile(points_before);
            let shift = Shift {
                direction,
                mean_before: mean(points_before),
                mean_after: mean(points_after),
                age_s: first_point_after.start_age_s(),
                uncertainty_s: last_point_before
                    .age_s
                    .saturating_sub(first_point_after.start_age_s())
                    + last_point_before.span_s,
                baseline_s: points_before.len() as u64 * last_point_before.span_s,
            };

            let is_shift = self.is_large(&shift)
                && self.is_significant(&shift, points_before)
                && points_after
                    .iter()
                    .all(|point| direction.is_clear_change(baseline_bound, point.value));
            // Exclude the first points after the split from the new mean. They may be part of the
            // transition, and would make a complete stop look like a partial fall.
            is_shift.then(|| Shift {
                mean_after: mean(points_after.iter().take(split_index - 1 - split_index / 4)),
                ..shift
            })
        })
    }

    /// Whether the shift exceeds the noise in the baseline, `points_before`.
    fn is_significant(&self, shift: &Shift, points_before: &[Point]) -> bool {
        let point_count = points_before.len() as f64;
        let variance = points_before
            .iter()
            .map(|point| (point.value - shift.mean_before).powi(2))
            .sum::<f64>()
            / (point_count - 1.0);
        let exceeds_noise = |variance: f64| {
            shift.mean_after == 0.0
                || (shift.mean_after - shift.mean_before).powi(2) > 16.0 * variance
        };
        if self.measure != Measure::Count {
            return exceeds_noise(variance);
        }

        // The G-test compares two rates, and assumes independent events. Requests sent on a timer
        // vary far less than independent events, so they get a lower threshold.
        let rates_and_steps = [
            (shift.mean_before, shift.baseline_s),
            (shift.mean_after, shift.age_s),
        ]
        .map(|(rate, span_s)| (rate, (span_s / STEP_S) as f64));
        let [(_, steps_before), (_, steps_after)] = rates_and_steps;
        let pooled_rate = rates_and_steps
            .iter()
            .map(|(rate, steps)| rate * steps)
            .sum::<f64>()
            / (steps_before + steps_after);
        let g_statistic: f64 = rates_and_steps
            .iter()
            .filter(|(rate, _)| *rate > 0.0)
            .map(|(rate, steps)| 2.0 * rate * steps * (rate / pooled_rate).ln())
            .sum();

        let poisson_variance = shift.mean_before * point_count / steps_before;
        let is_periodic = variance <= poisson_variance / 8.0
            && (points_before.len() >= 5 || shift.mean_before == 0.0);
        let threshold = if is_periodic {
            G_TEST_PERIODIC_MIN
        } else {
            G_TEST_MIN
        };
        g_statistic >= threshold && exceeds_noise(variance - poisson_variance)
    }

    fn is_large(&self, shift: &Shift) -> bool {
        let Shift {
            direction,
            mean_before,
            mean_after,
            age_s,
            ..
        } = *shift;
        let step_count = (age_s / STEP_S) as f64;
        match (direction, self.measure) {
            // Require a fall of at least four standard deviations. For independent events, the
            // standard deviation is the square root of the expected count.
            (Direction::Down, Measure::Count) => {
                mean_after <= FALL_FACTOR_MAX * mean_before
                    && (mean_before - mean_after) * step_count
                        >= 4.0 * (mean_before * step_count).sqrt()
            }
            (Direction::Up, Measure::Count) => {
                mean_after >= RISE_FACTOR_MIN * mean_before
                    && (mean_after - mean_before) * step_count >= 20.0
            }
            (Direction::Down, Measure::Level | Measure::ClusterLevel) => {
                mean_after <= FALL_FACTOR_MAX * mean_before && mean_before - mean_after >= 3.0
            }
            (Direction::Up, Measure::Level | Measure::ClusterLevel) => {
                mean_after >= RISE_FACTOR_MIN * mean_before && mean_after - mean_before >= 20.0
            }
        }
    }

    /// Whether the series was in use for long enough before the shift. Without this check, the
    /// normal end of a brief activity on a long-running cluster would be reported as a fall.
    fn was_in_use_long_enough(&self, shift: &Shift) -> bool {
        let in_use_before_s = self.in_use_s.saturating_sub(shift.age_s);
        let history_before_s = self.history.covered_s().saturating_sub(shift.age_s);
        in_use_before_s * NEW_NORMAL_FACTOR >= shift.age_s
            && (shift.direction == Direction::Up
                || in_use_before_s >= HOUR_S.min(history_before_s / 4))
    }

    /// Whether the series is still at its new value over the last minute and the last half hour.
    /// Uses tier 0, because the coarser tiers would show a recovery too late.
    fn is_ongoing(&self, shift: &Shift) -> bool {
        let latest_points = self.history.points_of_tier(self.means, 0, 1);
        [6, latest_points.len()]
            .into_iter()
            .filter(|step_count| *step_count as u64 * STEP_S <= shift.age_s)
            .all(|step_count| {
                let recent_mean = mean(latest_points.iter().take(step_count));
                let has_too_few_events =
                    shift.mean_before.max(shift.mean_after) * (step_count as f64) < 10.0;
                if shift.mean_after == 0.0 {
                    recent_mean == 0.0
                } else {
                    has_too_few_events || shift.fraction_of_shift(recent_mean) >= 0.5
                }
            })
    }

    /// Whether the series has had a similar shift before, or has merely returned to its usual
    /// value.
    fn is_ordinary(&self, shift: &Shift) -> bool {
        let five_minute_points = self.points(1, 1);
        let hourly_points = self.points(2, 1);
        let is_yesterday_comparable = points_around(&five_minute_points, DAY_S + shift.age_s)
            .any(|point| shift.resembles_baseline(point));
        // Choose the slot length that `recurs_in` assumes for the hourly points, the only data for
        // days before yesterday. Hourly means dilute a short shift, and `HOUR_S` lowers the
        // threshold to allow for that. But a match at that threshold is weak evidence, so use it
        // only if yesterday is not comparable (for example, a Sunday).
        let assumed_slot_s = if is_yesterday_comparable {
            FIVE_MINUTES_S
        } else {
            HOUR_S
        };
        let recurred_on = |days_ago| {
            shift.recurs_in(&five_minute_points, days_ago, FIVE_MINUTES_S)
                || shift.recurs_in(&hourly_points, days_ago, assumed_slot_s)
        };

        shift.has_precedent(&self.points(0, 3))
            || shift.has_precedent(&five_minute_points)
            || shift.is_back_to_normal(&hourly_points)
            || (1..=14)
                .filter(|days_ago| days_ago * DAY_S > shift.age_s + TIME_OF_DAY_TOLERANCE_S)
                .any(recurred_on)
    }

    /// Compares the last day with the same day a week ago. This finds shifts in a series that has
    /// no constant baseline, such as one that is idle at night or on weekends.
    fn shift_since_last_week(&self, direction: Direction) -> Option<Shift> {
        const HOURS_PER_WEEK: usize = 7 * 24;
        let hourly_points = self.points(2, 1);

        // A nightly job at the edge of the two 24-hour windows could fall into only one of them and
        // look like a shift. So add an hour at each end of the window that is expected to be lower:
        // the recent one for a fall, the earlier one for a rise.
        let (recent_hours, earlier_hours) = if direction == Direction::Down {
            (0..26, 1..25)
        } else {
            (1..25, 0..26)
        };
        let mean_of_day = |days_ago: usize| {
            hourly_points
                .get(days_ago * 24 + earlier_hours.start..days_ago * 24 + earlier_hours.end)
                .map(mean)
        };

        let mut daily_means: Vec<f64> = (1..14).filter_map(mean_of_day).collect();
        daily_means.sort_by(f64::total_cmp);
        let median_daily_mean = *daily_means.get(daily_means.len() / 2)?;
        let mean_before = if direction == Direction::Down {
            mean_of_day(7)?.min(median_daily_mean)
        } else {
            mean_of_day(7)?.max(median_daily_mean)
        };

        let hour_pairs = hourly_points
            .iter()
            .zip(hourly_points.get(HOURS_PER_WEEK..)?)
            .filter(|(point, week_ago_point)| {
                point.value.max(week_ago_point.value) > mean_before / 2.0
            });
        let (first_changed_hour, _) = hour_pairs
            .take_while(|(point, week_ago_point)| {
                direction.is_clear_change(week_ago_point.value, point.value)
            })
            .last()?;
        let mean_after = mean(hourly_points.get(recent_hours)?);
        let shift = Shift {
            direction,
            mean_before,
            mean_after,
            age_s: first_changed_hour.start_age_s(),
            uncertainty_s: HOUR_S,
            baseline_s: DAY_S,
        };
        let is_large = mean_before > 0.0
            && self.is_large(&Shift {
                age_s: DAY_S,
                ..shift
            });
        (is_large && (mean_after > 0.0 || self.is_ongoing(&shift))).then_some(shift)
    }
}

impl Direction {
    /// Whether the change from `old_value` to `new_value` is clearly in this direction.
    fn is_clear_change(self, old_value: f64, new_value: f64) -> bool {
        match self {
            Self::Down => new_value < 0.75 * old_value,
            Self::Up => new_value > 2.0 * old_value,
        }
    }

    /// The 10th percentile of the points for a fall, and the 90th for a rise.
    fn outer_decile(self, points: &[Point]) -> f64 {
        let mut values: Vec<f64> = points.iter().map(|point| point.value).collect();
        values.sort_by(|left, right| {
            if self == Self::Down {
                left.total_cmp(right)
            } else {
                right.total_cmp(left)
            }
        });
        values.get(values.len() / 10).copied().unwrap_or(0.0)
    }
}

impl Shift {
    /// Where `value` lies within the shift: 0 at the old mean, and 1 at the new mean.
    fn fraction_of_shift(&self, value: f64) -> f64 {
        (value - self.mean_before) / (self.mean_after - self.mean_before)
    }

    /// Whether the series already stayed near its new value for some time in the hour before the
    /// shift.
    fn has_precedent(&self, points: &[Point]) -> bool {
        let baseline_end_age_s = self.age_s + self.uncertainty_s;
        let earlier_points = points.iter().filter(|point| {
            (baseline_end_age_s..baseline_end_age_s + TIME_OF_DAY_TOLERANCE_S)
                .contains(&point.age_s)
        });
        let earlier_points: Vec<Point> = earlier_points.copied().collect();
        let Some(span_s) = earlier_points.first().map(|point| point.span_s) else {
            return false;
        };

        // Average over a long window. With a short window, a normal gap between rare events would
        // look like an earlier complete stop.
        let window_s = (self.age_s / 2).min(self.baseline_s);
        let window_len = usize::try_from(window_s.div_ceil(span_s))
            .unwrap_or(usize::MAX)
            .max(1);
        earlier_points.windows(window_len).any(|window| {
            self.fraction_of_shift(mean(window)) >= 0.6 * visible_fraction(self.age_s, span_s)
        })
    }

    /// Whether the new mean is the value that the series had most of the time before the shift.
    /// That is the case at the end of an outage or a burst.
    fn is_back_to_normal(&self, hourly_points: &[Point]) -> bool {
        let earlier_points = hourly_points
            .iter()
            .filter(|point| point.age_s >= self.age_s);
        2 * earlier_points
            .clone()
            .filter(|point| (point.value - self.mean_after).abs() < 0.25 * self.mean_after)
            .count()
            > earlier_points.count()
    }

    /// Whether the series had the same shift at the same time of day, `days_ago` days earlier.
    /// `slot_s` is the assumed length of a slot. A longer slot lowers the threshold for a match.
    fn recurs_in(&self, points: &[Point], days_ago: u64, slot_s: u64) -> bool {
        let has_new_value = |point: &Point| {
            self.fraction_of_shift(point.value) >= 0.45 * visible_fraction(self.age_s, slot_s)
        };
        let points_near_start = || points_around(points, days_ago * DAY_S + self.age_s);
        points_near_start().any(|point| self.resembles_baseline(point))
            && points_near_start().any(has_new_value)
            && points_around(points, days_ago * DAY_S).any(has_new_value)
    }

    /// Whether a point's value is close to the value before the shift.
    fn resembles_baseline(&self, point: &Point) -> bool {
        1.0 - self.fraction_of_shift(point.value)
            >= 0.4 * visible_fraction(self.baseline_s, point.span_s)
    }
}

/// The points within [`TIME_OF_DAY_TOLERANCE_S`] of the given age.
fn points_around(points: &[Point], age_s: u64) -> impl Iterator<Item = &Point> {
    points.iter().filter(move |point| {
        point.start_age_s() + TIME_OF_DAY_TOLERANCE_S > age_s
            && point.age_s < age_s + TIME_OF_DAY_TOLERANCE_S
    })
}

/// The fraction of a change that is visible in a slot's mean. The change lasts `duration_s`
/// seconds, and the slot `slot_s` seconds. For example, a 15-minute change shows at a quarter of
/// its size in an hourly slot.
fn visible_fraction(duration_s: u64, slot_s: u64) -> f64 {
    (duration_s as f64 / slot_s as f64).min(1.0)
}
