//! `/ring`: shows this node's view of the ring, which is the assignment of partitions to machines.
//!
//! The page has a diagram of partition owners and health, a form that locates a key, the running
//! transfers, and the *staged plan*: partition moves that are proposed but not yet started.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::form::Form;
use crate::page::{HandlerResult, Page, Refused, RequestContext, Section};
use crate::ring::draw::{Drawing, MachineStyle};
use crate::ring::what_if::WhatIf;
use crate::{data, form, page, show};
use ringfort_base::id::NodeId;
use ringfort_base::limits::MEMBERS_ROWS_MAX;
use ringfort_cluster::locate::KeyLocation;
use ringfort_cluster::plan::{Margins, PlansView};
use ringfort_cluster::ring::PartitionPhase;
use ringfort_cluster::ring::{HealthCounts, PartitionView, RingView, ShareView, TransferView};
use ringfort_http::problem::Problem;
use ringfort_http::query;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::cluster::ring::health::Health;
use ringfort_proto::cluster::ring::what_if::RingChange;
use ringfort_proto::control::members::LayoutCommit;
use ringfort_proto::kv::key::Key;
use ringfort_runtime::error::NodeError;

pub mod draw;
pub mod what_if;

/// The path of the ring page.
pub const RING_PATH: &str = "/ring";
/// The action that stages a plan to spread the partitions over all machines.
pub const STAGE_PATH: &str = "/ring/stage";
/// The action that commits the staged plan, which starts its partition transfers.
pub const COMMIT_PATH: &str = "/ring/commit";
/// The action that discards the staged plan.
pub const CLEAR_PATH: &str = "/ring/clear";
/// The action that pauses handoff, the transfer of partitions between machines.
pub const PAUSE_PATH: &str = "/ring/pause";
/// The action that resumes handoff.
pub const RESUME_PATH: &str = "/ring/resume";

/// The maximum number of buckets in the key lookup's drop-down list. With more buckets, a text
/// field replaces the list, to keep the page small.
const BUCKETS_OFFERED_MAX: usize = 100;

/// The durations that the pause form offers, as (value, label) pairs. The first is the default.
pub const PAUSE_DURATIONS: [(&str, &str); 4] = [
    ("1h", "An hour"),
    ("15m", "15 minutes"),
    ("8h", "8 hours"),
    ("3d", "3 days"),
];

/// The text that the user must type to accept the loss of acknowledged writes.
const ACCEPT_LOSS_PHRASE: &str = "accept loss";

/// The success messages, keyed by the value of the query parameter `done`.
const SUCCESS_MESSAGES: [(&str, &str); 5] = [
    (
        "staged",
        "There is a plan now. Look at it below, then start it or drop it.",
    ),
    ("committed", "Copying has started."),
    ("cleared", "The plan is dropped. Nothing was copied."),
    ("paused", "Copying is paused on all machines."),
    ("resumed", "Copying goes on."),
];

/// The partition and the machine that the user has selected in the diagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct RingSelection {
    partition_id: Option<u8>,
    node_id: Option<u64>,
}

impl RingSelection {
    /// Parses the selection from a URL's query.
    pub fn of(query: &Query) -> Result<Self, Refused> {
        Ok(Self {
            partition_id: query.number("p")?,
            node_id: query.number("node")?,
        })
    }
}

#[derive(Template)]
#[template(path = "ring.html")]
struct RingPage {
    page: Page,
    view: RingPageView,
    lookup: KeyLookup,
    what_if: WhatIf,
    success_message: &'static str,
}

/// Returns a URL of the ring page that shows where a key is stored.
pub fn key_location_url(bucket: &str, key: &[u8]) -> String {
    format!(
        "{RING_PATH}?bucket={}&key={}#where",
        data::escape(bucket.as_bytes()),
        data::escape(key)
    )
}

/// The input and the result of the form that locates a key.
#[derive(Default)]
struct KeyLookup {
    bucket: String,
    key: String,
    location: Option<KeyLocation>,
    /// The URL of the key's page, if the caller may read data.
    key_url: Option<String>,
    offered_buckets: Vec<String>,
}

