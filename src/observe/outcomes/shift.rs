//! Finds a lasting rise or fall of one series. A shift is abrupt, too large for chance, and still in force. It is ordinary
//! if the series was like that in the hour before, or moved in the same way at that time of an earlier day.

use super::Measure;
use super::history::{Means, Merged, Point, STEP_S, mean};

const FIVE_MINUTES_S: u64 = 300;
const HOUR_S: u64 = 3600;
pub(super) const DAY_S: u64 = 24 * HOUR_S;

/// How far a habit may move from day to day. It covers summer time.
const LEEWAY_S: u64 = HOUR_S + FIVE_MINUTES_S;

/// A fall leaves at most this share, and a rise has at least this factor.
const FALL: f64 = 0.6;
const RISE: f64 = 3.0;

/// Five standard deviations, squared, because hundreds of series are tested at many splits.
const G_MIN: f64 = 25.0;
const G_OF_TIMERS_MIN: f64 = 12.0;

/// Points before a shift that it is compared with.
const BEFORE_MAX: usize = 30;

/// A shift becomes the norm when it has lasted this many times as long as the series had before.
const NORM_AFTER: u64 = 5;

/// One resolution at which a series is examined. A rare event needs wide points.
struct Scale {
    tier: usize,
    together: usize,
    after_min: usize,
    before_min: usize,
}

const SCALES: [Scale; 7] = [
    Scale { tier: 0, together: 1, after_min: 9, before_min: 3 },
    Scale { tier: 0, together: 3, after_min: 3, before_min: 3 },
    Scale { tier: 0, together: 6, after_min: 3, before_min: 3 },
    Scale { tier: 1, together: 1, after_min: 3, before_min: 4 },
    Scale { tier: 1, together: 6, after_min: 3, before_min: 4 },
    Scale { tier: 2, together: 1, after_min: 3, before_min: 24 },
    // Three days are longer than a weekend.
    Scale { tier: 2, together: 24, after_min: 3, before_min: 2 },
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    Up,
    Down,
}

/// `before` and `now` are means per step.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Shift {
    pub(super) way: Way,
    pub(super) before: f64,
    pub(super) now: f64,
    /// It began this long ago, give or take `blur_s`.
    pub(super) age_s: u64,
    pub(super) blur_s: u64,
    /// The time that `before` covers.
    pub(super) before_s: u64,
}

pub(super) struct Past<'m> {
    pub(super) merged: &'m Merged,
    pub(super) means: &'m Means,
    pub(super) measure: Measure,
    /// Before this age its zeros mean that nobody used it yet.
    pub(super) life_s: u64,
}

/// How long a series has been in use, without its first slot, which may be partly empty.
pub(super) fn life_s(merged: &Merged, means: &Means) -> u64 {
    merged.curve(means).iter().rfind(|point| point.value > 0.0).map_or(0, |point| point.age_s)
}

