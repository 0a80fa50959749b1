//! Finds faults: calls that fail or have slowed down. Failures of frequent calls are detected
//! within half a minute. The module `shift` finds changes in a failure rate, which takes longer
//! because it needs a baseline.
//!
//! A step is one sampling interval of ten seconds. A `Period` holds the call totals of one step, or
//! of several steps for older data. A run (`FaultRun`) is a sequence of periods that show the same
//! fault.

use super::shift::DAY_S;
use super::traffic::{Period, Traffic, format_duration};
use super::trends::{ChangeKind, Trend};
use super::{
    APP_CALLS, JOB_ATTEMPTS, JOB_PUTS, Measure, NO_ADDRESS, OBJECT_CALLS, READS, ResultCategory,
    Series, SeriesKind, SeriesResult, WRITES,
};

/// The minimum share of failed calls for a fault. Below this share, failures are reported only if
/// their rate changes.
const FAILED_SHARE_MIN: f64 = 0.05;
/// Like [`FAILED_SHARE_MIN`], for attempts to process a job. It is higher because jobs are retried,
/// so a constant share of failed attempts is normal.
const FAILED_ATTEMPTS_SHARE_MIN: f64 = 0.25;
/// The minimum number of failures for a fault. For calls other than client requests, fewer suffice
/// if three periods each have a failure and over 70 % of the calls fail. This catches a failing
/// task that runs rarely.
const FAILURES_MIN: f64 = 5.0;
/// A fault has ended once this many failures were expected, but none occurred. For example, if 10 %
/// of the calls were failing, the fault ends after 40 consecutive successes.
const EXPECTED_FAILURES_TO_END: f64 = 4.0;
/// A fault has ended if no calls were made for this long, or for three times the usual interval
/// between failures, whichever is longer.
const PAUSE_S_MAX: u64 = 60;
/// For client requests, a pause of this length always ends a fault, even if the requests are rare.
const REQUEST_PAUSE_S_MAX: u64 = 300;
/// If no earlier success is known, a fault is assumed to have begun at most this long before its
/// first failure.
const DEFAULT_ONSET_UNCERTAINTY_S: u64 = 60;

const SLOWDOWN_FACTOR_MIN: f64 = 4.0;
/// The minimum rise of the mean call duration for a slowdown. A smaller rise can come from mere
/// load on the machine.
const SLOWDOWN_MS_MIN: f64 = 300.0;
/// How long a slowdown must last. Leader elections and compactions are shorter, so they are not
/// reported.
const SLOWDOWN_S_MIN: u64 = 50;
/// The minimum number of slow periods for a slowdown to be certain (see [`Faults::certain`]). The
/// baseline duration is averaged over up to ten times as many periods.
const SLOW_PERIODS_MIN: usize = 3;
/// The mean duration from which calls count as slow if they have no baseline. Such calls go into
/// `Faults::possible`, because they may explain why their callers time out.
const SLOW_WITHOUT_BASELINE_MS: f64 = 1000.0;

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
    /// The number of periods with failures or slow calls.
    faulty_period_count: usize,
    /// How long ago the run began, in seconds.
    age_s: u64,
    /// The seconds between the last sign that the component worked and the start of the run.
    uncertainty_s: u64,
}

pub fn find_faults(traffic: &Traffic) -> Faults {
    let counter_series = Vec::from_iter(
        traffic
            .series()
            .filter(|series| series.measure == Measure::Count),
    );
    let mut faults = Faults::default();
    for series_per_result in counter_series.chunk_by(|left, right| left.counts_same_calls_as(right))
    {
        let Some(first_series) = series_per_result.first() else {
            continue;
        };
        faults.certain.extend(find_failure(
            traffic,
            series_per_result,
            &Series::is_failure,
        ));

        if first_series.is_sent_by_app() || first_series.kind == SeriesKind::Server {
            let is_routine_failure = |series: &Series| {
                !series.is_failure()
                    && matches!(
                        series.result_category(),
                        ResultCategory::Failed | ResultCategory::NotFound
                    )
            };
            faults.possible.extend(find_failure(
                traffic,
                series_per_result,
                &is_routine_failure,
            ));
        }

        // Check only these kinds of call for slowdowns. Any other request takes longer if it is
        // larger, or includes a wait, so its duration is no sign of a fault.
        let is_duration_checked = first_series.kind.belongs_to_app()
            || first_series.is_sent_by_app()
            || [APP_CALLS, OBJECT_CALLS, READS, WRITES, JOB_PUTS]
                .contains(&first_series.activity.as_str());
        if !is_duration_checked {
            continue;
        }
        match find_slowdown(traffic, first_series) {
            Some((trend, true)) => faults.certain.push(trend),
            Some((trend, false)) => faults.possible.push(trend),
            None => {}
        }
    }
    faults
}

