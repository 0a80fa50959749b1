//! `/activity`: one search over the timeline of cluster events, the log and the crash reports. Each
//! of the three also has its own page with more filters.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::alarms::{AlarmView, MachineNames};
use crate::crashes::CrashGroup;
use crate::logs::LogRow;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{alarms, crashes, logs, page, show};
use ringfort_base::id::NodeId;
use ringfort_base::search::Phrase;
use ringfort_diagnostics::timeline::{EntryView, Filter};
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::query::bad_parameter;
use ringfort_node::Node;

pub const ACTIVITY_PATH: &str = "/activity";

/// The periods that the search form offers, as pairs of `since` parameter value and label.
pub const PERIODS: [(&str, &str); 4] = [
    ("1d", "Last day"),
    ("1h", "Last hour"),
    ("7d", "Last 7 days"),
    ("30d", "Last 30 days"),
];

/// The maximum number of timeline entries shown, and the maximum number of log rows. The timeline
/// page and the log page list the rest.
const ROWS_MAX: usize = 15;
const CRASH_GROUPS_MAX: usize = 5;

/// The filters of the search form.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Search {
    text: String,
    since: String,
    node: Option<u64>,
}

impl Search {
    /// Parses the filters from the URL's query.
    pub fn from_query(query: &Query) -> Result<Self, Problem> {
        let since = query.non_empty_text("since")?.unwrap_or("1d").to_owned();
        Filter::parse_instant_ms(&since).map_err(|error| bad_parameter("since", error))?;
        let node = match query.text("node")? {
            None | Some("") => None,
            Some(_) => query.number("node")?,
        };

        Ok(Self {
            text: query.text_or_empty("text")?.trim().to_owned(),
            since,
            node,
        })
    }

    /// Returns the filters as a query string, which the timeline, log and crash pages also accept.
    pub fn query(&self) -> String {
        let node = self.node.map(|node| node.to_string()).unwrap_or_default();
        format!(
            "text={}&since={}&node={node}",
            show::escaped(&self.text),
            show::escaped(&self.since)
        )
    }

    fn is_selected_period(&self, value: &str) -> bool {
        self.since == value
    }

    fn is_selected_node(&self, node: &u64) -> bool {
        self.node == Some(*node)
    }

    /// Converts the filters to a parsed query for the page at `path`, omitting empty parameters.
    /// `log_level` is the log level to filter by, or empty.
    fn parsed_query_for(&self, path: &str, log_level: &str) -> Result<Query, Problem> {
        let filters = [
            ("text", self.text.clone()),
            ("since", self.since.clone()),
            ("level", log_level.to_owned()),
        ];
        let node = self.node.map(|node| ("node", node.to_string()));
        let pairs = filters
            .into_iter()
            .chain(node)
            .filter(|(_, value)| !value.is_empty());
        let pairs: Vec<String> = pairs
            .map(|(name, value)| format!("{name}={}", show::escaped(&value)))
            .collect();

        let uri: Uri = format!("{path}?{}", pairs.join("&"))
            .parse()
            .unwrap_or_default();
        Query::parse(&uri, &["text", "since", "level", "node"])
    }
}

#[derive(Template)]
#[template(path = "activity.html")]
struct ActivityPage {
    page: Page,
    view: ActivityView,
}

struct ActivityView {
    search: Search,
    machine_names: MachineNames,
    active_alarms: Vec<AlarmView>,
    /// The entries of the timeline, newest first.
    timeline_entries: Vec<EntryView>,
    log_rows: Vec<LogRow>,
    crash_groups: Vec<CrashGroup>,
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let search = Search::from_query(&Query::parse(&uri, &["text", "since", "node"])?)?;
    let page = Page::live(&node, &context, Section::Diagnostics, "Activity");
    // A text search may read the whole stored history, which is too costly to repeat for each live
    // update of the page.
    let page = Page {
        is_live: page.is_live && search.text.is_empty(),
        ..page
    };

    page::render(&ActivityPage {
        page,
        view: build_view(&node, search).await?,
    })
}

async fn build_view(node: &Node, search: Search) -> Result<ActivityView, Problem> {
    let machine_names = node.control.node_names();
    // Without a search text, show only the warnings and errors of the log.
    let log_level = if search.text.is_empty() { "warn" } else { "" };
    let (active_alarms, timeline_entries, log_result, crashes_result) = tokio::join!(
        node.alarms.collect_from_all_nodes(),
        timeline_entries(node, &search),
        log_rows(node, &search, log_level),
        crash_groups(node, &search)
    );

    let active_alarms = if search.text.is_empty() {
        alarms::views_of_cluster(&active_alarms.alarms, &machine_names)
    } else {
        Vec::new()
    };

    Ok(ActivityView {
        active_alarms,
        timeline_entries,
        log_rows: log_result?,
        crash_groups: crashes_result?,
        search,
        machine_names,
    })
}

async fn timeline_entries(node: &Node, search: &Search) -> Vec<EntryView> {
    let since_ms = Filter::parse_instant_ms(&search.since).unwrap_or_default();
    let filter = Filter {
        since_ms,
        node: search.node.map(NodeId),
        phrase: Phrase::new(&search.text),
        ..Filter::default()
    };

    let mut entries = node.timeline.view(&filter).await.entries;
    if search.text.is_empty() {
        crate::diagnostics::timeline::drop_consequent_alarms(&mut entries);
    }

    entries.reverse();
    entries.truncate(ROWS_MAX);
    entries
}

async fn log_rows(node: &Node, search: &Search, log_level: &str) -> Result<Vec<LogRow>, Problem> {
    logs::newest_rows(
        node,
        &search.parsed_query_for(logs::LOGS_PATH, log_level)?,
        ROWS_MAX,
    )
    .await
}

async fn crash_groups(node: &Node, search: &Search) -> Result<Vec<CrashGroup>, Problem> {
    // Ignore the period for crash reports. Their filter accepts only whole days, and few reports
    // are stored anyway.
    let all_time_search = Search {
        since: String::new(),
        ..search.clone()
    };

    let mut groups = crashes::matching_groups(
        node,
        &all_time_search.parsed_query_for(crashes::LIST_PATH, "")?,
    )
    .await?;
    groups.truncate(CRASH_GROUPS_MAX);
    Ok(groups)
}
