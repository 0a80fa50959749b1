//! Finds faults: calls that fail or have slowed down. Unlike a change of rate, a failure needs no
//! baseline, so it is detected within half a minute.
//!
//! A step is one sampling interval of ten seconds. A period holds the totals of one step or,
//! further in the past, of several steps.

use super::shift::DAY_S;
use super::traffic::{Period, Traffic, duration_text};
use super::trends::Trend;
use super::{
    APP_CALLS, JOB_ATTEMPTS, JOB_PUTS, Measure, NO_ADDRESS, OBJECT_CALLS, OK, READS,
    ResultCategory, Series, SeriesKind, WRITES,
};

// The values of `Trend::change` for the two kinds of fault.
pub const FAILS: &str = "fails";
pub const SLOWED: &str = "slowed";

/// The minimum share of failed calls for a fault. A lower share is reported only as a trend, if its
/// rate changes.
const FAILED_SHARE_MIN: f64 = 0.05;
/// The minimum share for job attempts. It is higher because jobs are retried, so a steady share of
/// failed attempts is normal.
const FAILED_ATTEMPTS_SHARE_MIN: f64 = 0.25;
/// The minimum number of failures for a fault. Fewer suffice if most calls fail in several sampling
/// steps, as with a task that seldom runs.
const FAILURES_MIN: f64 = 5.0;
/// A fault has ended after a run of successes in which this many failures would have been expected.
const MISSING_FAILURES_TO_END: f64 = 4.0;
/// A fault has ended if there were no calls for this long, or for three times their usual interval
/// if that is longer.
const PAUSE_S_MAX: u64 = 60;
/// A fault of client requests has ended after this pause, however rare the requests are.
const REQUEST_PAUSE_S_MAX: u64 = 300;
/// The uncertainty of a fault's start time if there is no earlier success. A change made more than
/// this long before the first failure is then not taken as the cause.
const DEFAULT_ONSET_UNCERTAINTY_S: u64 = 60;

const SLOWDOWN_FACTOR_MIN: f64 = 4.0;
/// The minimum rise of the mean duration. Load on the machine can cause a smaller rise.
const SLOWDOWN_MS_MIN: f64 = 300.0;
/// The minimum duration of a slowdown. A leader election or a compaction is shorter, and so is not
/// reported.
const SLOWDOWN_S_MIN: u64 = 50;
/// The minimum number of slow steps for a slowdown to be reported on its own. They are compared
/// with up to ten times as many earlier steps.
const SLOW_STEPS_MIN: usize = 3;
/// A call that has always taken this long may explain why its callers time out.
const ALWAYS_SLOW_MS: f64 = 1000.0;

#[derive(Debug, Default)]
pub struct Faults {
    /// Faults that are always reported.
    pub certain: Vec<Trend>,
    /// Faults that may be routine, such as missing keys. They are reported only if they explain
    /// another symptom.
    pub possible: Vec<Trend>,
}

/// An ongoing sequence of periods with failures or slow calls.
struct FaultRun {
    total: Period,
    /// The number of periods in which the fault showed.
    faulty_periods: usize,
    /// How long ago the first of these periods began, in seconds.
    age_s: u64,
    /// The seconds between the last sign that the component worked and the first of these periods.
    uncertainty_s: u64,
}

