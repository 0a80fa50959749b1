//! Draws the metrics of calls, such as client requests or the app's function calls. They appear as
//! charts of rate, failures and latency, and as table rows with a sparkline.

use std::fmt::Write as _;
use std::sync::Arc;

use askama::Template;
use askama::filters::HtmlSafe;

use crate::chart::{self, Chart, ChartData, EventMark, Line, SPAN_MS_MIN, Unit};
use crate::show;
use ringfort_base::time::WallTime;
use ringfort_diagnostics::history::series::Range;
use ringfort_diagnostics::history::trends::snapshot::Snapshot;
use ringfort_observe::outcomes::history::STEP_S;
use ringfort_observe::outcomes::traffic::{Period, format_duration};
use ringfort_observe::outcomes::{JOB_ATTEMPTS, NEW_JOBS, Series, SeriesKind, SeriesResult};

const CHART_POINTS: u64 = 90;
const SPARKLINE_POINTS: u64 = 30;
/// The period that the numbers in a table row cover. It is long enough to include calls that happen
/// only every few minutes.
pub const ROW_SPAN_S: u64 = 300;
/// The placeholder for a value that was not measured.
pub const NONE: &str = "–";
const COLOUR_CLASSES: [&str; 6] = ["c1", "c2", "c3", "c4", "c5", "c6"];

/// A predicate that selects the time series to include.
pub type SeriesFilter<'s> = &'s dyn Fn(&Series) -> bool;

/// Builds charts and table rows from one snapshot of the cluster's metrics.
pub struct ChartBuilder {
    snapshot: Option<Arc<Snapshot>>,
    span_s: u64,
    /// The events to mark on every chart.
    pub marks: Vec<EventMark>,
}

/// Charts side by side.
#[derive(Template, Default)]
#[template(path = "parts/charts.html")]
pub struct Charts {
    pub charts: Vec<Chart>,
    /// Whether the metrics could not be collected in time.
    pub is_missing: bool,
}

impl HtmlSafe for Charts {}

/// A small chart without axes, for a table cell or a dashboard tile. A second line shows failures.
#[derive(Template)]
#[template(path = "parts/spark.html")]
pub struct Sparkline {
    /// The points of the main line, in the syntax of an SVG polyline.
    value_points: String,
    /// The points of the line of failures, or empty if there were no failures.
    failure_points: String,
}

impl HtmlSafe for Sparkline {}

/// A table row with the recent calls of one resource.
pub struct TrafficRow {
    pub name: String,
    pub link: Option<String>,
    /// The totals over the last [`ROW_SPAN_S`] seconds.
    pub total: Period,
    pub spark: Sparkline,
}

/// A panel with a table of [`TrafficRow`]s.
#[derive(Template)]
#[template(path = "parts/traffic.html")]
pub struct TrafficTable {
    pub id: &'static str,
    pub title: &'static str,
    pub rows: Vec<TrafficRow>,
}

impl HtmlSafe for TrafficTable {}

/// Returns the URL of a resource's chart page. A resource is, for example, a bucket, one of the
/// app's functions or an external server.
pub fn url(kind: SeriesKind, resource_name: &str) -> String {
    format!(
        "/outcomes?kind={kind}&object={}",
        show::escaped(resource_name)
    )
}

impl ChartBuilder {
    pub fn new(snapshot: Option<Arc<Snapshot>>, range: Range) -> Self {
        Self {
            snapshot,
            span_s: range.span().as_secs(),
            marks: Vec::new(),
        }
    }

    /// Sums the selected series over the last `span_s` seconds.
    pub fn total(&self, filter: SeriesFilter<'_>, span_s: u64) -> Period {
        self.snapshot
            .as_ref()
            .map(|snapshot| snapshot.traffic.total(filter, span_s))
            .unwrap_or_default()
    }

    /// The machines that did not send their metrics.
    pub fn unanswered_machines(&self) -> Vec<&str> {
        self.snapshot
            .iter()
            .flat_map(|snapshot| &snapshot.view.unanswered)
            .map(|entry| entry.machine.as_str())
            .collect()
    }

    /// Returns the sum of the selected gauges' latest values, or `None` without a snapshot.
    pub fn latest_gauge(&self, filter: SeriesFilter<'_>) -> Option<f64> {
        Some(
            self.snapshot
                .as_ref()?
                .traffic
                .gauge_points(filter)
                .first()
                .map_or(0.0, |point| point.value),
        )
    }

