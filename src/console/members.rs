//! `/members`: every machine of the cluster with its state, its two lights and how it does, page by
//! page; and the line that brings in one more. Live where script runs.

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
use ringfort_cluster::join::Invitation;
use ringfort_cluster::members::{DrainView, FiguresView, MemberView, state_for_display};
use ringfort_http::problem::Problem;
use ringfort_http::query;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::members::MemberState;

pub mod one;

/// All of them.
pub const LIST: &str = "/members";
/// Makes an invite.
pub const INVITE: &str = "/members/invite";
/// Lines made at once: a rack is filled by a script, with `ringfort invite`.
const INVITES_AT_ONCE: usize = 5;
/// How long an invite may be good, in words of the form; the first is the choice unless another is
/// made.
pub const LIFETIMES: [(&str, &str); 3] = [("24h", "A day"), ("1h", "An hour"), ("7d", "A week")];

/// Free space below this part of a disk deserves a look: time to order another one.
const DISK_LOW_PERCENT: u64 = 10;

/// From this use of the processors on, requests begin to wait for them.
pub const BUSY_PERCENT: u8 = 90;

/// Which of them are shown.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Choice {
    /// Those whose name or zone contains this.
    find: String,
    /// Only those that need a look.
    trouble: bool,
    after: u64,
}

impl Choice {
    /// What a query asks for.
    pub fn of(query: &Query) -> Result<Self, Refused> {
        let trouble = match query.text("show")? {
            None | Some("all") => false,
            Some("trouble") => true,
            Some(_) => {
                return Err(Refused(Problem::bad_request(
                    "bad_parameter",
                    "`show` is not one of: all, trouble",
                )));
            }
        };
        let find = query
            .text("find")?
            .unwrap_or_default()
            .trim()
            .to_lowercase();
        Ok(Self {
            find,
            trouble,
            after: query.number("after")?.unwrap_or(0),
        })
    }

    /// As parameters of an address, from another row on.
    fn query(&self, after: u64) -> String {
        let show = if self.trouble { "trouble" } else { "all" };
        format!(
            "show={show}&find={}&after={after}",
            show::escaped(&self.find)
        )
    }

    /// What is looked for.
    pub fn find(&self) -> &str {
        &self.find
    }

    /// Whether only those are shown that need a look.
    pub fn trouble(&self) -> bool {
        self.trouble
    }

    /// Whether it is one of them, on this page or on another one.
    fn takes(&self, row: &Row) -> bool {
        let found = row.name.to_lowercase().contains(&self.find)
            || row.zone.to_lowercase().contains(&self.find);
        found && (!self.trouble || row.needs_a_look)
    }
}

#[derive(Template)]
#[template(path = "members/list.html")]
struct Members {
    page: Page,
    view: View,
    choice: Choice,
    may_invite: bool,
    invite: Option<Lines>,
    /// How many lines are offered first: one machine needs two more.
    count: usize,
    done: &'static str,
}

/// The lines that bring in machines, one each; they are shown once.
pub struct Lines {
    commands: Vec<String>,
    /// Until when they are good.
    expires: String,
    /// What the new machines have to reach.
    seeds: Vec<String>,
    /// Who reaches the new machines, as a sentence.
    devices: String,
}

impl Lines {
    /// To paste.
    pub fn commands(&self) -> &[String] {
        &self.commands
    }

    /// Until when they are good.
    pub fn expires(&self) -> &str {
        &self.expires
    }

    /// What the new machines have to reach.
    pub fn seeds(&self) -> &[String] {
        &self.seeds
    }

    /// Who reaches the new machines, as a sentence.
    pub fn devices(&self) -> &str {
        &self.devices
    }
}

struct View {
    sentence: String,
    kind: &'static str,
    /// What else there is to know of the machines together.
    notes: Vec<String>,
    rows: Vec<Row>,
    all: usize,
    /// Where there are more than one page shows.
    pages: Option<Pages>,
}

/// The pages around the one that is shown.
struct Pages {
    /// Which rows this one shows, in words.
    shown: String,
    first: Option<String>,
    previous: Option<String>,
    next: Option<String>,
}