pub fn find(traffic: &Traffic) -> Faults {
    let counters = Vec::from_iter(
        traffic
            .series()
            .filter(|series| series.measure == Measure::Count),
    );
    let mut faults = Faults::default();
    for siblings in counters.chunk_by(|left, right| left.counts_same_calls_as(right)) {
        let Some(first_sibling) = siblings.first() else {
            continue;
        };
        faults
            .certain
            .extend(find_failure(traffic, siblings, &Series::is_failure));

        if first_sibling.is_sent_by_app() || first_sibling.kind == SeriesKind::Server {
            let is_routine_failure = |series: &Series| {
                !series.is_failure()
                    && matches!(
                        series.result_category(),
                        ResultCategory::Failed | ResultCategory::Missed
                    )
            };
            faults
                .possible
                .extend(find_failure(traffic, siblings, &is_routine_failure));
        }

        // The duration of other requests depends on their size or includes a wait, so it is not
        // checked.
        let is_timed = first_sibling.kind.belongs_to_app()
            || first_sibling.is_sent_by_app()
            || [APP_CALLS, OBJECT_CALLS, READS, WRITES, JOB_PUTS]
                .contains(&first_sibling.activity.as_str());
        if !is_timed {
            continue;
        }
        match find_slowdown(traffic, first_sibling) {
            Some((trend, true)) => faults.certain.push(trend),
            Some((trend, false)) => faults.possible.push(trend),
            None => {}
        }
    }
    faults
}

/// Finds an ongoing fault among `siblings`, which count the same calls by result. `is_bad` selects
/// the results that count as failures.
fn find_failure(
    traffic: &Traffic,
    siblings: &[&Series],
    is_bad: &dyn Fn(&Series) -> bool,
) -> Option<Trend> {
    let failing_series = siblings.iter().find(|series| is_bad(series))?;
    let mut periods =
        traffic.periods_with_failures(&|other| other.counts_same_calls_as(failing_series), is_bad);
    periods.retain(|period| period.calls > 0.0);

    // Requests with a wrong path or name never succeed. Consider only the latest burst, or
    // occasional typos would add up to one long fault.
    if failing_series.is_client_request() && siblings.iter().all(|series| is_bad(series)) {
        let burst = periods
            .chunk_by(|newer, older| older.age_s <= newer.start_age_s() + REQUEST_PAUSE_S_MAX)
            .next()?;
        periods.truncate(burst.len());
    }

    let run = failing_run(&periods)?;
    if failing_series.is_client_request() && run.total.age_s > REQUEST_PAUSE_S_MAX {
        return None;
    }
    if failing_series.activity == JOB_ATTEMPTS
        && run.total.failed_share() < FAILED_ATTEMPTS_SHARE_MIN
    {
        return None;
    }

    let Period {
        calls, failures, ..
    } = run.total;
    let is_frequent = failures >= FAILURES_MIN && run.faulty_periods >= 2;
    let is_constant = !failing_series.is_client_request()
        && run.faulty_periods >= 3
        && run.total.failed_share() > 0.7;
    if !is_frequent && !is_constant {
        return None;
    }

    // Report the result that is most frequent now, which may differ from the result with which the
    // run began.
    let recent_span_s = periods
        .iter()
        .filter(|period| period.failures > 0.0)
        .take(2)
        .last()?
        .start_age_s();
    let calls_within =
        |series: &Series, span_s| traffic.total(&|other| other == series, span_s).calls;
    let bad_series = siblings.iter().filter(|series| is_bad(series));
    let series = bad_series.max_by(|left, right| {
        calls_within(left, recent_span_s).total_cmp(&calls_within(right, recent_span_s))
    })?;

    let predicate = match series.result.as_str() {
        "server_unavailable" if series.detail == NO_ADDRESS => {
            "are not sent, because it has no allowed address".to_owned()
        }
        "server_unavailable" => "cannot reach it".to_owned(),
        "server_unfinished" => "get no complete response".to_owned(),
        _ => series.result_phrase(),
    };
    let other_failures_note = if calls_within(series, run.age_s) + 0.5 < failures {
        ", or fail in another way"
    } else {
        ""
    };
    let percent = run.total.failed_percent();
    let text = format!(
        "{} {predicate}{other_failures_note}: {failures:.0} of {calls:.0} ({percent}).",
        series.subject()
    );
    Some(run.to_trend(series, FAILS, text))
}