struct RingPageView {
    ring: RingView,
    drawing: Drawing,
    summary_css_class: &'static str,
    /// A summary of the health of all partitions.
    summary: String,
    /// The number of partitions in each health state. If a partition's health differs between
    /// buckets, the partition counts under its worst state.
    health_counts: HealthCounts,
    are_all_machines_up: bool,
    /// Each machine's share of the partitions, and its style in the diagram.
    shares: Vec<(ShareView, MachineStyle)>,
    hidden_machine_count: usize,
    selected_partition: Option<SelectedPartition>,
    selected_node: Option<(NodeId, String)>,
    plans: PlansView,
    may_operate: bool,
}

/// The details of the selected partition.
struct SelectedPartition {
    partition: PartitionView,
    health: Health,
    owners: Vec<PartitionOwner>,
}

/// A current or future owner of the selected partition.
struct PartitionOwner {
    id: NodeId,
    name: String,
    is_up: bool,
    /// Whether the owner's copy of the partition is complete.
    is_synced: bool,
    is_incoming: bool,
}

fn machine_names(node: &Node) -> BTreeMap<NodeId, String> {
    node.membership
        .list()
        .into_iter()
        .map(|member| (member.id, member.name))
        .collect()
}

fn view(node: &Node, selection: RingSelection, may_operate: bool) -> RingPageView {
    let ring = node.ring.view();
    let node_names = machine_names(node);
    let selected_node = selection
        .node_id
        .map(NodeId)
        .filter(|id| node_names.contains_key(id));
    let live_nodes = node.cluster.live_or_just_joined_nodes();
    let styles = draw::machine_styles(&ring, &live_nodes);
    let drawing = draw::draw(&ring, &styles, &node_names, selected_node);

    let count_partitions = |health: Health| {
        ring.partitions
            .iter()
            .filter(|partition| draw::worst_health(partition) == health)
            .count()
    };
    let health_counts = HealthCounts {
        whole: count_partitions(Health::Whole),
        below: count_partitions(Health::Below),
        lost: count_partitions(Health::Lost),
    };

    let are_all_machines_up = styles.values().all(|style| *style != MachineStyle::Down);
    let (summary_css_class, summary) = summarize(&ring, health_counts, are_all_machines_up);

    let down_names: Vec<&str> = ring
        .nodes
        .iter()
        .filter(|share| styles.get(&share.id) == Some(&MachineStyle::Down))
        .map(|share| share.name.as_str())
        .collect();
    let summary = match *down_names.as_slice() {
        [] => summary,
        [first_name] => format!("{first_name} is down. {summary}"),
        [first_name, second_name] => format!("{first_name} and {second_name} are down. {summary}"),
        _ => format!("{} machines are down. {summary}", down_names.len()),
    };

    let shares = ring.nodes.iter().take(MEMBERS_ROWS_MAX);
    let shares = shares
        .filter_map(|share| Some((share.clone(), *styles.get(&share.id)?)))
        .collect();
    let selected_partition = selection.partition_id.and_then(|id| {
        ring.partitions
            .iter()
            .find(|partition| partition.id.0 == id)
    });
    let replica_count_max = node
        .control
        .state()
        .buckets
        .values()
        .map(|bucket| bucket.replication.latest.n)
        .fold(3, u8::max)
        .into();

    RingPageView {
        selected_partition: selected_partition.map(|partition| {
            describe_partition(partition, replica_count_max, &node_names, &live_nodes)
        }),
        selected_node: selected_node
            .map(|id| (id, node_names.get(&id).cloned().unwrap_or_default())),
        hidden_machine_count: ring.nodes.len().saturating_sub(MEMBERS_ROWS_MAX),
        drawing,
        summary_css_class,
        summary,
        health_counts,
        are_all_machines_up,
        shares,
        plans: node.ring.plans(),
        ring,
        may_operate,
    }
}

