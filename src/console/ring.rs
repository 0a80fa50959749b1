//! `/ring`: a diagram of the partitions' owners and health, a lookup of a key's location, the
//! staged plan and the running transfers. It shows the layout that this node knows.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::form::Form;
use crate::page::{Answer, Page, Refused, Section, Visit};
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
/// The action that stages a plan for all machines.
pub const STAGE: &str = "/ring/stage";
/// The action that commits the staged plan.
pub const COMMIT: &str = "/ring/commit";
/// The action that discards the staged plan.
pub const CLEAR: &str = "/ring/clear";
/// The action that pauses handoff.
pub const PAUSE: &str = "/ring/pause";
/// The action that resumes handoff.
pub const RESUME: &str = "/ring/resume";

/// The most buckets in the lookup's list. With more, the user types the name, which keeps the page
/// small.
const BUCKETS_OFFERED: usize = 100;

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
const DONE: [(&str, &str); 5] = [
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
    done: &'static str,
}

/// Returns the URL of the ring page with the location of a key.
pub fn where_url(bucket: &str, key: &[u8]) -> String {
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
    found: Option<KeyLocation>,
    /// The URL of the key's page, if the visitor may read data.
    key_url: Option<String>,
    buckets: Vec<String>,
}

struct RingPageView {
    ring: RingView,
    drawing: Drawing,
    kind: &'static str,
    sentence: String,
    /// The number of partitions in each state of health. A partition counts with its worst state
    /// over all buckets.
    counts: HealthCounts,
    are_all_up: bool,
    shares: Vec<(ShareView, MachineStyle)>,
    more_shares: usize,
    selected: Option<SelectedPartition>,
    node: Option<(NodeId, String)>,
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
    synced: bool,
    is_incoming: bool,
}

fn names(node: &Node) -> BTreeMap<NodeId, String> {
    node.membership
        .list()
        .into_iter()
        .map(|member| (member.id, member.name))
        .collect()
}

