//! The outcomes of the whole cluster and their lasting changes, as the API, the console and bundles show them.

use std::borrow::Borrow;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Trends;
use crate::timeline::Filter;
use crate::timeline::suspects::{self, Suspects};
use ringfort_base::{schema, time};
use ringfort_proto::diagnostics::outcomes::history::{Merged, PARTS, Point, mean};
use ringfort_proto::diagnostics::outcomes::trends::{self, Trend};
use ringfort_proto::diagnostics::outcomes::{Measure, Series};
use ringfort_runtime::cluster::questions::Unanswered;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

/// Findings, and sentences beside each. The table has all series.
const FINDINGS_MAX: usize = 20;
const BESIDE_MAX: usize = 8;

const DAY_S: u64 = 86_400;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Outcomes")]
pub struct OutcomesView {
    /// The most telling first.
    pub changes: Vec<LastingChange>,
    /// What the comparison cannot know; empty if nothing.
    pub caveat: String,
    pub series: Vec<SeriesView>,
    pub unanswered: Vec<Unanswered>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LastingChange {
    #[serde(flatten)]
    pub series: Series,
    /// `floods` is a result that most requests get, whatever they got before.
    #[schemars(transform = schema::one_of(&["rose", "began", "fell", "stopped", "floods"]))]
    pub change: String,
    pub text: String,
    #[schemars(transform = schema::time)]
    pub since: String,
    /// What else changed at about that time for the same object or caller.
    pub beside: Vec<String>,
    /// Entries of the timeline that changed something which it names.
    pub linked: Vec<String>,
    /// Entries that are only near in time.
    pub shortly_before: Vec<String>,
}

/// Means over the time that the cluster has run. Counts are per minute.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "OutcomeSeries")]
pub struct SeriesView {
    #[serde(flatten)]
    pub series: Series,
    pub text: String,
    pub last_minute: f64,
    pub last_hour: f64,
    pub last_day: f64,
    /// When it last was above zero.
    #[schemars(transform = schema::time)]
    pub last: String,
}

impl Trends {
    pub async fn view(&self) -> Result<OutcomesView, NodeError> {
        let _alone = self.comparing.lock().await;
        let (histories, unanswered) = self.gather(0..PARTS).await;
        let now_ms = time::wall_ms();
        let compare = move || {
            let merged = Merged::of(&histories);
            let series = merged.curves().map(|(series, curve)| SeriesView::of(series, &curve, now_ms)).collect();
            Ok((trends::find(&merged), series, merged.known_s()))
        };
        let (groups, series, known_s) = worker::block("comparing outcomes", compare).await?;
        let oldest_s = groups.iter().flatten().map(|trend| trend.age_s + trend.blur_s).max();
        let mut changes = Vec::new();
        if let Some(oldest_s) = oldest_s {
            let filter = Filter { since_ms: now_ms.saturating_sub((oldest_s + DAY_S) * 1000), ..Filter::default() };
            let entries = self.timeline.view(&filter).await.entries.into_iter().rev();
            let told: Vec<_> = entries.filter(|it| suspects::is_change(&it.kind)).map(|it| (it.at, it.text)).collect();
            changes
                .extend(groups.iter().take(FINDINGS_MAX).filter_map(|group| LastingChange::of(group, &told, now_ms)));
        }
        let caveat = match known_s {
            _ if !unanswered.is_empty() => "What the machines that do not answer have counted.",
            ..DAY_S => "Whether it is so every day at this time. The counts cover less than a day.",
            _ if known_s < 7 * DAY_S => "Whether it is so every week. The counts cover less than a week.",
            _ => "",
        };
        Ok(OutcomesView { changes, caveat: caveat.to_owned(), series, unanswered })
    }

    /// The last `span_s` of a series for a chart, oldest first, with wall times. Its page must name the silent machines.
    pub async fn curve(&self, wanted: &Series, span_s: u64) -> Vec<(u64, f64)> {
        let (histories, _unanswered) = self.gather(wanted.part()..wanted.part() + 1).await;
        let now_ms = time::wall_ms();
        let curve = Merged::of(&histories).curve_of(wanted);
        let points = curve.iter().rev().filter(|it| it.age_s < span_s);
        points.map(|it| (now_ms.saturating_sub(it.age_s * 1000), it.value)).collect()
    }
}

impl LastingChange {
    fn of(group: &[Trend], told: &[(String, String)], now_ms: u64) -> Option<Self> {
        let (first, others) = group.split_first()?;
        let since_ms = now_ms.saturating_sub(first.age_s * 1000);
        let began_ms = since_ms.saturating_sub(first.blur_s * 1000)..=since_ms + first.blur_s * 1000;
        let texts: String = group.iter().map(|trend| format!("{} ", trend.text)).collect();
        let Suspects { linked, shortly_before } = Suspects::of(told, &texts, None, &began_ms);
        Some(Self {
            series: first.series.clone(),
            change: first.change.to_owned(),
            text: first.text.clone(),
            since: time::rfc3339(since_ms / 1000 * 1000),
            beside: others.iter().take(BESIDE_MAX).map(|trend| trend.text.clone()).collect(),
            linked,
            shortly_before,
        })
    }
}

impl SeriesView {
    /// One of its means, with the unit.
    #[must_use]
    pub fn in_words(&self, mean: impl Borrow<f64>) -> String {
        let mean: f64 = *mean.borrow();
        let unit = if self.series.measure == Measure::Count { "/min" } else { "" };
        format!("{}{unit}", if mean < 10.0 { mean } else { mean.round() })
    }

    fn of(series: &Series, curve: &[Point], now_ms: u64) -> Self {
        let over = |span_s| (mean(curve.iter().filter(|it| it.age_s < span_s)) * 100.0).round() / 100.0;
        let quiet_s = curve.iter().find(|it| it.value > 0.0).or(curve.last()).map_or(0, |it| it.age_s);
        Self {
            series: series.clone(),
            text: series.in_words(),
            last_minute: over(60),
            last_hour: over(3600),
            last_day: over(DAY_S),
            last: time::rfc3339((now_ms / 1000).saturating_sub(quiet_s) * 1000),
        }
    }
}
