//! `/timeline`: the active alarms, and the cluster's events with their causes, newest first. Every
//! machine shows the alarms and events of the whole cluster. The filters are in the URL.

use std::collections::BTreeMap;
use std::sync::Arc;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use ringfort_base::search::Phrase;
use ringfort_base::time;
use ringfort_http::query::bad_parameter;
use ringfort_proto::access::scope::Need;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::control::State as ControlState;

use crate::alarms::AlarmView;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::settings::restore_to_time;
use crate::show::Prose;
use crate::{alarms, page, show};
use ringfort_base::id::NodeId;
use ringfort_base::limits::TIMELINE_PAGE_DEFAULT;
use ringfort_diagnostics::timeline::{EntryView, Filter};
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_observe::event::Kind;

pub const TIMELINE_PATH: &str = "/timeline";

/// The maximum time between the timeline entries of an alarm and of the alarm that caused it.
/// Alarms that are further apart count as unrelated.
const CONSEQUENCE_WINDOW_MS: u64 = 60_000;
/// The selectable periods, as pairs of `since` parameter value and label.
pub const PERIODS: [(&str, &str); 5] = [
    ("1h", "1h"),
    ("6h", "6h"),
    ("1d", "24h"),
    ("7d", "7d"),
    ("", "All"),
];

/// The selectable event kinds, as pairs of `kind` parameter value and label.
pub const KINDS: [(&str, &str); 11] = [
    ("", "Everything"),
    ("alarm_raised", "Alarms raised"),
    ("member_down", "Machines down"),
    ("node_started", "Starts"),
    ("crash", "Crashes"),
    ("layout_committed", "Data moves"),
    ("ordered", "Orders"),
    ("member_drained", "Drains"),
    ("member_moved", "Addresses"),
    ("config_reloaded", "Configuration"),
    ("repaired", "Repairs"),
];

/// The filters as the user entered them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct TimelineFilterForm {
    since: String,
    until: String,
    node: Option<u64>,
    kind: String,
    /// The text that an entry must contain.
    text: String,
}

impl TimelineFilterForm {
    /// Parses and validates the filters in the URL's query.
    pub fn of(query: &Query) -> Result<Self, Problem> {
        let parameter = |name| query.text_or_empty(name).map(str::to_owned);
        let since = parameter("since")?;
        let kind = parameter("kind")?;
        let until = parameter("until")?;

        for (name, time) in [("since", &since), ("until", &until)]
            .into_iter()
            .filter(|(_, time)| !time.is_empty())
        {
            Filter::parse_period(time).map_err(|reason| bad_parameter(name, reason))?;
        }
        if !kind.is_empty() && Kind::from_name(&kind).is_none() {
            return Err(bad_parameter("kind", "unknown"));
        }

        let node = match query.text("node")? {
            None | Some("") => None,
            Some(_) => query.number("node")?,
        };
        Ok(Self {
            since,
            until,
            node,
            kind,
            text: parameter("text")?.trim().to_owned(),
        })
    }

    /// Returns the filters as a query string.
    pub fn query(&self) -> String {
        let Self {
            since,
            until,
            node,
            kind,
            text,
        } = self;
        let node = node.map(|node| node.to_string()).unwrap_or_default();
        let [since, until, text] = [since, until, text].map(|value| show::escaped(value));
        format!("since={since}&until={until}&node={node}&kind={kind}&text={text}")
    }

    /// The text that an entry must contain.
    pub fn text(&self) -> &str {
        &self.text
    }

    fn is_period_selected(&self, since: &&str) -> bool {
        self.since == *since && self.until.is_empty()
    }

    /// Returns the filters as a query string, but with a period from `since` until now.
    fn query_since(&self, since: &str) -> String {
        Self {
            since: since.to_owned(),
            until: String::new(),
            ..self.clone()
        }
        .query()
    }

    fn has_non_text_filters(&self) -> bool {
        self.node.is_some()
            || !self.kind.is_empty()
            || !PERIODS
                .iter()
                .any(|(since, _)| self.is_period_selected(since))
    }

    fn is_node_selected(&self, node: &NodeId) -> bool {
        self.node == Some(node.0)
    }

    fn is_kind_selected(&self, kind: &&str) -> bool {
        self.kind == *kind
    }

