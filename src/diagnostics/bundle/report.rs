//! Renders the HTML report of a diagnostics bundle. The report opens in any browser, and needs
//! neither a network nor Ringfort's software. Problems come first, grouped by cause. The only input
//! is the bundle's redacted JSON documents, so the report cannot reveal more than they do.

mod features;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use askama::Template;
use serde_json::Value;

use crate::bundle::documents::{
    Documents, document_items, format_mib, items_at, number_at, text_at,
};
use crate::bundle::findings::Findings;
use ringfort_base::time;
use ringfort_cluster::members::Liveness;
use ringfort_observe::outcomes::traffic::format_duration;

/// The size of a chart, in SVG units.
const CHART_WIDTH: f64 = 600.0;
const CHART_HEIGHT: f64 = 60.0;

/// Declares a table as `(HTML id, title, document name, pointer, columns)`. The JSON pointer
/// selects the document's array of rows. Columns have the form `Heading=/pointer`, and are
/// separated by `|`.
type TableSpec = (
    &'static str,
    &'static str,
    &'static str,
    &'static str,
    &'static str,
);

const DISK_CHECKS_TABLE: TableSpec = (
    "checks",
    "What its disk shows at a first look",
    "rescue",
    "/checks",
    "What=/name|Verdict=/verdict|Found=/detail",
);
const REFUSED_REQUESTS_TABLE: TableSpec = (
    "refused",
    "Refused requests",
    "refused",
    "/refused",
    "Code=/code|Token=/token|The token is=/token_state|Bucket=/bucket|Count=/count|First=/first|\
     Last=/last|Last from=/from|Keeps failing=/keeps_failing|Last request=/route|Reason=/reason",
);
const OUTAGES_TABLE: TableSpec = (
    "outages",
    "Outages of the last 30 days",
    "availability",
    "/outages",
    "Began=/at|Seconds=/seconds|Cause=/cause",
);
const MACHINES_TABLE: TableSpec = (
    "machines",
    "Machines",
    "members",
    "/members",
    "Machine=/name|State=/state|Since=/since|Serves=/serving|Why=/reason|Release=/release",
);
const TIMELINE_TABLE: TableSpec = (
    "timeline",
    "What changed in the last three days",
    "timeline",
    "/entries",
    "When=/at|What=/text|Because of=/cause_text|By=/by",
);
const REPLICA_COMPARISON_TABLE: TableSpec = (
    "views",
    "How alike the machines are",
    "copies",
    "/nodes",
    "Machine=/name|Verdict=/verdict|Differs in=/differs_in|Differing keys=/differing",
);

#[derive(Template)]
#[template(path = "bundle/report.html")]
struct Report<'d> {
    machine_name: &'d str,
    created_at: String,
    findings: Findings,
    availability: String,
    tables: Vec<Table>,
    charts: Vec<Chart>,
    crashes: Vec<CrashSection>,
    log_lines: Vec<LogLine>,
    missing_data: Vec<String>,
}

struct Table {
    id: &'static str,
    title: String,
    headings: Vec<&'static str>,
    rows: Vec<Vec<String>>,
}