fn view(node: &Node, selection: RingSelection, may_operate: bool) -> RingPageView {
    let ring = node.ring.view();
    let names = names(node);
    let selected_node = selection
        .node
        .map(NodeId)
        .filter(|id| names.contains_key(id));
    let live = node.cluster.live_or_arriving();
    let styles = draw::styles(&ring, &live);
    let drawing = draw::draw(&ring, &styles, &names, selected_node);

    let count = |health: Health| {
        ring.partitions
            .iter()
            .filter(|partition| draw::worst_health(partition) == health)
            .count()
    };
    let counts = HealthCounts {
        whole: count(Health::Whole),
        below: count(Health::Below),
        lost: count(Health::Lost),
    };

    let are_all_up = styles.values().all(|style| *style != MachineStyle::Down);
    let (kind, sentence) = summarize(&ring, counts, are_all_up);

    let down: Vec<&str> = ring
        .nodes
        .iter()
        .filter(|share| styles.get(&share.id) == Some(&MachineStyle::Down))
        .map(|share| share.name.as_str())
        .collect();
    let sentence = match *down.as_slice() {
        [] => sentence,
        [one] => format!("{one} is down. {sentence}"),
        [one, other] => format!("{one} and {other} are down. {sentence}"),
        _ => format!("{} machines are down. {sentence}", down.len()),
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
    let replicas = node
        .control
        .state()
        .buckets
        .values()
        .map(|bucket| bucket.numbers.now.n)
        .fold(3, u8::max)
        .into();

    RingPageView {
        selected: selected.map(|partition| describe_partition(partition, replicas, &names, &live)),
        node: selected_node.map(|id| (id, names.get(&id).cloned().unwrap_or_default())),
        more_shares: ring.nodes.len().saturating_sub(MEMBERS_ROWS_MAX),
        drawing,
        kind,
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
    HealthCounts { below, lost, .. }: HealthCounts,
    are_all_up: bool,
) -> (&'static str, String) {
    let partitions = |count: usize| show::plural(count as u64, "part", "parts");
    let moving = ring.moving_partitions();

    match (below, lost) {
        (_, 1..) => (
            "bad",
            format!(
                "Too few copies of {} are available: some requests are refused.",
                partitions(lost)
            ),
        ),
        (_, 0) if moving > 0 && ring.pause.is_some() && (below == 0 || are_all_up) => (
            "warn",
            format!(
                "All data is available. The move of {} is paused.",
                partitions(moving)
            ),
        ),
        // A new owner counts as a missing copy until it has compared its data with the others.
        (_, 0) if moving > 0 && !ring.at_rest && (below == 0 || are_all_up) => (
            "ok",
            format!(
                "All data is available. {} of it are moving to other machines.",
                partitions(moving)
            ),
        ),
        (1.., 0) if are_all_up => (
            "warn",
            format!(
                "All data is available. Machines are still completing their copies of {}.",
                partitions(below)
            ),
        ),
        (1.., 0) => (
            "warn",
            format!(
                "All data is available, but copies of {} are missing.",
                partitions(below)
            ),
        ),
        (0, 0) => ("ok", "All copies are there.".to_owned()),
    }
}

impl RingPageView {
    /// Returns the percentage of its partitions that the receiving machine already has.
    fn progress(&self, transfer: &TransferView) -> usize {
        let share = self.ring.nodes.iter().find(|share| share.id == transfer.to);
        let total = share.map_or(0, |share| share.owns + share.comes);

        let left = self.ring.arriving_at(transfer.to);
        let left_percent = (left * 100).checked_div(total).unwrap_or(0);
        100 - left_percent.min(100)
    }
}

/// Describes a partition. It lists only the first `replicas` owners, because no bucket uses the
/// others.
fn describe_partition(
    partition: &PartitionView,
    replicas: usize,
    names: &BTreeMap<NodeId, String>,
    live: &BTreeSet<NodeId>,
) -> SelectedPartition {
    let next = partition.next.as_ref();
    let current = Vec::from_iter(partition.now.owners.iter().take(replicas));
    let incoming = next
        .into_iter()
        .flat_map(|next| next.owners.iter().take(replicas))
        .filter(|owner| !current.contains(owner));

    let owner = |id: &NodeId, is_incoming: bool| PartitionOwner {
        id: *id,
        name: names
            .get(id)
            .cloned()
            .unwrap_or_else(|| "removed".to_owned()),
        up: live.contains(id),
        synced: if is_incoming {
            next.is_some_and(|next| next.synced.contains(id))
        } else {
            partition.now.synced.contains(id)
        },
        is_incoming,
    };
    let owners = current
        .iter()
        .map(|id| owner(id, false))
        .chain(incoming.map(|id| owner(id, true)));

    SelectedPartition {
        owners: owners.collect(),
        health: draw::worst_health(partition),
        partition: partition.clone(),
    }
}

/// Describes how many machines and zones the cluster can lose.
pub fn margins(margins: &Margins) -> String {
    let count = |left: Option<usize>, one: &str, many: &str| match left {
        Some(0) => format!("no {one}"),
        Some(1) => format!("any one {one}"),
        Some(left) => format!("any {left} {many}"),
        None => format!("no {one}: some requests would be refused"),
    };

    match (margins.machines, margins.zones) {
        (None, _) => count(None, "machine", "machines"),
        (machines, zones) => {
            format!(
                "{}, {}",
                count(machines, "machine", "machines"),
                count(zones, "zone", "zones")
            )
        }
    }
}

/// Returns the buckets that the lookup offers, or none if there are too many for a list.
fn offered_buckets(node: &Node) -> Vec<String> {
    let state = node.control.state();
    let buckets = state.user_buckets().take(BUCKETS_OFFERED + 1);
    let names: Vec<String> = buckets.map(|(name, _)| name.clone()).collect();
    if names.len() > BUCKETS_OFFERED {
        Vec::new()
    } else {
        names
    }
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let parameters = ["p", "node", "bucket", "key", "done"];
    let query = Query::parse(&uri, &[&parameters[..], &what_if::PARAMETERS].concat())?;
    let mut selection = RingSelection::of(&query)?;
    let done = page::done_of(&query, &DONE)?;

    let mut lookup = locate_key(&node, &query).await?;
    if let Some(found) = &lookup.found {
        selection.partition = selection.partition.or(Some(found.partition.0));
    }

    // Only a visitor who may read data sees the names of buckets, and the link to the value.
    if visit.caller.may(Need::ReadData) {
        lookup.buckets = offered_buckets(&node);
    } else {
        lookup.key_url = None;
    }

    page::render(&RingPage {
        page: Page::live(&node, &visit, Section::Machines, "Ring"),
        view: view(&node, selection, visit.caller.may(Need::Operate)),
        lookup,
        what_if: WhatIf::of(&node, &query)?,
        done,
    })
}

async fn locate_key(node: &Node, query: &Query) -> Result<KeyLookup, Refused> {
    let (Some(bucket), Some(bytes)) = (query.text("bucket")?, query.bytes("key")) else {
        return Ok(KeyLookup::default());
    };
    let bucket = bucket.trim().to_owned();
    let key = String::from_utf8_lossy(bytes).into_owned();
    if bucket.is_empty() && bytes.is_empty() {
        return Ok(KeyLookup::default());
    }

    let parsed_key = Key::new(bytes.to_vec()).map_err(|error| form::invalid("key", error))?;
    let found = node
        .ring
        .key_location(&bucket, &parsed_key)
        .await
        .map_err(|error| {
            if let NodeError::NoSuchBucket { name } = &error {
                form::invalid("bucket", format!("there is no bucket `{name}`"))
            } else {
                error.into()
            }
        })?;

    let key_url = Some(data::key_url(&bucket, "key", bytes));
    Ok(KeyLookup {
        bucket,
        key,
        found: Some(found),
        key_url,
        buckets: Vec::new(),
    })
}

pub async fn stage(State(node): State<Node>, visit: Visit) -> Answer {
    node.ring.stage_plan(&visit.caller).await?;
    Ok(page::see_done(RING, "staged"))
}

pub async fn clear(State(node): State<Node>, visit: Visit) -> Answer {
    node.ring.clear_plan(&visit.caller).await?;
    Ok(page::see_done(RING, "cleared"))
}

/// `POST /ring/commit`: commits the plan that the page showed. If the user has typed `accept loss`,
/// data that only removed machines had is given up.
pub async fn commit(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let invalid_version = |_no_number| {
        Problem::unprocessable(
            "bad_plan",
            "version is not a plan's number; nothing was changed",
        )
    };
    let version = form.text("version").parse().map_err(invalid_version)?;

    let accept_loss = match form.given("accept") {
        None => BTreeSet::new(),
        Some(ACCEPT_LOSS) => node.ring.plans().removed.into_iter().collect(),
        Some(_) => {
            return Err(
                form::invalid("accept", format!("type `{ACCEPT_LOSS}`, or nothing")).into(),
            );
        }
    };

    node.ring
        .commit_plan(&visit.caller, version, accept_loss)
        .await?;
    Ok(page::see_done(RING, "committed"))
}

pub async fn pause(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let duration = Duration::from_millis(query::ttl_ms("for", form.text("for"))?);
    let reason = form.given("reason").unwrap_or("no reason given").to_owned();

    node.handoff
        .set_pause(&visit.caller, Some((reason, duration)))
        .await?;
    Ok(page::see_done(RING, "paused"))
}

pub async fn resume(State(node): State<Node>, visit: Visit) -> Answer {
    node.handoff.set_pause(&visit.caller, None).await?;
    Ok(page::see_done(RING, "resumed"))
}