/// Whether the failures that `series` counts have stopped.
pub(super) fn has_ended(traffic: &Traffic, series: &Series) -> bool {
    let mut periods = traffic
        .periods_with_failures(&|other| other.counts_same_calls_as(series), &|other| {
            other == series
        });
    periods.retain(|period| period.calls > 0.0);
    let Some(last_failure_index) = periods.iter().position(|period| period.failures > 0.0) else {
        return true;
    };

    let (since_last_failure, up_to_last_failure) = periods.split_at(last_failure_index);
    let recent_total: Period = up_to_last_failure.iter().take(6).sum();
    let expected_failures =
        since_last_failure.iter().sum::<Period>().calls * recent_total.failed_share();

    let span_s = up_to_last_failure
        .iter()
        .take(6)
        .next_back()
        .map_or(0, Period::start_age_s)
        - recent_total.age_s;
    let failing_steps = up_to_last_failure
        .iter()
        .take(6)
        .filter(|period| period.failures > 0.0)
        .count() as u64;

    let has_paused = since_last_failure.is_empty()
        && recent_total.age_s > PAUSE_S_MAX.max(3 * span_s / failing_steps);
    expected_failures >= MISSING_FAILURES_TO_END || has_paused
}

/// Finds the ongoing run of failures. `periods` holds only periods with calls, newest first.
fn failing_run(periods: &[Period]) -> Option<FaultRun> {
    let failing_periods = || {
        periods
            .iter()
            .enumerate()
            .filter(|(_, period)| period.failures > 0.0)
    };
    let (last_failure_index, _) = failing_periods().next()?;
    let (third_last_failure_index, _) = failing_periods().take(3).last()?;

    // Estimate the failure share from the latest failures only. If an older burst or the successes
    // since the last failure diluted the share, a fault that has ended would seem to continue at a
    // lower rate.
    let last_three_failures: Period = periods
        .get(last_failure_index..=third_last_failure_index.min(last_failure_index + 30))?
        .iter()
        .sum();
    let last_two_periods: Period = periods.iter().skip(last_failure_index).take(2).sum();
    let failed_share = if last_two_periods.failures >= FAILURES_MIN {
        last_two_periods.failed_share()
    } else {
        last_three_failures.failed_share()
    };

    // Find the start of the run with a cumulative sum: walk back in time, and add up by how much
    // each period's failures exceed a quarter of the estimated share. This surplus grows during the
    // fault and shrinks before it, so the run starts where the surplus peaks.
    let mut surplus = 0.0;
    let mut peak = (0.0, None);
    let mut last_good_age_s = periods.last()?.start_age_s() + DEFAULT_ONSET_UNCERTAINTY_S;
    for (index, period) in periods.iter().enumerate() {
        surplus += period.failures - period.calls * failed_share / 4.0;
        if surplus > peak.0 {
            peak = (surplus, Some(index));
        } else if peak.0 - surplus >= MISSING_FAILURES_TO_END / 4.0 {
            last_good_age_s = period.start_age_s();
            break;
        }
    }

    let run = periods.get(..=peak.1?)?;
    let age_s = run.last()?.start_age_s();
    // If nearly every call fails now, the period before the run shows when the component still
    // worked.
    if failed_share > 0.95
        && let Some(before) = periods.get(run.len())
    {
        last_good_age_s = before.start_age_s();
    }

    // In a complete outage, the successes in the run's first period came before the fault, so leave
    // them out.
    let mut total: Period = run.iter().sum();
    if run.len() > 3
        && run
            .iter()
            .rev()
            .skip(1)
            .all(|period| period.failures >= period.calls)
    {
        total.calls = total.failures;
    }

    let fault_run = FaultRun {
        total,
        faulty_periods: run.iter().filter(|period| period.failures > 0.0).count(),
        age_s,
        uncertainty_s: last_good_age_s.saturating_sub(age_s),
    };
    (failed_share.min(fault_run.total.failed_share()) >= FAILED_SHARE_MIN && fault_run.is_ongoing())
        .then_some(fault_run)
}