/// A word with what it means: never the colour alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Light {
    /// `ok`, `warn`, `bad`, or nothing.
    pub kind: &'static str,
    pub icon: &'static str,
    pub word: &'static str,
}

impl Light {
    /// Whether this [`state`] began when the machine started. A drain or a leave begins later.
    pub fn is_up(self) -> bool {
        self.word == "up"
    }

    /// Whether this [`state`] is one of a machine that does not answer.
    pub fn is_absent(self) -> bool {
        matches!(self.word, "down" | "stopped" | "not answering")
    }
}

/// One machine.
pub struct Row {
    id: u64,
    name: String,
    /// The one that is asked.
    me: bool,
    zone: String,
    /// Where devices reach it.
    url: Option<String>,
    /// Where other machines try first.
    address: Option<String>,
    state: Light,
    link: Light,
    serving: Light,
    needs_a_look: bool,
    /// It serves only devices on its own machine.
    local: bool,
    /// Devices reach it from other machines.
    open: bool,
    /// What it waits for, where it owns nothing yet.
    waits: Option<String>,
    /// It is not there: what it said of itself is old.
    away: bool,
    since: String,
    why: String,
    drain: Option<DrainView>,
    release: String,
    figures: Option<FiguresView>,
}

/// Whether it lives.
pub fn state(member: &MemberView) -> Light {
    let (kind, icon, word) = match (member.state.as_str(), member.part) {
        ("up", MemberState::Leaving) => ("warn", "clock", "leaving"),
        ("up", MemberState::Joining) if member.waits => ("", "clock", "waiting"),
        ("up", MemberState::Joining) => ("", "clock", "joining"),
        ("up", _) => ("ok", "ok", "up"),
        ("suspect", _) => ("warn", "warn", "not answering"),
        ("leaving", _) => ("warn", "clock", "stopped"),
        ("gone", _) => ("bad", "bad", "stopped"),
        _ => ("bad", "bad", "down"),
    };
    Light { kind, icon, word }
}

/// How it was seen before, in the same words.
pub fn past_state(state: &str) -> &str {
    match state {
        "suspect" => "not answering",
        other => state_for_display(other),
    }
}

/// First light: whether it is reached.
pub fn link(member: &MemberView) -> Light {
    let (kind, icon, word) = match member.link.as_str() {
        "good" => ("ok", "ok", "connected"),
        "broken" => ("bad", "bad", "not connected"),
        _ => ("", "clock", "connecting"),
    };
    Light { kind, icon, word }
}

/// Second light: whether it takes devices.
pub fn serving(member: &MemberView) -> Light {
    // What it said last is not true of one that is down.
    let is_there = matches!(member.state.as_str(), "up" | "suspect");
    let (kind, icon, word) = match member.serving.as_str() {
        _ if !is_there => ("bad", "bad", "not serving"),
        "yes" if member.loopback_only => ("", "lock", "local access only"),
        "yes" => ("ok", "ok", "serving"),
        "draining" => ("warn", "pause", "draining"),
        "recovering" => ("warn", "clock", "recovering"),
        _ => ("bad", "bad", "not serving"),
    };
    Light { kind, icon, word }
}

/// Why a machine is as it is, in one sentence.
pub fn why(member: &MemberView) -> String {
    if member.part == MemberState::Leaving && member.state == "up" {
        return "It leaves once the other machines have its data.".to_owned();
    }
    format!(
        "It {}.",
        member.reason.strip_prefix("it ").unwrap_or(&member.reason)
    )
}

/// Why devices are asked to go elsewhere, where that is so now.
pub fn drain(member: &MemberView) -> Option<DrainView> {
    member
        .drain
        .clone()
        .filter(|_| matches!(member.state.as_str(), "up" | "suspect"))
}

/// Whether a disk is nearly full.
pub fn is_low(figures: &FiguresView) -> bool {
    figures.disk_total > 0
        && figures.disk_free.saturating_mul(100) / figures.disk_total < DISK_LOW_PERCENT
}

