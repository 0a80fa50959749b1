//! `/members`: a paged list of all machines with their state, connection and load, and the form
//! that invites new machines. The page updates live if JavaScript is enabled.

use std::time::Duration;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::form::Form;
use crate::page::{HandlerResult, Page, Refused, RequestContext, Section};
use crate::{form, page, show};
use ringfort_base::id::NodeId;
use ringfort_base::limits::MEMBERS_ROWS_MAX;
use ringfort_base::listen::WILDCARD_URL;
use ringfort_cluster::members::{
    DrainView, FiguresView, Liveness, MemberView, PeerLink, ServingState,
};
use ringfort_http::problem::Problem;
use ringfort_http::query;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::members::MemberState;

pub mod one;

/// The path of the list of machines.
pub const LIST_PATH: &str = "/members";
/// The path of the form action that creates invites and shows their join commands.
pub const INVITE_PATH: &str = "/members/invite";
/// The maximum number of invites per form submission. Each invite lets one machine join the
/// cluster. For more machines, a script can call `ringfort invite`.
const INVITES_MAX: usize = 5;
/// The invite lifetimes that the form offers, as (value, label) pairs. The first is the default.
pub const LIFETIMES: [(&str, &str); 3] = [("24h", "A day"), ("1h", "An hour"), ("7d", "A week")];

/// A disk is flagged when its free space falls below this percentage. The margin leaves time to
/// order a new disk.
const DISK_LOW_PERCENT: u64 = 10;

/// The CPU usage at which a machine is shown as busy, because requests begin to wait for a CPU.
pub const BUSY_PERCENT: u8 = 90;

/// Selects the machines that the list shows.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct MemberFilter {
    /// The lowercase text that a machine's name or zone must contain.
    search_text: String,
    /// Whether to list only machines that need attention.
    only_needing_attention: bool,
    /// The page begins after the machine with this id.
    after_id: u64,
}

impl MemberFilter {
    /// Parses the filter from a URL's query.
    pub fn of(query: &Query) -> Result<Self, Refused> {
        let only_needing_attention = match query.text("show")? {
            None | Some("all") => false,
            Some("trouble") => true,
            Some(_) => {
                return Err(Refused(Problem::bad_parameter(
                    "`show` is not one of: all, trouble",
                )));
            }
        };

        let search_text = query.text_or_empty("find")?.trim().to_lowercase();
        Ok(Self {
            search_text,
            only_needing_attention,
            after_id: query.number("after")?.unwrap_or(0),
        })
    }

    /// Formats the filter as the query string of the page that begins after the machine `after_id`.
    fn query_string(&self, after_id: u64) -> String {
        let show_parameter = if self.only_needing_attention {
            "trouble"
        } else {
            "all"
        };
        format!(
            "show={show_parameter}&find={}&after={after_id}",
            show::escaped(&self.search_text)
        )
    }

    /// Whether a machine passes the filter. Paging is ignored.
    fn matches(&self, row: &MemberRow) -> bool {
        let matches_text = row.name.to_lowercase().contains(&self.search_text)
            || row.zone.to_lowercase().contains(&self.search_text);
        matches_text && (!self.only_needing_attention || row.needs_attention)
    }
}

#[derive(Template)]
#[template(path = "members/list.html")]
struct MembersPage {
    page: Page,
    view: MembersView,
    filter: MemberFilter,
    may_invite: bool,
    join_commands: Option<JoinCommands>,
    /// The preselected number of invites: two for a single-machine cluster, so that it grows to
    /// three machines, and one for any other cluster.
    default_invite_count: usize,
    success_message: &'static str,
}

/// The shell commands that join new machines to the cluster, one per invite. They are shown only
/// once.
#[derive(Default)]
pub struct JoinCommands {
    commands: Vec<String>,
    /// The time at which the invites expire.
    expires: String,
    /// The addresses that the new machines must be able to reach.
    seeds: Vec<String>,
    /// A sentence that describes which devices can reach the new machines.
    devices: String,
}

struct MembersView {
    /// A summary of the state of all machines.
    summary: String,
    summary_css_class: &'static str,
    /// Further notes about the cluster as a whole.
    notes: Vec<String>,
    rows: Vec<MemberRow>,
    machine_count: usize,
    /// `None` if all rows fit on one page.
    page_links: Option<PageLinks>,
}

/// The links to the other pages of the list.
struct PageLinks {
    /// The range of rows on this page, as in `1 to 50 of 120`.
    range_text: String,
    first_url: Option<String>,
    previous_url: Option<String>,
    next_url: Option<String>,
}

