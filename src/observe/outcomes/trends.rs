//! Chooses the lasting changes that support should read, and puts each into a sentence. Good news, such as fewer failures,
//! is left out.

use std::collections::{BTreeMap, BTreeSet};

use super::history::{Means, Merged, Point, STEP_S, mean};
use super::shift::{self, DAY_S, Past, Shift, Way};
use super::{Meaning, Measure, Series};
use ringfort_base::sort;
use ringfort_proto::resource::{CallerName, Resource};

/// Among more tokens on one object, each probably belongs to one device, which may be switched off.
const TOKENS_WATCHED_MAX: usize = 3;

/// Changes that name the same thing and begin within this time are told together.
const TOGETHER_S: u64 = 60;

/// A flood has at least this many outcomes. Misses need more, because they are often ordinary.
const FAILURES_MIN: f64 = 20.0;
const MISSES_MIN: f64 = 60.0;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trend {
    pub series: Series,
    /// `rose`, `began`, `fell`, `stopped`, or `floods` for a result that most requests get.
    pub change: &'static str,
    pub text: String,
    pub resources: Vec<Resource>,
    /// It began this long ago, give or take `blur_s`.
    pub age_s: u64,
    pub blur_s: u64,
}

/// The lasting changes, in groups that belong together. The most telling comes first, in each group and among them.
#[must_use]
pub fn find(merged: &Merged) -> Vec<Vec<Trend>> {
    let mut trends: Vec<Trend> = merged.series.iter().filter_map(|(it, means)| of_series(merged, it, means)).collect();
    trends.extend(of_all_callers(merged, &trends));
    // A new kind of success matters only in place of another, as with a new target of redirects.
    let lost: Vec<Series> = trends.iter().filter(|it| it.is_loss()).map(|it| it.series.clone()).collect();
    trends.retain(|it| {
        it.change != "began"
            || it.series.meaning() != Meaning::Served
            || lost.iter().any(|series| series.has_object_of(&it.series))
    });
    sort::by_key(&mut trends, |it| (it.series.meaning(), !it.is_loss(), std::cmp::Reverse(it.age_s)));
    let mut groups: Vec<Vec<Trend>> = Vec::new();
    while !trends.is_empty() {
        let mut group = vec![trends.remove(0)];
        while let Some(at) = trends.iter().position(|it| group.iter().any(|known| known.goes_with(it))) {
            group.push(trends.remove(at));
        }
        groups.push(group);
    }
    groups
}

fn of_series(merged: &Merged, series: &Series, means: &Means) -> Option<Trend> {
    let of_object = || merged.series.iter().filter(|(other, _)| other.has_object_of(series));
    let all = Means::sum(of_object().filter(|(other, _)| other.is_sibling_of(series)).map(|(_, means)| means));
    let tokens: BTreeSet<&str> = of_object().map(|(other, _)| other.token.as_str()).collect();
    let is_one_of_many = tokens.len() > TOKENS_WATCHED_MAX && !series.token.contains(':');
    let meaning = series.meaning();
    let past = |life_s| Past { merged, means, measure: series.measure, life_s };
    // A backlog was zero before its first entry, while requests that nobody sent had no results.
    let in_use_s = if meaning == Meaning::Backlog { merged.known_s() } else { shift::life_s(merged, &all) };
    let own_s = shift::life_s(merged, means);
    let rise = || past(in_use_s).shift(Way::Up);
    let fall = || past(own_s).shift(Way::Down);
    let shift = match meaning {
        Meaning::Failed | Meaning::Missed | Meaning::Load => rise(),
        Meaning::Served if is_one_of_many => rise().filter(|shift| shift.before > 0.0),
        Meaning::Served => fall().filter(|shift| !is_replaced(merged, series, shift)).or_else(rise),
        Meaning::Backlog => rise().map(|shift| Shift { now: mean(merged.points(means, 0, 1).first()), ..shift }),
        Meaning::Present => fall(),
        Meaning::Idle => None,
    };
    match shift {
        Some(shift) => Some(Trend::of(series, &shift, own_s)),
        None => flood(merged, series, means, &all),
    }
}

/// Whether the same clients are still served, with a new token or from their own cache.
fn is_replaced(merged: &Merged, series: &Series, fall: &Shift) -> bool {
    let may_replace = |it: &Series| {
        it.has_object_of(series)
            && it.detail == series.detail
            && (it.result == series.result || it.result == "not_modified")
    };
    merged.series.iter().filter(|(it, _)| may_replace(it)).any(|(_, means)| {
        let curve = merged.curve(means);
        let now = mean(curve.iter().filter(|it| it.age_s < fall.age_s));
        let before =
            mean(curve.iter().filter(|it| (fall.age_s..fall.age_s + fall.blur_s + fall.before_s).contains(&it.age_s)));
        now > 2.0 * before && now - before > 0.6 * (fall.before - fall.now)
    })
}

