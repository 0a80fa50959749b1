//! Records this machine's history of outcomes (the results that clients got) in ten-second steps.
//! On request, merges the histories of all machines and searches them for trends. A trend is a
//! lasting change, such as a rise in failures.
//!
//! A history consists of series. Each series counts the outcomes that share an activity (such as
//! reads), an object (such as a bucket), an access token and a result.

mod advice;
mod evidence;
pub mod load;
pub mod snapshot;
pub mod view;

use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::crashes::CrashReports;
use crate::history::{HistoryFile, StorableHistory};
use crate::timeline::Timeline;
use ringfort_base::sort;
use ringfort_base::time::{self, MonotonicTime};
use ringfort_observe::outcomes::history::{HISTORY_PARTS, History, STEP_S};
use ringfort_observe::outcomes::{Measure, Series, SeriesKind, SeriesResult};
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_runtime::Runtime;
use ringfort_runtime::admission::Permits;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::queries::Unanswered;
use ringfort_runtime::control::Control;
use ringfort_runtime::join::join_all;
use ringfort_runtime::outcomes::OutcomeCounters;
use ringfort_runtime::subsystem::Subsystems;
use ringfort_runtime::worker::{Wake, Worker};

/// The history is saved to disk after this many steps (five minutes). A crash loses the unsaved
/// steps.
const SAVE_EVERY_STEPS: u64 = 30;

/// The number of steps in one half-hour period. The slowest requests and the busiest keys
/// (`extremes`) are kept for the current and the previous period.
const EXTREMES_PERIOD_STEPS: u64 = 180;

/// The timeout for fetching a peer's history, which may be several megabytes in size.
const HISTORY_REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// This machine's history of outcomes, and the cached analysis of all machines' histories.
pub struct Trends {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    permits: Arc<Permits>,
    outcomes: Arc<OutcomeCounters>,
    subsystems: Subsystems,
    timeline: Arc<Timeline>,
    crash_reports: Arc<CrashReports>,
    /// The number of outcomes in each series. Also holds gauges, such as the open connections.
    counts: Arc<HistoryFile<History>>,
    /// The summed durations of each series, in milliseconds.
    durations: Arc<HistoryFile<History>>,
    /// Allows one analysis at a time, because each holds the histories of all machines in memory.
    analysis_lock: tokio::sync::Mutex<()>,
    cache: Mutex<snapshot::SnapshotCache>,
}

impl StorableHistory for History {
    fn to_bytes(&self) -> Option<Vec<u8>> {
        self.current_values()
            .next()
            .is_some()
            .then(|| self.encode())
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Self::decode(bytes).ok()
    }
}

/// Opens a history file. If it has data, records an empty step for the current time, so that the
/// data from before the restart does not look current.
fn open_history(runtime: &Runtime, name: &'static str) -> Arc<HistoryFile<History>> {
    let file = HistoryFile::<History>::open(runtime.disk.dir(), name);
    let mut history = file.lock();
    if history.current_values().next().is_some() {
        history.record_step(MonotonicTime::now().as_millis() / 1000 / STEP_S, []);
    }
    drop(history);
    file
}

