//! Keeps this machine's history of outcomes, and compares those of all machines when somebody asks. The history is saved in
//! `blackbox/outcomes`. An unreadable file only means that the comparison starts anew.

mod advice;
pub mod load;
pub mod view;

use std::fmt::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::blackbox;
use crate::timeline::Timeline;
use ringfort_base::{sort, tick, time};
use ringfort_observe::outcomes::history::{History, STEP_S};
use ringfort_observe::outcomes::{Measure, Series};
use ringfort_proto::diagnostics::diagnosis::Question;
use ringfort_runtime::Runtime;
use ringfort_runtime::admission::Permits;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::questions::Unanswered;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_runtime::outcomes::Outcomes;
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::subsystem::Subsystems;
use ringfort_runtime::worker;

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
    path: PathBuf,
    history: Mutex<History>,
    /// One comparison at a time, because each holds the histories of all machines.
    comparing: tokio::sync::Mutex<()>,
    /// When the last comparison began, and the sentences of its changes.
    headlines: Mutex<(Option<Instant>, Vec<String>)>,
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
            path: runtime.disk.dir().join(blackbox::DIR).join("outcomes"),
            history: Mutex::default(),
            comparing: tokio::sync::Mutex::default(),
            headlines: Mutex::default(),
        }
    }

    pub async fn run(self: Arc<Self>) {
        const STEP_MS: u64 = STEP_S * 1000;
        let path = self.path.clone();
        let saved = worker::block("reading the outcomes", move || Ok(std::fs::read(path).unwrap_or_default())).await;
        *self.history.lock() = History::decode(&saved.unwrap_or_default()).unwrap_or_default();
        let mut saving: Option<JoinHandle<()>> = None;
        let mut phase_ms = None;
        for turn in 1_u64.. {
            tokio::select! {
                () = tick::next(Duration::from_secs(STEP_S)) => {}
                () = self.stopping.begun() => break,
            }
            // Rounded from the first tick, so that a late one still gets its own step.
            let now_ms = time::steady_ms().0;
            let step = (now_ms - *phase_ms.get_or_insert(now_ms % STEP_MS) + STEP_MS / 2) / STEP_MS;
            let mut samples = Vec::from_iter(self.outcomes.take());
            samples.extend(self.subsystems.iter().flat_map(|subsystem| subsystem.levels()));
            samples.push((
                Series::new("connections", ("", ""), "open", Measure::Level),
                self.permits.connections_now() as u64,
            ));
            self.history.lock().add(step, samples);
            if turn.is_multiple_of(PERIOD) {
                self.outcomes.extremes.begin_period();
            }
            // A hung disk must not stop the counting.
            if turn.is_multiple_of(SAVED_EVERY) && saving.as_ref().is_none_or(JoinHandle::is_finished) {
                saving = Some(worker::spawn("saving the outcomes", self.clone().save()));
            }
        }
        self.save().await;
    }

    async fn save(self: Arc<Self>) {
        const DOING: &str = "saving the outcomes";
        if self.history.lock().latest().next().is_none() {
            return;
        }
        let write = move || {
            let bytes = self.history.lock().encode();
            let next = self.path.with_extension("next");
            let written = std::fs::write(&next, bytes).and_then(|()| std::fs::rename(next, &self.path));
            written.map_err(|source| NodeError::Io { doing: DOING, source })
        };
        if let Err(error) = worker::block(DOING, write).await {
            tracing::debug!(%error, "the history of outcomes is not saved");
        }
    }

    pub fn part(&self, number: u8) -> History {
        self.history.lock().part(number)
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
            ("ringfort_outcomes_total", "counter", "What clients got, by activity, object, token and result."),
            ("ringfort_level", "gauge", "Present devices, watchers, waiting jobs and changes, by object."),
        ];
        let history = self.history.lock();
        let mut text = String::new();
        for (name, of_type, help) in metrics {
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