/// Finds what no single caller shows: many of them fall silent, or a new one sends more than all others.
fn of_all_callers(merged: &Merged, known: &[Trend]) -> Vec<Trend> {
    let of_anyone = |series: &Series| Series { token: String::new(), ..series.clone() };
    let mut sums: BTreeMap<Series, Vec<&Means>> = BTreeMap::new();
    for (series, means) in merged.series.iter().filter(|(series, _)| series.meaning() == Meaning::Served) {
        sums.entry(of_anyone(series)).or_default().push(means);
    }
    sums.retain(|series, all| all.len() > 1 && !known.iter().any(|it| of_anyone(&it.series) == *series));
    let trend = |(series, all): (Series, Vec<&Means>)| {
        let means = &Means::sum(all);
        let past = Past { merged, means, measure: series.measure, life_s: shift::life_s(merged, means) };
        let shift = past
            .shift(Way::Down)
            .filter(|shift| !is_replaced(merged, &series, shift))
            .or_else(|| past.shift(Way::Up))?;
        let mut trend = Trend::of(&series, &shift, past.life_s);
        let callers = merged.series.iter().filter(|(it, _)| of_anyone(it) == series && !it.token.is_empty());
        let is_most = |means: &Means| mean(merged.points(means, 0, 1).iter().take(9)) > shift.now / 2.0;
        if let Some((most, _)) = callers.into_iter().find(|(_, means)| shift.way == Way::Up && is_most(means)) {
            trend.text += &format!(" Most come from {}.", CallerName(&most.token));
            trend.resources.push(CallerName(&most.token).resource());
        }
        Some(trend)
    };
    sums.into_iter().filter_map(trend).collect()
}

/// Finds clients that have mostly gone without what they came for, perhaps from their first request on.
fn flood(merged: &Merged, series: &Series, means: &Means, all: &Means) -> Option<Trend> {
    let (share_min, count_min) = match series.meaning() {
        // A client that tries to create a key before it updates it fails every second write.
        Meaning::Failed if series.result == "condition_failed" => (0.6, FAILURES_MIN),
        Meaning::Failed => (0.45, FAILURES_MIN),
        // Polling for something that is seldom there is a habit after a day.
        Meaning::Missed if shift::life_s(merged, means) < DAY_S => (0.95, MISSES_MIN),
        Meaning::Missed | Meaning::Backlog | Meaning::Present | Meaning::Served | Meaning::Load | Meaning::Idle => {
            return None;
        }
    };
    let run = |(tier, together)| -> Vec<(Point, Point)> {
        let pairs = merged.points(means, tier, together).into_iter().zip(merged.points(all, tier, together));
        pairs.take_while(|(it, all)| it.value > 0.0 && it.value >= share_min * all.value).collect()
    };
    let count = |run: &[(Point, Point)]| run.iter().map(|(it, _)| it.value * (it.span_s / STEP_S) as f64).sum::<f64>();
    let runs = [(0, 3), (0, 12), (1, 1), (2, 1)].map(run);
    let goes_on = !runs[0].is_empty() || (!runs[1].is_empty() && count(runs[1].get(..1)?) < FAILURES_MIN);
    let lasting = runs.iter().filter(|run| goes_on && run.len() >= 3 && count(run) >= count_min);
    let run = lasting.max_by_key(|run| run.last().map(|(first, _)| first.age_s))?;
    let (first, _) = run.last()?;
    let now = mean(run.iter().map(|(it, _)| it));
    let percent = 100.0 * now / mean(run.iter().map(|(_, all)| all));
    let (rate, unit) = in_unit(series.measure, now, now);
    // These activities have no other results.
    let share = if matches!(series.result.as_str(), "no_room" | "no_such_path" | "no_such_method") {
        String::new()
    } else {
        format!(", {percent:.0} % of all")
    };
    let text = format!("{} {}: {rate}{unit}{share}.", series.subject(), series.predicate());
    Some(Trend {
        series: series.clone(),
        resources: series.resources(),
        change: "floods",
        text,
        age_s: first.began_s(),
        blur_s: first.span_s,
    })
}

impl Trend {
    fn of(series: &Series, shift: &Shift, life_s: u64) -> Self {
        let larger = shift.before.max(shift.now);
        let (before, unit) = in_unit(series.measure, shift.before, larger);
        let (now, _) = in_unit(series.measure, shift.now, larger);
        let is_count = series.measure == Measure::Count;
        let what = series.in_words();
        let (change, text) = match shift.way {
            Way::Down if shift.now == 0.0 && is_count => {
                ("stopped", format!("{what} have stopped. There were {before}{unit}."))
            }
            Way::Down => ("fell", format!("{what} fell from {before} to {now}{unit}.")),
            Way::Up if life_s <= shift.age_s + shift.blur_s && is_count => {
                ("began", format!("{} now {}: {now}{unit}.", series.subject(), series.predicate()))
            }
            Way::Up => ("rose", format!("{what} rose from {before} to {now}{unit}.")),
        };
        Self {
            series: series.clone(),
            resources: series.resources(),
            change,
            text,
            age_s: shift.age_s,
            blur_s: shift.blur_s,
        }
    }

    fn is_loss(&self) -> bool {
        matches!(self.change, "fell" | "stopped")
    }

    fn goes_with(&self, other: &Self) -> bool {
        self.age_s.abs_diff(other.age_s) <= TOGETHER_S.max(self.blur_s).max(other.blur_s)
            && self.resources.iter().any(|resource| other.resources.contains(resource))
    }
}

/// A mean per step as a number and its unit. `larger` chooses the unit.
fn in_unit(measure: Measure, per_step: f64, larger: f64) -> (String, &'static str) {
    let (factor, unit) = match measure {
        Measure::Count if measure.shown(larger) >= 5.0 => (1.0, " a minute"),
        Measure::Count if measure.shown(larger) * 60.0 >= 5.0 => (60.0, " an hour"),
        Measure::Count => (1440.0, " a day"),
        Measure::Level | Measure::ClusterLevel => (1.0, ""),
    };
    (format!("{:.0}", measure.shown(per_step) * factor), unit)
}
