//! `/ring`: the assignment of partitions to machines (the ring), as this node knows it. The page
//! has a diagram of the partitions' owners and health, a form that locates a key, the staged (not
//! yet started) plan for moving partitions, and the running transfers.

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
pub const RING: &str = "/ring";
/// The action that stages a plan to spread the partitions over all machines.
pub const STAGE: &str = "/ring/stage";
/// The action that commits the staged plan.
pub const COMMIT: &str = "/ring/commit";
/// The action that discards the staged plan.
pub const CLEAR: &str = "/ring/clear";
/// The action that pauses handoff, the transfer of partitions between machines.
pub const PAUSE: &str = "/ring/pause";
/// The action that resumes handoff.
pub const RESUME: &str = "/ring/resume";

/// The most buckets that the key lookup offers in a list. If there are more, the user types the
/// name, which keeps the page small.
const BUCKETS_OFFERED_MAX: usize = 100;

/// The durations that the pause form offers, each as a value and a label. The first is the default.
pub const PAUSE_DURATIONS: [(&str, &str); 4] = [
    ("1h", "An hour"),
    ("15m", "15 minutes"),
    ("8h", "8 hours"),
    ("3d", "3 days"),
];

/// The text that the user must type to accept the loss of acknowledged writes.
const ACCEPT_LOSS: &str = "accept loss";

/// The success messages, by the value of `?done=`.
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

/// The partition and the machine that the visitor has selected in the diagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct RingSelection {
    partition: Option<u8>,
    node: Option<u64>,
}

