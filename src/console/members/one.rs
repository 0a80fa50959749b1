//! `/members/{id}`: one machine, what it owns, what comes to it, how it was seen before; and what can be done with it.

use std::time::Duration;

use askama::Template;
use axum::extract::{Request, State};
use axum::http::Uri;
use axum::http::request::Parts;

use crate::curves::Charts;
use crate::form::Form;
use crate::machine_charts;
use crate::members::{Light, Lines};
use crate::page::{Answer, Page, Section, Visit};
use crate::{form, members, page, show};
use ringfort_base::id::NodeId;
use ringfort_base::units;
use ringfort_cluster::members::{DrainView, FiguresView, MemberView, PastView};
use ringfort_cluster::plan::Removal;
use ringfort_cluster::ring::{PartitionView, RingView, TransferView, is_among};
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::cluster::member::view::MayReturn;
use ringfort_proto::control::members::MemberState;
use ringfort_runtime::error::NodeError;

const MEMBER_PARAM: Param = Param::from_pattern(ONE);

/// One machine's page, as axum matches it.
pub const ONE: &str = "/members/{id}";
/// Devices are asked to go elsewhere.
pub const DRAIN: &str = "/members/{id}/drain";
pub const RESTART: &str = "/members/{id}/restart";
/// They come back.
pub const UNDRAIN: &str = "/members/{id}/undrain";
/// It gives away what it owns and goes.
pub const LEAVE: &str = "/members/{id}/leave";
/// It is struck off.
pub const REMOVE: &str = "/members/{id}/remove";
/// Another one takes its places.
pub const REPLACE: &str = "/members/{id}/replace";
/// A new one takes its places.
pub const SUCCESSOR: &str = "/members/{id}/invite";

/// How long a machine may be drained, in words of the form; the first is the choice unless another is made.
pub const TIMES: [(&str, &str); 5] =
    [("1h", "An hour"), ("15m", "15 minutes"), ("8h", "8 hours"), ("3d", "3 days"), ("", "Until I end it")];

/// What a page says after a change.
const DONE: [(&str, &str); 6] = [
    ("restarts", "The machine restarts. This page shows when it is back."),
    ("drained", "Devices are asked to use other machines."),
    ("undrained", "It takes devices again."),
    ("leaves", "Its data is being copied to the other machines. Leave it running until it is gone from the list."),
    ("waits", "It leaves when you start the plan. Open the page Ring, check the plan and press “Start copying”."),
    ("replaced", "The other machine takes its place. This one leaves when all its data is copied."),
];

#[derive(Template)]
#[template(path = "members/one.html")]
struct One {
    page: Page,
    view: View,
    charts: Charts,
    may: bool,
    may_invite: bool,
    /// Machines that own nothing yet.
    newcomers: Vec<(u64, String)>,
    invite: Option<Lines>,
    /// Which way to go was refused.
    open: &'static str,
    /// It was refused because acked writes would be lost.
    loses: bool,
    wrong: String,
    done: &'static str,
}

/// What changes while somebody watches.
#[derive(Template)]
#[template(path = "members/one.html", block = "live")]
pub struct Live {
    view: View,
}

struct View {
    member: MemberView,
    me: bool,
    state: Light,
    link: Light,
    serving: Light,
    why: String,
    drain: Option<DrainView>,
    vote: String,
    owns: usize,
    comes: usize,
    goes: usize,
    ranges: String,
    transfer: Option<TransferView>,
    /// Bytes a second that come to it, where some do.
    rate: Option<u64>,
    paused: bool,
    past: Vec<PastView>,
    leaves: bool,
    is_up: bool,
    /// What is lost if it never comes back.
    loss: String,
    /// Why it may come back, where it is neither up nor restarting.
    caution: Option<String>,
}