impl Trends {
    pub fn new(
        runtime: &Runtime,
        subsystems: Subsystems,
        timeline: Arc<Timeline>,
        crash_reports: Arc<CrashReports>,
    ) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            permits: runtime.permits.clone(),
            outcomes: runtime.request_outcomes.clone(),
            subsystems,
            timeline,
            crash_reports,
            counts: open_history(runtime, "outcomes"),
            durations: open_history(runtime, "outcome-times"),
            analysis_lock: tokio::sync::Mutex::default(),
            cache: Mutex::default(),
        }
    }

    /// Returns one part of this machine's history, which is split so that each part fits into a
    /// network frame. The first [`HISTORY_PARTS`] part numbers select counts, and the next
    /// `HISTORY_PARTS` select durations.
    pub fn history_part(&self, part_number: u8) -> History {
        match part_number.checked_sub(HISTORY_PARTS) {
            Some(part_number) => self.durations.lock().part(part_number),
            None => self.counts.lock().part(part_number),
        }
    }

    /// Fetches the given parts of the history from all machines. Also returns the machines that did
    /// not respond, without duplicates.
    async fn gather_histories(
        &self,
        parts: std::ops::Range<u8>,
    ) -> (Vec<History>, Vec<Unanswered>) {
        let request_part = |part_number| {
            self.cluster.query_all(
                DiagnosisQuery::OutcomeHistoryPart(part_number),
                HISTORY_REQUEST_TIMEOUT,
                async move { self.history_part(part_number) },
            )
        };
        let (histories, unanswered): (Vec<_>, Vec<_>) =
            join_all(parts.map(request_part)).await.into_iter().unzip();

        let mut unanswered = unanswered.concat();
        sort::by(&mut unanswered, |one, other| {
            one.machine.cmp(&other.machine)
        });
        unanswered.dedup_by(|one, other| one.machine == other.machine);
        (histories.into_iter().flatten().collect(), unanswered)
    }

    /// Renders the outcomes in Prometheus format, for `/metrics`. The values lag by up to ten
    /// seconds.
    pub fn prometheus_metrics(&self) -> String {
        let metrics = [
            (
                &self.counts,
                "ringfort_outcomes_total",
                "counter",
                "What clients got, by activity, object, token and result.",
                false,
            ),
            (
                &self.durations,
                "ringfort_outcome_seconds_total",
                "counter",
                "The time that those outcomes took.",
                true,
            ),
            (
                &self.counts,
                "ringfort_level",
                "gauge",
                "Present devices, watchers, waiting jobs and changes, by object.",
                false,
            ),
        ];

        let mut text = String::new();
        for (history, name, metric_type, help, is_duration) in metrics {
            let history = history.lock();
            let _infallible = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {metric_type}");
            for (series, value) in history.current_values() {
                if (series.measure == Measure::Count) != (metric_type == "counter") {
                    continue;
                }

                let detail = series
                    .detail
                    .replace(['(', ')', '`', '“', '”', '"', '\\', '\n'], "");
                let Series {
                    activity,
                    object,
                    token,
                    result,
                    ..
                } = series;
                let labels = format!(
                    r#"activity="{activity}",object="{object}",token="{token}",result="{result}",detail="{detail}""#
                );

                // Durations are stored in milliseconds, and reported in seconds.
                let value = if is_duration {
                    format!("{}.{:03}", value / 1000, value % 1000)
                } else {
                    value.to_string()
                };
                let _infallible = writeln!(text, "{name}{{{labels}}} {value}");
            }
        }
        text
    }
}

/// The state of the background task that adds a step to the history every ten seconds.
#[derive(Default)]
pub struct StepState {
    step_count: u64,
    /// How far into a ten-second step the first timer tick occurred.
    phase_ms: Option<u64>,
}

/// Adds the outcomes of each step to the history.
impl Worker<StepState> for Trends {
    const NAME: &str = "outcomes";
    const START: Wake = Wake::Tick(Duration::from_secs(STEP_S));

    async fn work(self: &Arc<Self>, state: &mut StepState) -> Wake {
        const STEP_MS: u64 = STEP_S * 1000;

        // Subtract the first tick's offset, and round to the nearest step. With plain division,
        // timer jitter near a step boundary could assign two ticks to the same step.
        let now_ms = MonotonicTime::now().as_millis();
        let step =
            (now_ms - *state.phase_ms.get_or_insert(now_ms % STEP_MS) + STEP_MS / 2) / STEP_MS;

        let series_totals = Vec::from_iter(self.outcomes.take());
        // Round up, so that a step with any outcomes never has a duration of zero.
        let to_ms_rounded_up =
            |duration: Duration| time::millis(duration + Duration::from_nanos(999_999));
        self.durations.lock().record_step(
            step,
            series_totals
                .iter()
                .map(|(series, totals)| (series.clone(), to_ms_rounded_up(totals.total_duration))),
        );

        let mut samples = Vec::from_iter(
            series_totals
                .into_iter()
                .map(|(series, totals)| (series, totals.count)),
        );
        samples.extend(
            self.subsystems
                .iter()
                .flat_map(|subsystem| subsystem.monitored_counts()),
        );
        samples.push((
            Series::new(
                "connections",
                (SeriesKind::None, ""),
                SeriesResult::Open,
                Measure::Level,
            ),
            self.permits.active_connections() as u64,
        ));
        self.counts.lock().record_step(step, samples);
        self.cache.lock().handle_step();

        state.step_count += 1;
        if state.step_count.is_multiple_of(EXTREMES_PERIOD_STEPS) {
            self.outcomes.extremes.begin_period();
        }
        if state.step_count.is_multiple_of(SAVE_EVERY_STEPS) {
            self.counts.spawn_save();
            self.durations.spawn_save();
        }
        Wake::Tick(Duration::from_secs(STEP_S))
    }

    async fn finish(self: &Arc<Self>, state: &mut StepState) {
        // End the current step early at shutdown, so that its outcomes are saved too.
        self.work(state).await;
        tokio::join!(self.counts.save(), self.durations.save());
    }
}
