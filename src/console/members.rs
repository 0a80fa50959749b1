//! `/members`: a paged list of all machines with their state, connection and load, and the form
//! that creates join commands. The page updates live if JavaScript is enabled.

use std::time::Duration;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::form::Form;
use crate::page::{Answer, Page, Refused, Section, Visit};
use crate::{form, page, show};
use ringfort_base::id::NodeId;
use ringfort_base::limits::MEMBERS_ROWS_MAX;
use ringfort_base::listen::EVERYWHERE;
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
pub const LIST: &str = "/members";
/// The action that creates join commands.
pub const INVITE: &str = "/members/invite";
/// The most invites that one form creates. For more machines, a script can call `ringfort invite`.
const INVITES_MAX: usize = 5;
/// The lifetimes that the invite form offers, each as a value and a label. The first is the
/// default.
pub const LIFETIMES: [(&str, &str); 3] = [("24h", "A day"), ("1h", "An hour"), ("7d", "A week")];

/// A disk with less free space than this is flagged, while there is still time to order another
/// one.
const DISK_LOW_PERCENT: u64 = 10;

/// The CPU usage from which requests begin to wait for a processor.
pub const BUSY_PERCENT: u8 = 90;

/// Selects the machines that the list shows.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct MemberFilter {
    /// The lowercase text that a machine's name or zone must contain.
    find: String,
    /// Whether to list only machines that need attention.
    only_troubled: bool,
    /// The page begins after the machine with this id.
    after: u64,
}

impl MemberFilter {
    /// Parses the filter from a URL's query.
    pub fn of(query: &Query) -> Result<Self, Refused> {
        let only_troubled = match query.text("show")? {
            None | Some("all") => false,
            Some("trouble") => true,
            Some(_) => {
                return Err(Refused(Problem::bad_parameter(
                    "`show` is not one of: all, trouble",
                )));
            }
        };

        let find = query.text_or_empty("find")?.trim().to_lowercase();
        Ok(Self {
            find,
            only_troubled,
            after: query.number("after")?.unwrap_or(0),
        })
    }

    /// Formats the filter as a query string for the page that begins after the id `after`.
    fn query(&self, after: u64) -> String {
        let show = if self.only_troubled { "trouble" } else { "all" };
        format!(
            "show={show}&find={}&after={after}",
            show::escaped(&self.find)
        )
    }

    /// Whether a machine passes the filter, regardless of the page that it is on.
    fn matches(&self, row: &MemberRow) -> bool {
        let found = row.name.to_lowercase().contains(&self.find)
            || row.zone.to_lowercase().contains(&self.find);
        found && (!self.only_troubled || row.needs_attention)
    }
}

#[derive(Template)]
#[template(path = "members/list.html")]
struct MembersPage {
    page: Page,
    view: MembersView,
    filter: MemberFilter,
    may_invite: bool,
    invite: Option<JoinCommands>,
    /// The preselected number of invites. It is two for a single machine, which makes a cluster of
    /// three.
    count: usize,
    done: &'static str,
}

/// The join commands of new invites, one for each machine. They are shown only once.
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
    sentence: String,
    kind: &'static str,
    /// Further notes about the cluster as a whole.
    notes: Vec<String>,
    rows: Vec<MemberRow>,
    all: usize,
    /// `None` if all rows fit on one page.
    pages: Option<PageLinks>,
}

/// The links to the other pages of the list.
struct PageLinks {
    /// The range of rows on this page, as in `1 to 50 of 120`.
    shown: String,
    first: Option<String>,
    previous: Option<String>,
    next: Option<String>,
}

/// A status indicator. It has an icon and a word, so that it never depends on colour alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Light {
    pub tone: Tone,
    pub icon: &'static str,
    pub word: &'static str,
    age: Age,
}

/// The colour of an indicator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tone {
    Neutral,
    Ok,
    Warn,
    Bad,
}

/// What the age of a machine's state means for the status that an indicator shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Age {
    /// The machine is up. Only this status dates from its start.
    Uptime,
    /// The machine does not respond.
    Absence,
    /// The status began at another time, as a drain or a leave does.
    Unrelated,
}

impl Light {
    pub fn new(tone: Tone, icon: &'static str, word: &'static str) -> Self {
        Self {
            tone,
            icon,
            word,
            age: Age::Unrelated,
        }
    }

