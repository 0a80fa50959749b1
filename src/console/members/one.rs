//! `/members/{id}`: shows one machine's partitions, incoming transfers and state history. Also
//! handles the form actions that drain, restart, remove or replace the machine.

use std::time::Duration;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;

use crate::curves::Charts;
use crate::form::Form;
use crate::machine_charts;
use crate::members::{JoinCommands, StatusIndicator};
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{form, members, page, show};
use ringfort_base::id::NodeId;
use ringfort_base::units;
use ringfort_cluster::members::{DrainView, FiguresView, MemberView, PastStatusView};
use ringfort_cluster::plan::Removal;
use ringfort_cluster::ring::{PartitionView, RingView, TransferView, is_counted_owner};
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::cluster::member::view::MayReturnReason;
use ringfort_proto::control::members::MemberState;
use ringfort_proto::refusal::Refused;
use ringfort_runtime::error::NodeError;

const MEMBER_PARAM: Param = Param::from_pattern(DETAIL_PATH);

/// The path of one machine's page.
pub const DETAIL_PATH: &str = "/members/{id}";
/// The action that drains the machine. A drained machine tells devices to use other machines.
pub const DRAIN_PATH: &str = "/members/{id}/drain";
pub const RESTART_PATH: &str = "/members/{id}/restart";
/// The action that ends a drain.
pub const UNDRAIN_PATH: &str = "/members/{id}/undrain";
/// The action that transfers the machine's partitions to other machines, and then removes the
/// machine from the cluster.
pub const LEAVE_PATH: &str = "/members/{id}/leave";
/// The action that removes a permanently lost machine without transferring its partitions.
pub const REMOVE_PATH: &str = "/members/{id}/remove";
/// The action that transfers the machine's partitions to a replacement machine. The replacement
/// must not own any partitions yet.
pub const REPLACE_PATH: &str = "/members/{id}/replace";
/// The action that creates an invite for a new machine, which will replace the displayed machine.
pub const INVITE_REPLACEMENT_PATH: &str = "/members/{id}/invite";

/// The durations that the drain form offers, as (value, label) pairs. The first is the default.
pub const DRAIN_DURATIONS: [(&str, &str); 5] = [
    ("1h", "An hour"),
    ("15m", "15 minutes"),
    ("8h", "8 hours"),
    ("3d", "3 days"),
    ("", "Until I end it"),
];

/// The success messages, keyed by the value of the query parameter `done`.
const SUCCESS_MESSAGES: [(&str, &str); 6] = [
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
    /// The id and name of each machine that owns no partitions yet. Only such a machine can replace
    /// the displayed machine.
    replacement_candidates: Vec<(u64, String)>,
    join_commands: Option<JoinCommands>,
    /// Whether a removal was just refused because acknowledged writes would be lost.
    would_lose_data: bool,
    success_message: &'static str,
}

#[derive(Template)]
#[template(path = "members/departed.html")]
struct RemovedMemberPage {
    page: Page,
    id: NodeId,
}

struct MemberDetails {
    member: MemberView,
    is_local: bool,
    state_indicator: StatusIndicator,
    /// The state of this node's connection to the machine.
    link_indicator: StatusIndicator,
    serving_indicator: StatusIndicator,
    /// A sentence that explains the machine's state.
    explanation: String,
    drain: Option<DrainView>,
    /// Text that states whether the machine is a Raft voter. Raft replicates the cluster's
    /// metadata.
    voter_note: String,
    owned_partition_count: usize,
    /// The number of partitions whose ownership is moving to the machine.
    incoming_partition_count: usize,
    outgoing_partition_count: usize,
    /// The ids of the owned partitions, as in `0–3, 7`.
    partition_ranges: String,
    incoming_transfer: Option<TransferView>,
    /// The rate of the incoming transfer, or `None` if the machine is receiving nothing.
    received_bytes_per_s: Option<u64>,
    /// The number of partitions whose data the machine has yet to receive.
    unreceived_partition_count: usize,
    /// Whether the transfer of partitions between machines is paused.
    is_handoff_paused: bool,
    past_states: Vec<PastStatusView>,
    is_leaving: bool,
    /// The number of other machines that own partitions.
    other_owner_count: usize,
    /// Whether every other machine is down or drained.
    is_last_undrained: bool,
    is_up: bool,
    /// A sentence that states how much data may be lost if the machine never returns.
    loss_note: String,
    /// A warning that the machine is unreachable, but may still return. `None` if the machine is
    /// up, or has been down for a long time.
    may_return_warning: Option<String>,
}

/// Finds a machine by its id, as written in a URL's path.
pub fn find_member(node: &Node, id_text: &str) -> Result<MemberView, Problem> {
    let member = node
        .membership
        .list()
        .into_iter()
        .find(|member| member.id.to_string() == id_text);
    member.ok_or_else(|| NodeError::not_found("machine", id_text).into())
}