/// Per cent of a disk that are used.
pub fn used_percent(figures: &FiguresView) -> u64 {
    let used = figures.disk_total.saturating_sub(figures.disk_free);
    used.saturating_mul(100)
        .checked_div(figures.disk_total)
        .unwrap_or(0)
}

fn row(me: NodeId, member: MemberView) -> Row {
    let state = state(&member);
    let link = link(&member);
    let serving = serving(&member);
    let why = why(&member);
    let drain = drain(&member);
    let away = !matches!(member.state.as_str(), "up" | "suspect");
    let figures = member.figures.filter(|_| !away);
    let low = figures.as_ref().is_some_and(is_low);
    let good = |light: Light| matches!(light.kind, "ok" | "");
    Row {
        id: member.id.0,
        me: member.id == me,
        zone: member.zone,
        needs_a_look: low || !good(state) || !good(link) || !good(serving),
        local: member.serving == "yes" && member.loopback_only,
        open: member.url.is_some() && !member.loopback_only,
        waits: member
            .waits
            .then(|| format!("{} {}.", member.name, member.reason)),
        url: member.url,
        address: member.addresses.into_iter().next(),
        name: member.name,
        state,
        link,
        serving,
        away,
        since: member.since,
        why,
        drain,
        release: member.release,
        figures,
    }
}

fn view(node: &Node, choice: &Choice) -> View {
    let me = node.cluster.who.node;
    view_of(
        node.membership
            .list()
            .into_iter()
            .map(|member| row(me, member))
            .collect(),
        choice,
    )
}

/// The page of all these machines, which are in order, that was chosen.
fn view_of(mut all: Vec<Row>, choice: &Choice) -> View {
    // Several on one machine are all like that, and so may be those behind proxies: one that
    // differs was forgotten.
    if all.iter().any(|row| row.open) {
        for row in all.iter_mut().filter(|row| row.local) {
            (row.needs_a_look, row.serving.kind) = (true, "warn");
        }
    }
    let notes = notes(&all);
    let troubled = all.iter().filter(|row| row.needs_a_look).count();
    let is_full = |row: &&Row| row.needs_a_look && row.figures.as_ref().is_some_and(is_low);
    let machines = all.len();
    let full = all.iter().filter(is_full).count();
    let (kind, sentence) = match (machines, troubled) {
        (_, 1) if full == 1 => {
            let name = all.iter().find(is_full).map_or("", |row| row.name.as_str());
            ("warn", format!("The disk of {name} is nearly full."))
        }
        (_, troubled @ 2..) if full == troubled => (
            "warn",
            format!("The disks of {troubled} machines are nearly full."),
        ),
        (1, 0) => ("ok", "This is the only machine, and it is up.".to_owned()),

        (_, 0) => ("ok", format!("All {machines} machines are up.")),
        (_, 1) => {
            let row = all.iter().find(|row| row.needs_a_look);
            let (name, is_away) = row.map_or(("", false), |row| (row.name.as_str(), row.away));
            (
                "warn",
                if is_away {
                    format!("{name} is down.")
                } else {
                    format!("{name} needs attention.")
                },
            )
        }
        (_, troubled) => (
            "warn",
            format!("{troubled} of {machines} machines need attention."),
        ),
    };
    let mut rows: Vec<Row> = all.into_iter().filter(|row| choice.takes(row)).collect();
    let begin = rows.partition_point(|row| row.id <= choice.after);
    let pages = pages(&rows, begin, choice);
    rows.truncate(begin + MEMBERS_ROWS_MAX);
    rows.drain(..begin);
    View {
        sentence,
        kind,
        notes,
        rows,
        all: machines,
        pages,
    }
}