/// A status indicator. It has an icon and a word, so that it never depends on colour alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StatusIndicator {
    pub tone: Tone,
    pub icon: &'static str,
    pub word: &'static str,
    age_meaning: AgeMeaning,
}

/// The colour of an indicator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tone {
    Neutral,
    Ok,
    Warn,
    Bad,
}

/// How an indicator presents a machine's age, that is, the time since the machine last went up or
/// down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AgeMeaning {
    /// The machine is up, so the age is its uptime.
    Uptime,
    /// The machine does not respond, so the age is its downtime.
    Downtime,
    /// The age is hidden, because it is unrelated to the status. Beside a status such as
    /// "draining", users would mistake the age for the duration of the drain.
    Unrelated,
}

impl StatusIndicator {
    pub fn new(tone: Tone, icon: &'static str, word: &'static str) -> Self {
        Self {
            tone,
            icon,
            word,
            age_meaning: AgeMeaning::Unrelated,
        }
    }

    fn with_age_meaning(self, age_meaning: AgeMeaning) -> Self {
        Self {
            age_meaning,
            ..self
        }
    }

    pub fn is_up(self) -> bool {
        self.age_meaning == AgeMeaning::Uptime
    }

    /// Whether the indicator shows a machine that is down, stopped or not responding.
    pub fn is_absent(self) -> bool {
        self.age_meaning == AgeMeaning::Downtime
    }

    pub fn needs_attention(self) -> bool {
        matches!(self.tone, Tone::Warn | Tone::Bad)
    }
}

impl Tone {
    /// Returns the CSS class.
    pub fn class(self) -> &'static str {
        match self {
            Self::Neutral => "",
            Self::Ok => "ok",
            Self::Warn => "warn",
            Self::Bad => "bad",
        }
    }
}

/// One machine in the list.
pub struct MemberRow {
    id: u64,
    name: String,
    /// Whether this is the local machine, which serves the page.
    is_local: bool,
    zone: String,
    /// The URL at which devices (clients) reach the machine.
    url: Option<String>,
    /// The first address that other machines try when they connect to the listed machine.
    address: Option<String>,
    state: StatusIndicator,
    /// The state of the connection from the local machine to the listed machine.
    link: StatusIndicator,
    /// Whether the machine accepts requests from devices.
    serving: StatusIndicator,
    needs_attention: bool,
    /// Whether the machine is serving, but listens on loopback addresses only.
    is_loopback_only: bool,
    /// Whether devices on other hosts can reach the machine.
    is_reachable: bool,
    /// A sentence that explains why the machine owns no partitions yet, if it is waiting for them.
    waiting_reason: Option<String>,
    /// Whether the machine is down or stopped. If so, its last status report is outdated.
    is_down: bool,
    /// Whether the machine was just admitted to the cluster, and has not sent a message yet.
    is_arriving: bool,
    /// Whether the machine is up, and is handing off its data before it leaves the cluster.
    is_leaving: bool,
    /// When the machine's liveness (such as up or down) last changed, in RFC 3339 format.
    since: String,
    explanation: String,
    drain: Option<DrainView>,
    release: String,
    /// The machine's load and disk usage.
    figures: Option<FiguresView>,
}

/// Returns the indicator for a machine's liveness and membership state, such as up or joining.
pub fn state_indicator(member: &MemberView) -> StatusIndicator {
    let down_indicator = |tone, icon, word| {
        StatusIndicator::new(tone, icon, word).with_age_meaning(AgeMeaning::Downtime)
    };
    match (&member.state, member.membership_state) {
        _ if member.is_arriving => StatusIndicator::new(Tone::Neutral, "clock", "joining"),
        (Liveness::Up, MemberState::Leaving) => {
            StatusIndicator::new(Tone::Warn, "clock", "leaving")
        }
        (Liveness::Up, MemberState::Joining) if member.awaits_third_node => {
            StatusIndicator::new(Tone::Neutral, "clock", "waiting")
        }
        (Liveness::Up, MemberState::Joining) => {
            StatusIndicator::new(Tone::Neutral, "clock", "joining")
        }
        (Liveness::Up, _) => {
            StatusIndicator::new(Tone::Ok, "ok", "up").with_age_meaning(AgeMeaning::Uptime)
        }
        (Liveness::Suspect, _) => down_indicator(Tone::Warn, "warn", "not answering"),
        (Liveness::Stopping, _) => down_indicator(Tone::Warn, "clock", "stopped"),
        (Liveness::Gone, _) => down_indicator(Tone::Bad, "bad", "stopped"),
        _ => down_indicator(Tone::Bad, "bad", "down"),
    }
}