/// Finds an ongoing failure. `series_per_result` counts one kind of call, with one series for each
/// result. `is_failure` selects the results that count as failures.
fn find_failure(
    traffic: &Traffic,
    series_per_result: &[&Series],
    is_failure: &dyn Fn(&Series) -> bool,
) -> Option<Trend> {
    let representative_series = series_per_result.iter().find(|series| is_failure(series))?;
    let mut periods = traffic.periods_with_failures(
        &|other| other.counts_same_calls_as(representative_series),
        is_failure,
    );
    periods.retain(|period| period.calls > 0.0);

    // Some client requests never succeed, for example those with a mistyped path or name. Consider
    // only the latest burst of such requests. Otherwise occasional typos would add up to one long
    // fault.
    if representative_series.is_client_request()
        && series_per_result.iter().all(|series| is_failure(series))
    {
        let burst = periods
            .chunk_by(|newer, older| older.age_s <= newer.start_age_s() + REQUEST_PAUSE_S_MAX)
            .next()?;
        periods.truncate(burst.len());
    }

    let run = find_failure_run(&periods)?;
    if representative_series.is_client_request() && run.total.age_s > REQUEST_PAUSE_S_MAX {
        return None;
    }
    if representative_series.activity == JOB_ATTEMPTS
        && run.total.failed_share() < FAILED_ATTEMPTS_SHARE_MIN
    {
        return None;
    }

    let Period {
        calls, failures, ..
    } = run.total;
    let has_enough_failures = failures >= FAILURES_MIN && run.faulty_period_count >= 2;
    let is_mostly_failing = !representative_series.is_client_request()
        && run.faulty_period_count >= 3
        && run.total.failed_share() > 0.7;
    if !has_enough_failures && !is_mostly_failing {
        return None;
    }

    // Report the failure result that is most frequent now. The run may have begun with a different
    // result.
    let recent_span_s = periods
        .iter()
        .filter(|period| period.failures > 0.0)
        .take(2)
        .last()?
        .start_age_s();
    let calls_within =
        |series: &Series, span_s| traffic.total(&|other| other == series, span_s).calls;
    let failure_series = series_per_result.iter().filter(|series| is_failure(series));
    let series = failure_series.max_by(|left, right| {
        calls_within(left, recent_span_s).total_cmp(&calls_within(right, recent_span_s))
    })?;

    let result_phrase = match (&series.result, series.detail.as_str()) {
        (SeriesResult::ServerUnavailable, NO_ADDRESS) => {
            "are not sent, because it has no allowed address".to_owned()
        }
        (SeriesResult::ServerUnavailable, _) => "cannot reach it".to_owned(),
        (SeriesResult::ServerUnfinished, _) => "get no complete response".to_owned(),
        _ => series.result_phrase(),
    };
    let other_failures_note = if calls_within(series, run.age_s) + 0.5 < failures {
        ", or fail in another way"
    } else {
        ""
    };
    let percent = run.total.failed_percent();
    let text = format!(
        "{} {result_phrase}{other_failures_note}: {failures:.0} of {calls:.0} ({percent}).",
        series.subject()
    );
    Some(run.to_trend(series, ChangeKind::Fails, text))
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
    let failing_period_count = up_to_last_failure
        .iter()
        .take(6)
        .filter(|period| period.failures > 0.0)
        .count() as u64;

    let has_paused = since_last_failure.is_empty()
        && recent_total.age_s > PAUSE_S_MAX.max(3 * span_s / failing_period_count);
    expected_failures >= EXPECTED_FAILURES_TO_END || has_paused
}

/// Finds the ongoing run of failures. `periods` holds only periods with calls, newest first.
fn find_failure_run(periods: &[Period]) -> Option<FaultRun> {
    let failing_periods = || {
        periods
            .iter()
            .enumerate()
            .filter(|(_, period)| period.failures > 0.0)
    };
    let (last_failure_index, _) = failing_periods().next()?;
    let (third_last_failure_index, _) = failing_periods().take(3).last()?;

    // Estimate the failure share only from the periods around the latest failures. Successes before
    // or after them would lower the estimate, and a fault that has ended would then seem ongoing.
    let total_around_failures: Period = periods
        .get(last_failure_index..=third_last_failure_index.min(last_failure_index + 30))?
        .iter()
        .sum();
    let total_at_last_failure: Period = periods.iter().skip(last_failure_index).take(2).sum();
    let failed_share = if total_at_last_failure.failures >= FAILURES_MIN {
        total_at_last_failure.failed_share()
    } else {
        total_around_failures.failed_share()
    };

    // Find the start of the run with a cumulative sum (CUSUM), going back in time. Each period adds
    // its failures and subtracts a quarter of the failures expected at `failed_share`. Faulty
    // periods raise the sum and healthy ones lower it, so the run starts where the sum peaks.
    let mut excess_failure_sum = 0.0;
    let mut peak = (0.0, None);
    let mut last_good_age_s = periods.last()?.start_age_s() + DEFAULT_ONSET_UNCERTAINTY_S;
    for (index, period) in periods.iter().enumerate() {
        excess_failure_sum += period.failures - period.calls * failed_share / 4.0;
        if excess_failure_sum > peak.0 {
            peak = (excess_failure_sum, Some(index));
        } else if peak.0 - excess_failure_sum >= EXPECTED_FAILURES_TO_END / 4.0 {
            last_good_age_s = period.start_age_s();
            break;
        }
    }

    let run = periods.get(..=peak.1?)?;
    let age_s = run.last()?.start_age_s();
    // If nearly every call fails now, the component last worked in the period before the run.
    if failed_share > 0.95
        && let Some(period_before) = periods.get(run.len())
    {
        last_good_age_s = period_before.start_age_s();
    }

    // If a run of at least four periods has successes only in its oldest period, they preceded the
    // outage. Do not count them, so that the reported failure share is 100 %.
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
        faulty_period_count: run.iter().filter(|period| period.failures > 0.0).count(),
        age_s,
        uncertainty_s: last_good_age_s.saturating_sub(age_s),
    };
    (failed_share.min(fault_run.total.failed_share()) >= FAILED_SHARE_MIN && fault_run.is_ongoing())
        .then_some(fault_run)
}

