//! `/members/{id}`: one machine, what it owns, what comes to it, how it was seen before; and what
//! can be done with it.

use std::time::Duration;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;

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
use ringfort_proto::control::Refused;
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

/// How long a machine may be drained, in words of the form; the first is the choice unless another
/// is made.
pub const TIMES: [(&str, &str); 5] = [
    ("1h", "An hour"),
    ("15m", "15 minutes"),
    ("8h", "8 hours"),
    ("3d", "3 days"),
    ("", "Until I end it"),
];

/// What a page says after a change.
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
struct One {
    page: Page,
    view: View,
    charts: Charts,
    may: bool,
    may_invite: bool,
    /// Machines that own nothing yet.
    newcomers: Vec<(u64, String)>,
    invite: Option<Lines>,
    /// It was refused because acked writes would be lost.
    loses: bool,
    done: &'static str,
}

#[derive(Template)]
#[template(path = "members/departed.html")]
struct Departed {
    page: Page,
    id: NodeId,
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
    parts_left: usize,
    paused: bool,
    past: Vec<PastView>,
    leaves: bool,
    /// How many machines would have data without this one.
    others: usize,
    /// Whether every other machine is down or drained.
    is_last_target: bool,
    is_up: bool,
    /// What is lost if it never comes back.
    loss: String,
    /// Why it may come back, where it is neither up nor restarting.
    caution: Option<String>,
}

/// The machine that a path names.
pub fn find(node: &Node, id: &str) -> Result<MemberView, Problem> {
    let found = node
        .membership
        .list()
        .into_iter()
        .find(|member| member.id.to_string() == id);
    found.ok_or_else(|| {
        NodeError::NotFound {
            what: "machine",
            name: id.to_owned(),
        }
        .into()
    })
}

fn view(node: &Node, member: MemberView) -> View {
    let ring = node.ring.view();
    let id = member.id;
    let owned = |partition: &&PartitionView| is_among(&partition.now, id);
    let ids: Vec<u8> = ring
        .partitions
        .iter()
        .filter(owned)
        .map(|partition| partition.id.0)
        .collect();
    let may_return = node.ring.may_return(id);
    let goes = |partition: &&PartitionView| {
        partition
            .next
            .as_ref()
            .is_some_and(|next| !is_among(next, id))
    };
    View {
        me: id == node.cluster.who.node,
        state: members::state(&member),
        link: members::link(&member),
        serving: members::serving(&member),
        why: members::why(&member),
        drain: members::drain(&member),
        vote: vote(node, &member),
        owns: ids.len(),
        comes: ring
            .nodes
            .iter()
            .find(|share| share.id == id)
            .map_or(0, |share| share.comes),
        goes: ring.partitions.iter().filter(owned).filter(goes).count(),
        ranges: ranges(&ids),
        rate: transfer(&ring, id)
            .and_then(|transfer| transfer.bytes_per_s)
            .filter(|rate| *rate > 0),
        transfer: transfer(&ring, id),
        parts_left: crate::ring::parts_left(&ring, id),
        paused: ring.pause.is_some(),
        past: node.membership.past_of(id),
        others: ring.nodes.iter().filter(|share| share.id != id).count(),
        is_last_target: node.cluster.undrained().iter().all(|other| *other == id),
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
        MayReturn::WasThere { ago_ms } => {
            format!("It was up {} ago and may come back.", ago(ago_ms))
        }
        MayReturn::TooEarly { watched_ms } => {
            let me = &node.cluster.who.name;
            format!(
                "{me} started only {} ago and cannot tell whether it comes back.",
                ago(watched_ms)
            )
        }
    };
    Some(format!("{fact} Start it again, or replace it."))
}