/// Summarizes the health of all partitions in one sentence. Returns the sentence's CSS class and
/// text.
fn summarize(
    ring: &RingView,
    HealthCounts {
        below: under_replicated_count,
        lost: unavailable_count,
        ..
    }: HealthCounts,
    are_all_machines_up: bool,
) -> (&'static str, String) {
    let format_parts = |count: usize| show::plural(count as u64, "part", "parts");
    let moving_count = ring.moving_partition_count();

    match (under_replicated_count, unavailable_count) {
        (_, 1..) => (
            "bad",
            format!(
                "Too few copies of {} are available: some requests are refused.",
                format_parts(unavailable_count)
            ),
        ),
        (_, 0)
            if moving_count > 0
                && ring.pause.is_some()
                && (under_replicated_count == 0 || are_all_machines_up) =>
        {
            (
                "warn",
                format!(
                    "All data is available. The move of {} is paused.",
                    format_parts(moving_count)
                ),
            )
        }
        // A partition counts as under-replicated until its new owner has compared data with the
        // other owners. That is normal during a move, as long as all machines are up.
        (_, 0)
            if moving_count > 0
                && !ring.is_at_rest
                && (under_replicated_count == 0 || are_all_machines_up) =>
        {
            (
                "ok",
                format!(
                    "All data is available. Moving to other machines: {}.",
                    format_parts(moving_count)
                ),
            )
        }
        (1.., 0) if are_all_machines_up => (
            "warn",
            format!(
                "All data is available. Machines are still completing their copies of {}.",
                format_parts(under_replicated_count)
            ),
        ),
        (1.., 0) => (
            "warn",
            format!(
                "All data is available, but copies of {} are missing.",
                format_parts(under_replicated_count)
            ),
        ),
        (0, 0) => ("ok", "All copies are there.".to_owned()),
    }
}

impl RingPageView {
    /// Returns the percentage of the receiving machine's partitions that have already arrived.
    fn progress_percent(&self, transfer: &TransferView) -> usize {
        let share = self.ring.nodes.iter().find(|share| share.id == transfer.to);
        let total_count = share.map_or(0, |share| share.owns + share.incoming_partitions);

        let remaining_count = self.ring.arriving_at(transfer.to);
        let remaining_percent = (remaining_count * 100)
            .checked_div(total_count)
            .unwrap_or(0);
        100 - remaining_percent.min(100)
    }
}

/// Describes a partition, with only its first `replica_count_max` owners. No bucket uses the later
/// owners, because a bucket with `n` replicas is stored on the first `n`.
fn describe_partition(
    partition: &PartitionView,
    replica_count_max: usize,
    node_names: &BTreeMap<NodeId, String>,
    live_nodes: &BTreeSet<NodeId>,
) -> SelectedPartition {
    let future_owners = partition.next.as_ref();
    let current_owners = Vec::from_iter(partition.current.owners.iter().take(replica_count_max));
    let incoming_owners = future_owners
        .into_iter()
        .flat_map(|future_owners| future_owners.owners.iter().take(replica_count_max))
        .filter(|owner| !current_owners.contains(owner));

    let describe_owner = |id: &NodeId, is_incoming: bool| PartitionOwner {
        id: *id,
        name: node_names
            .get(id)
            .cloned()
            .unwrap_or_else(|| "removed".to_owned()),
        is_up: live_nodes.contains(id),
        is_synced: if is_incoming {
            future_owners.is_some_and(|future_owners| future_owners.synced.contains(id))
        } else {
            partition.current.synced.contains(id)
        },
        is_incoming,
    };
    let owners = current_owners
        .iter()
        .map(|id| describe_owner(id, false))
        .chain(incoming_owners.map(|id| describe_owner(id, true)));

    SelectedPartition {
        owners: owners.collect(),
        health: draw::worst_health(partition),
        partition: partition.clone(),
    }
}

/// Describes the fault tolerance: how many machines and zones the cluster can lose.
pub fn describe_margins(margins: &Margins) -> String {
    let describe =
        |tolerated_count: Option<usize>, singular: &str, plural: &str| match tolerated_count {
            Some(0) => format!("no {singular}"),
            Some(1) => format!("any one {singular}"),
            Some(tolerated_count) => format!("any {tolerated_count} {plural}"),
            None => format!("no {singular}: some requests would be refused"),
        };

    match (margins.machines, margins.zones) {
        (None, _) => describe(None, "machine", "machines"),
        (machines, zones) => {
            format!(
                "{}, {}",
                describe(machines, "machine", "machines"),
                describe(zones, "zone", "zones")
            )
        }
    }
}