    fn with_age(self, age: Age) -> Self {
        Self { age, ..self }
    }

    pub fn is_up(self) -> bool {
        self.age == Age::Uptime
    }

    pub fn is_absent(self) -> bool {
        self.age == Age::Absence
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
    /// Whether this is the machine that serves the page.
    is_local: bool,
    zone: String,
    /// The URL at which devices reach the machine.
    url: Option<String>,
    /// The address that other machines try first.
    address: Option<String>,
    state: Light,
    link: Light,
    serving: Light,
    needs_attention: bool,
    /// Whether the machine is serving, but listens on loopback addresses only.
    is_loopback_only: bool,
    /// Whether devices on other hosts can reach the machine.
    is_reachable: bool,
    /// A sentence on what the machine waits for, if it owns no partitions yet.
    waits: Option<String>,
    /// Whether the machine is down or stopped, so that its last report is outdated.
    is_down: bool,
    /// Whether the machine was just admitted, and has not been heard from yet.
    is_arriving: bool,
    /// Whether the machine is up, and hands over its data.
    is_leaving: bool,
    since: String,
    explanation: String,
    drain: Option<DrainView>,
    release: String,
    figures: Option<FiguresView>,
}

/// Returns the indicator for a machine's membership state.
pub fn state(member: &MemberView) -> Light {
    let absent = |tone, icon, word| Light::new(tone, icon, word).with_age(Age::Absence);
    match (&member.state, member.part) {
        _ if member.is_arriving => Light::new(Tone::Neutral, "clock", "joining"),
        (Liveness::Up, MemberState::Leaving) => Light::new(Tone::Warn, "clock", "leaving"),
        (Liveness::Up, MemberState::Joining) if member.waits => {
            Light::new(Tone::Neutral, "clock", "waiting")
        }
        (Liveness::Up, MemberState::Joining) => Light::new(Tone::Neutral, "clock", "joining"),
        (Liveness::Up, _) => Light::new(Tone::Ok, "ok", "up").with_age(Age::Uptime),
        (Liveness::Suspect, _) => absent(Tone::Warn, "warn", "not answering"),
        (Liveness::Stopping, _) => absent(Tone::Warn, "clock", "stopped"),
        (Liveness::Gone, _) => absent(Tone::Bad, "bad", "stopped"),
        _ => absent(Tone::Bad, "bad", "down"),
    }
}

/// Returns the label of an earlier state, in the same terms as [`state`].
pub fn past_state(state: &Liveness) -> &str {
    if *state == Liveness::Suspect {
        "not answering"
    } else {
        state.label()
    }
}

/// Returns the indicator for this node's connection to a machine.
pub fn link(member: &MemberView) -> Light {
    match member.link {
        PeerLink::Good => Light::new(Tone::Ok, "ok", "connected"),
        PeerLink::Broken if !member.is_arriving => Light::new(Tone::Bad, "bad", "not connected"),
        PeerLink::Broken | PeerLink::Unknown | PeerLink::Newer(_) => {
            Light::new(Tone::Neutral, "clock", "connecting")
        }
    }
}

/// Returns the indicator for whether a machine serves devices.
pub fn serving(member: &MemberView) -> Light {
    match member.serving {
        _ if member.is_arriving => Light::new(Tone::Neutral, "clock", "starting"),
        // The last report of a machine that is down no longer applies.
        _ if !is_running(member) => Light::new(Tone::Bad, "bad", "not serving"),
        ServingState::Yes if member.loopback_only => {
            Light::new(Tone::Neutral, "lock", "local access only")
        }
        ServingState::Yes => Light::new(Tone::Ok, "ok", "serving"),
        ServingState::Draining => Light::new(Tone::Warn, "pause", "draining"),
        ServingState::Recovering => Light::new(Tone::Warn, "clock", "recovering"),
        ServingState::No | ServingState::Newer(_) => Light::new(Tone::Bad, "bad", "not serving"),
    }
}

/// Explains a machine's state in one sentence.
pub fn explanation(member: &MemberView) -> String {
    if member.part == MemberState::Leaving && member.state == Liveness::Up {
        return "It leaves once the other machines have its data.".to_owned();
    }
    format!(
        "It {}.",
        member.reason.strip_prefix("it ").unwrap_or(&member.reason)
    )
}

/// Returns the machine's drain, if it has one and is running.
pub fn drain(member: &MemberView) -> Option<DrainView> {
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
    let used = figures.disk_total.saturating_sub(figures.disk_free);
    used.saturating_mul(100)
        .checked_div(figures.disk_total)
        .unwrap_or(0)
}

fn row(local_id: NodeId, member: MemberView) -> MemberRow {
    let state = state(&member);
    let link = link(&member);
    let serving = serving(&member);
    let explanation = explanation(&member);
    let drain = drain(&member);

    let is_down = !is_running(&member) && !member.is_arriving;
    let figures = if is_down { None } else { member.figures };
    let is_disk_low = figures.as_ref().is_some_and(is_low);

    MemberRow {
        id: member.id.0,
        is_local: member.id == local_id,
        is_arriving: member.is_arriving,
        is_leaving: !is_down && member.part == MemberState::Leaving,
        zone: member.zone,
        needs_attention: is_disk_low
            || [state, link, serving]
                .into_iter()
                .any(Light::needs_attention),
        is_loopback_only: member.serving == ServingState::Yes && member.loopback_only,
        is_reachable: member.url.is_some() && !member.loopback_only,
        waits: member
            .waits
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

fn view(node: &Node, filter: &MemberFilter) -> MembersView {
    let local_id = node.cluster.who.node;
    let members = node.membership.list();
    let rows = members
        .into_iter()
        .map(|member| row(local_id, member))
        .collect();
    view_of_rows(rows, filter)
}

/// Builds the page that `filter` selects. `all` must be sorted by id.
fn view_of_rows(mut all: Vec<MemberRow>, filter: &MemberFilter) -> MembersView {
    // Warn of a loopback-only machine only if another one is reachable. If all are loopback-only,
    // they share a host or stand behind proxies.
    if all.iter().any(|row| row.is_reachable) {
        for row in all.iter_mut().filter(|row| row.is_loopback_only) {
            row.needs_attention = true;
            row.serving.tone = Tone::Warn;
        }
    }

    let notes = notes(&all);
    let machines = all.len();
    let (kind, sentence) = summarize(&all);

    let mut rows: Vec<MemberRow> = all.into_iter().filter(|row| filter.matches(row)).collect();
    let begin = rows.partition_point(|row| row.id <= filter.after);
    let pages = pages(&rows, begin, filter);
    rows.truncate(begin + MEMBERS_ROWS_MAX);
    rows.drain(..begin);

    MembersView {
        sentence,
        kind,
        notes,
        rows,
        all: machines,
        pages,
    }
}

/// Returns the CSS class and the sentence that sum up the state of all machines.
fn summarize(all: &[MemberRow]) -> (&'static str, String) {
    let troubled = all.iter().filter(|row| row.needs_attention).count();
    let is_full =
        |row: &&MemberRow| row.needs_attention && row.figures.as_ref().is_some_and(is_low);
    let machines = all.len();
    let full = all.iter().filter(is_full).count();

    match (machines, troubled) {
        (_, 1) if full == 1 => {
            let name = all.iter().find(is_full).map_or("", |row| row.name.as_str());
            ("warn", format!("The disk of {name} is nearly full."))
        }
        (_, troubled @ 2..) if full == troubled => (
            "warn",
            format!("The disks of {troubled} machines are nearly full."),
        ),
        (1, 0) => ("ok", "This is the only machine, and it is up.".to_owned()),
        (_, 0) if let Some(row) = all.iter().find(|row| row.is_arriving) => {
            ("ok", format!("{} is joining.", row.name))
        }
        (_, 0) => ("ok", format!("All {machines} machines are up.")),
        (_, 1) if let Some(row) = all.iter().find(|row| row.needs_attention) => {
            let state = if row.is_down {
                "is down"
            } else if row.is_leaving {
                "is leaving"
            } else {
                "needs attention"
            };
            ("warn", format!("{} {state}.", row.name))
        }
        (_, troubled) => (
            "warn",
            format!("{troubled} of {machines} machines need attention."),
        ),
    }
}

/// Builds the notes on machines that wait for partitions, and on those that devices cannot reach.
fn notes(all: &[MemberRow]) -> Vec<String> {
    let mut notes: Vec<String> = all.iter().filter_map(|row| row.waits.clone()).collect();

    let loopback_names: Vec<&str> = all
        .iter()
        .filter(|row| row.is_loopback_only)
        .map(|row| row.name.as_str())
        .collect();
    let subject = match *loopback_names.as_slice() {
        [] => None,
        [one] => Some(format!("{one}, which listens")),
        _ if loopback_names.len() == all.len() => Some("these machines, which listen".to_owned()),
        [one, another] => Some(format!("{one} and {another}, which listen")),
        _ => Some(format!(
            "{} of these machines, which listen",
            loopback_names.len()
        )),
    };

    // While a machine is down, advice on `--listen` would be mistaken for the cause.
    if let Some(subject) = subject
        && !all.iter().any(|row| row.is_down)
    {
        notes.push(format!(
            "Devices on other machines cannot reach {subject} for local connections only. Start with \
             `--listen {EVERYWHERE}` to change that."
        ));
    }
    notes
}

fn pages(rows: &[MemberRow], begin: usize, filter: &MemberFilter) -> Option<PageLinks> {
    let end = (begin + MEMBERS_ROWS_MAX).min(rows.len());
    if begin == 0 && end == rows.len() {
        return None;
    }

    // A page's URL names the last row of the page before it.
    let url_from = |index: usize| {
        let before = index.checked_sub(1).and_then(|before| rows.get(before));
        format!("{LIST}?{}", filter.query(before.map_or(0, |row| row.id)))
    };
    Some(PageLinks {
        shown: format!("{} to {end} of {}", (begin + 1).min(end), rows.len()),
        first: (begin > 0).then(|| url_from(0)),
        previous: (begin > 0).then(|| url_from(begin.saturating_sub(MEMBERS_ROWS_MAX))),
        next: (end < rows.len()).then(|| url_from(end)),
    })
}

fn new_page(node: &Node, visit: &Visit, filter: MemberFilter) -> MembersPage {
    let page = Page::live(node, visit, Section::Machines, "Machines");
    let view = view(node, &filter);
    MembersPage {
        page,
        count: if view.all == 1 { 2 } else { 1 },
        view,
        filter,
        may_invite: visit.caller.may(Need::Admin),
        invite: None,
        done: "",
    }
}

pub async fn list(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let query = Query::parse(&uri, &["show", "find", "after", "done"])?;
    let messages = [("removed", "The machine is removed.")];
    let done = page::done_of(&query, &messages)?;
    let filter = MemberFilter::of(&query)?;

    page::render(&MembersPage {
        done,
        ..new_page(&node, &visit, filter)
    })
}

/// `POST /members/invite`: creates invites, and shows their join commands once.
pub async fn invite(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let count = form
        .number("count")?
        .filter(|count| (1..=INVITES_MAX).contains(count));
    let count = count
        .ok_or_else(|| form::invalid("count", format!("machines: from 1 to {INVITES_MAX}")))?;

    let join_commands = create_invites(&node, &visit, &form, count, None).await?;
    page::render(&MembersPage {
        invite: Some(join_commands),
        ..new_page(&node, &visit, MemberFilter::default())
    })
}

/// Returns a note that the history of departed machines is missing, or `None` if none has left.
pub fn departed_note(node: &Node, history: &str) -> Option<String> {
    const NAMES_MAX: usize = 5;

    let state = node.control.state();
    let departed = state
        .members
        .values()
        .rev()
        .filter(|member| member.state == MemberState::Removed);
    let names: Vec<_> = departed
        .take(NAMES_MAX)
        .map(|member| member.name.as_str())
        .collect();
    if names.is_empty() {
        return None;
    }

    Some(format!(
        "Machines that have left the cluster, such as {}, took their {history} along.",
        names.join(", ")
    ))
}

/// Creates `count` invites. If `replaces` names a machine, the new machine takes its place.
async fn create_invites(
    node: &Node,
    visit: &Visit,
    form: &Form,
    count: usize,
    replaces: Option<&str>,
) -> Result<JoinCommands, Problem> {
    let gone_for_good = form.text("gone") == "yes";
    let ttl = Duration::from_millis(query::ttl_ms("ttl", form.text("ttl"))?);

    let mut join_commands = JoinCommands::default();
    for _ in 0..count {
        let invitation = node
            .joins
            .invite(&visit.caller, ttl, replaces, gone_for_good)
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
