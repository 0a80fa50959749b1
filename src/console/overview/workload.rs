//! The overview's statistics on requests, the app and the backlog. All come from the time series of
//! request outcomes.

use crate::chart::Unit;
use crate::curves::{Charts, Curves, NONE, Select, Spark, TrafficRow, TrafficTable};
use ringfort_node::Node;
use ringfort_observe::outcomes::{
    APP_CALLS, DELETES, EXPORT, HANDLER, METHOD_CALLS, OBJECT_CALLS, READS, SERVER, Series,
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
    pub backlog: Spark,
    pub traffic_by_kind: TrafficTable,
}

/// Returns the name of the chart line that a series of requests belongs to, or `None` for any other
/// series.
fn kind_of_request(series: &Series) -> Option<&'static str> {
    series.is_request().then(|| match series.activity.as_str() {
        APP_CALLS | OBJECT_CALLS => "App",
        _ if series.kind == "queue" => "Jobs",
        READS | "lists" | "queries" | "downloads" | "fetches" => "Reads",
        WRITES | DELETES | "uploads" => "Writes",
        _ => "Other",
    })
}

/// Whether a series counts the app's runs of jobs, timers, tasks or sinks.
fn is_background_run(series: &Series) -> bool {
    series.kind == EXPORT && series.object != HANDLER && series.activity != METHOD_CALLS
}

impl Workload {
    pub fn of(node: &Node, curves: &Curves) -> Self {
        let request_filters = ["Reads", "Writes", "App", "Jobs", "Other"].map(|name| {
            (name, move |series: &Series| {
                kind_of_request(series) == Some(name)
            })
        });
        let lines = Vec::from_iter(
            request_filters
                .iter()
                .map(|(name, select)| (*name, select as Select<'_>)),
        );

        let mut rows = Vec::from_iter(
            lines
                .iter()
                .map(|(name, select)| curves.row(&format!("Requests: {name}"), None, select)),
        );
        for activity in [
            METHOD_CALLS,
            "timers",
            "job runs",
            "task runs",
            "sink deliveries",
            "outgoing calls",
        ] {
            let select = |series: &Series| {
                [EXPORT, SERVER].contains(&series.kind.as_str()) && series.activity == activity
            };
            rows.push(curves.row(&format!("The app: {activity}"), None, &select));
        }
        rows.retain(|row| row.total.calls > 0.0);

        // Count the app's calls on the caller's side, because a refused call never reaches an
        // exported function.
        let belongs_to_app =
            |series: &Series| kind_of_request(series) == Some("App") || is_background_run(series);
        let app = node
            .control
            .state()
            .sections
            .app
            .current()
            .map(|app| TrafficRow {
                total: curves.total(&belongs_to_app, MINUTE_S),
                ..curves.row(
                    &format!("{} {}", app.name, app.version),
                    None,
                    &belongs_to_app,
                )
            });

        let format_gauge = |kind: &str, result: &str| {
            let count = curves.level(&|series| series.kind == kind && series.result == result);
            count.map_or_else(|| NONE.to_owned(), |count| Unit::Count.format_value(count))
        };
        Self {
            charts: curves.charts_with_failures(
                "Requests",
                &lines,
                Some(("Background", &is_background_run)),
            ),
            uncounted_machines: curves.unanswered().join(", "),
            app,
            waiting_jobs: format_gauge("queue", WAITING),
            delayed_jobs: format_gauge("queue", "delayed"),
            waiting_changes: format_gauge("sink", WAITING),
            backlog: curves.level_spark(&|series| series.result == WAITING),
            traffic_by_kind: TrafficTable {
                id: "operations",
                title: "Work by kind",
                rows,
            },
        }
    }
}
