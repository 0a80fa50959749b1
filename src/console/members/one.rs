//! `/members/{id}`: one machine with its partitions, incoming transfers and earlier states, and the
//! actions that drain, restart, remove or replace it.

use std::time::Duration;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;

use crate::curves::Charts;
use crate::form::Form;
use crate::machine_charts;
use crate::members::{JoinCommands, Light};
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
use ringfort_proto::refusal::Refused;
use ringfort_runtime::error::NodeError;

const MEMBER_PARAM: Param = Param::from_pattern(ONE);

/// One machine's page, as axum matches it.
pub const ONE: &str = "/members/{id}";
/// The action that directs devices to other machines.
pub const DRAIN: &str = "/members/{id}/drain";
pub const RESTART: &str = "/members/{id}/restart";
/// The action that ends a drain.
pub const UNDRAIN: &str = "/members/{id}/undrain";
/// The action that hands off the machine's partitions and then removes it.
pub const LEAVE: &str = "/members/{id}/leave";
/// The action that removes a lost machine without a handoff.
pub const REMOVE: &str = "/members/{id}/remove";
/// The action that gives the machine's partitions to a member that owns none yet.
pub const REPLACE: &str = "/members/{id}/replace";
/// The action that creates an invite for a new machine, which replaces this one.
pub const INVITE_REPLACEMENT: &str = "/members/{id}/invite";

/// The durations that the drain form offers, each as a value and a label. The first is the default.
pub const DRAIN_DURATIONS: [(&str, &str); 5] = [
    ("1h", "An hour"),
    ("15m", "15 minutes"),
    ("8h", "8 hours"),
    ("3d", "3 days"),
    ("", "Until I end it"),
];

/// The success messages, by the value of `?done=`.
const DONE: [(&str, &str); 6] = [
    (
        "restarts",
        "The restart is ordered. This page shows the machine's state.",
    ),
    ("drained", "Devices are asked to use other machines."),
    ("undrained", "It takes devices again."),
    (
        "leaves",
        "Its data is being copied to the other machines. Leave it running until it is gone from the list.",
    ),
    (
        "waits",
        "It leaves when you start the plan. Open the page Ring, check the plan and press “Start copying”.",
    ),
    (
        "replaced",
        "The other machine takes its place. This one leaves when all its data is copied.",
    ),
];

#[derive(Template)]
#[template(path = "members/one.html")]
struct MemberPage {
    page: Page,
    view: MemberDetails,
    charts: Charts,
    may_operate: bool,
    may_invite: bool,
    /// The ids and names of the machines that own nothing yet, and so can replace this one.
    candidates: Vec<(u64, String)>,
    invite: Option<JoinCommands>,
    /// Whether a removal was just refused because acknowledged writes would be lost.
    would_lose_data: bool,
    done: &'static str,
}

#[derive(Template)]
#[template(path = "members/departed.html")]
struct DepartedPage {
    page: Page,
    id: NodeId,
}

struct MemberDetails {
    member: MemberView,
    is_local: bool,
    state: Light,
    link: Light,
    serving: Light,
    explanation: String,
    drain: Option<DrainView>,
    /// A sentence on whether the machine is a voter of the control group.
    vote: String,
    owned: usize,
    incoming: usize,
    outgoing: usize,
    ranges: String,
    transfer: Option<TransferView>,
    /// The bytes per second that the machine receives, or `None` if it receives nothing.
    rate: Option<u64>,
    parts_left: usize,
    paused: bool,
    past: Vec<PastView>,
    is_leaving: bool,
    /// How many machines would have data without this one.
    other_owners: usize,
    /// Whether every other machine is down or drained.
    is_last_target: bool,
    is_up: bool,
    /// A sentence on which data is lost if the machine never returns.
    loss: String,
    /// A warning that the machine may still return, unless it is up.
    caution: Option<String>,
}

/// Finds the machine with the id from a URL's path.
pub fn find(node: &Node, id: &str) -> Result<MemberView, Problem> {
    let found = node
        .membership
        .list()
        .into_iter()
        .find(|member| member.id.to_string() == id);
    found.ok_or_else(|| NodeError::not_found("machine", id).into())
}