/// Returns the label for a past liveness state in a machine's history. The wording matches
/// [`state_indicator`].
pub fn past_state(state: &Liveness) -> &str {
    if *state == Liveness::Suspect {
        "not answering"
    } else {
        state.label()
    }
}

/// Returns the indicator for this node's connection to a machine.
pub fn link_indicator(member: &MemberView) -> StatusIndicator {
    match member.link {
        PeerLink::Good => StatusIndicator::new(Tone::Ok, "ok", "connected"),
        PeerLink::Broken if !member.is_arriving => {
            StatusIndicator::new(Tone::Bad, "bad", "not connected")
        }
        PeerLink::Broken | PeerLink::Unknown | PeerLink::Newer(_) => {
            StatusIndicator::new(Tone::Neutral, "clock", "connecting")
        }
    }
}

/// Returns the indicator for whether a machine serves devices.
pub fn serving_indicator(member: &MemberView) -> StatusIndicator {
    match member.serving {
        _ if member.is_arriving => StatusIndicator::new(Tone::Neutral, "clock", "starting"),
        // The last report of a machine that is down no longer applies.
        _ if !is_running(member) => StatusIndicator::new(Tone::Bad, "bad", "not serving"),
        ServingState::Yes if member.loopback_only => {
            StatusIndicator::new(Tone::Neutral, "lock", "local access only")
        }
        ServingState::Yes => StatusIndicator::new(Tone::Ok, "ok", "serving"),
        ServingState::Draining => StatusIndicator::new(Tone::Warn, "pause", "draining"),
        ServingState::Recovering => StatusIndicator::new(Tone::Warn, "clock", "recovering"),
        ServingState::No | ServingState::Newer(_) => {
            StatusIndicator::new(Tone::Bad, "bad", "not serving")
        }
    }
}

/// Explains a machine's state in one sentence.
pub fn explanation(member: &MemberView) -> String {
    if member.membership_state == MemberState::Leaving && member.state == Liveness::Up {
        return "It leaves once the other machines have its data.".to_owned();
    }
    format!(
        "It {}.",
        member.reason.strip_prefix("it ").unwrap_or(&member.reason)
    )
}

/// Returns the reason and end time of the machine's drain, if the machine is drained and running. A
/// drained machine tells devices to use other machines.
pub fn active_drain(member: &MemberView) -> Option<DrainView> {
    if is_running(member) {
        member.drain.clone()
    } else {
        None
    }
}

pub fn is_running(member: &MemberView) -> bool {
    member.state.is_running()
}

/// Whether a disk has less than `DISK_LOW_PERCENT` of its space free.
pub fn is_low(figures: &FiguresView) -> bool {
    figures.disk_total > 0
        && figures.disk_free.saturating_mul(100) / figures.disk_total < DISK_LOW_PERCENT
}

/// Returns the used part of a disk in percent.
pub fn used_percent(figures: &FiguresView) -> u64 {
    let used_bytes = figures.disk_total.saturating_sub(figures.disk_free);
    used_bytes
        .saturating_mul(100)
        .checked_div(figures.disk_total)
        .unwrap_or(0)
}

fn member_row(local_id: NodeId, member: MemberView) -> MemberRow {
    let state = state_indicator(&member);
    let link = link_indicator(&member);
    let serving = serving_indicator(&member);
    let explanation = explanation(&member);
    let drain = active_drain(&member);

    let is_down = !is_running(&member) && !member.is_arriving;
    let figures = if is_down { None } else { member.figures };
    let is_disk_low = figures.as_ref().is_some_and(is_low);

    MemberRow {
        id: member.id.0,
        is_local: member.id == local_id,
        is_arriving: member.is_arriving,
        is_leaving: !is_down && member.membership_state == MemberState::Leaving,
        zone: member.zone,
        needs_attention: is_disk_low
            || [state, link, serving]
                .into_iter()
                .any(StatusIndicator::needs_attention),
        is_loopback_only: member.serving == ServingState::Yes && member.loopback_only,
        is_reachable: member.url.is_some() && !member.loopback_only,
        waiting_reason: member
            .awaits_third_node
            .then(|| format!("{} {}.", member.name, member.reason)),
        url: member.url,
        address: member.addresses.into_iter().next(),
        name: member.name,
        state,
        link,
        serving,
        is_down,
        since: member.since,
        explanation,
        drain,
        release: member.release,
        figures,
    }
}