/// Returns the bucket names for the drop-down list, or no names if there are too many.
fn offered_buckets(node: &Node) -> Vec<String> {
    let state = node.control.state();
    let buckets = state.user_buckets().take(BUCKETS_OFFERED_MAX + 1);
    let names: Vec<String> = buckets.map(|(name, _)| name.clone()).collect();
    if names.len() > BUCKETS_OFFERED_MAX {
        Vec::new()
    } else {
        names
    }
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let parameters = ["p", "node", "bucket", "key", "done"];
    let query = Query::parse(
        &uri,
        &[&parameters[..], &what_if::QUERY_PARAMETERS].concat(),
    )?;
    let mut selection = RingSelection::of(&query)?;
    let success_message = page::success_message_from_query(&query, &SUCCESS_MESSAGES)?;

    let mut lookup = locate_key(&node, &query).await?;
    if let Some(location) = &lookup.location {
        selection.partition_id = selection.partition_id.or(Some(location.partition.0));
    }

    // Bucket names and the link to the value require permission to read data.
    if context.caller.may(Need::ReadData) {
        lookup.offered_buckets = offered_buckets(&node);
    } else {
        lookup.key_url = None;
    }

    page::render(&RingPage {
        page: Page::live(&node, &context, Section::Machines, "Ring"),
        view: view(&node, selection, context.caller.may(Need::Operate)),
        lookup,
        what_if: WhatIf::from_query(&node, &query)?,
        success_message,
    })
}

async fn locate_key(node: &Node, query: &Query) -> Result<KeyLookup, Refused> {
    let (Some(bucket), Some(key_bytes)) = (query.text("bucket")?, query.bytes("key")) else {
        return Ok(KeyLookup::default());
    };
    let bucket = bucket.trim().to_owned();
    let key = String::from_utf8_lossy(key_bytes).into_owned();
    if bucket.is_empty() && key_bytes.is_empty() {
        return Ok(KeyLookup::default());
    }

    let parsed_key =
        Key::new(key_bytes.to_vec()).map_err(|error| form::field_error("key", error))?;
    let location = node
        .ring
        .key_location(&bucket, &parsed_key)
        .await
        .map_err(|error| {
            if let NodeError::NoSuchBucket { name } = &error {
                form::field_error("bucket", format!("there is no bucket `{name}`"))
            } else {
                error.into()
            }
        })?;

    let key_url = Some(data::key_url(&bucket, "key", key_bytes));
    Ok(KeyLookup {
        bucket,
        key,
        location: Some(location),
        key_url,
        offered_buckets: Vec::new(),
    })
}

pub async fn stage(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    node.ring.stage_plan(&context.caller).await?;
    Ok(page::redirect_with_success(RING_PATH, "staged"))
}

pub async fn clear(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    node.ring.clear_plan(&context.caller).await?;
    Ok(page::redirect_with_success(RING_PATH, "cleared"))
}

/// `POST /ring/commit`: commits the plan that the page showed, which starts the transfers. If the
/// user has typed `accept loss`, data that exists only on removed machines is abandoned.
pub async fn commit(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let invalid_version_error = |_parse_error| {
        Problem::unprocessable(
            "bad_plan",
            "version is not a plan's number; nothing was changed",
        )
    };
    let plan_version = form
        .text("version")
        .parse()
        .map_err(invalid_version_error)?;

    let lost_nodes = match form.non_empty("accept") {
        None => BTreeSet::new(),
        Some(ACCEPT_LOSS_PHRASE) => node.ring.plans().removed.into_iter().collect(),
        Some(_) => {
            return Err(form::field_error(
                "accept",
                format!("type `{ACCEPT_LOSS_PHRASE}`, or nothing"),
            )
            .into());
        }
    };

    node.ring
        .commit_plan(&context.caller, plan_version, lost_nodes)
        .await?;
    Ok(page::redirect_with_success(RING_PATH, "committed"))
}

pub async fn pause(State(node): State<Node>, context: RequestContext, form: Form) -> HandlerResult {
    let duration = Duration::from_millis(query::ttl_ms("for", form.text("for"))?);
    let reason = form
        .non_empty("reason")
        .unwrap_or("no reason given")
        .to_owned();

    node.handoff
        .set_pause(&context.caller, Some((reason, duration)))
        .await?;
    Ok(page::redirect_with_success(RING_PATH, "paused"))
}

pub async fn resume(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    node.handoff.set_pause(&context.caller, None).await?;
    Ok(page::redirect_with_success(RING_PATH, "resumed"))
}