impl Table {
    fn new(
        id: &'static str,
        title: &str,
        headings: &[&'static str],
        rows: Vec<Vec<String>>,
    ) -> Self {
        Self {
            id,
            title: title.to_owned(),
            headings: headings.to_vec(),
            rows,
        }
    }
}

struct Chart {
    title: String,
    /// The times of the first and the last point.
    time_range: (String, String),
    /// The line as an SVG path.
    path: String,
    /// The label at the top of the vertical axis.
    y_max_label: String,
}

struct CrashSection {
    title: String,
    lines: Vec<String>,
}

struct LogLine {
    level: String,
    text: String,
}

/// Renders the report as HTML. `missing_data` lists the data that could not be collected.
pub fn render(
    documents: &Documents,
    mut missing_data: Vec<String>,
    machine_name: &str,
    now_ms: u64,
) -> Result<String, askama::Error> {
    missing_data.extend(describe_missing_data(documents));
    let tables = all_tables(documents);
    let created_at = time::rfc3339(now_ms);
    let findings = Findings::of(documents);
    let charts = charts(documents);
    let crashes = crash_sections(documents);
    let log_lines = log_lines(documents);
    Report {
        machine_name,
        created_at,
        findings,
        availability: describe_availability(documents),
        tables,
        charts,
        crashes,
        log_lines,
        missing_data,
    }
    .render()
}

/// The non-empty tables of the report, in display order.
fn all_tables(documents: &Documents) -> Vec<Table> {
    let mut tables = vec![
        build_table(documents, DISK_CHECKS_TABLE),
        build_table(documents, REFUSED_REQUESTS_TABLE),
        build_table(documents, OUTAGES_TABLE),
        task_runs_table(documents),
    ];
    tables.extend(features::tables(documents));
    tables.extend([
        build_table(documents, MACHINES_TABLE),
        links_table(documents),
        build_table(documents, TIMELINE_TABLE),
        build_table(documents, REPLICA_COMPARISON_TABLE),
    ]);
    for machine in document_items(documents, "machines", "/machines") {
        tables.push(machine_table(machine));
    }

    // The timeline shows the newest entry first, because readers usually want the latest change.
    for table in &mut tables {
        if table.id == "timeline" {
            table.rows.reverse();
        }
    }
    tables.retain(|table| !table.rows.is_empty());
    tables
}

fn describe_availability(documents: &Documents) -> String {
    let Some(document) = documents.get("availability") else {
        return String::new();
    };

    let [percent, since, outage_count, downtime_s] =
        ["/percent", "/since", "/outage_count", "/down_s"]
            .map(|pointer| text_at(document, pointer));
    format!(
        "Availability since {since}: all data could be read and written {percent} % of the time. Outages: {outage_count}, {downtime_s} s in all."
    )
}

fn task_runs_table(documents: &Documents) -> Table {
    let headings = ["Task", "Due", "Outcome", "Why", "By", "Took, ms"];
    let pointers = ["/at", "/verdict", "/failure", "/by", "/took_ms"];
    let rows = run_rows(document_items(documents, "tasks", "/tasks"), &pointers);
    Table::new("tasks", "Latest runs of tasks", &headings, rows)
}

/// One row for each run of the given scheduled tasks or import sources. A row has the name of the
/// task or source, then the run's fields at `pointers`.
fn run_rows(tasks_or_sources: &[Value], pointers: &[&str]) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for task_or_source in tasks_or_sources {
        for run in items_at(task_or_source, "/runs") {
            rows.push([cells(task_or_source, &["/name"]), cells(run, pointers)].concat());
        }
    }
    rows
}

fn cells(row: &Value, pointers: &[&str]) -> Vec<String> {
    pointers
        .iter()
        .map(|pointer| text_at(row, pointer))
        .collect()
}

/// Describes the data that is missing because machines did not respond.
fn describe_missing_data(documents: &Documents) -> Vec<String> {
    let log_gaps = document_items(documents, "log", "/silent")
        .iter()
        .map(|machine| {
            let log_copy_end = Some(text_at(machine, "/box_until")).filter(|time| !time.is_empty());
            let log_status_text = log_copy_end.map_or_else(
                || "is missing".to_owned(),
                |log_copy_end| format!("ends at {log_copy_end}, as other machines keep it"),
            );
            format!(
                "the log of {} {log_status_text}: {}",
                text_at(machine, "/name"),
                text_at(machine, "/reason")
            )
        });

    let crash_gaps = document_items(documents, "crashes", "/unheard").iter();
    let crash_gaps = crash_gaps.map(|node| {
        format!(
            "crash reports that only machine {} keeps: {}",
            text_at(node, "/node"),
            text_at(node, "/reason")
        )
    });
    log_gaps.chain(crash_gaps).collect()
}

/// One row for each machine's view of each of its peers.
fn links_table(documents: &Documents) -> Table {
    let rows = document_items(documents, "machines", "/machines")
        .iter()
        .flat_map(|machine| {
            items_at(machine, "/peers").iter().map(move |peer| {
                let [
                    peer_name,
                    state,
                    round_trip_ms,
                    late_pings,
                    pings,
                    recent_disconnects,
                    connect_detail,
                ] = [
                    "/name",
                    "/state",
                    "/round_trip_ms",
                    "/pings_late",
                    "/pings",
                    "/breaks",
                    "/detail",
                ]
                .map(|pointer| text_at(peer, pointer));
                vec![
                    text_at(machine, "/name"),
                    peer_name,
                    state,
                    round_trip_ms,
                    format!("{late_pings} of {pings}"),
                    recent_disconnects,
                    connect_detail,
                ]
            })
        });
    let headings = [
        "From",
        "To",
        "State",
        "Round trip, ms",
        "Late pings",
        "Breaks in a minute",
        "Last try to connect",
    ];
    let title = "What each machine sees of the others";
    Table::new("links", title, &headings, rows.collect())
}