fn member_details(node: &Node, member: MemberView) -> MemberDetails {
    let ring = node.ring.view();
    let id = member.id;
    let is_owned = |partition: &&PartitionView| is_counted_owner(&partition.current, id);
    let owned_partition_ids: Vec<u8> = ring
        .partitions
        .iter()
        .filter(is_owned)
        .map(|partition| partition.id.0)
        .collect();

    let may_return_reason = node.ring.may_return_reason(id);
    let is_outgoing = |partition: &&PartitionView| {
        partition
            .next
            .as_ref()
            .is_some_and(|next_owners| !is_counted_owner(next_owners, id))
    };

    MemberDetails {
        is_local: id == node.cluster.identity.node,
        state_indicator: members::state_indicator(&member),
        link_indicator: members::link_indicator(&member),
        serving_indicator: members::serving_indicator(&member),
        explanation: members::explanation(&member),
        drain: members::active_drain(&member),
        voter_note: describe_voter_status(node, &member),
        owned_partition_count: owned_partition_ids.len(),
        incoming_partition_count: ring
            .nodes
            .iter()
            .find(|ring_node| ring_node.id == id)
            .map_or(0, |ring_node| ring_node.incoming_partitions),
        outgoing_partition_count: ring
            .partitions
            .iter()
            .filter(is_owned)
            .filter(is_outgoing)
            .count(),
        partition_ranges: format_ranges(&owned_partition_ids),
        received_bytes_per_s: incoming_transfer(&ring, id)
            .and_then(|transfer| transfer.bytes_per_s)
            .filter(|rate| *rate > 0),
        incoming_transfer: incoming_transfer(&ring, id),
        unreceived_partition_count: ring.arriving_at(id),
        is_handoff_paused: ring.pause.is_some(),
        past_states: node.membership.status_history_of(id),
        other_owner_count: ring
            .nodes
            .iter()
            .filter(|ring_node| ring_node.id != id)
            .count(),
        is_last_undrained: node
            .cluster
            .undrained_nodes()
            .iter()
            .all(|other_id| *other_id == id),
        is_leaving: member.membership_state == MemberState::Leaving,
        is_up: may_return_reason == Some(MayReturnReason::IsUp),
        loss_note: describe_loss(node.ring.partitions_held_only_by(id)),
        may_return_warning: may_return_reason.and_then(|reason| may_return_warning(node, reason)),
        member,
    }
}

fn may_return_warning(node: &Node, may_return_reason: MayReturnReason) -> Option<String> {
    let format_age = |ms: u64| units::duration(ms / 1000);
    let reason = match may_return_reason {
        MayReturnReason::IsUp => return None,
        MayReturnReason::IsLeaving => {
            return Some("It is restarting. Wait until it is back.".to_owned());
        }
        MayReturnReason::WasUpRecently { ago_ms } => {
            format!("It was up {} ago and may come back.", format_age(ago_ms))
        }
        MayReturnReason::ObservedTooBriefly { observed_ms } => {
            let name = &node.cluster.identity.name;
            format!(
                "{name} started only {} ago and cannot tell whether it comes back.",
                format_age(observed_ms)
            )
        }
    };
    Some(format!("{reason} Start it again, or replace it."))
}

