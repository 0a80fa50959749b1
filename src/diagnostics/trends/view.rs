//! The outcomes of the whole cluster and their lasting changes, as the API, the console and bundles show them.

use std::borrow::Borrow;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Trends, advice};
use crate::timeline::suspects::{Change, Suspects};
use crate::timeline::{EntryView, Filter};
use ringfort_base::time::{self, WallTime};
use ringfort_base::{schema, sort};
use ringfort_observe::outcomes::history::{History, Merged, PARTS, Point, STEP_S, mean};
use ringfort_observe::outcomes::trends::Trend;
use ringfort_observe::outcomes::{DELETES, EXPORT, Measure, OK, SERVER, Series, WAITING, trends};
use ringfort_proto::control::format::Level;
use ringfort_proto::diagnostics::alarm_code::Code;
use ringfort_proto::resource::Resource;
use ringfort_runtime::cluster::questions::Unanswered;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

/// The most lasting changes that are reported. [`OutcomesView::series`] still lists every series.
const FINDINGS_MAX: usize = 20;
/// The most related trends in [`LastingChange::beside`].
const BESIDE_MAX: usize = 8;
/// The most sentences in [`LastingChange::meanwhile`].
const MEANWHILE_MAX: usize = 3;

const HEADLINES_TTL: Duration = Duration::from_secs(30);
/// How long a page waits for fresh headlines before it shows the cached ones.
const HEADLINES_WAIT: Duration = Duration::from_millis(200);

/// The period of [`SeriesView::mean_ms`].
const MEAN_TIME_S: u64 = 300;
const DAY_S: u64 = 86_400;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Outcomes")]
pub struct OutcomesView {
    /// The lasting changes, the most informative first.
    pub changes: Vec<LastingChange>,
    /// What limits the comparison, such as a short history. Empty if nothing does.
    pub caveat: String,
    pub series: Vec<SeriesView>,
    pub unanswered: Vec<Unanswered>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LastingChange {
    #[serde(flatten)]
    pub series: Series,
    /// How the series changed. `floods` means that most requests get this result, whatever they got before.
    #[schemars(transform = schema::one_of(&["rose", "began", "fell", "stopped", "floods"]))]
    pub change: String,
    pub text: String,
    /// The resources that the change is about. The caller comes last.
    #[serde(default)]
    pub resources: Vec<Resource>,
    #[schemars(transform = schema::time)]
    pub since: String,
    /// What else changed at about that time for the same object or caller.
    pub beside: Vec<String>,
    /// The busiest other series of the same object in the last minute.
    pub meanwhile: Vec<String>,
    /// What to check first. May be empty.
    pub to_do: String,
    /// Timeline entries that changed one of the affected resources, and so may be the cause.
    pub linked: Vec<String>,
    /// Timeline entries from shortly before the change, with no known link to it.
    pub shortly_before: Vec<String>,
}

/// The recent means of one series, excluding time in which the cluster did not run. Counts are per minute.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "OutcomeSeries")]
pub struct SeriesView {
    #[serde(flatten)]
    pub series: Series,
    pub text: String,
    pub last_minute: f64,
    pub last_hour: f64,
    pub last_day: f64,
    /// The mean duration of one outcome in the last five minutes. Null if there was no outcome, or if the series
    /// records no durations.
    #[serde(default)]
    pub mean_ms: Option<f64>,
    /// When the series was last above zero.
    #[schemars(transform = schema::time)]
    pub last: String,
}

impl Trends {
    pub async fn view(&self) -> Result<OutcomesView, NodeError> {
        let _guard = self.comparing.lock().await;
        let ((histories, unanswered), times) = tokio::join!(self.gather(0..PARTS), self.gather_times());
        let now_ms = WallTime::now().as_millis();
        let compare = move || {
            let merged = Merged::of(&histories);
            // A machine that was just updated has counts from before it recorded durations.
            let timed_s =
                times.iter().map(|part| Merged::of(std::slice::from_ref(part)).known_s()).fold(MEAN_TIME_S, u64::min);
            let times = Merged::of(&times);
            let series: Vec<_> = merged
                .curves()
                .map(|(series, curve)| SeriesView::of(series, &curve, merged.mean_ms(&times, series, timed_s), now_ms))
                .collect();
            Ok((trends::find(&merged), series, merged.known_s()))
        };
        let (mut groups, series, known_s) = worker::block("comparing outcomes", compare).await?;

        let oldest_s = groups.iter().flatten().map(|trend| trend.age_s + trend.uncertainty_s).max();
        let mut changes: Vec<LastingChange> = Vec::new();
        if let Some(oldest_s) = oldest_s {
            let filter = Filter { since_ms: now_ms.saturating_sub((oldest_s + DAY_S) * 1000), ..Filter::default() };
            let entries = self.timeline.view(&filter).await.entries;
            groups
                .iter_mut()
                .for_each(|group| group.retain(|trend| !is_caused_by_lost_machine(trend, &entries, now_ms)));
            let entries = entries.into_iter().rev();
            let timeline_changes: Vec<_> = entries.filter_map(|it| Change::new(it.at, it.text, it.facts?)).collect();
            changes.extend(
                groups
                    .iter()
                    .take(FINDINGS_MAX)
                    .filter_map(|group| LastingChange::of(group, &series, &timeline_changes, now_ms)),
            );
        }

        // A timeline entry that explains one change is not listed again as a coincidence beside the other changes.
        let linked: Vec<String> = changes.iter().flat_map(|it| it.linked.clone()).collect();
        changes
            .iter_mut()
            .for_each(|it| it.shortly_before.retain(|near| !linked.iter().any(|line| line.ends_with(near))));

        let caveat = match known_s {
            _ if !unanswered.is_empty() => "What the machines that do not answer have counted.",
            _ if series.iter().any(|it| it.series == Series::overflow() && it.last_hour > 0.0) => {
                "What happens in the series that find no room in the table."
            }
            ..DAY_S => "Whether it is so every day at this time. The counts cover less than a day.",
            _ if known_s < 7 * DAY_S => "Whether it is so every week. The counts cover less than a week.",
            _ => "",
        };
        *self.headlines.lock() = (Some(time::mono()), changes.iter().map(|it| it.text.clone()).collect());
        Ok(OutcomesView { changes, caveat: caveat.to_owned(), series, unanswered })
    }

