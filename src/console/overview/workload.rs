//! The overview page's statistics: client requests, calls of the deployed app, and the backlog of
//! job queues and sinks (outgoing change feeds). All statistics come from the time series in
//! `ringfort_observe::outcomes`.

use crate::chart::Unit;
use crate::curves::{
    ChartBuilder, Charts, NONE, SeriesFilter, Sparkline, TrafficRow, TrafficTable,
};
use ringfort_node::Node;
use ringfort_observe::outcomes::{
    APP_CALLS, DELETES, HTTP_HANDLER_EXPORT, METHOD_CALLS, OBJECT_CALLS, READS, Series, SeriesKind,
    SeriesResult, WRITES,
};

const MINUTE_S: u64 = 60;

pub struct Workload {
    pub charts: Charts,
    /// The comma-separated names of the machines that did not report their statistics.
    pub uncounted_machines: String,
    /// The app's requests and background runs in the last minute, labelled with the app's name and
    /// version. `None` if no app is deployed.
    pub app: Option<TrafficRow>,
    pub waiting_jobs: String,
    pub delayed_jobs: String,
    /// The formatted number of changes that sinks have yet to deliver.
    pub waiting_changes: String,
    /// The sparkline of all waiting jobs and changes.
    pub backlog: Sparkline,
    pub traffic_by_kind: TrafficTable,
}

/// Returns the kind of client request that a series counts, such as "Reads", or `None` if the
/// series does not count client requests. The chart has one line per kind.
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

/// Whether a series counts background runs of the app's code: for jobs, timers, tasks or sinks.
fn is_background_run(series: &Series) -> bool {
    series.kind == SeriesKind::Export
        && series.object != HTTP_HANDLER_EXPORT
        && series.activity != METHOD_CALLS
}

impl Workload {
    pub fn of(node: &Node, chart_builder: &ChartBuilder) -> Self {
        let request_filters = ["Reads", "Writes", "App", "Jobs", "Other"].map(|request_kind| {
            (request_kind, move |series: &Series| {
                kind_of_request(series) == Some(request_kind)
            })
        });
        let chart_lines = Vec::from_iter(request_filters.iter().map(
            |(request_kind, matches_series)| (*request_kind, matches_series as SeriesFilter<'_>),
        ));

        let mut traffic_rows =
            Vec::from_iter(chart_lines.iter().map(|(request_kind, matches_series)| {
                chart_builder.traffic_row(
                    &format!("Requests: {request_kind}"),
                    None,
                    matches_series,
                )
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
            traffic_rows.push(chart_builder.traffic_row(
                &format!("The app: {activity}"),
                None,
                &matches_series,
            ));
        }
        traffic_rows.retain(|row| row.total.calls > 0.0);

        // The app's total is its client requests plus its background runs. Runs of the HTTP handler
        // are not used for this, because a refused request never reaches the handler.
        let belongs_to_app =
            |series: &Series| kind_of_request(series) == Some("App") || is_background_run(series);
        let app = node
            .control
            .state()
            .sections
            .app
            .active_version()
            .map(|app| TrafficRow {
                total: chart_builder.total(&belongs_to_app, MINUTE_S),
                ..chart_builder.traffic_row(
                    &format!("{} {}", app.name, app.version),
                    None,
                    &belongs_to_app,
                )
            });

        let format_gauge = |kind: SeriesKind, result: SeriesResult| {
            let count = chart_builder
                .latest_gauge(&|series| series.kind == kind && series.result == result);
            count.map_or_else(|| NONE.to_owned(), |count| Unit::Count.format_value(count))
        };
        Self {
            charts: chart_builder.charts_with_extra_failures(
                "Requests",
                &chart_lines,
                Some(("Background", &is_background_run)),
            ),
            uncounted_machines: chart_builder.unanswered_machines().join(", "),
            app,
            waiting_jobs: format_gauge(SeriesKind::Queue, SeriesResult::Waiting),
            delayed_jobs: format_gauge(SeriesKind::Queue, SeriesResult::Delayed),
            waiting_changes: format_gauge(SeriesKind::Sink, SeriesResult::Waiting),
            backlog: chart_builder
                .gauge_sparkline(&|series| series.result == SeriesResult::Waiting),
            traffic_by_kind: TrafficTable {
                id: "operations",
                title: "Work by kind",
                rows: traffic_rows,
            },
        }
    }
}