/// Finds a rise of the mean duration. The flag is true if the slowdown is certain, and false if it
/// may be routine.
fn find_slowdown(traffic: &Traffic, series: &Series) -> Option<(Trend, bool)> {
    let mut periods = traffic.periods(&|other| other.counts_same_calls_as(series));
    periods.retain(|period| period.mean_ms().is_some());

    let latest_mean_ms = periods
        .iter()
        .take(SLOW_STEPS_MIN)
        .sum::<Period>()
        .mean_ms()?;
    let slow_steps = periods
        .iter()
        .take_while(|period| period.mean_ms() >= Some(latest_mean_ms / 3.0))
        .count();
    let (slow_periods, earlier_periods) = periods.split_at(slow_steps);
    let age_s = slow_periods.last()?.start_age_s();

    // Leave the step just before the run out of the baseline. Calls are counted when they end, so
    // the first slow calls may have begun in that step.
    let earlier_periods = earlier_periods
        .get(1..)
        .filter(|rest| !rest.is_empty())
        .unwrap_or(earlier_periods);
    let last_good_age_s = earlier_periods
        .first()
        .map_or(age_s + DEFAULT_ONSET_UNCERTAINTY_S, Period::start_age_s);
    let run = FaultRun {
        total: slow_periods.iter().sum(),
        faulty_periods: slow_steps,
        age_s,
        uncertainty_s: last_good_age_s.saturating_sub(age_s),
    };
    if slow_steps < 2 || !run.is_ongoing() {
        return None;
    }

    let slow_mean_ms = run.total.mean_ms()?;
    let series = Series {
        result: OK.to_owned(),
        detail: String::new(),
        ..series.clone()
    };
    let text = format!(
        "{} are slow: they take {} on average",
        series.subject(),
        duration_text(slow_mean_ms)
    );

    // Leave periods with failures out of the baseline. Failed calls return quickly, so every
    // recovery would look like a slowdown.
    let baseline = earlier_periods
        .iter()
        .filter(|period| period.failed_share() < FAILED_SHARE_MIN)
        .take(10 * SLOW_STEPS_MIN);
    let Some(baseline_mean_ms) = baseline.sum::<Period>().mean_ms() else {
        return (slow_mean_ms >= ALWAYS_SLOW_MS)
            .then(|| (run.to_trend(&series, SLOWED, format!("{text}.")), false));
    };

    let is_slow = |ms: f64| {
        ms >= SLOWDOWN_FACTOR_MIN * baseline_mean_ms && ms - baseline_mean_ms >= SLOWDOWN_MS_MIN
    };
    if !is_slow(slow_mean_ms) || !is_slow(latest_mean_ms) {
        return None;
    }

    // A slowdown that has lasted a day counts as normal. So does one that also occurred at this
    // time yesterday.
    let yesterday = DAY_S - 3600..DAY_S + 3600;
    let is_daily = earlier_periods.iter().any(|period| {
        yesterday.contains(&period.age_s) && period.mean_ms() >= Some(slow_mean_ms / 2.0)
    });
    let is_certain = slow_steps >= SLOW_STEPS_MIN
        && (SLOWDOWN_S_MIN..DAY_S).contains(&(age_s - run.total.age_s))
        && !is_daily;
    let text = format!(
        "{text}, and took {} before.",
        duration_text(baseline_mean_ms)
    );
    Some((run.to_trend(&series, SLOWED, text), is_certain))
}

impl FaultRun {
    fn is_ongoing(&self) -> bool {
        let interval_s = (self.age_s - self.total.age_s) / self.faulty_periods.max(1) as u64;
        self.total.age_s <= PAUSE_S_MAX.max(3 * interval_s)
    }

    fn to_trend(&self, series: &Series, change: &'static str, text: String) -> Trend {
        Trend {
            series: series.clone(),
            change,
            text,
            resources: series.resources(),
            age_s: self.age_s,
            uncertainty_s: self.uncertainty_s,
        }
    }
}
