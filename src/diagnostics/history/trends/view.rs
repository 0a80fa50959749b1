//! Presents the whole cluster's outcome statistics for the API, the console and support bundles.
//!
//! - An outcome is the result of a request or of background work.
//! - A series counts the outcomes of one kind over time.
//! - A lasting change is a sustained shift in a series, such as a rise in failures.

use std::borrow::Borrow;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use ringfort_base::{schema, sort, time};
use ringfort_observe::outcomes::dependencies::{Dependencies, RecentError};
use ringfort_observe::outcomes::history::{Point, mean};
use ringfort_observe::outcomes::traffic::Traffic;
use ringfort_observe::outcomes::trends::ChangeKind;
use ringfort_observe::outcomes::{Measure, Series};
use ringfort_proto::resource::Resource;
use ringfort_runtime::cluster::queries::Unanswered;

/// The period that [`SeriesView::mean_ms`] covers.
const MEAN_DURATION_PERIOD_S: u64 = 300;
const DAY_S: u64 = 86_400;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Outcomes")]
pub struct OutcomesView {
    /// The lasting changes, ordered by impact, worst first.
    pub changes: Vec<LastingChange>,
    /// A note on what the analysis cannot determine, for example because the history is short. May
    /// be empty.
    pub caveat: String,
    pub series: Vec<SeriesView>,
    /// The errors of the app and of the external servers that it calls, in the last 15 minutes. The
    /// most frequent come first.
    #[serde(default)]
    pub errors: Vec<RecentError>,
    pub unanswered: Vec<Unanswered>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LastingChange {
    #[serde(flatten)]
    pub series: Series,
    /// How the series changed. `floods` means that most requests get this series' result, whether
    /// or not that is new.
    pub change: ChangeKind,
    pub text: String,
    /// The resources that the change concerns. The caller (such as the clients' access token) is
    /// listed last.
    #[serde(default)]
    pub resources: Vec<Resource>,
    #[schemars(transform = schema::time)]
    pub since: String,
    /// Other lasting changes that began at about the same time, for the same object or caller.
    pub beside: Vec<String>,
    /// The busiest other series of the same object in the last minute.
    #[serde(rename = "meanwhile")]
    pub other_series: Vec<String>,
    /// What to check first. May be empty.
    pub to_do: String,
    /// The possible causes: timeline entries that record a modification of an affected resource.
    pub linked: Vec<String>,
    /// Timeline entries from shortly before this change began. They have no known link to it.
    pub shortly_before: Vec<String>,
    #[serde(default)]
    pub impact: Impact,
    /// Why the change happened; empty if unknown. If a condition such as a hung worker blocks work,
    /// this describes it. Otherwise it explains the result code, and names the resources that were
    /// modified (see `linked`).
    #[serde(default)]
    pub trigger: String,
    /// The effects of the change on dependent components.
    #[serde(default)]
    pub effects: Vec<String>,
    /// The components that the change affects. If an export (a function of the app) fails, these
    /// include the queues, tasks and sinks that call it.
    #[serde(default)]
    pub affected: Vec<Resource>,
    /// The recent errors of the components in `affected`.
    #[serde(default)]
    pub errors: Vec<String>,
}

/// The worst effect of a lasting change.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Impact {
    /// Only a rate has changed. Nothing fails or is slow.
    #[default]
    Changed,
    /// A client's requests are refused through its own fault. They are only a small share of all
    /// requests.
    ClientRefused,
    /// Background work, such as jobs and tasks, is slow.
    WorkSlow,
    /// Background work fails.
    WorkFails,
    RequestsSlow,
    RequestsFail,
}