fn members_view(node: &Node, filter: &MemberFilter) -> MembersView {
    let local_id = node.cluster.identity.node;
    let members = node.membership.list();
    let rows = members
        .into_iter()
        .map(|member| member_row(local_id, member))
        .collect();
    view_from_rows(rows, filter)
}

/// Builds the view of the page that `filter` selects. `all_rows` must be sorted by id.
fn view_from_rows(mut all_rows: Vec<MemberRow>, filter: &MemberFilter) -> MembersView {
    // Warn about a loopback-only machine only if some other machine accepts remote connections. If
    // no machine does, that is probably intended: the machines share a host or run behind proxies.
    if all_rows.iter().any(|row| row.is_reachable) {
        for row in all_rows.iter_mut().filter(|row| row.is_loopback_only) {
            row.needs_attention = true;
            row.serving.tone = Tone::Warn;
        }
    }

    let notes = notes(&all_rows);
    let machine_count = all_rows.len();
    let (summary_css_class, summary) = summarize(&all_rows);

    let mut rows: Vec<MemberRow> = all_rows
        .into_iter()
        .filter(|row| filter.matches(row))
        .collect();
    let first_index = rows.partition_point(|row| row.id <= filter.after_id);
    let page_links = page_links(&rows, first_index, filter);
    rows.truncate(first_index + MEMBERS_ROWS_MAX);
    rows.drain(..first_index);

    MembersView {
        summary,
        summary_css_class,
        notes,
        rows,
        machine_count,
        page_links,
    }
}

/// Summarizes the state of all machines in one sentence. Returns the sentence's CSS class and text.
fn summarize(all_rows: &[MemberRow]) -> (&'static str, String) {
    let attention_count = all_rows.iter().filter(|row| row.needs_attention).count();
    let has_low_disk =
        |row: &&MemberRow| row.needs_attention && row.figures.as_ref().is_some_and(is_low);
    let machine_count = all_rows.len();
    let low_disk_count = all_rows.iter().filter(has_low_disk).count();

    match (machine_count, attention_count) {
        (_, 1) if low_disk_count == 1 => {
            let name = all_rows
                .iter()
                .find(has_low_disk)
                .map_or("", |row| row.name.as_str());
            ("warn", format!("The disk of {name} is nearly full."))
        }
        (_, attention_count @ 2..) if low_disk_count == attention_count => (
            "warn",
            format!("The disks of {attention_count} machines are nearly full."),
        ),
        (1, 0) => ("ok", "This is the only machine, and it is up.".to_owned()),
        (_, 0) if let Some(row) = all_rows.iter().find(|row| row.is_arriving) => {
            ("ok", format!("{} is joining.", row.name))
        }
        (_, 0) => ("ok", format!("All {machine_count} machines are up.")),
        (_, 1) if let Some(row) = all_rows.iter().find(|row| row.needs_attention) => {
            let state_phrase = if row.is_down {
                "is down"
            } else if row.is_leaving {
                "is leaving"
            } else {
                "needs attention"
            };
            ("warn", format!("{} {state_phrase}.", row.name))
        }
        (_, attention_count) => (
            "warn",
            format!("{attention_count} of {machine_count} machines need attention."),
        ),
    }
}

/// Builds the notes about machines that are waiting for partitions or are loopback-only.
fn notes(all_rows: &[MemberRow]) -> Vec<String> {
    let mut notes: Vec<String> = all_rows
        .iter()
        .filter_map(|row| row.waiting_reason.clone())
        .collect();

    let loopback_names: Vec<&str> = all_rows
        .iter()
        .filter(|row| row.is_loopback_only)
        .map(|row| row.name.as_str())
        .collect();
    let machines_phrase = match *loopback_names.as_slice() {
        [] => None,
        [first_name] => Some(format!("{first_name}, which listens")),
        _ if loopback_names.len() == all_rows.len() => {
            Some("these machines, which listen".to_owned())
        }
        [first_name, second_name] => Some(format!("{first_name} and {second_name}, which listen")),
        _ => Some(format!(
            "{} of these machines, which listen",
            loopback_names.len()
        )),
    };

    // Omit the loopback note while any machine is down. The note recommends changing `--listen`, so
    // users would mistake that option for the cause of the outage.
    if let Some(machines_phrase) = machines_phrase
        && !all_rows.iter().any(|row| row.is_down)
    {
        notes.push(format!(
            "Devices on other machines cannot reach {machines_phrase} for local connections only. Start with \
             `--listen {WILDCARD_URL}` to change that."
        ));
    }
    notes
}