    /// Draws three charts: call rate, failure rate and mean latency. Each entry of `lines` has a
    /// label and a filter, and becomes one line in each chart. Only the first six entries are used,
    /// and those without calls are omitted.
    pub fn charts(&self, title: &'static str, lines: &[(&str, SeriesFilter<'_>)]) -> Charts {
        self.charts_with_extra_failures(title, lines, None)
    }

    /// Like [`Self::charts`], with one more line in the chart of failures.
    pub fn charts_with_extra_failures(
        &self,
        title: &'static str,
        lines: &[(&str, SeriesFilter<'_>)],
        extra_failure_series: Option<(&str, SeriesFilter<'_>)>,
    ) -> Charts {
        let to_line_data = |((name, filter), class): ((&str, SeriesFilter<'_>), &'static str)| {
            (name.to_owned(), class, self.periods(filter, CHART_POINTS))
        };
        let line_data = Vec::from_iter(lines.iter().copied().zip(COLOUR_CLASSES).map(to_line_data));
        let extra_failure_line = extra_failure_series
            .zip(COLOUR_CLASSES.last().copied())
            .map(to_line_data);
        // Only the periods' ages are needed here, so the filter matches no series.
        let ages_s = Vec::from_iter(
            self.periods(&|_| false, CHART_POINTS)
                .iter()
                .map(|period| period.age_s),
        );

        let draw = |id_title_unit, extra_line: Option<_>, value_of: fn(&Period) -> Option<f64>| {
            let lines_with_calls = line_data
                .iter()
                .chain(extra_line)
                .filter(|(.., periods)| periods.iter().any(|period| period.calls > 0.0));
            let lines = lines_with_calls.map(|(name, class, periods)| Line {
                name: name.clone(),
                class,
                values: periods.iter().map(value_of).collect(),
            });
            self.draw(id_title_unit, &ages_s, lines.collect())
        };

        let charts = vec![
            draw(("chart-calls", title, Unit::PerSecond), None, |period| {
                Some(period.calls_per_s())
            }),
            draw(
                ("chart-failures", "Failures", Unit::PerSecond),
                extra_failure_line.as_ref(),
                |period| Some(period.failures_per_s()),
            ),
            draw(
                ("chart-mean", "Mean latency", Unit::Microseconds),
                None,
                |period| Some(period.mean_duration_ms()? * 1000.0),
            ),
        ];
        Charts {
            charts,
            is_missing: self.snapshot.is_none(),
        }
    }

    pub fn queue_charts(&self, queue_name: &str) -> Charts {
        let matches_activity =
            |series: &Series, activity| series.object == queue_name && series.activity == activity;
        let lines: [(_, SeriesFilter<'_>); 2] = [
            ("New", &|series| matches_activity(series, NEW_JOBS)),
            ("Tries", &|series| matches_activity(series, JOB_ATTEMPTS)),
        ];
        self.with_backlog(
            self.charts("Jobs", &lines),
            (SeriesKind::Queue, queue_name),
            "Waiting jobs",
        )
    }

    pub fn sink_charts(&self, sink_name: &str) -> Charts {
        let lines: [(_, SeriesFilter<'_>); 1] = [("Changes", &|series| {
            series.object == sink_name && series.activity == "deliveries"
        })];
        self.with_backlog(
            self.charts("Deliveries", &lines),
            (SeriesKind::Sink, sink_name),
            "Waiting changes",
        )
    }

    /// Replaces the latency chart with a backlog chart, because job queues and sinks (outgoing
    /// change feeds) record no latency.
    fn with_backlog(
        &self,
        mut charts: Charts,
        (kind, name): (SeriesKind, &str),
        title: &'static str,
    ) -> Charts {
        let backlog_line = |label: &str, class, result: SeriesResult| {
            let (ages_s, values) = self.gauge_history(&|series| {
                series.kind == kind && series.object == name && series.result == result
            });
            (
                ages_s,
                Line {
                    name: label.to_owned(),
                    class,
                    values: values.into_iter().map(Some).collect(),
                },
            )
        };
        let (ages_s, waiting_line) = backlog_line("Ready", "c1", SeriesResult::Waiting);
        let delayed_line = (kind == SeriesKind::Queue)
            .then(|| backlog_line("Delayed", "c2", SeriesResult::Delayed).1);

        charts.charts.pop();
        charts.charts.push(self.draw(
            ("chart-backlog", title, Unit::Count),
            &ages_s,
            [waiting_line].into_iter().chain(delayed_line).collect(),
        ));
        charts
    }

    pub fn traffic_row(
        &self,
        name: &str,
        link: Option<String>,
        filter: SeriesFilter<'_>,
    ) -> TrafficRow {
        TrafficRow {
            name: name.to_owned(),
            link,
            total: self.total(filter, ROW_SPAN_S),
            spark: self.rate_sparkline(filter),
        }
    }

    pub fn rate_sparkline(&self, filter: SeriesFilter<'_>) -> Sparkline {
        let periods = self.periods(filter, SPARKLINE_POINTS);
        let [calls, failures] = [Period::calls_per_s, Period::failures_per_s]
            .map(|rate| Vec::from_iter(periods.iter().map(rate)));
        Sparkline::new(&calls, &failures)
    }

    pub fn gauge_sparkline(&self, filter: SeriesFilter<'_>) -> Sparkline {
        let (_, values) = self.gauge_history(filter);
        let peaks = values
            .rchunks(values.len().div_ceil(30).max(1))
            .rev()
            .map(max_value);
        Sparkline::new(&Vec::from_iter(peaks), &[])
    }

    /// Divides the history within the chart's time span into about `period_count` periods, and sums
    /// the selected series in each. Returns the oldest period first. A short history gives fewer
    /// periods, because each is at least `STEP_S` long.
    fn periods(&self, filter: SeriesFilter<'_>, period_count: u64) -> Vec<Period> {
        let mut periods = self
            .snapshot
            .as_ref()
            .map(|snapshot| snapshot.traffic.periods(filter))
            .unwrap_or_default();
        periods.retain(|period| period.age_s < self.span_s);

        let period_length_s = periods
            .last()
            .map_or(0, Period::start_age_s)
            .div_ceil(period_count)
            .max(STEP_S);
        let period_groups = periods.chunk_by(|newer, older| {
            newer.age_s / period_length_s == older.age_s / period_length_s
        });
        period_groups
            .rev()
            .map(|group| group.iter().sum())
            .collect()
    }

    /// The ages and values of the selected gauges within the chart's time span, oldest first.
    fn gauge_history(&self, filter: SeriesFilter<'_>) -> (Vec<u64>, Vec<f64>) {
        let points = self
            .snapshot
            .as_ref()
            .map(|snapshot| snapshot.traffic.gauge_points(filter))
            .unwrap_or_default();
        points
            .iter()
            .rev()
            .filter(|point| point.age_s < self.span_s)
            .map(|point| (point.age_s, point.value))
            .unzip()
    }

    fn draw(
        &self,
        (id, title, unit): (&'static str, &'static str, Unit),
        ages_s: &[u64],
        lines: Vec<Line>,
    ) -> Chart {
        let end_ms = self.snapshot.as_ref().map_or_else(
            || WallTime::now().as_millis(),
            |snapshot| snapshot.taken_at_ms,
        );
        let sample_times_ms = ages_s
            .iter()
            .map(|age_s| end_ms.saturating_sub(age_s * 1000))
            .collect();
        let span_ms = ages_s
            .first()
            .map_or(0, |oldest_age_s| oldest_age_s * 1000)
            .max(SPAN_MS_MIN);
        chart::draw(&ChartData {
            id,
            title,
            unit,
            sample_times_ms,
            end_ms,
            span_ms,
            lines,
            marks: self.marks.clone(),
        })
    }
}

fn max_value(values: &[f64]) -> f64 {
    values.iter().copied().fold(0.0, f64::max)
}

impl Sparkline {
    fn new(values: &[f64], failures: &[f64]) -> Self {
        let top_value = max_value(values).max(f64::MIN_POSITIVE);
        let points = |values: &[f64]| {
            let mut text = String::new();
            for (index, value) in values.iter().enumerate() {
                let x = index * 99 / (values.len() - 1).max(1);
                let _infallible = write!(text, "{x},{:.0} ", 20.0 - 20.0 * value / top_value);
            }
            text
        };

        Self {
            value_points: points(values),
            failure_points: if max_value(failures) > 0.0 {
                points(failures)
            } else {
                String::new()
            },
        }
    }
}

impl TrafficRow {
    /// Formats the call rate per second, or per minute if it is below 0.5 per second.
    pub fn rate(&self) -> String {
        match self.total.calls_per_s() {
            rate if rate > 0.0 && rate < 0.5 => format!("{:.1}/min", rate * 60.0),
            rate => Unit::PerSecond.format_value(rate),
        }
    }

    pub fn mean_time(&self) -> String {
        self.total
            .mean_duration_ms()
            .map_or_else(|| NONE.to_owned(), format_duration)
    }
}