fn view(node: &Node, member: MemberView) -> MemberDetails {
    let ring = node.ring.view();
    let id = member.id;
    let is_owned = |partition: &&PartitionView| is_among(&partition.now, id);
    let ids: Vec<u8> = ring
        .partitions
        .iter()
        .filter(is_owned)
        .map(|partition| partition.id.0)
        .collect();

    let may_return = node.ring.may_return(id);
    let is_outgoing = |partition: &&PartitionView| {
        partition
            .next
            .as_ref()
            .is_some_and(|next| !is_among(next, id))
    };

    MemberDetails {
        is_local: id == node.cluster.who.node,
        state: members::state(&member),
        link: members::link(&member),
        serving: members::serving(&member),
        explanation: members::explanation(&member),
        drain: members::drain(&member),
        vote: vote(node, &member),
        owned: ids.len(),
        incoming: ring
            .nodes
            .iter()
            .find(|share| share.id == id)
            .map_or(0, |share| share.comes),
        outgoing: ring
            .partitions
            .iter()
            .filter(is_owned)
            .filter(is_outgoing)
            .count(),
        ranges: ranges(&ids),
        rate: transfer(&ring, id)
            .and_then(|transfer| transfer.bytes_per_s)
            .filter(|rate| *rate > 0),
        transfer: transfer(&ring, id),
        parts_left: ring.arriving_at(id),
        paused: ring.pause.is_some(),
        past: node.membership.past_of(id),
        other_owners: ring.nodes.iter().filter(|share| share.id != id).count(),
        is_last_target: node.cluster.undrained().iter().all(|other| *other == id),
        is_leaving: member.part == MemberState::Leaving,
        is_up: may_return == Some(MayReturn::IsUp),
        loss: loss(node.ring.lost_with(id)),
        caution: may_return.and_then(|may_return| caution(node, may_return)),
        member,
    }
}

fn caution(node: &Node, may_return: MayReturn) -> Option<String> {
    let ago = |ms: u64| units::duration(ms / 1000);
    let fact = match may_return {
        MayReturn::IsUp => return None,
        MayReturn::Restarts => return Some("It is restarting. Wait until it is back.".to_owned()),
        MayReturn::WasThere { ago_ms } => {
            format!("It was up {} ago and may come back.", ago(ago_ms))
        }
        MayReturn::TooEarly { watched_ms } => {
            let name = &node.cluster.who.name;
            format!(
                "{name} started only {} ago and cannot tell whether it comes back.",
                ago(watched_ms)
            )
        }
    };
    Some(format!("{fact} Start it again, or replace it."))
}

fn loss(partitions: usize) -> String {
    match partitions {
        0 => "No data is lost: the other machines have all of it.".to_owned(),
        count => {
            format!("Data may be lost: {count} of its 256 parts are complete on this machine only.")
        }
    }
}

impl MemberDetails {
    fn is_running(&self) -> bool {
        members::is_running(&self.member)
    }

    /// Returns the current figures. A machine that is down has only outdated ones, so it gets
    /// `None`.
    fn figures(&self) -> Option<&FiguresView> {
        if self.is_running() {
            self.member.figures.as_ref()
        } else {
            None
        }
    }

    /// Returns the percentage of its owned and incoming partitions that the machine already owns.
    fn received_percent(&self) -> usize {
        (self.owned * 100)
            .checked_div(self.owned + self.incoming)
            .unwrap_or(100)
    }
}

fn transfer(ring: &RingView, id: NodeId) -> Option<TransferView> {
    ring.transfers
        .iter()
        .find(|transfer| transfer.to == id)
        .cloned()
}

fn vote(node: &Node, member: &MemberView) -> String {
    let voters = node
        .membership
        .list()
        .iter()
        .filter(|member| member.voter)
        .count();

    if member.voter {
        format!(
            "Yes, one of {}",
            show::plural(voters as u64, "machine", "machines")
        )
    } else {
        format!(
            "No: {} enough",
            show::plural(voters as u64, "machine is", "machines are")
        )
    }
}

/// Formats sorted partition ids as ranges, as in `0–3, 7, 9–255`.
fn ranges(ids: &[u8]) -> String {
    let mut runs: Vec<(u8, u8)> = Vec::new();
    for &id in ids {
        match runs.last_mut() {
            Some((_, last)) if last.checked_add(1) == Some(id) => *last = id,
            _ => runs.push((id, id)),
        }
    }

    let run = |(first, last): &(u8, u8)| {
        if first == last {
            first.to_string()
        } else {
            format!("{first}–{last}")
        }
    };
    runs.iter().map(run).collect::<Vec<_>>().join(", ")
}