/// The mean values of one series over the last minute, hour and day. Counts are given per minute.
/// Time in which the cluster did not run is excluded.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "OutcomeSeries")]
pub struct SeriesView {
    #[serde(flatten)]
    pub series: Series,
    pub text: String,
    pub last_minute: f64,
    pub last_hour: f64,
    pub last_day: f64,
    /// The mean duration of one outcome in the last five minutes. Null if there was no outcome, or
    /// if the series records no durations.
    #[serde(default)]
    pub mean_ms: Option<f64>,
    /// When the series was last above zero.
    #[schemars(transform = schema::time)]
    pub last: String,
}

impl OutcomesView {
    /// Builds a view without lasting changes. The caller adds them.
    pub(super) fn new(
        series: Vec<SeriesView>,
        traffic: &Traffic,
        dependencies: &Dependencies,
        unanswered: Vec<Unanswered>,
    ) -> Self {
        let caveat = match traffic.counts.covered_s() {
            _ if !unanswered.is_empty() => "What the machines that do not answer have counted.",
            _ if series
                .iter()
                .any(|view| view.series == Series::overflow() && view.last_hour > 0.0) =>
            {
                "What happens in the series that find no room in the table."
            }
            ..DAY_S => "Whether it is so every day at this time. The counts cover less than a day.",
            covered_s if covered_s < 7 * DAY_S => {
                "Whether it is so every week. The counts cover less than a week."
            }
            _ => "",
        };

        let mut errors = dependencies.errors.clone();
        for error in &mut errors {
            let dependents = Vec::from_iter(
                error
                    .resources
                    .iter()
                    .flat_map(|resource| dependencies.dependents_of(resource))
                    .cloned(),
            );
            error.resources.extend(dependents);
        }
        sort::by_key(&mut errors, |error| std::cmp::Reverse(error.count));
        Self {
            changes: Vec::new(),
            caveat: caveat.to_owned(),
            series,
            errors,
            unanswered,
        }
    }
}

impl LastingChange {
    /// Returns the text of the change, followed by what triggered it.
    pub fn headline(&self) -> String {
        format!("{} {}", self.text, self.trigger)
            .trim_end()
            .to_owned()
    }
}

impl SeriesView {
    /// Formats the mean duration of one outcome, or `-` if there is none.
    pub fn mean_time(&self) -> String {
        self.mean_ms
            .map_or_else(|| "-".to_owned(), |ms| format!("{ms} ms"))
    }

    /// Formats a mean value of this series, such as `last_minute`, with its unit.
    pub fn describe(&self, mean: impl Borrow<f64>) -> String {
        let mean: f64 = *mean.borrow();
        let unit = if self.series.measure == Measure::Count {
            "/min"
        } else {
            ""
        };
        format!("{}{unit}", if mean < 10.0 { mean } else { mean.round() })
    }

    /// Builds the view of every series in the traffic.
    pub(super) fn from_traffic(
        Traffic {
            counts,
            durations,
            durations_covered_s,
        }: &Traffic,
        now_ms: u64,
    ) -> Vec<Self> {
        let mean_ms = |series| {
            counts.mean_duration_ms(
                durations,
                series,
                MEAN_DURATION_PERIOD_S.min(*durations_covered_s),
            )
        };
        counts
            .all_display_points()
            .map(|(series, points)| Self::from_points(series, &points, mean_ms(series), now_ms))
            .collect()
    }

    fn from_points(series: &Series, points: &[Point], mean_ms: Option<f64>, now_ms: u64) -> Self {
        let mean_over = |span_s| {
            (mean(points.iter().filter(|point| point.age_s < span_s)) * 100.0).round() / 100.0
        };
        let last_active_age_s = points
            .iter()
            .find(|point| point.value > 0.0)
            .or(points.last())
            .map_or(0, |point| point.age_s);
        Self {
            series: series.clone(),
            text: series.describe(),
            last_minute: mean_over(60),
            last_hour: mean_over(3600),
            last_day: mean_over(DAY_S),
            mean_ms: mean_ms.map(|ms| (ms * 10.0).round() / 10.0),
            last: time::rfc3339((now_ms / 1000).saturating_sub(last_active_age_s) * 1000),
        }
    }
}