/// Finds a rise of the mean call duration. The returned flag is true if the slowdown is certain,
/// and false if it may be routine.
fn find_slowdown(traffic: &Traffic, series: &Series) -> Option<(Trend, bool)> {
    let mut periods = traffic.periods(&|other| other.counts_same_calls_as(series));
    periods.retain(|period| period.mean_duration_ms().is_some());

    let latest_mean_ms = periods
        .iter()
        .take(SLOW_PERIODS_MIN)
        .sum::<Period>()
        .mean_duration_ms()?;
    let slow_period_count = periods
        .iter()
        .take_while(|period| period.mean_duration_ms() >= Some(latest_mean_ms / 3.0))
        .count();
    let (slow_periods, earlier_periods) = periods.split_at(slow_period_count);
    let age_s = slow_periods.last()?.start_age_s();

    // Exclude the step just before the run from the baseline. Calls are counted when they end, so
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
        faulty_period_count: slow_period_count,
        age_s,
        uncertainty_s: last_good_age_s.saturating_sub(age_s),
    };
    if slow_period_count < 2 || !run.is_ongoing() {
        return None;
    }

    let slow_mean_ms = run.total.mean_duration_ms()?;
    let series = Series {
        result: SeriesResult::Ok,
        detail: String::new(),
        ..series.clone()
    };
    let text = format!(
        "{} are slow: they take {} on average",
        series.subject(),
        format_duration(slow_mean_ms)
    );

    // Exclude periods with failures from the baseline. Failed calls return quickly and would lower
    // the baseline, so every recovery would look like a slowdown.
    let baseline = earlier_periods
        .iter()
        .filter(|period| period.failed_share() < FAILED_SHARE_MIN)
        .take(10 * SLOW_PERIODS_MIN);
    let Some(baseline_mean_ms) = baseline.sum::<Period>().mean_duration_ms() else {
        return (slow_mean_ms >= SLOW_WITHOUT_BASELINE_MS).then(|| {
            (
                run.to_trend(&series, ChangeKind::Slowed, format!("{text}.")),
                false,
            )
        });
    };

    let is_slow = |mean_ms: f64| {
        mean_ms >= SLOWDOWN_FACTOR_MIN * baseline_mean_ms
            && mean_ms - baseline_mean_ms >= SLOWDOWN_MS_MIN
    };
    if !is_slow(slow_mean_ms) || !is_slow(latest_mean_ms) {
        return None;
    }

    // A slowdown may be routine if it has lasted a day, or if it also occurred at this time
    // yesterday.
    let yesterday_ages_s = DAY_S - 3600..DAY_S + 3600;
    let is_daily = earlier_periods.iter().any(|period| {
        yesterday_ages_s.contains(&period.age_s)
            && period.mean_duration_ms() >= Some(slow_mean_ms / 2.0)
    });
    let is_certain = slow_period_count >= SLOW_PERIODS_MIN
        && (SLOWDOWN_S_MIN..DAY_S).contains(&(age_s - run.total.age_s))
        && !is_daily;
    let text = format!(
        "{text}, and took {} before.",
        format_duration(baseline_mean_ms)
    );
    Some((run.to_trend(&series, ChangeKind::Slowed, text), is_certain))
}

impl FaultRun {
    fn is_ongoing(&self) -> bool {
        let interval_s = (self.age_s - self.total.age_s) / self.faulty_period_count.max(1) as u64;
        self.total.age_s <= PAUSE_S_MAX.max(3 * interval_s)
    }

    fn to_trend(&self, series: &Series, change: ChangeKind, text: String) -> Trend {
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