    /// Fetches the durations from all machines. Returns nothing while a machine runs an older release: it reports
    /// counts without durations, which would make every mean too low.
    async fn gather_times(&self) -> Vec<History> {
        let state = self.control.state();
        if self.cluster.serving().into_iter().all(|node| state.understands(node, Level::THREE)) {
            self.gather(PARTS..2 * PARTS).await.0
        } else {
            Vec::new()
        }
    }

    /// One sentence for each lasting change. The result is cached, because a live page must not wait for an
    /// unresponsive machine.
    pub async fn headlines(self: &Arc<Self>) -> Vec<String> {
        let is_due = {
            let (began, _) = &mut *self.headlines.lock();
            let is_due = began.is_none_or(|began| began.elapsed() > HEADLINES_TTL);
            *began = if is_due { Some(time::mono()) } else { *began };
            is_due
        };

        if is_due {
            let this = self.clone();
            let comparing = worker::spawn("comparing outcomes", async move { drop(this.view().await) });
            let _may_finish_later = tokio::time::timeout(HEADLINES_WAIT, comparing).await;
        }
        self.headlines.lock().1.clone()
    }

    /// The last `span_s` of a series for a chart, oldest first, with wall times. Machines that do not respond are left
    /// out, so the page with the chart must name them.
    pub async fn curve(&self, wanted: &Series, span_s: u64) -> Vec<(u64, f64)> {
        let (histories, _unanswered) = self.gather(wanted.part()..wanted.part() + 1).await;
        let now_ms = WallTime::now().as_millis();
        let curve = Merged::of(&histories).curve_of(wanted);
        let points = curve.iter().rev().filter(|it| it.age_s < span_s);
        points.map(|it| (now_ms.saturating_sub(it.age_s * 1000), it.value)).collect()
    }
}

/// Whether a rise coincides with the loss of a machine. That machine's clients move to the others while its history is
/// missing, which only looks like a rise.
fn is_caused_by_lost_machine(trend: &Trend, entries: &[EntryView], now_ms: u64) -> bool {
    let since_ms = now_ms.saturating_sub(trend.age_s * 1000);
    let losses = entries
        .iter()
        .filter(|it| matches!(it.kind.as_str(), "member_down" | "member_gone" | "member_leaving" | "member_drained"));
    let mut times = losses.filter_map(|it| time::parse_rfc3339(&it.at));
    trend.change == "rose"
        && trend.series.result != WAITING
        && times.any(|at_ms| at_ms.abs_diff(since_ms) <= (trend.uncertainty_s + 60) * 1000)
}

impl LastingChange {
    /// The path of the console page for the object that this change is about.
    #[must_use]
    pub fn path(&self) -> Option<String> {
        match (self.series.kind.as_str(), self.series.object.as_str()) {
            (_, "") => None,
            (EXPORT | SERVER, _) => Some("/application".to_owned()),
            ("document", "routes") => Some("/routes".to_owned()),
            ("sink", name) if name == ringfort_proto::log::sink::SITE => Some("/site".to_owned()),
            (kind @ ("document" | "sink" | "source" | "task"), name) => Some(format!("/{kind}s/{name}")),
            (_, name) => Some(format!("/data/{name}")),
        }
    }