/// The machine that a path names.
pub fn find(node: &Node, id: &str) -> Result<MemberView, Problem> {
    let found = node.membership.list().into_iter().find(|member| member.id.to_string() == id);
    found.ok_or_else(|| NodeError::NotFound { what: "machine", name: id.to_owned() }.into())
}

/// What a live view of a machine shows; none where it is gone.
#[must_use]
pub fn live(node: &Node, id: &str) -> Option<Live> {
    Some(Live { view: view(node, find(node, id).ok()?) })
}

fn view(node: &Node, member: MemberView) -> View {
    let ring = node.ring.view();
    let id = member.id;
    let owned = |partition: &&PartitionView| is_among(&partition.now, id);
    let ids: Vec<u8> = ring.partitions.iter().filter(owned).map(|partition| partition.id.0).collect();
    let may_return = node.ring.may_return(id);
    let goes = |partition: &&PartitionView| partition.next.as_ref().is_some_and(|next| !is_among(next, id));
    View {
        me: id == node.cluster.who.node,
        state: members::state(&member),
        link: members::link(&member),
        serving: members::serving(&member),
        why: members::why(&member),
        drain: members::drain(&member),
        vote: vote(node, &member),
        owns: ids.len(),
        comes: ring.nodes.iter().find(|share| share.id == id).map_or(0, |share| share.comes),
        goes: ring.partitions.iter().filter(owned).filter(goes).count(),
        ranges: ranges(&ids),
        rate: transfer(&ring, id).and_then(|transfer| transfer.bytes_per_s).filter(|rate| *rate > 0),
        transfer: transfer(&ring, id),
        paused: ring.pause.is_some(),
        past: node.membership.past_of(id),
        leaves: member.part == MemberState::Leaving,
        is_up: may_return == Some(MayReturn::IsUp),
        loss: loss(node.ring.lost_with(id)),
        caution: may_return.and_then(|why| caution(node, why)),
        member,
    }
}

fn caution(node: &Node, why: MayReturn) -> Option<String> {
    let ago = |ms: u64| units::duration(ms / 1000);
    let fact = match why {
        MayReturn::IsUp => return None,
        MayReturn::Restarts => return Some("It is restarting. Wait until it is back.".to_owned()),
        MayReturn::WasThere { ago_ms } => format!("It was up {} ago and may come back.", ago(ago_ms)),
        MayReturn::TooEarly { watched_ms } => {
            let me = &node.cluster.who.name;
            format!("{me} started only {} ago and cannot tell whether it comes back.", ago(watched_ms))
        }
    };
    Some(format!("{fact} Start it again, or replace it."))
}

fn loss(partitions: usize) -> String {
    match partitions {
        0 => "No data is lost: the other machines have all of it.".to_owned(),
        some => format!("Data may be lost: {some} of its 256 parts are complete on this machine only."),
    }
}

impl View {
    fn is_there(&self) -> bool {
        matches!(self.member.state.as_str(), "up" | "suspect")
    }

    /// Of now, not the last ones of a machine that is gone.
    fn figures(&self) -> Option<&FiguresView> {
        self.member.figures.as_ref().filter(|_| self.is_there())
    }

    /// Parts of 100 of what it is to have that are there.
    fn came_percent(&self) -> usize {
        (self.owns * 100).checked_div(self.owns + self.comes).unwrap_or(100)
    }
}

fn transfer(ring: &RingView, id: NodeId) -> Option<TransferView> {
    ring.transfers.iter().find(|transfer| transfer.to == id).cloned()
}

fn vote(node: &Node, member: &MemberView) -> String {
    let voters = node.membership.list().iter().filter(|member| member.voter).count();
    if member.voter {
        format!("Yes, one of {}", show::plural(voters as u64, "machine", "machines"))
    } else {
        format!("No: {} are enough", show::plural(voters as u64, "machine", "machines"))
    }
}