fn page_links(rows: &[MemberRow], first_index: usize, filter: &MemberFilter) -> Option<PageLinks> {
    let end_index = (first_index + MEMBERS_ROWS_MAX).min(rows.len());
    if first_index == 0 && end_index == rows.len() {
        return None;
    }

    // Paging uses a cursor: a page's URL holds the id of the row just before the page.
    let url_starting_at = |index: usize| {
        let previous_row = index.checked_sub(1).and_then(|index| rows.get(index));
        format!(
            "{LIST_PATH}?{}",
            filter.query_string(previous_row.map_or(0, |row| row.id))
        )
    };
    Some(PageLinks {
        range_text: format!(
            "{} to {end_index} of {}",
            (first_index + 1).min(end_index),
            rows.len()
        ),
        first_url: (first_index > 0).then(|| url_starting_at(0)),
        previous_url: (first_index > 0)
            .then(|| url_starting_at(first_index.saturating_sub(MEMBERS_ROWS_MAX))),
        next_url: (end_index < rows.len()).then(|| url_starting_at(end_index)),
    })
}

fn new_page(node: &Node, context: &RequestContext, filter: MemberFilter) -> MembersPage {
    let page = Page::live(node, context, Section::Machines, "Machines");
    let view = members_view(node, &filter);
    MembersPage {
        page,
        default_invite_count: if view.machine_count == 1 { 2 } else { 1 },
        view,
        filter,
        may_invite: context.caller.may(Need::Admin),
        join_commands: None,
        success_message: "",
    }
}

pub async fn list(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let query = Query::parse(&uri, &["show", "find", "after", "done"])?;
    let success_messages = [("removed", "The machine is removed.")];
    let success_message = page::success_message_from_query(&query, &success_messages)?;
    let filter = MemberFilter::of(&query)?;

    page::render(&MembersPage {
        success_message,
        ..new_page(&node, &context, filter)
    })
}

/// `POST /members/invite`: creates invites, and shows their join commands once.
pub async fn invite(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let invite_count = form
        .number("count")?
        .filter(|invite_count| (1..=INVITES_MAX).contains(invite_count));
    let invite_count = invite_count
        .ok_or_else(|| form::field_error("count", format!("machines: from 1 to {INVITES_MAX}")))?;

    let join_commands = create_invites(&node, &context, &form, invite_count, None).await?;
    page::render(&MembersPage {
        join_commands: Some(join_commands),
        ..new_page(&node, &context, MemberFilter::default())
    })
}

/// Returns a note that the data of removed machines is missing from a page, or `None` if no machine
/// was removed. `data_name` names that data, such as "logs".
pub fn removed_machines_note(node: &Node, data_name: &str) -> Option<String> {
    const NAMES_MAX: usize = 5;

    let state = node.control.state();
    let removed_members = state
        .members
        .values()
        .rev()
        .filter(|member| member.state == MemberState::Removed);
    let names: Vec<_> = removed_members
        .take(NAMES_MAX)
        .map(|member| member.name.as_str())
        .collect();
    if names.is_empty() {
        return None;
    }

    Some(format!(
        "Machines that have left the cluster, such as {}, took their {data_name} along.",
        names.join(", ")
    ))
}

/// Creates `invite_count` invites. If `replaced_machine` is set, the invited machine will replace
/// that machine.
async fn create_invites(
    node: &Node,
    context: &RequestContext,
    form: &Form,
    invite_count: usize,
    replaced_machine: Option<&str>,
) -> Result<JoinCommands, Problem> {
    let is_permanently_lost = form.text("gone") == "yes";
    let ttl = Duration::from_millis(query::ttl_ms("ttl", form.text("ttl"))?);

    let mut join_commands = JoinCommands::default();
    for _ in 0..invite_count {
        let invitation = node
            .join_service
            .invite(&context.caller, ttl, replaced_machine, is_permanently_lost)
            .await?;
        join_commands.commands.push(invitation.command);
        join_commands.expires = invitation.expires_at;
        join_commands.seeds = invitation.seeds;
        join_commands.devices = show::sentence(&invitation.devices);
    }
    Ok(join_commands)
}

#[cfg(test)]
mod tests;