/// Who waits for what, and whom devices do not reach.
fn notes(all: &[Row]) -> Vec<String> {
    let local: Vec<&str> = all
        .iter()
        .filter(|row| row.local)
        .map(|row| row.name.as_str())
        .collect();
    let whom = match *local.as_slice() {
        [] => None,
        [one] => Some(format!("{one}, which listens")),
        _ if local.len() == all.len() => Some("these machines, which listen".to_owned()),
        [one, another] => Some(format!("{one} and {another}, which listen")),
        _ => Some(format!("{} of these machines, which listen", local.len())),
    };
    // While a machine is away, advice on `--listen` would read like the cause.
    let unreached = whom.filter(|_| !all.iter().any(|row| row.away)).map(|whom| {
        format!(
            "Devices on other machines cannot reach {whom} for local connections only. Start with \
             `--listen {EVERYWHERE}` to change that."
        )
    });
    all.iter()
        .filter_map(|row| row.waits.clone())
        .chain(unreached)
        .collect()
}

fn pages(rows: &[Row], begin: usize, choice: &Choice) -> Option<Pages> {
    let end = (begin + MEMBERS_ROWS_MAX).min(rows.len());
    if begin == 0 && end == rows.len() {
        return None;
    }
    // A page begins behind the last row of the one before.
    let from = |at: usize| {
        let before = at.checked_sub(1).and_then(|before| rows.get(before));
        format!("{LIST}?{}", choice.query(before.map_or(0, |row| row.id)))
    };
    Some(Pages {
        shown: format!("{} to {end} of {}", (begin + 1).min(end), rows.len()),
        first: (begin > 0).then(|| from(0)),
        previous: (begin > 0).then(|| from(begin.saturating_sub(MEMBERS_ROWS_MAX))),
        next: (end < rows.len()).then(|| from(end)),
    })
}

fn blank(node: &Node, visit: &Visit, choice: Choice) -> Members {
    let page = Page::live(node, visit, Section::Machines, "Machines");
    let view = view(node, &choice);
    Members {
        page,
        count: if view.all == 1 { 2 } else { 1 },
        view,
        choice,
        may_invite: visit.caller.may(Need::Admin),
        invite: None,
        done: "",
    }
}

pub async fn list(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let query = Query::parse(&uri, &["show", "find", "after", "done"])?;
    let words = [("removed", "The machine is removed.")];
    let done = page::done_of(&query, &words)?;
    let choice = Choice::of(&query)?;
    std::future::ready(page::render(&Members {
        done,
        ..blank(&node, &visit, choice)
    }))
    .await
}

/// `POST /members/invite`: the page shows the line once.
pub async fn invite(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let count = form
        .number("count")?
        .filter(|count| (1..=INVITES_AT_ONCE).contains(count));
    let count = count
        .ok_or_else(|| form::invalid("count", format!("machines: from 1 to {INVITES_AT_ONCE}")))?;

    let lines = try_invite(&node, &visit, &form, count, None).await?;
    page::render(&Members {
        invite: Some(lines),
        ..blank(&node, &visit, Choice::default())
    })
}

/// Says that the history of machines which have left is missing. `None` if none has left.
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
    (!names.is_empty()).then(|| {
        format!(
            "Machines that have left the cluster, such as {}, took their {history} along.",
            names.join(", ")
        )
    })
}

/// Invites, in the place of a machine where one is named.
async fn try_invite(
    node: &Node,
    visit: &Visit,
    form: &Form,
    count: usize,
    replaces: Option<&str>,
) -> Result<Lines, Problem> {
    let gone_for_good = form.text("gone") == "yes";
    let ttl = Duration::from_millis(query::ttl_ms("ttl", form.text("ttl"))?);
    let expires = String::new();
    let devices = String::new();
    let mut lines = Lines {
        commands: Vec::new(),
        expires,
        seeds: Vec::new(),
        devices,
    };
    for _each in 0..count {
        let made = node
            .joins
            .invite(&visit.caller, ttl, replaces, gone_for_good)
            .await?;
        let Invitation {
            command,
            expires_at,
            seeds,
            devices,
            ..
        } = made;
        lines.commands.push(command);
        (lines.expires, lines.seeds, lines.devices) = (expires_at, seeds, show::sentence(&devices));
    }
    Ok(lines)
}

#[cfg(test)]
mod tests;