impl Past<'_> {
    pub(super) fn shift(&self, way: Way) -> Option<Shift> {
        let at_scale = |scale: &Scale| {
            let points = self.points(scale.tier, scale.together);
            // The earliest split, so that the finding names the true beginning.
            let shift = (scale.after_min..points.len()).rev().find_map(|at| self.split(&points, at, scale, way))?;
            (self.is_established(&shift) && self.goes_on(&shift) && !self.is_ordinary(&shift)).then_some(shift)
        };
        SCALES.iter().find_map(at_scale).or_else(|| self.against_last_week(way))
    }

    fn points(&self, tier: usize, together: usize) -> Vec<Point> {
        let mut points = self.merged.points(self.means, tier, together);
        points.retain(|point| point.began_s() <= self.life_s);
        points
    }

    /// Compares the newest `at` points with earlier ones. Up to two points between them may hold the change itself.
    fn split(&self, points: &[Point], at: usize, scale: &Scale, way: Way) -> Option<Shift> {
        let (after, rest) = points.split_at_checked(at)?;
        let first = after.last()?;
        (0..=2).find_map(|between| {
            let before = rest.get(between..rest.len().min(between + BEFORE_MAX))?;
            let last = before.first().filter(|_| before.len() >= scale.before_min)?;
            if !way.parts(last.value, first.value) {
                return None;
            }
            let usual = way.edge_of(before);
            let shift = Shift {
                way,
                before: mean(before),
                now: mean(after),
                age_s: first.began_s(),
                blur_s: last.age_s.saturating_sub(first.began_s()) + last.span_s,
                before_s: before.len() as u64 * last.span_s,
            };
            let is_shift = self.is_large(&shift)
                && self.stands_out(&shift, before)
                && after.iter().all(|it| way.parts(usual, it.value));
            // Without the first points, which may be half changed, so that a stop is not taken for a fall.
            is_shift.then(|| Shift { now: mean(after.iter().take(at - 1 - at / 4)), ..shift })
        })
    }

    /// Whether the shift is beyond the noise of the points before it.
    fn stands_out(&self, shift: &Shift, before: &[Point]) -> bool {
        let points = before.len() as f64;
        let variance = before.iter().map(|it| (it.value - shift.before).powi(2)).sum::<f64>() / (points - 1.0);
        let is_beyond = |variance: f64| shift.now == 0.0 || (shift.now - shift.before).powi(2) > 16.0 * variance;
        if self.measure != Measure::Count {
            return is_beyond(variance);
        }
        // The G-test compares two rates of independent events. Clients on a timer vary far less than those.
        let sides =
            [(shift.before, shift.before_s), (shift.now, shift.age_s)].map(|(rate, s)| (rate, (s / STEP_S) as f64));
        let [(_, steps_before), (_, steps_after)] = sides;
        let pooled = sides.iter().map(|(rate, steps)| rate * steps).sum::<f64>() / (steps_before + steps_after);
        let g: f64 = sides
            .iter()
            .filter(|(rate, _)| *rate > 0.0)
            .map(|(rate, steps)| 2.0 * rate * steps * (rate / pooled).ln())
            .sum();
        let by_chance = shift.before * points / steps_before;
        let is_on_a_timer = variance <= by_chance / 8.0 && (before.len() >= 5 || shift.before == 0.0);
        g >= if is_on_a_timer { G_OF_TIMERS_MIN } else { G_MIN } && is_beyond(variance - by_chance)
    }

    fn is_large(&self, shift: &Shift) -> bool {
        let Shift { way, before, now, age_s, .. } = *shift;
        let steps = (age_s / STEP_S) as f64;
        match (way, self.measure) {
            // A count of independent events varies by its square root.
            (Way::Down, Measure::Count) => {
                now <= FALL * before && (before - now) * steps >= 4.0 * (before * steps).sqrt()
            }
            (Way::Up, Measure::Count) => now >= RISE * before && (now - before) * steps >= 20.0,
            (Way::Down, Measure::Level | Measure::ClusterLevel) => now <= FALL * before && before - now >= 3.0,
            (Way::Up, Measure::Level | Measure::ClusterLevel) => now >= RISE * before && now - before >= 20.0,
        }
    }

    /// The end of a short job on an old cluster is no news.
    fn is_established(&self, shift: &Shift) -> bool {
        let lived_s = self.life_s.saturating_sub(shift.age_s);
        let known_s = self.merged.known_s().saturating_sub(shift.age_s);
        lived_s * NORM_AFTER >= shift.age_s && (shift.way == Way::Up || lived_s >= HOUR_S.min(known_s / 4))
    }

    /// Wide points lag behind, so this looks at the last minute and the last half hour.
    fn goes_on(&self, shift: &Shift) -> bool {
        let latest = self.merged.points(self.means, 0, 1);
        [6, latest.len()].into_iter().filter(|steps| *steps as u64 * STEP_S <= shift.age_s).all(|steps| {
            let lately = mean(latest.iter().take(steps));
            let is_too_rare = shift.before.max(shift.now) * (steps as f64) < 10.0;
            if shift.now == 0.0 { lately == 0.0 } else { is_too_rare || shift.progress(lately) >= 0.5 }
        })
    }

    fn is_ordinary(&self, shift: &Shift) -> bool {
        let minutes = self.points(1, 1);
        let hours = self.points(2, 1);
        let has_yesterday = around(&minutes, DAY_S + shift.age_s).any(|it| shift.was_before(it));
        // Only hours are left of older days, and a short pause hardly shows in them. That must do on a Monday.
        let slot_s = if has_yesterday { FIVE_MINUTES_S } else { HOUR_S };
        let was_so_on = |day| shift.recurs_in(&minutes, day, FIVE_MINUTES_S) || shift.recurs_in(&hours, day, slot_s);
        shift.has_precedent(&self.points(0, 3))
            || shift.has_precedent(&minutes)
            || shift.is_a_return(&hours)
            || (1..=14).filter(|day| day * DAY_S > shift.age_s + LEEWAY_S).any(was_so_on)
    }

    /// A series that rests at night or on weekends has no steady past. Its last day is compared with that day a week ago.
    fn against_last_week(&self, way: Way) -> Option<Shift> {
        const WEEK: usize = 7 * 24;
        let hours = self.points(2, 1);
        // The two windows differ in length, so that a nightly job at their edge counts in favour of "no change".
        let (recent, earlier) = if way == Way::Down { (0..26, 1..25) } else { (1..25, 0..26) };
        let day = |number: usize| hours.get(number * 24 + earlier.start..number * 24 + earlier.end).map(mean);
        let mut days: Vec<f64> = (1..14).filter_map(day).collect();
        days.sort_by(f64::total_cmp);
        let median = *days.get(days.len() / 2)?;
        let before = if way == Way::Down { day(7)?.min(median) } else { day(7)?.max(median) };
        let pairs = hours.iter().zip(hours.get(WEEK..)?).filter(|(now, then)| now.value.max(then.value) > before / 2.0);
        let (first, _) = pairs.take_while(|(now, then)| way.parts(then.value, now.value)).last()?;
        let now = mean(hours.get(recent)?);
        let shift = Shift { way, before, now, age_s: first.began_s(), blur_s: HOUR_S, before_s: DAY_S };
        let is_large = before > 0.0 && self.is_large(&Shift { age_s: DAY_S, ..shift });
        (is_large && (now > 0.0 || self.goes_on(&shift))).then_some(shift)
    }
}