/// Builds the table that a [`TableSpec`] declares, with one row for each array item.
fn build_table(
    documents: &Documents,
    (id, title, document_name, pointer, columns): TableSpec,
) -> Table {
    let columns = columns
        .split('|')
        .filter_map(|column| column.split_once('='));
    let (headings, pointers): (Vec<_>, Vec<_>) = columns.unzip();

    let cell = |item: &Value, pointer: &str| match (document_name, pointer) {
        ("members", "/state") => Liveness::from_name(&text_at(item, pointer))
            .label()
            .to_owned(),
        ("outcomes", "/mean_ms") => item
            .pointer(pointer)
            .and_then(Value::as_f64)
            .map(format_duration)
            .unwrap_or_default(),
        ("requests", _) if pointer.ends_with("_us") => item
            .pointer(pointer)
            .and_then(Value::as_u64)
            .map(ringfort_base::units::latency)
            .unwrap_or_default(),
        _ => text_at(item, pointer),
    };

    let row = |item: &Value| pointers.iter().map(|pointer| cell(item, pointer)).collect();
    let rows = document_items(documents, document_name, pointer)
        .iter()
        .map(row)
        .collect();
    Table::new(id, title, &headings, rows)
}

/// A table of a machine's internal state. It includes only the configuration values that differ
/// from their defaults.
fn machine_table(machine: &Value) -> Table {
    let name = text_at(machine, "/name");
    let mut rows = Vec::new();
    for (label, pointer) in [
        ("Does not answer", "/why"),
        ("Last heard", "/heard"),
        ("Runs for, seconds", "/process/uptime_s"),
        ("Processor limit, %", "/process/cpu_limit_percent"),
        ("Open files", "/process/open_files"),
    ] {
        let value = text_at(machine, pointer);
        if !value.is_empty() {
            rows.push(vec![label.to_owned(), value, String::new()]);
        }
    }

    let sizes = [
        ("Memory", "/process/memory"),
        ("Memory limit", "/process/memory_limit"),
        ("Free disk", "/disk/free"),
        ("Disk", "/disk/total"),
    ];
    let sizes = sizes
        .into_iter()
        .map(|(label, pointer)| (label.to_owned(), format_mib(machine, pointer)));
    let disk_parts = items_at(machine, "/disk/parts").iter().map(|part| {
        (
            format!("On disk: {}", text_at(part, "/0")),
            format_mib(part, "/1"),
        )
    });
    rows.extend(
        sizes
            .chain(disk_parts)
            .filter_map(|(label, size)| Some(vec![label, size?, String::new()])),
    );

    let config = items_at(machine, "/config").iter();
    for entry in config.filter(|entry| text_at(entry, "/source") != "default") {
        rows.push(cells(entry, &["/key", "/value", "/source"]));
    }

    for line in items_at(machine, "/log") {
        rows.push(vec![
            "Last lines".to_owned(),
            format_line(line),
            String::new(),
        ]);
    }
    let headings = ["What", "Value", "From"];
    Table::new("", &format!("Inside {name}"), &headings, rows)
}

/// The charts, as `(label, pointer, down_machine_pointer, divisor)`:
/// - `pointer` is the JSON pointer to the value in a sample of a responding machine.
/// - `down_machine_pointer` points to the value in a sample of a machine that is down.
/// - `divisor` converts the value to the unit in the label.
///
/// An empty pointer means that this kind of sample lacks the value.
const CHART_SPECS: [(&str, &str, &str, f64); 5] = [
    ("requests a second", "/requests_per_s", "", 1.0),
    ("errors a second", "/failed_per_s", "/failed_per_s", 1.0),
    ("p99 latency, ms", "/p99_us", "/put_p99_us", 1000.0),
    (
        "free disk, MiB",
        "/disk_free",
        "/disk_free_bytes",
        1_048_576.0,
    ),
    ("memory, MiB", "", "/memory_bytes", 1_048_576.0),
];

