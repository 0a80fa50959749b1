//! Keeps this machine's history of outcomes, and compares those of all machines when somebody asks.

mod advice;
pub mod load;
pub mod view;

use std::fmt::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::history::{HistoryFile, Stored};
use crate::timeline::Timeline;
use ringfort_base::{sort, tick, time};
use ringfort_observe::outcomes::history::{History, PARTS, STEP_S};
use ringfort_observe::outcomes::{Measure, Series};
use ringfort_proto::diagnostics::diagnosis::Question;
use ringfort_runtime::Runtime;
use ringfort_runtime::admission::Permits;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::questions::Unanswered;
use ringfort_runtime::control::Control;
use ringfort_runtime::join::join_all;
use ringfort_runtime::outcomes::Outcomes;
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::subsystem::Subsystems;

/// Steps between two saves: five minutes, which a crash may lose.
const SAVED_EVERY: u64 = 30;

/// Steps in a period of the slowest requests and busiest keys: half an hour.
const PERIOD: u64 = 180;

/// A full history has some megabytes.
const ASK_WITHIN: Duration = Duration::from_secs(4);

pub struct Trends {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    permits: Arc<Permits>,
    outcomes: Arc<Outcomes>,
    stopping: Stopping,
    subsystems: Subsystems,
    timeline: Arc<Timeline>,
    history: Arc<HistoryFile<History>>,
    /// The milliseconds that the outcomes of each series took. Older releases could not read them within `history`.
    times: Arc<HistoryFile<History>>,
    /// One comparison at a time, because each holds the histories of all machines.
    comparing: tokio::sync::Mutex<()>,
    /// When the last comparison began, and the sentences of its changes.
    headlines: Mutex<(Option<Instant>, Vec<String>)>,
}

impl Stored for History {
    fn to_bytes(&self) -> Option<Vec<u8>> {
        self.latest().next().is_some().then(|| self.encode())
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Self::decode(bytes).ok()
    }
}

impl Trends {
    pub fn new(runtime: &Runtime, subsystems: Subsystems, timeline: Arc<Timeline>) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            permits: runtime.permits.clone(),
            outcomes: runtime.outcomes.clone(),
            stopping: runtime.stopping.clone(),
            subsystems,
            timeline,
            history: HistoryFile::open(runtime.disk.dir(), "outcomes"),
            times: HistoryFile::open(runtime.disk.dir(), "outcome-times"),
            comparing: tokio::sync::Mutex::default(),
            headlines: Mutex::default(),
        }
    }

    pub async fn run(self: Arc<Self>) {
        const STEP_MS: u64 = STEP_S * 1000;
        let mut phase_ms = None;
        for turn in 1_u64.. {
            tokio::select! {
                () = tick::next(Duration::from_secs(STEP_S)) => {}
                () = self.stopping.begun() => break,
            }

            // Rounded from the first tick, so that a late one still gets its own step.
            let now_ms = time::steady_ms().0;
            let step = (now_ms - *phase_ms.get_or_insert(now_ms % STEP_MS) + STEP_MS / 2) / STEP_MS;

            let sums = Vec::from_iter(self.outcomes.take());
            // Rounded up, so that a step with a count always has a time.
            let in_ms = |took: Duration| time::millis(took + Duration::from_nanos(999_999));
            self.times.lock().add(step, sums.iter().map(|(series, sum)| (series.clone(), in_ms(sum.took))));

            let mut samples = Vec::from_iter(sums.into_iter().map(|(series, sum)| (series, sum.count)));
            samples.extend(self.subsystems.iter().flat_map(|subsystem| subsystem.levels()));
            samples.push((
                Series::new("connections", ("", ""), "open", Measure::Level),
                self.permits.connections_now() as u64,
            ));
            self.history.lock().add(step, samples);

            if turn.is_multiple_of(PERIOD) {
                self.outcomes.extremes.begin_period();
            }
            if turn.is_multiple_of(SAVED_EVERY) {
                self.history.spawn_save();
                self.times.spawn_save();
            }
        }
        tokio::join!(self.history.save(), self.times.save());
    }

    /// The numbers from [`PARTS`] on are those of the times. An older release returns an empty part for them.
    pub fn part(&self, number: u8) -> History {
        match number.checked_sub(PARTS) {
            Some(number) => self.times.lock().part(number),
            None => self.history.lock().part(number),
        }
    }

    async fn gather(&self, parts: std::ops::Range<u8>) -> (Vec<History>, Vec<Unanswered>) {
        let ask =
            |number| self.cluster.ask_all(Question::Outcomes(number), ASK_WITHIN, async move { self.part(number) });
        let (histories, unanswered): (Vec<_>, Vec<_>) = join_all(parts.map(ask)).await.into_iter().unzip();
        let mut unanswered = unanswered.concat();
        sort::by(&mut unanswered, |one, other| one.machine.cmp(&other.machine));
        unanswered.dedup_by(|one, other| one.machine == other.machine);
        (histories.into_iter().flatten().collect(), unanswered)
    }

    /// For `/metrics`. It lags by up to ten seconds.
    pub fn prometheus(&self) -> String {
        let metrics = [
            (
                &self.history,
                "ringfort_outcomes_total",
                "counter",
                "What clients got, by activity, object, token and result.",
            ),
            (&self.times, "ringfort_outcome_milliseconds_total", "counter", "The time that those outcomes took."),
            (
                &self.history,
                "ringfort_level",
                "gauge",
                "Present devices, watchers, waiting jobs and changes, by object.",
            ),
        ];

        let mut text = String::new();
        for (history, name, of_type, help) in metrics {
            let history = history.lock();
            let _infallible = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {of_type}");
            for (it, value) in
                history.latest().filter(|(it, _)| (it.measure == Measure::Count) == (of_type == "counter"))
            {
                let detail = it.detail.replace(['(', ')', '`', '“', '”', '"', '\\', '\n'], "");
                let Series { activity, object, token, result, .. } = it;
                let labels = format!(
                    r#"activity="{activity}",object="{object}",token="{token}",result="{result}",detail="{detail}""#
                );
                let _infallible = writeln!(text, "{name}{{{labels}}} {value}");
            }
        }
        text
    }
}
