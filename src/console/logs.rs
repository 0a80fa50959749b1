//! `/logs`: searches and downloads the merged log of all machines. The filters are query
//! parameters. The page with the newest lines updates live if JavaScript is enabled.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use askama::Template;
use axum::body::Body;
use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};

use crate::filter_form::FilterForm;
use crate::members;
use crate::page;
use crate::page::{HandlerResult, Page, Refused, RequestContext, Section};
use ringfort_base::id::NodeId;
use ringfort_base::limits::{CONSOLE_LOG_ROWS_MAX, LOG_PAGE_LINES_MAX};
use ringfort_base::time::WallTime;
use ringfort_diagnostics::log_search::{LineView, LogPage, LogQuery, SilentView};
use ringfort_http::logs;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_observe::logline::filter::SearchError;
use ringfort_observe::logline::text;
use ringfort_proto::diagnostics::search::Level;

mod histogram;
mod rows;

use histogram::Histogram;
use rows::{RepeatGroup, RepeatMode};

/// The number of lines to read for one page, from all machines together. It is small because a live
/// page repeats its search at every update. Each machine gets an equal share, but at least
/// `CONSOLE_LOG_ROWS_MAX` (a full table) and at most `LOG_PAGE_LINES_MAX`.
const LINES_READ_TARGET: usize = 3 * LOG_PAGE_LINES_MAX;

/// The maximum number of machine names shown in a row that combines repeated lines.
const MACHINES_SHOWN_MAX: usize = 3;

/// The maximum displayed size of a line's message. The same limit applies separately to the line's
/// `tracing` target and to its details. The download has the full text.
const TEXT_SHOWN_BYTES_MAX: usize = 400;

/// The `tracing` target of the log lines that mirror audit log entries.
const AUDIT_TARGET: &str = "ringfort::audit";

/// The path of the log page.
pub const LOGS_PATH: &str = "/logs";
/// The path that downloads the matching lines. The file name must end in `.ndjson`.
pub const DOWNLOAD_PATH: &str = "/logs/{file}";

/// The query parameters that filter the lines.
pub(super) const FILTER_PARAMETERS: [&str; 8] = [
    "node", "level", "target", "text", "regex", "since", "until", "repeats",
];

#[derive(Template)]
#[template(path = "logs.html")]
struct LogsPage {
    page: Page,
    view: LogsView,
}

#[derive(Default)]
struct LogsView {
    filters: FilterForm,
    node_names: BTreeMap<NodeId, String>,
    /// The rows of the table. Each is a line together with its repeats.
    groups: Vec<RepeatGroup>,
    histogram: Option<Histogram>,
    /// The URL of the page with lines older than the histogram's period, or empty if there are
    /// none.
    before_histogram_url: String,
    unresponsive_nodes: Vec<SilentView>,
    /// The URL of the page with lines older than the table's last row, or empty if there are none.
    earlier_url: String,
    /// Whether the page shows the newest lines, that is, its URL has no `before` cursor.
    is_newest: bool,
    /// The number of stored lines that could not be read.
    damaged_line_count: u64,
    /// A note that the logs of removed machines are missing.
    removed_machines_note: Option<String>,
}

/// A line as the page shows it.
pub(super) struct LogRow {
    /// When the line was logged, in RFC 3339 format.
    pub(super) at: String,
    pub(super) level: Level,
    /// The id of the machine that wrote the line.
    pub(super) node: u64,
    /// The name of the machine that wrote the line.
    pub(super) name: String,
    pub(super) target: String,
    pub(super) message: String,
    /// The line's details: its `tracing` spans and fields.
    pub(super) more: String,
}

/// The CSS class and icon name for a log level.
pub fn level_style(level: &Level) -> (&'static str, &'static str) {
    match level {
        Level::Error => ("bad", "bad"),
        Level::Warn => ("warn", "warn"),
        Level::Info => ("", "info"),
        Level::Debug | Level::Trace => ("muted", "list"),
    }
}

pub(super) fn to_row(line: LineView) -> LogRow {
    let LineView {
        at,
        name,
        mut record,
    } = line;

    // All audit lines have the same message, so replace it with the line's author and action.
    if record.target == AUDIT_TARGET
        && let (Some(author), Some(action)) = (record.fields.get("by"), record.fields.get("what"))
    {
        record.message = format!("{author}: {action}");
        record.fields.retain(|name, _| name == "from");
    }

    let shorten = |text: &str| {
        let mut shortened = text::escape_single_line(text);
        text::truncate(&mut shortened, TEXT_SHOWN_BYTES_MAX);
        shortened
    };
    let fields: Vec<String> = record
        .fields
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    let details = [record.spans.join(" › "), fields.join(" ")]
        .into_iter()
        .filter(|part| !part.is_empty());

    LogRow {
        at,
        level: record.level,
        node: record.node.0,
        name,
        target: shorten(&record.target),
        message: shorten(&record.message),
        more: shorten(&details.collect::<Vec<_>>().join(" · ")),
    }
}