    fn to_filter(&self) -> Filter {
        let since_ms = Filter::parse_instant_ms(&self.since).unwrap_or_default();
        let kind = (!self.kind.is_empty()).then(|| self.kind.clone());
        let until_ms = Filter::parse_period(&self.until)
            .map_or(Filter::default().until_ms, |until| until.last_ms);
        let phrase = Phrase::new(first_entry_text(&self.text));
        Filter {
            since_ms,
            until_ms,
            node: self.node.map(NodeId),
            kind,
            phrase,
            limit: TIMELINE_PAGE_DEFAULT,
        }
    }
}

#[derive(Template)]
#[template(path = "diagnostics/timeline.html")]
struct TimelinePage {
    page: Page,
    view: TimelineView,
    /// The control state, if the user may restore backups.
    state_for_restores: Option<Arc<ControlState>>,
}

impl TimelinePage {
    fn restore_url(&self, entry: &EntryView) -> Option<String> {
        restore_to_time::url_before(entry, self.state_for_restores.as_ref()?)
    }
}

struct TimelineView {
    /// The active alarms of all machines.
    active_alarms: Vec<AlarmView>,
    form: TimelineFilterForm,
    /// The matching entries, newest first.
    entries: Vec<EntryView>,
    /// Whether more entries match than the page shows.
    has_more: bool,
    /// The name of each machine that did not respond, with the reason.
    unresponsive_machines: Vec<(String, String)>,
    /// The names of all machines, by id.
    machine_names: BTreeMap<NodeId, String>,
}

impl TimelineView {
    fn machine_name(&self, node: &NodeId) -> String {
        alarms::name_of(&self.machine_names, *node)
    }
}

/// Removes the entries of alarms that were caused by another alarm, so that a machine failure takes
/// only one row. An entry is removed only if the alarm and its cause were both raised, or both
/// cleared, at about the same time.
pub fn drop_consequent_alarms(entries: &mut Vec<EntryView>) {
    let parse_alarm = |entry: &EntryView| {
        Some((
            Code::from_name(entry.code.as_deref()?)?,
            entry.kind.clone(),
            time::parse_rfc3339(&entry.at)?,
        ))
    };

    let all_alarms: Vec<_> = entries.iter().filter_map(parse_alarm).collect();
    entries.retain(|entry| {
        parse_alarm(entry).is_none_or(|(code, kind, at_ms)| {
            !all_alarms.iter().any(|(cause_code, cause_kind, cause_ms)| {
                code.possible_causes().contains(cause_code)
                    && *cause_kind == kind
                    && cause_ms.abs_diff(at_ms) <= CONSEQUENCE_WINDOW_MS
            })
        })
    });
}

/// Returns the CSS class and the icon of an entry.
pub fn kind(entry: &EntryView) -> (&'static str, &'static str) {
    match Kind::from_name(&entry.kind) {
        Some(
            Kind::AlarmRaised | Kind::NonFatalFailure | Kind::MemberSuspect | Kind::HandoffPaused,
        ) => ("warn", "warn"),
        Some(Kind::MemberDown | Kind::Crash | Kind::RecoveryBegun) => ("bad", "bad"),
        Some(
            Kind::AlarmCleared
            | Kind::MemberUp
            | Kind::KeysRepaired
            | Kind::RecoveryEnded
            | Kind::LayoutSettled
            | Kind::HandoffResumed,
        ) => ("ok", "ok"),
        Some(
            Kind::NodeStarted
            | Kind::NodeStopped
            | Kind::MemberJoined
            | Kind::MemberAddressChanged
            | Kind::MemberStopping
            | Kind::MemberStopped
            | Kind::MemberLeaving
            | Kind::MemberRemoved
            | Kind::MemberDrained
            | Kind::MemberUndrained
            | Kind::PlanStaged
            | Kind::PlanCleared
            | Kind::LayoutCommitted
            | Kind::LayoutPhaseChanged
            | Kind::OperatorCommand
            | Kind::DataChanged
            | Kind::ConfigReloaded
            | Kind::LeaderChanged,
        )
        | None => ("", "clock"),
    }
}