fn describe_loss(lost_partition_count: usize) -> String {
    match lost_partition_count {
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

    /// Returns the machine's load and disk usage. Returns `None` if the machine is down, because
    /// its last report is then outdated.
    fn figures(&self) -> Option<&FiguresView> {
        if self.is_running() {
            self.member.figures.as_ref()
        } else {
            None
        }
    }

    /// Returns the progress of the incoming transfer: owned / (owned + incoming) partitions, in
    /// percent.
    fn received_percent(&self) -> usize {
        (self.owned_partition_count * 100)
            .checked_div(self.owned_partition_count + self.incoming_partition_count)
            .unwrap_or(100)
    }
}

fn incoming_transfer(ring: &RingView, id: NodeId) -> Option<TransferView> {
    ring.transfers
        .iter()
        .find(|transfer| transfer.to == id)
        .cloned()
}

fn describe_voter_status(node: &Node, member: &MemberView) -> String {
    let voter_count = node
        .membership
        .list()
        .iter()
        .filter(|member| member.is_voter)
        .count();

    if member.is_voter {
        format!(
            "Yes, one of {}",
            show::plural(voter_count as u64, "machine", "machines")
        )
    } else {
        format!(
            "No: {} enough",
            show::plural(voter_count as u64, "machine is", "machines are")
        )
    }
}

/// Formats sorted partition ids as ranges, as in `0–3, 7, 9–255`.
fn format_ranges(ids: &[u8]) -> String {
    let mut ranges: Vec<(u8, u8)> = Vec::new();
    for &id in ids {
        match ranges.last_mut() {
            Some((_, last)) if last.checked_add(1) == Some(id) => *last = id,
            _ => ranges.push((id, id)),
        }
    }

    let format_range = |(first, last): &(u8, u8)| {
        if first == last {
            first.to_string()
        } else {
            format!("{first}–{last}")
        }
    };
    ranges
        .iter()
        .map(format_range)
        .collect::<Vec<_>>()
        .join(", ")
}

fn new_page(node: &Node, context: &RequestContext, member: MemberView) -> MemberPage {
    let title = format!("Machine {}", member.name);
    let ring = node.ring.view();
    let is_owner = |id: NodeId| ring.nodes.iter().any(|ring_node| ring_node.id == id);
    let replacement_candidates = node
        .membership
        .list()
        .into_iter()
        .filter(|other| other.id != member.id && !is_owner(other.id));

    MemberPage {
        page: Page::live(node, context, Section::Machines, title),
        replacement_candidates: replacement_candidates
            .map(|other| (other.id.0, other.name))
            .collect(),
        view: member_details(node, member),
        charts: Charts::default(),
        may_operate: context.caller.may(Need::Operate),
        may_invite: context.caller.may(Need::Admin),
        join_commands: None,
        would_lose_data: false,
        success_message: "",
    }
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let success_message = page::success_message(&uri, &SUCCESS_MESSAGES)?;
    let id_text = MEMBER_PARAM.extract(&uri)?;

    let state = node.control.state();
    let mut removed_members = state
        .members
        .iter()
        .filter(|(_, member)| member.state == MemberState::Removed);
    if let Some((id, member)) =
        removed_members.find(|(member_id, _)| member_id.to_string() == id_text)
    {
        let title = format!("Machine {}", member.name);
        let page = Page::new(&node, &context, Section::Machines, title);
        return page::render(&RemovedMemberPage { page, id: *id });
    }

    let member = find_member(&node, &id_text)?;
    let charts = machine_charts::charts_of_machine(&node, member.id).await;
    page::render(&MemberPage {
        success_message,
        charts,
        ..new_page(&node, &context, member)
    })
}

fn member_from_uri(node: &Node, uri: &Uri) -> Result<MemberView, Problem> {
    find_member(node, &MEMBER_PARAM.extract(uri)?)
}

fn redirect_to_member(member: &MemberView, success_key: &str) -> Response {
    page::redirect_with_success(&format!("/members/{}", member.id), success_key)
}

pub async fn drain(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let member = member_from_uri(&node, &uri)?;
    let duration = form
        .non_empty("for")
        .map(|duration| query::ttl_ms("for", duration))
        .transpose()?
        .map(Duration::from_millis);
    let reason = form
        .non_empty("reason")
        .unwrap_or("no reason given")
        .to_owned();

    node.ring
        .set_drain(
            &context.caller,
            &member.id.to_string(),
            Some((reason, duration)),
        )
        .await?;
    Ok(redirect_to_member(&member, "drained"))
}

pub async fn undrain(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let member = member_from_uri(&node, &uri)?;
    node.ring
        .set_drain(&context.caller, &member.id.to_string(), None)
        .await?;
    Ok(redirect_to_member(&member, "undrained"))
}

pub async fn restart(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let member = member_from_uri(&node, &uri)?;
    node.restarts
        .restart_node(&context.caller, member.id)
        .await?;
    Ok(redirect_to_member(&member, "restarts"))
}

pub async fn leave(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let member = member_from_uri(&node, &uri)?;
    form.require_typed_name("name", "machine", &member.name)?;

    let leave_result = node
        .ring
        .leave(&context.caller, &member.id.to_string())
        .await?;
    let success_key = if leave_result.plan.is_some() {
        "waits"
    } else {
        "leaves"
    };
    Ok(redirect_to_member(&member, success_key))
}

pub async fn remove(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let member = member_from_uri(&node, &uri)?;
    form.require_typed_name("name", "machine", &member.name)?;

    let removal = Removal {
        accept_loss: form.text("loss") == "yes",
        gone_for_good: form.text("gone") == "yes",
    };
    let result = node
        .ring
        .remove(&context.caller, &member.id.to_string(), removal)
        .await;

    match result {
        Ok(_) => Ok(page::redirect_with_success(members::LIST_PATH, "removed")),
        // The check box for accepting data loss appears only after a removal was refused for that
        // reason.
        Err(error @ NodeError::Control(Refused::WouldLoseData { .. })) => page::refuse_on_page(
            Problem::from(error).with_field("loss"),
            &MemberPage {
                would_lose_data: true,
                ..new_page(&node, &context, member)
            },
        ),
        Err(error) => Err(error.into()),
    }
}

/// `POST /members/{id}/replace`: replaces the machine with a machine that owns no partitions yet.
pub async fn replace(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let member = member_from_uri(&node, &uri)?;
    let replacement_id = form
        .number("by")?
        .map(NodeId)
        .ok_or_else(|| form::field_error("by", "choose a machine"))?;
    form.require_typed_name("name", "machine", &member.name)?;

    node.ring
        .replace(
            &context.caller,
            &member.id.to_string(),
            replacement_id,
            form.text("gone") == "yes",
        )
        .await?;
    Ok(redirect_to_member(&member, "replaced"))
}

/// `POST /members/{id}/invite`: creates the join command for a replacement, and shows it once.
pub async fn invite(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let member = member_from_uri(&node, &uri)?;
    let join_commands =
        members::create_invites(&node, &context, &form, 1, Some(&member.id.to_string())).await?;
    page::render(&MemberPage {
        join_commands: Some(join_commands),
        ..new_page(&node, &context, member)
    })
}