fn charts(documents: &Documents) -> Vec<Chart> {
    let mut charts = Vec::new();
    for (label, pointer, down_machine_pointer, divisor) in CHART_SPECS {
        let responding_machines = document_items(documents, "figures", "/machines")
            .iter()
            .map(|machine| (machine, "/points", pointer));
        let down_machines = document_items(documents, "machines", "/machines")
            .iter()
            .map(|machine| (machine, "/figures", down_machine_pointer));

        for (machine, points_pointer, pointer) in responding_machines.chain(down_machines) {
            let points: Vec<ChartPoint> = items_at(machine, points_pointer)
                .iter()
                .filter_map(|point| ChartPoint::from_json(point, pointer))
                .collect();

            let value_max = points.iter().map(|point| point.value).fold(0.0, f64::max);
            if value_max > 0.0
                && let (Some(first), Some(last)) = (points.first(), points.last())
            {
                charts.push(Chart {
                    title: format!("{}: {label}", text_at(machine, "/name")),
                    time_range: (time::rfc3339(first.at_ms), time::rfc3339(last.at_ms)),
                    path: svg_path(&points, value_max),
                    y_max_label: format!("{:.1}", value_max / divisor),
                });
            }
        }
    }
    charts
}

/// One sample in a chart. It covers the `span_ms` milliseconds before `at_ms`.
struct ChartPoint {
    at_ms: u64,
    span_ms: u64,
    value: f64,
}

impl ChartPoint {
    fn from_json(point: &Value, pointer: &str) -> Option<Self> {
        // The samples of a machine that is down come from the copy of its logs on other machines.
        // They are ten seconds apart and have no field `seconds`.
        let span_ms = number_at(point, "/seconds")
            .unwrap_or(10)
            .max(1)
            .saturating_mul(1000);
        Some(Self {
            at_ms: time::parse_rfc3339(&text_at(point, "/at"))?,
            span_ms,
            value: point.pointer(pointer)?.as_f64()?,
        })
    }
}

/// An SVG path, with gaps where a machine reported nothing.
fn svg_path(points: &[ChartPoint], value_max: f64) -> String {
    let first_ms = points.first().map_or(0, |point| point.at_ms);
    let last_ms = points.last().map_or(0, |point| point.at_ms);
    let width_ms = last_ms.saturating_sub(first_ms).max(1) as f64;

    let mut path = String::new();
    let mut previous_ms = None;
    for point in points {
        let is_connected = previous_ms.is_some_and(|previous_ms| {
            point.at_ms.saturating_sub(previous_ms) <= 2 * point.span_ms
        });
        let x = CHART_WIDTH * point.at_ms.saturating_sub(first_ms) as f64 / width_ms;
        let command = if is_connected { 'L' } else { 'M' };
        let y = CHART_HEIGHT * (1.0 - point.value / value_max);
        // Writing to a String cannot fail. `h0` draws a line of length zero, which makes an
        // isolated point visible.
        let _infallible = write!(path, "{command}{x:.1} {y:.1}h0");
        previous_ms = Some(point.at_ms);
    }
    path
}

fn crash_sections(documents: &Documents) -> Vec<CrashSection> {
    let to_section = |report: &Value| CrashSection {
        title: format!(
            "{} on {}: {}",
            text_at(report, "/at"),
            text_at(report, "/name"),
            text_at(report, "/reason")
        ),
        lines: ["/backtrace", "/kernel", "/threads", "/events", "/log"]
            .into_iter()
            .flat_map(|pointer| items_at(report, pointer))
            .map(|line| text_at(line, ""))
            .collect(),
    };
    document_items(documents, "crashes", "/crashes")
        .iter()
        .map(to_section)
        .collect()
}

/// Formats a log record as one line of text.
fn format_line(line: &Value) -> String {
    let fields = line
        .get("fields")
        .and_then(Value::as_object)
        .into_iter()
        .flatten();
    let fields: String = fields
        .map(|(name, value)| format!(" {name}={}", text_at(value, "")))
        .collect();
    let [at, level, name, target, message] =
        ["/at", "/level", "/name", "/target", "/message"].map(|pointer| text_at(line, pointer));
    format!(
        "{at} {:5} {name} {target}: {message}{fields}",
        level.to_uppercase()
    )
}

fn log_lines(documents: &Documents) -> Vec<LogLine> {
    document_items(documents, "log", "/lines")
        .iter()
        .map(|line| LogLine {
            level: text_at(line, "/level"),
            text: format_line(line),
        })
        .collect()
}

/// The log of each machine as plain text, by the name of the machine.
pub fn plain_logs(documents: &Documents) -> BTreeMap<String, String> {
    let mut logs: BTreeMap<String, String> = BTreeMap::new();
    for line in document_items(documents, "log", "/lines") {
        // The name becomes a file name, in which a slash would start a directory.
        let log = logs
            .entry(text_at(line, "/name").replace(['/', '\\'], "-"))
            .or_default();
        log.push_str(&format_line(line));
        log.push('\n');
    }
    logs
}