fn new_page(node: &Node, visit: &Visit, member: MemberView) -> MemberPage {
    let title = format!("Machine {}", member.name);
    let ring = node.ring.view();
    let is_owner = |id: NodeId| ring.nodes.iter().any(|share| share.id == id);
    let candidates = node
        .membership
        .list()
        .into_iter()
        .filter(|other| other.id != member.id && !is_owner(other.id));

    MemberPage {
        page: Page::live(node, visit, Section::Machines, title),
        candidates: candidates.map(|other| (other.id.0, other.name)).collect(),
        view: view(node, member),
        charts: Charts::default(),
        may_operate: visit.caller.may(Need::Operate),
        may_invite: visit.caller.may(Need::Admin),
        invite: None,
        would_lose_data: false,
        done: "",
    }
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let done = page::done(&uri, &DONE)?;
    let id = MEMBER_PARAM.extract(&uri)?;

    let state = node.control.state();
    let mut departed = state
        .members
        .iter()
        .filter(|(_, member)| member.state == MemberState::Removed);
    if let Some((id, member)) = departed.find(|(known, _)| known.to_string() == id) {
        let title = format!("Machine {}", member.name);
        let page = Page::new(&node, &visit, Section::Machines, title);
        return page::render(&DepartedPage { page, id: *id });
    }

    let member = find(&node, &id)?;
    let charts = machine_charts::of_machine(&node, member.id).await;
    page::render(&MemberPage {
        done,
        charts,
        ..new_page(&node, &visit, member)
    })
}

fn member_of(node: &Node, uri: &Uri) -> Result<MemberView, Problem> {
    find(node, &MEMBER_PARAM.extract(uri)?)
}

fn redirect_to_member(member: &MemberView, done: &str) -> Response {
    page::see_done(&format!("/members/{}", member.id), done)
}

pub async fn drain(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let member = member_of(&node, &uri)?;
    let duration = form
        .given("for")
        .map(|duration| query::ttl_ms("for", duration))
        .transpose()?
        .map(Duration::from_millis);
    let reason = form.given("reason").unwrap_or("no reason given").to_owned();

    node.ring
        .divert(
            &visit.caller,
            &member.id.to_string(),
            Some((reason, duration)),
        )
        .await?;
    Ok(redirect_to_member(&member, "drained"))
}

pub async fn undrain(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let member = member_of(&node, &uri)?;
    node.ring
        .divert(&visit.caller, &member.id.to_string(), None)
        .await?;
    Ok(redirect_to_member(&member, "undrained"))
}

pub async fn restart(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let member = member_of(&node, &uri)?;
    node.restarts.restart_node(&visit.caller, member.id).await?;
    Ok(redirect_to_member(&member, "restarts"))
}

pub async fn leave(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let member = member_of(&node, &uri)?;
    form.confirm("name", "machine", &member.name)?;

    let part = node
        .ring
        .leave(&visit.caller, &member.id.to_string())
        .await?;
    let done = if part.plan.is_some() {
        "waits"
    } else {
        "leaves"
    };
    Ok(redirect_to_member(&member, done))
}

pub async fn remove(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let member = member_of(&node, &uri)?;
    form.confirm("name", "machine", &member.name)?;

    let removal = Removal {
        accept_loss: form.text("loss") == "yes",
        gone_for_good: form.text("gone") == "yes",
    };
    let result = node
        .ring
        .remove(&visit.caller, &member.id.to_string(), removal)
        .await;

    match result {
        Ok(_) => Ok(page::see_done(members::LIST, "removed")),
        // Only this refusal offers the box that accepts the loss.
        Err(error @ NodeError::Control(Refused::WouldLose { .. })) => page::refuse_on(
            Problem::from(error).in_field("loss"),
            &MemberPage {
                would_lose_data: true,
                ..new_page(&node, &visit, member)
            },
        ),
        Err(error) => Err(error.into()),
    }
}

/// `POST /members/{id}/replace`: replaces the machine with a member that owns nothing yet.
pub async fn replace(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let member = member_of(&node, &uri)?;
    let by = form
        .number("by")?
        .map(NodeId)
        .ok_or_else(|| form::invalid("by", "choose a machine"))?;
    form.confirm("name", "machine", &member.name)?;

    node.ring
        .replace(
            &visit.caller,
            &member.id.to_string(),
            by,
            form.text("gone") == "yes",
        )
        .await?;
    Ok(redirect_to_member(&member, "replaced"))
}

/// `POST /members/{id}/invite`: creates the join command for a replacement, and shows it once.
pub async fn invite(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let member = member_of(&node, &uri)?;
    let join_commands =
        members::create_invites(&node, &visit, &form, 1, Some(&member.id.to_string())).await?;
    page::render(&MemberPage {
        invite: Some(join_commands),
        ..new_page(&node, &visit, member)
    })
}