/// Parses the filters, and searches the logs of all machines.
async fn load_view(node: &Node, query: &Query) -> Result<LogsView, Problem> {
    let filters = FilterForm::of(query, &FILTER_PARAMETERS)?;
    let repeat_mode = match filters.get("repeats").as_str() {
        "" => RepeatMode::Fold,
        "list" => RepeatMode::List,
        _ => return Err(Problem::bad_parameter("`repeats` is empty or list")),
    };
    let node_names = node.control.node_names();
    let is_newest = query.text("before")?.is_none_or(str::is_empty);
    let view = LogsView {
        filters,
        node_names,
        is_newest,
        ..LogsView::default()
    };

    let mut log_query = logs::parse_filter(node, query)?;
    let removed_machines_note = match log_query.node {
        Some(_) => None,
        None => members::removed_machines_note(node, "logs"),
    };
    let machine_count = if log_query.node.is_some() {
        1
    } else {
        view.node_names.len().max(1)
    };
    log_query.lines_max =
        (LINES_READ_TARGET / machine_count).clamp(CONSOLE_LOG_ROWS_MAX, LOG_PAGE_LINES_MAX);
    let mut log_page = search(node, &log_query).await?;

    rows::remove_duplicates(&mut log_page.lines);
    let histogram = covered_period(&log_query, &log_page)
        .map(|period| Histogram::new(&log_page.lines, period, &view.filters));
    let (groups, cursor) = rows::group_repeats(log_page.lines, repeat_mode, &view.node_names);

    let url_before = |cursor: String| {
        format!("{LOGS_PATH}?{}&before={cursor}", view.filters.query()).replace("?&", "?")
    };
    let before_histogram_url = log_page.next_cursor.map(url_before).unwrap_or_default();
    let earlier_url = cursor.map_or_else(
        || before_histogram_url.clone(),
        |cursor| url_before(cursor.to_string()),
    );
    Ok(LogsView {
        groups,
        histogram,
        before_histogram_url,
        earlier_url,
        unresponsive_nodes: log_page.unresponsive_nodes,
        damaged_line_count: log_page.damaged_lines,
        removed_machines_note,
        ..view
    })
}

async fn search(node: &Node, query: &LogQuery) -> Result<LogPage, Problem> {
    node.log_search.search_page(query).await.map_err(|error| {
        let field = match &error {
            SearchError::TooLong { what } => what,
            SearchError::InvalidRegex { .. } => "regex",
        };
        Problem::bad_parameter(text::escape_single_line(&error.to_string())).with_field(field)
    })
}

/// Returns the period that `page` covers completely, in Unix milliseconds. The page contains every
/// matching line of that period. Returns `None` if the page has no lines.
fn covered_period(log_query: &LogQuery, page: &LogPage) -> Option<RangeInclusive<u64>> {
    const MINUTE_MS: u64 = 60_000;

    // Start the period at the page's oldest line, even if the `since` filter is earlier. Lines
    // before that one may be missing, because the search hit its limit or the log was rotated.
    let first_ms = page.lines.first()?.record.stamp.ms();
    let last_ms = page.lines.last()?.record.stamp.ms();

    // Round the current time down to whole minutes. A live page is resent whenever its HTML
    // changes. With the exact time, the HTML would change at every update, even without new lines.
    let now_ms = WallTime::now().as_millis() / MINUTE_MS * MINUTE_MS;
    let upper_bounds_ms = [
        log_query.search.until_ms,
        log_query.before.map(|key| key.stamp.ms()),
    ];
    let end_ms = upper_bounds_ms.into_iter().flatten().fold(now_ms, u64::min);
    Some(first_ms..=end_ms.max(last_ms))
}

/// Returns the newest matching lines, newest first.
pub(super) async fn newest_rows(
    node: &Node,
    query: &Query,
    lines_max: usize,
) -> Result<Vec<LogRow>, Problem> {
    let log_query = LogQuery {
        lines_max,
        ..logs::parse_filter(node, query)?
    };
    let mut lines = search(node, &log_query).await?.lines;

    rows::remove_duplicates(&mut lines);
    Ok(lines.into_iter().rev().map(to_row).collect())
}

/// The names of the query parameters that the page accepts.
pub fn parameter_names() -> Vec<&'static str> {
    FILTER_PARAMETERS.into_iter().chain(["before"]).collect()
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let query = Query::parse(&uri, &parameter_names())?;
    let view = load_view(&node, &query).await?;

    let mut page = Page::live(&node, &context, Section::Diagnostics, "Logs");
    page.is_live &= view.is_newest;
    page::render(&LogsPage { page, view })
}

/// `GET /logs/{file}`: downloads the newest matching records, each with its full text, as one JSON
/// object per line.
pub async fn download(State(node): State<Node>, uri: Uri) -> HandlerResult {
    check_download_name(&uri)?;
    let query = Query::parse(&uri, &[&parameter_names()[..], &["limit"]].concat())?;

    let log_page = search(&node, &logs::parse_filter(&node, &query)?).await?;
    Ok(download_response(&log_page))
}

pub(super) fn check_download_name(uri: &Uri) -> Result<(), Refused> {
    if uri.path().ends_with(".ndjson") {
        return Ok(());
    }

    let detail = "lines come as a file whose name ends in .ndjson; nothing was changed";
    Err(Refused(Problem::new(
        StatusCode::NOT_FOUND,
        "not_found",
        detail,
    )))
}

pub(super) fn download_response(log_page: &LogPage) -> Response {
    let mut ndjson = Vec::new();
    for line in &log_page.lines {
        ndjson.extend_from_slice(&serde_json::to_vec(line).unwrap_or_default());
        ndjson.push(b'\n');
    }

    // If lines were left out, say so in the file name. A note inside the file would break NDJSON
    // parsers.
    let name_suffix = match log_page.next_cursor {
        Some(_) => format!("-only-newest-{}", log_page.lines.len()),
        None => String::new(),
    };
    let disposition = format!("attachment; filename=\"ringfort-log{name_suffix}.ndjson\"");
    let headers = [
        (header::CONTENT_TYPE, "application/x-ndjson"),
        (header::CONTENT_DISPOSITION, &disposition),
    ];
    (headers, Body::from(ndjson)).into_response()
}