impl Way {
    /// Whether there is a clear gap between two values.
    fn parts(self, before: f64, now: f64) -> bool {
        match self {
            Self::Down => now < 0.75 * before,
            Self::Up => now > 2.0 * before,
        }
    }

    /// The value that only a tenth of the points pass in this direction.
    fn edge_of(self, points: &[Point]) -> f64 {
        let mut values: Vec<f64> = points.iter().map(|point| point.value).collect();
        values.sort_by(|one, other| if self == Self::Down { one.total_cmp(other) } else { other.total_cmp(one) });
        values.get(values.len() / 10).copied().unwrap_or(0.0)
    }
}

impl Shift {
    /// 0 at the old value, and 1 at the new one.
    fn progress(&self, value: f64) -> f64 {
        (value - self.before) / (self.now - self.before)
    }

    /// Whether the series was about as it is now for a good while in the hour before.
    fn has_precedent(&self, points: &[Point]) -> bool {
        let from_s = self.age_s + self.blur_s;
        let earlier = points.iter().filter(|it| (from_s..from_s + LEEWAY_S).contains(&it.age_s));
        let earlier: Vec<Point> = earlier.copied().collect();
        let Some(span_s) = earlier.first().map(|it| it.span_s) else { return false };
        // The gaps between rare events are no precedent for their end.
        let needed_s = (self.age_s / 2).min(self.before_s);
        let count = usize::try_from(needed_s.div_ceil(span_s)).unwrap_or(usize::MAX).max(1);
        earlier.windows(count).any(|window| self.progress(mean(window)) >= 0.6 * visible(self.age_s, span_s))
    }

    /// Whether the series is back where it has been most of the time, as after an outage or a burst.
    fn is_a_return(&self, hours: &[Point]) -> bool {
        let earlier = hours.iter().filter(|it| it.age_s >= self.age_s);
        2 * earlier.clone().filter(|it| (it.value - self.now).abs() < 0.25 * self.now).count() > earlier.count()
    }

    /// Whether the series made the same move at these times, `day` days ago.
    fn recurs_in(&self, points: &[Point], day: u64, slot_s: u64) -> bool {
        let is_new = |it: &Point| self.progress(it.value) >= 0.45 * visible(self.age_s, slot_s);
        let at_start = || around(points, day * DAY_S + self.age_s);
        at_start().any(|it| self.was_before(it)) && at_start().any(is_new) && around(points, day * DAY_S).any(is_new)
    }

    /// Whether a point resembles the time before the shift.
    fn was_before(&self, point: &Point) -> bool {
        1.0 - self.progress(point.value) >= 0.4 * visible(self.before_s, point.span_s)
    }
}

fn around(points: &[Point], age_s: u64) -> impl Iterator<Item = &Point> {
    points.iter().filter(move |it| it.began_s() + LEEWAY_S > age_s && it.age_s < age_s + LEEWAY_S)
}

/// How much of a change that lasts `lasts_s` shows in the mean of a slot.
fn visible(lasts_s: u64, slot_s: u64) -> f64 {
    (lasts_s as f64 / slot_s as f64).min(1.0)
}
