//! `/activity`: what happened, in one place with one search: changes, lines of the log, crash reports. Each has a page of its
//! own with more filters.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::alarms::{AlarmView, Names};
use crate::crashes::Group;
use crate::logs::Row;
use crate::page::{Answer, Page, Section, Visit};
use crate::{alarms, crashes, logs, page, show};
use ringfort_diagnostics::timeline::{EntryView, Filter};
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_node::Node;

/// The page.
pub const ACTIVITY: &str = "/activity";

/// How far back one can look, by name.
pub const BACK: [(&str, &str); 4] =
    [("1d", "Last day"), ("1h", "Last hour"), ("7d", "Last 7 days"), ("30d", "Last 30 days")];

/// Of each kind: the pages of each have all.
const ROWS_MAX: usize = 15;

/// What is looked for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Search {
    text: String,
    since: String,
    node: Option<u64>,
}

impl Search {
    /// As the address says.
    pub fn of(query: &Query) -> Result<Self, Problem> {
        let since = query.text("since")?.filter(|since| !since.is_empty()).unwrap_or("1d").to_owned();
        Filter::instant(&since).map_err(|why| Problem::bad_request("bad_parameter", format!("`since` is {why}")))?;
        let node = match query.text("node")? {
            None | Some("") => None,
            Some(_) => query.number("node")?,
        };
        Ok(Self { text: query.text("text")?.unwrap_or_default().trim().to_owned(), since, node })
    }

    /// As parameters of an address: the pages of each kind take the same.
    #[must_use]
    pub fn query(&self) -> String {
        let node = self.node.map(|node| node.to_string()).unwrap_or_default();
        format!("text={}&since={}&node={node}", show::escaped(&self.text), show::escaped(&self.since))
    }

    fn is_since(&self, value: &str) -> bool {
        self.since == value
    }

    fn is_of(&self, node: &u64) -> bool {
        self.node == Some(*node)
    }

    /// Parameters of a page as that page reads them: empty ones are left out.
    fn asks(&self, path: &str, level: &str) -> Result<Query, Problem> {
        let given = [("text", self.text.clone()), ("since", self.since.clone()), ("level", level.to_owned())];
        let node = self.node.map(|node| ("node", node.to_string()));
        let pairs = given.into_iter().chain(node).filter(|(_, value)| !value.is_empty());
        let pairs: Vec<String> = pairs.map(|(name, value)| format!("{name}={}", show::escaped(&value))).collect();
        let uri: Uri = format!("{path}?{}", pairs.join("&")).parse().unwrap_or_default();
        Query::parse(&uri, &["text", "since", "level", "node"])
    }
}

#[derive(Template)]
#[template(path = "activity.html")]
struct Activity {
    page: Page,
    view: View,
}

/// What changes while somebody watches.
#[derive(Template)]
#[template(path = "activity.html", block = "live")]
pub struct Live {
    view: View,
}

struct View {
    search: Search,
    names: Names,
    wrong: Vec<AlarmView>,
    /// Newest first.
    changes: Vec<EntryView>,
    lines: Vec<Row>,
    crashes: Vec<Group>,
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let search = Search::of(&Query::parse(&uri, &["text", "since", "node"])?)?;
    let live = format!("/live?view=activity&{}", search.query());
    let page = Page { live, ..Page::new(&node, &visit, Section::Diagnostics, "Activity") };
    page::render(&Activity { page, view: view(&node, search).await })
}

/// What a live view of it shows.
pub async fn live(node: &Node, search: Search) -> Live {
    Live { view: view(node, search).await }
}

async fn view(node: &Node, search: Search) -> View {
    let names = node.control.node_names();
    // Without a word to look for, only what somebody should know of the log.
    let level = if search.text.is_empty() { "warn" } else { "" };
    let (wrong, changes, lines, crashes) =
        tokio::join!(node.alarms.of_all(), changes(node, &search), lines(node, &search, level), found(node, &search));
    let wrong = if search.text.is_empty() { alarms::of_all(&wrong.alarms, &names) } else { Vec::new() };
    View { wrong, changes, lines, crashes, search, names }
}

async fn changes(node: &Node, search: &Search) -> Vec<EntryView> {
    let since_ms = Filter::instant(&search.since).unwrap_or_default();
    let filter = Filter { since_ms, node: search.node.map(ringfort_base::id::NodeId), ..Filter::default() };
    let wanted = search.text.to_lowercase();
    let mut entries = node.timeline.view(&filter).await.entries;
    entries.retain(|entry| entry.text.to_lowercase().contains(&wanted));
    if wanted.is_empty() {
        crate::inside::timeline::fold_alarms(&mut entries);
    }
    entries.reverse();
    entries.truncate(ROWS_MAX);
    entries
}

async fn lines(node: &Node, search: &Search, level: &str) -> Vec<Row> {
    let Ok(query) = search.asks(logs::LOGS, level) else { return Vec::new() };
    logs::newest_rows(node, &query, ROWS_MAX).await
}

async fn found(node: &Node, search: &Search) -> Vec<Group> {
    // Its days are whole ones: all that are kept are few.
    let named = Search { since: String::new(), ..search.clone() };
    let Ok(query) = named.asks(crashes::LIST, "") else { return Vec::new() };
    let mut groups = crashes::groups(node, &query).await;
    groups.truncate(ROWS_MAX / 3);
    groups
}