fn loss(partitions: usize) -> String {
    match partitions {
        0 => "No data is lost: the other machines have all of it.".to_owned(),
        some => {
            format!("Data may be lost: {some} of its 256 parts are complete on this machine only.")
        }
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
        (self.owns * 100)
            .checked_div(self.owns + self.comes)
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

/// `0–3, 7, 9–255`.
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

fn draw(node: &Node, visit: &Visit, member: MemberView) -> One {
    let title = format!("Machine {}", member.name);
    let ring = node.ring.view();
    let owns = |id: NodeId| ring.nodes.iter().any(|share| share.id == id);
    let newcomers = node
        .membership
        .list()
        .into_iter()
        .filter(|other| other.id != member.id && !owns(other.id));
    One {
        page: Page::live(node, visit, Section::Machines, title),
        newcomers: newcomers.map(|other| (other.id.0, other.name)).collect(),
        view: view(node, member),
        charts: Charts::default(),
        may: visit.caller.may(Need::Operate),
        may_invite: visit.caller.may(Need::Admin),
        invite: None,
        loses: false,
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
        let page = Page::new(
            &node,
            &visit,
            Section::Machines,
            format!("Machine {}", member.name),
        );
        return page::render(&Departed { page, id: *id });
    }

    let member = find(&node, &id)?;
    let charts = machine_charts::of_machine(&node, member.id).await;
    page::render(&One {
        done,
        charts,
        ..draw(&node, &visit, member)
    })
}

fn member_of(node: &Node, uri: &Uri) -> Result<MemberView, Problem> {
    find(node, &MEMBER_PARAM.extract(uri)?)
}

fn see_member(member: &MemberView, done: &str) -> Response {
    page::see_other(&format!("/members/{}?done={done}", member.id))
}

pub async fn drain(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let member = member_of(&node, &uri)?;
    let lasts = form
        .given("for")
        .map(|lasts| query::ttl_ms("for", lasts))
        .transpose()?
        .map(Duration::from_millis);
    let reason = form.given("reason").unwrap_or("no reason given").to_owned();

    node.ring
        .divert(&visit.caller, &member.id.to_string(), Some((reason, lasts)))
        .await?;
    Ok(see_member(&member, "drained"))
}

pub async fn undrain(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let member = member_of(&node, &uri)?;
    node.ring
        .divert(&visit.caller, &member.id.to_string(), None)
        .await?;
    Ok(see_member(&member, "undrained"))
}

pub async fn restart(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let member = member_of(&node, &uri)?;
    node.restarts.restart_node(&visit.caller, member.id).await?;
    Ok(see_member(&member, "restarts"))
}

pub async fn leave(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let member = member_of(&node, &uri)?;
    form.confirm("name", "machine", &member.name)?;

    let part = node
        .ring
        .leave(&visit.caller, &member.id.to_string())
        .await?;
    Ok(see_member(
        &member,
        if part.plan.is_some() {
            "waits"
        } else {
            "leaves"
        },
    ))
}

pub async fn remove(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let member = member_of(&node, &uri)?;
    form.confirm("name", "machine", &member.name)?;

    let removal = Removal {
        accept_loss: form.text("loss") == "yes",
        gone_for_good: form.text("gone") == "yes",
    };
    match node
        .ring
        .remove(&visit.caller, &member.id.to_string(), removal)
        .await
    {
        Ok(_) => Ok(page::see_other("/members?done=removed")),
        // Only this refusal offers the box that accepts the loss.
        Err(error @ NodeError::Control(Refused::WouldLose { .. })) => page::refuse_on(
            Problem::from(error).in_field("loss"),
            &One {
                loses: true,
                ..draw(&node, &visit, member)
            },
        ),
        Err(error) => Err(error.into()),
    }
}

/// `POST /members/{id}/replace`: by a machine that is in already and owns nothing yet.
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
    Ok(see_member(&member, "replaced"))
}

/// `POST /members/{id}/invite`: the line for a new machine in its place, shown once.
pub async fn invite(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let member = member_of(&node, &uri)?;
    let lines = members::try_invite(&node, &visit, &form, 1, Some(&member.id.to_string())).await?;
    page::render(&One {
        invite: Some(lines),
        ..draw(&node, &visit, member)
    })
}