/// `0–3, 7, 9–255`.
fn ranges(ids: &[u8]) -> String {
    let mut runs: Vec<(u8, u8)> = Vec::new();
    for &id in ids {
        match runs.last_mut() {
            Some((_, last)) if last.checked_add(1) == Some(id) => *last = id,
            _ => runs.push((id, id)),
        }
    }
    let run = |(first, last): &(u8, u8)| if first == last { first.to_string() } else { format!("{first}–{last}") };
    runs.iter().map(run).collect::<Vec<_>>().join(", ")
}

fn draw(node: &Node, visit: &Visit, member: MemberView) -> One {
    let title = format!("Machine {}", member.name);
    let live = format!("/live?view=member&id={}", member.id);
    let ring = node.ring.view();
    let owns = |id: NodeId| ring.nodes.iter().any(|share| share.id == id);
    let newcomers = node.membership.list().into_iter().filter(|other| other.id != member.id && !owns(other.id));
    One {
        page: Page { live, ..Page::new(node, visit, Section::Machines, title) },
        newcomers: newcomers.map(|other| (other.id.0, other.name)).collect(),
        view: view(node, member),
        charts: Charts::default(),
        may: visit.caller.may(Need::Operate),
        may_invite: visit.caller.may(Need::Admin),
        invite: None,
        open: "",
        loses: false,
        wrong: String::new(),
        done: "",
    }
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let done = page::done(&uri, &DONE)?;
    let member = find(&node, &MEMBER_PARAM.extract(&uri)?)?;
    let charts = machine_charts::of_machine(&node, member.id).await;
    page::render(&One { done, charts, ..draw(&node, &visit, member) })
}

/// What was asked for, of which machine.
struct FormRequest {
    member: MemberView,
    form: Form,
}

async fn read_form(node: &Node, request: Request) -> Result<FormRequest, Problem> {
    let (Parts { uri, headers, .. }, body) = request.into_parts();
    let member = find(node, &MEMBER_PARAM.extract(&uri)?)?;
    Ok(FormRequest { member, form: Form::read(node, &headers, body, form::SMALL_BYTES_MAX).await? })
}

/// What is done with a machine: the word of its form, and how that ended.
struct ActionResult {
    what: &'static str,
    changed: Result<&'static str, Problem>,
}

/// After a change: the way to the machine's page with what was done, or the page with what is wrong.
fn answer(node: &Node, visit: &Visit, member: MemberView, tried: ActionResult) -> Answer {
    match tried.changed {
        Ok("removed") => Ok(page::see_other("/members?done=removed")),
        Ok(done) => Ok(page::see_other(&format!("/members/{}?done={done}", member.id))),
        Err(problem) => {
            let wrong = show::sentence(&problem.detail);
            let loses = problem.code == "would_lose_data";
            page::render_refused(&problem, &One { wrong, loses, open: tried.what, ..draw(node, visit, member) })
        }
    }
}

/// A machine goes for good only where its name is typed: one click is made by accident.
fn check_name(member: &MemberView, form: &Form) -> Result<(), Problem> {
    if form.text("name").trim() == member.name {
        return Ok(());
    }
    let detail = format!("type the machine's name, `{}`, to confirm; nothing was changed", member.name);
    Err(Problem::unprocessable("not_confirmed", detail))
}

pub async fn drain(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let FormRequest { member, form } = read_form(&node, request).await?;
    let changed = try_drain(&node, &visit, &member, &form).await;
    answer(&node, &visit, member, ActionResult { what: "drain", changed })
}

async fn try_drain(node: &Node, visit: &Visit, member: &MemberView, form: &Form) -> Result<&'static str, Problem> {
    let lasts = match form.text("for") {
        "" => None,
        lasts => Some(Duration::from_millis(query::ttl_ms("for", lasts)?)),
    };
    let reason = match form.text("reason").trim() {
        "" => "no reason given".to_owned(),
        reason => reason.to_owned(),
    };
    node.ring.divert(&visit.caller, &member.id.to_string(), Some((reason, lasts))).await?;
    Ok("drained")
}

