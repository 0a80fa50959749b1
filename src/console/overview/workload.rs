//! The overview page's statistics on requests, the deployed app, and the backlog of queues and
//! sinks. All come from the time series that count requests by their result.

use crate::chart::Unit;
use crate::curves::{
    ChartBuilder, Charts, NONE, SeriesFilter, Sparkline, TrafficRow, TrafficTable,
};
use ringfort_node::Node;
use ringfort_observe::outcomes::{
    APP_CALLS, DELETES, HTTP_HANDLER_EXPORT, METHOD_CALLS, OBJECT_CALLS, READS, Series, SeriesKind,
    WAITING, WRITES,
};

const MINUTE_S: u64 = 60;

pub struct Workload {
    pub charts: Charts,
    /// The names of the machines that did not report their counts, separated by commas.
    pub uncounted_machines: String,
    /// The app's requests and background runs in the last minute, labelled with the app's name and
    /// version.
    pub app: Option<TrafficRow>,
    pub waiting_jobs: String,
    pub delayed_jobs: String,
    /// The number of changes that sinks have yet to deliver.
    pub waiting_changes: String,
    /// The sparkline of all waiting jobs and changes.
    pub backlog: Sparkline,
    pub traffic_by_kind: TrafficTable,
}

/// Returns the name of the chart line that a series of requests belongs to, or `None` for any other
/// series.
fn kind_of_request(series: &Series) -> Option<&'static str> {
    series
        .is_client_request()
        .then(|| match series.activity.as_str() {
            APP_CALLS | OBJECT_CALLS => "App",
            _ if series.kind == SeriesKind::Queue => "Jobs",
            READS | "lists" | "queries" | "downloads" | "fetches" => "Reads",
            WRITES | DELETES | "uploads" => "Writes",
            _ => "Other",
        })
}

/// Whether a series counts the app's runs of jobs, timers, tasks or sinks.
fn is_background_run(series: &Series) -> bool {
    series.kind == SeriesKind::Export
        && series.object != HTTP_HANDLER_EXPORT
        && series.activity != METHOD_CALLS
}

impl Workload {
    pub fn of(node: &Node, time_series: &ChartBuilder) -> Self {
        let request_filters = ["Reads", "Writes", "App", "Jobs", "Other"].map(|name| {
            (name, move |series: &Series| {
                kind_of_request(series) == Some(name)
            })
        });
        let lines = Vec::from_iter(
            request_filters
                .iter()
                .map(|(name, matches_series)| (*name, matches_series as SeriesFilter<'_>)),
        );

        let mut rows = Vec::from_iter(lines.iter().map(|(name, matches_series)| {
            time_series.traffic_row(&format!("Requests: {name}"), None, matches_series)
        }));
        for activity in [
            METHOD_CALLS,
            "timers",
            "job runs",
            "task runs",
            "sink deliveries",
            "outgoing calls",
        ] {
            let matches_series =
                |series: &Series| series.kind.belongs_to_app() && series.activity == activity;
            rows.push(time_series.traffic_row(
                &format!("The app: {activity}"),
                None,
                &matches_series,
            ));
        }
        rows.retain(|row| row.total.calls > 0.0);

        // Count the requests to the app instead of the runs of its functions, because a refused
        // request never reaches a function.
        let belongs_to_app =
            |series: &Series| kind_of_request(series) == Some("App") || is_background_run(series);
        let app = node
            .control
            .state()
            .sections
            .app
            .active_version()
            .map(|app| TrafficRow {
                total: time_series.total(&belongs_to_app, MINUTE_S),
                ..time_series.traffic_row(
                    &format!("{} {}", app.name, app.version),
                    None,
                    &belongs_to_app,
                )
            });

        let format_gauge = |kind: SeriesKind, result: &str| {
            let count =
                time_series.latest_gauge(&|series| series.kind == kind && series.result == result);
            count.map_or_else(|| NONE.to_owned(), |count| Unit::Count.format_value(count))
        };
        Self {
            charts: time_series.charts_with_failures(
                "Requests",
                &lines,
                Some(("Background", &is_background_run)),
            ),
            uncounted_machines: time_series.unanswered_machines().join(", "),
            app,
            waiting_jobs: format_gauge(SeriesKind::Queue, WAITING),
            delayed_jobs: format_gauge(SeriesKind::Queue, "delayed"),
            waiting_changes: format_gauge(SeriesKind::Sink, WAITING),
            backlog: time_series.gauge_sparkline(&|series| series.result == WAITING),
            traffic_by_kind: TrafficTable {
                id: "operations",
                title: "Work by kind",
                rows,
            },
        }
    }
}