    fn of(group: &[Trend], all: &[SeriesView], timeline_changes: &[Change], now_ms: u64) -> Option<Self> {
        let (first, others) = group.split_first()?;
        let since_ms = now_ms.saturating_sub(first.age_s * 1000);
        let began_ms = since_ms.saturating_sub(first.uncertainty_s * 1000)..=since_ms + first.uncertainty_s * 1000;
        let resources: Vec<_> = group.iter().flat_map(|trend| trend.resources.clone()).collect();
        let code = ["unauthorized", "forbidden"].contains(&first.series.result.as_str()).then_some(Code::AccessRefused);
        let Suspects { linked, shortly_before } = Suspects::of(timeline_changes, &resources, code, &began_ms);

        // The timeline does not record clients' writes, so search the series for deletes that ended when the change
        // began.
        let is_last_delete = |it: &&SeriesView| {
            let at_start = time::parse_rfc3339(&it.last)
                .is_some_and(|ms| ms.abs_diff(since_ms) <= (first.uncertainty_s + STEP_S) * 1000);
            at_start
                && (it.series.activity.as_str(), it.series.result.as_str(), &it.series.object)
                    == (DELETES, OK, &first.series.object)
        };
        let deletes =
            all.iter().filter(is_last_delete).filter(|it| group.iter().all(|trend| trend.series != it.series));
        let deletes = deletes.map(|it| format!("{} came just then, and none since.", it.text));

        let mut meanwhile: Vec<_> =
            all.iter().filter(|it| it.last_minute > 0.0 && !it.series.object.is_empty()).collect();
        meanwhile.retain(|it| {
            it.series.object == first.series.object && group.iter().all(|trend| trend.series != it.series)
        });
        sort::by(&mut meanwhile, |one, other| other.last_minute.total_cmp(&one.last_minute));

        Some(Self {
            meanwhile: meanwhile
                .iter()
                .take(MEANWHILE_MAX)
                .map(|it| format!("{}: {}", it.text, it.in_words(it.last_minute)))
                .collect(),
            to_do: if linked.is_empty() {
                advice::for_trend(first, all)
            } else {
                "Check whether that change was meant to have this effect."
            }
            .to_owned(),
            series: first.series.clone(),
            change: first.change.to_owned(),
            text: first.text.clone(),
            resources: first.resources.clone(),
            since: time::rfc3339(since_ms / 1000 * 1000),
            beside: others.iter().take(BESIDE_MAX).map(|trend| trend.text.clone()).chain(deletes).collect(),
            linked,
            shortly_before,
        })
    }
}

impl SeriesView {
    #[must_use]
    pub fn mean_time(&self) -> String {
        self.mean_ms.map_or_else(|| "-".to_owned(), |ms| format!("{ms} ms"))
    }

    /// Formats one of the series' means with its unit.
    #[must_use]
    pub fn in_words(&self, mean: impl Borrow<f64>) -> String {
        let mean: f64 = *mean.borrow();
        let unit = if self.series.measure == Measure::Count { "/min" } else { "" };
        format!("{}{unit}", if mean < 10.0 { mean } else { mean.round() })
    }

    fn of(series: &Series, curve: &[Point], mean_ms: Option<f64>, now_ms: u64) -> Self {
        let mean_over = |span_s| (mean(curve.iter().filter(|it| it.age_s < span_s)) * 100.0).round() / 100.0;
        let quiet_s = curve.iter().find(|it| it.value > 0.0).or(curve.last()).map_or(0, |it| it.age_s);
        Self {
            series: series.clone(),
            text: series.in_words(),
            last_minute: mean_over(60),
            last_hour: mean_over(3600),
            last_day: mean_over(DAY_S),
            mean_ms: mean_ms.map(|ms| (ms * 10.0).round() / 10.0),
            last: time::rfc3339((now_ms / 1000).saturating_sub(quiet_s) * 1000),
        }
    }
}