impl RingSelection {
    /// Parses the selection from a URL's query.
    pub fn of(query: &Query) -> Result<Self, Refused> {
        Ok(Self {
            partition: query.number("p")?,
            node: query.number("node")?,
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

/// Returns the URL of the ring page with the location of a key.
pub fn key_location_url(bucket: &str, key: &[u8]) -> String {
    format!(
        "{RING}?bucket={}&key={}#where",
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
    /// The URL of the key's page, if the visitor may read data.
    key_url: Option<String>,
    buckets: Vec<String>,
}

struct RingPageView {
    ring: RingView,
    drawing: Drawing,
    css_class: &'static str,
    /// A summary of the health of all partitions.
    sentence: String,
    /// The number of partitions in each state of health. A partition counts with its worst state
    /// over all buckets.
    counts: HealthCounts,
    are_all_up: bool,
    /// Each machine's number of partitions, and its style in the diagram.
    shares: Vec<(ShareView, MachineStyle)>,
    hidden_share_count: usize,
    selected: Option<SelectedPartition>,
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
    up: bool,
    /// Whether the owner's copy of the partition is complete.
    synced: bool,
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
    let names = machine_names(node);
    let selected_node = selection
        .node
        .map(NodeId)
        .filter(|id| names.contains_key(id));
    let live_nodes = node.cluster.live_or_arriving();
    let styles = draw::machine_styles(&ring, &live_nodes);
    let drawing = draw::draw(&ring, &styles, &names, selected_node);

    let count_partitions = |health: Health| {
        ring.partitions
            .iter()
            .filter(|partition| draw::worst_health(partition) == health)
            .count()
    };
    let counts = HealthCounts {
        whole: count_partitions(Health::Whole),
        below: count_partitions(Health::Below),
        lost: count_partitions(Health::Lost),
    };

    let are_all_up = styles.values().all(|style| *style != MachineStyle::Down);
    let (css_class, sentence) = summarize(&ring, counts, are_all_up);

    let down_names: Vec<&str> = ring
        .nodes
        .iter()
        .filter(|share| styles.get(&share.id) == Some(&MachineStyle::Down))
        .map(|share| share.name.as_str())
        .collect();
    let sentence = match *down_names.as_slice() {
        [] => sentence,
        [first_name] => format!("{first_name} is down. {sentence}"),
        [first_name, second_name] => format!("{first_name} and {second_name} are down. {sentence}"),
        _ => format!("{} machines are down. {sentence}", down_names.len()),
    };

    let shares = ring.nodes.iter().take(MEMBERS_ROWS_MAX);
    let shares = shares
        .filter_map(|share| Some((share.clone(), *styles.get(&share.id)?)))
        .collect();
    let selected = selection.partition.and_then(|id| {
        ring.partitions
            .iter()
            .find(|partition| partition.id.0 == id)
    });
    let replica_count = node
        .control
        .state()
        .buckets
        .values()
        .map(|bucket| bucket.replication.latest.n)
        .fold(3, u8::max)
        .into();

    RingPageView {
        selected: selected
            .map(|partition| describe_partition(partition, replica_count, &names, &live_nodes)),
        selected_node: selected_node.map(|id| (id, names.get(&id).cloned().unwrap_or_default())),
        hidden_share_count: ring.nodes.len().saturating_sub(MEMBERS_ROWS_MAX),
        drawing,
        css_class,
        sentence,
        counts,
        are_all_up,
        shares,
        plans: node.ring.plans(),
        ring,
        may_operate,
    }
}

/// Returns the CSS class and the sentence that sum up the health of all partitions.
fn summarize(
    ring: &RingView,
    HealthCounts {
        below: under_replicated,
        lost: unavailable,
        ..
    }: HealthCounts,
    are_all_up: bool,
) -> (&'static str, String) {
    let format_count = |count: usize| show::plural(count as u64, "part", "parts");
    let moving_count = ring.moving_partitions();

    match (under_replicated, unavailable) {
        (_, 1..) => (
            "bad",
            format!(
                "Too few copies of {} are available: some requests are refused.",
                format_count(unavailable)
            ),
        ),
        (_, 0)
            if moving_count > 0
                && ring.pause.is_some()
                && (under_replicated == 0 || are_all_up) =>
        {
            (
                "warn",
                format!(
                    "All data is available. The move of {} is paused.",
                    format_count(moving_count)
                ),
            )
        }
        // A new owner counts as a missing copy until it has compared its data with the other
        // owners. So missing copies are normal during a move, as long as all machines are up.
        (_, 0) if moving_count > 0 && !ring.at_rest && (under_replicated == 0 || are_all_up) => (
            "ok",
            format!(
                "All data is available. {} of it are moving to other machines.",
                format_count(moving_count)
            ),
        ),
        (1.., 0) if are_all_up => (
            "warn",
            format!(
                "All data is available. Machines are still completing their copies of {}.",
                format_count(under_replicated)
            ),
        ),
        (1.., 0) => (
            "warn",
            format!(
                "All data is available, but copies of {} are missing.",
                format_count(under_replicated)
            ),
        ),
        (0, 0) => ("ok", "All copies are there.".to_owned()),
    }
}

impl RingPageView {
    /// Returns the percentage of the receiving machine's partitions that have already arrived.
    fn progress_percent(&self, transfer: &TransferView) -> usize {
        let share = self.ring.nodes.iter().find(|share| share.id == transfer.to);
        let total = share.map_or(0, |share| share.owns + share.comes);

        let remaining = self.ring.arriving_at(transfer.to);
        let remaining_percent = (remaining * 100).checked_div(total).unwrap_or(0);
        100 - remaining_percent.min(100)
    }
}

/// Describes a partition. Only the first `replica_count` owners are listed, because no bucket has
/// more replicas.
fn describe_partition(
    partition: &PartitionView,
    replica_count: usize,
    names: &BTreeMap<NodeId, String>,
    live_nodes: &BTreeSet<NodeId>,
) -> SelectedPartition {
    let next = partition.next.as_ref();
    let current_owners = Vec::from_iter(partition.now.owners.iter().take(replica_count));
    let incoming_owners = next
        .into_iter()
        .flat_map(|next| next.owners.iter().take(replica_count))
        .filter(|owner| !current_owners.contains(owner));

    let describe_owner = |id: &NodeId, is_incoming: bool| PartitionOwner {
        id: *id,
        name: names
            .get(id)
            .cloned()
            .unwrap_or_else(|| "removed".to_owned()),
        up: live_nodes.contains(id),
        synced: if is_incoming {
            next.is_some_and(|next| next.synced.contains(id))
        } else {
            partition.now.synced.contains(id)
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

/// Describes how many machines and zones the cluster can lose.
pub fn describe_margins(margins: &Margins) -> String {
    let describe = |tolerated: Option<usize>, singular: &str, plural: &str| match tolerated {
        Some(0) => format!("no {singular}"),
        Some(1) => format!("any one {singular}"),
        Some(tolerated) => format!("any {tolerated} {plural}"),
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

/// Returns the buckets that the lookup offers, or none if there are too many for a list.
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
    let query = Query::parse(&uri, &[&parameters[..], &what_if::PARAMETERS].concat())?;
    let mut selection = RingSelection::of(&query)?;
    let success_message = page::success_message_of(&query, &SUCCESS_MESSAGES)?;

    let mut lookup = locate_key(&node, &query).await?;
    if let Some(location) = &lookup.location {
        selection.partition = selection.partition.or(Some(location.partition.0));
    }

    // Only a visitor who may read data sees the names of buckets, and the link to the value.
    if context.caller.may(Need::ReadData) {
        lookup.buckets = offered_buckets(&node);
    } else {
        lookup.key_url = None;
    }

    page::render(&RingPage {
        page: Page::live(&node, &context, Section::Machines, "Ring"),
        view: view(&node, selection, context.caller.may(Need::Operate)),
        lookup,
        what_if: WhatIf::of(&node, &query)?,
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
        buckets: Vec::new(),
    })
}

pub async fn stage(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    node.ring.stage_plan(&context.caller).await?;
    Ok(page::redirect_with_success(RING, "staged"))
}

pub async fn clear(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    node.ring.clear_plan(&context.caller).await?;
    Ok(page::redirect_with_success(RING, "cleared"))
}

/// `POST /ring/commit`: commits the plan that the page showed, which starts the transfers. If the
/// user has typed `accept loss`, data that exists only on removed machines is abandoned.
pub async fn commit(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let invalid_version = |_parse_error| {
        Problem::unprocessable(
            "bad_plan",
            "version is not a plan's number; nothing was changed",
        )
    };
    let version = form.text("version").parse().map_err(invalid_version)?;

    let accept_loss = match form.non_empty("accept") {
        None => BTreeSet::new(),
        Some(ACCEPT_LOSS) => node.ring.plans().removed.into_iter().collect(),
        Some(_) => {
            return Err(
                form::field_error("accept", format!("type `{ACCEPT_LOSS}`, or nothing")).into(),
            );
        }
    };

    node.ring
        .commit_plan(&context.caller, version, accept_loss)
        .await?;
    Ok(page::redirect_with_success(RING, "committed"))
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
    Ok(page::redirect_with_success(RING, "paused"))
}

pub async fn resume(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    node.handoff.set_pause(&context.caller, None).await?;
    Ok(page::redirect_with_success(RING, "resumed"))
}