/// Returns the label of an entry's kind.
pub fn kind_label(entry: &EntryView) -> String {
    let label = match Kind::from_name(&entry.kind) {
        Some(Kind::AlarmRaised) => "Alarm",
        Some(Kind::AlarmCleared) => "Alarm over",
        Some(Kind::NodeStarted) => "Started",
        Some(Kind::NodeStopped) => "Stopped",
        Some(Kind::MemberJoined) => "Joined",
        Some(Kind::MemberAddressChanged) => "New address",
        Some(Kind::MemberUp) => "Up",
        Some(Kind::MemberSuspect) => "No answer",
        Some(Kind::MemberDown) => "Down",
        Some(Kind::MemberStopping) => "Stopping",
        Some(Kind::MemberStopped) => "Stopped",
        Some(Kind::MemberLeaving) => "Leaving",
        Some(Kind::MemberRemoved) => "Removed",
        Some(Kind::MemberDrained) => "Drained",
        Some(Kind::MemberUndrained) => "Drain over",
        Some(Kind::PlanStaged) => "Plan waits",
        Some(Kind::PlanCleared) => "Plan dropped",
        Some(Kind::LayoutCommitted) => "Data moves",
        Some(Kind::LayoutPhaseChanged) => "Data moving",
        Some(Kind::LayoutSettled) => "Data in place",
        Some(Kind::Crash) => "Crash",
        Some(Kind::NonFatalFailure) => "Failure",
        Some(Kind::OperatorCommand) => "Change",
        Some(Kind::ConfigReloaded) => "Configuration",
        Some(Kind::HandoffPaused) => "Copying paused",
        Some(Kind::HandoffResumed) => "Copying resumed",
        Some(Kind::KeysRepaired) => "Repaired",
        Some(Kind::DataChanged) => "Data changed",
        Some(Kind::RecoveryBegun) => "Recovery",
        Some(Kind::RecoveryEnded) => "Recovered",
        Some(Kind::LeaderChanged) => "Coordinator",
        None => return entry.kind.replace('_', " "),
    };
    label.to_owned()
}

/// Formats an entry's text as a sentence.
pub fn entry_prose(text: &str) -> Prose {
    Prose::of(&show::sentence(text))
}

/// Cuts a search text that was copied from a table cell down to the cell's first entry.
///
/// A cell can hold two entries, as in "EVENT Because: CAUSE". Entries are searched one at a time,
/// so the whole cell would match neither.
fn first_entry_text(cell_text: &str) -> &str {
    let mut entry_texts = cell_text.split("Because:");
    entry_texts
        .find(|text| !text.trim().is_empty())
        .unwrap_or(cell_text)
}

/// Returns the HTML element id of an entry's row. Links use it as their URL fragment.
pub fn anchor(id: &str) -> String {
    format!("e{}", id.replace('.', "-"))
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let query = Query::parse(&uri, &["since", "until", "node", "kind", "text"])?;
    let form = TimelineFilterForm::of(&query)?;

    let mut page = Page::live(&node, &context, Section::Diagnostics, "Timeline");
    // A search may scan the whole stored timeline, which is too expensive for every live update.
    page.is_live &= !form.to_filter().is_search();
    page::render(&TimelinePage {
        page,
        view: load_view(&node, form).await,
        state_for_restores: context
            .caller
            .may(Need::Admin)
            .then(|| node.control.state()),
    })
}

async fn load_view(node: &Node, form: TimelineFilterForm) -> TimelineView {
    let machine_names = node.control.node_names();
    let mut timeline = node.timeline.view(&form.to_filter()).await;
    timeline.entries.reverse();

    let unresponsive_machines = timeline
        .unanswered
        .iter()
        .map(|(id, reason)| (alarms::name_of(&machine_names, *id), reason.clone()))
        .collect();

    let active_alarms = alarms::views_of_cluster(
        &node.alarms.collect_from_all_nodes().await.alarms,
        &machine_names,
    );
    if form.kind.is_empty() && form.text.is_empty() {
        drop_consequent_alarms(&mut timeline.entries);
    }
    TimelineView {
        active_alarms,
        form,
        entries: timeline.entries,
        has_more: timeline.more,
        unresponsive_machines,
        machine_names,
    }
}

#[cfg(test)]
mod tests {
    use super::first_entry_text;

    #[test]
    fn search_text_copied_from_a_cell_is_cut_to_its_first_entry() {
        assert_eq!(
            first_entry_text("n4 is up. Because: n4 started."),
            "n4 is up. "
        );
        assert_eq!(first_entry_text("Because: n4 started."), " n4 started.");
    }
}