pub async fn undrain(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let FormRequest { member, .. } = read_form(&node, request).await?;
    let changed = node.ring.divert(&visit.caller, &member.id.to_string(), None).await;
    let changed = changed.map(|_part| "undrained").map_err(Problem::from);
    answer(&node, &visit, member, ActionResult { what: "drain", changed })
}

pub async fn restart(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let FormRequest { member, .. } = read_form(&node, request).await?;
    let changed =
        node.restarts.restart_node(&visit.caller, member.id).await.map(|()| "restarts").map_err(Problem::from);
    answer(&node, &visit, member, ActionResult { what: "restart", changed })
}

pub async fn leave(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let FormRequest { member, form } = read_form(&node, request).await?;
    let changed = try_leave(&node, &visit, &member, &form).await;
    answer(&node, &visit, member, ActionResult { what: "leave", changed })
}

async fn try_leave(node: &Node, visit: &Visit, member: &MemberView, form: &Form) -> Result<&'static str, Problem> {
    check_name(member, form)?;
    let part = node.ring.leave(&visit.caller, &member.id.to_string()).await?;
    Ok(if part.plan.is_some() { "waits" } else { "leaves" })
}

pub async fn remove(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let FormRequest { member, form } = read_form(&node, request).await?;
    let changed = try_remove(&node, &visit, &member, &form).await;
    answer(&node, &visit, member, ActionResult { what: "remove", changed })
}

async fn try_remove(node: &Node, visit: &Visit, member: &MemberView, form: &Form) -> Result<&'static str, Problem> {
    check_name(member, form)?;
    let removal = Removal { accept_loss: form.text("loss") == "yes", gone_for_good: form.text("gone") == "yes" };
    node.ring.remove(&visit.caller, &member.id.to_string(), removal).await?;
    Ok("removed")
}

/// `POST /members/{id}/replace`: by a machine that is in already and owns nothing yet.
pub async fn replace(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let FormRequest { member, form } = read_form(&node, request).await?;
    let changed = try_replace(&node, &visit, &member, &form).await;
    answer(&node, &visit, member, ActionResult { what: "replace", changed })
}

async fn try_replace(node: &Node, visit: &Visit, member: &MemberView, form: &Form) -> Result<&'static str, Problem> {
    let by = form.text("by").parse().map(NodeId);
    let by = by.map_err(|_no_number| Problem::unprocessable("bad_machine", "choose a machine; nothing was changed"))?;
    check_name(member, form)?;
    node.ring.replace(&visit.caller, &member.id.to_string(), by, form.text("gone") == "yes").await?;
    Ok("replaced")
}

/// `POST /members/{id}/invite`: the line for a new machine in its place, shown once.
pub async fn invite(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let FormRequest { member, form } = read_form(&node, request).await?;
    match members::try_invite(&node, &visit, &form, 1, Some(&member.id.to_string())).await {
        Ok(lines) => page::render(&One { invite: Some(lines), ..draw(&node, &visit, member) }),
        Err(problem) => answer(&node, &visit, member, ActionResult { what: "replace", changed: Err(problem) }),
    }
}

#[cfg(test)]
mod tests {
    use super::{TIMES, ranges};
    use crate::{members, ring};

    #[test]
    fn every_time_that_is_offered_is_one() {
        let offered = TIMES.iter().chain(&members::LIFETIMES).chain(&ring::PAUSES).map(|(time, _)| *time);
        for time in offered.filter(|time| !time.is_empty()) {
            assert!(ringfort_base::units::parse_duration_ms(time).is_ok(), "{time}");
        }
    }

    #[test]
    fn neighbours_are_one_range() {
        assert_eq!(ranges(&[]), "");
        assert_eq!(ranges(&[0, 1, 2, 7, 9, 10, 255]), "0–2, 7, 9–10, 255");
    }
}
