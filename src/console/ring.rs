//! `/ring`: who owns what, drawn; how every partition stands; where a key is; what is staged, and
//! what is on its way. The drawing is made here, from the layout that this node knows.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;

use crate::form::Form;
use crate::page::{Answer, Page, Refused, Section, Visit};
use crate::ring::draw::{Drawing, Look};
use crate::ring::what_if::WhatIf;
use crate::{data, form, page, show};
use ringfort_base::id::NodeId;
use ringfort_base::limits::MEMBERS_ROWS_MAX;
use ringfort_cluster::locate::KeyLocation;
use ringfort_cluster::plan::{Margins, PlansView};
use ringfort_cluster::ring::is_among;
use ringfort_cluster::ring::{
    HealthCounts, ListView, PartitionView, RingView, ShareView, TransferView,
};
use ringfort_http::problem::Problem;
use ringfort_http::query;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::members::LayoutCommit;
use ringfort_proto::kv::key::Key;
use ringfort_runtime::error::NodeError;

pub mod draw;
pub mod what_if;

/// The page.
pub const RING: &str = "/ring";
/// Stages a plan for all machines.
pub const STAGE: &str = "/ring/stage";
/// Begins what is staged.
pub const COMMIT: &str = "/ring/commit";
/// Drops it.
pub const CLEAR: &str = "/ring/clear";
/// What is on its way waits.
pub const PAUSE: &str = "/ring/pause";
/// It goes on.
pub const RESUME: &str = "/ring/resume";

/// A longer list would make the page heavy, so with more buckets the name is typed.
const BUCKETS_OFFERED: usize = 100;

/// How long handoff may be paused, in words of the form; the first is the choice unless another is
/// made.
pub const PAUSES: [(&str, &str); 4] = [
    ("1h", "An hour"),
    ("15m", "15 minutes"),
    ("8h", "8 hours"),
    ("3d", "3 days"),
];

/// What has to be typed before acked writes are given up.
const ACCEPT: &str = "accept loss";

/// What a page says after a change.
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

/// What on the ring somebody points at.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Choice {
    partition: Option<u8>,
    node: Option<u64>,
}

impl Choice {
    /// What a query asks for.
    pub fn of(query: &Query) -> Result<Self, Refused> {
        Ok(Self {
            partition: query.number("p")?,
            node: query.number("node")?,
        })
    }
}

#[derive(Template)]
#[template(path = "ring.html")]
struct Ring {
    page: Page,
    view: View,
    asked: KeyLookup,
    what_if: WhatIf,
    done: &'static str,
}

/// Where it is shown where a key is.
pub fn where_url(bucket: &str, key: &[u8]) -> String {
    format!(
        "{RING}?bucket={}&key={}#where",
        data::escape(bucket.as_bytes()),
        data::escape(key)
    )
}

/// A key that somebody looks for.
#[derive(Default)]
struct KeyLookup {
    bucket: String,
    key: String,
    found: Option<KeyLocation>,
    /// Its page, for whoever may see values.
    key_url: Option<String>,
    buckets: Vec<String>,
}

struct View {
    ring: RingView,
    drawing: Drawing,
    kind: &'static str,
    sentence: String,
    /// Whole, below, lost, of the buckets for which they stand worst.
    counts: HealthCounts,
    are_all_up: bool,
    shares: Vec<(ShareView, Look)>,
    more_shares: usize,
    chosen: Option<Chosen>,
    node: Option<(NodeId, String)>,
    plans: PlansView,
    /// Moves from where to where, by who gets them.
    may: bool,
}

/// The partition that was pointed at.
struct Chosen {
    partition: PartitionView,
    health: &'static str,
    owners: Vec<Owner>,
}

/// An owner of it.
struct Owner {
    id: NodeId,
    name: String,
    up: bool,
    synced: bool,
    comes: bool,
}

fn names(node: &Node) -> BTreeMap<NodeId, String> {
    node.membership
        .list()
        .into_iter()
        .map(|member| (member.id, member.name))
        .collect()
}

fn view(node: &Node, choice: Choice, may: bool) -> View {
    let ring = node.ring.view();
    let names = names(node);
    let chosen_node = choice.node.map(NodeId).filter(|id| names.contains_key(id));
    let looks = draw::looks(&ring, &node.cluster.live());
    let drawing = draw::draw(&ring, &looks, &names, chosen_node);
    let count = |word| {
        ring.partitions
            .iter()
            .filter(|partition| draw::worst(partition) == word)
            .count()
    };
    let counts = HealthCounts {
        whole: count("whole"),
        below: count("below"),
        lost: count("lost"),
    };
    let are_all_up = looks.values().all(|look| *look != Look::Down);
    let (kind, sentence) = sentence(&ring, counts, are_all_up);
    let down: Vec<&str> = ring
        .nodes
        .iter()
        .filter(|share| looks.get(&share.id) == Some(&Look::Down))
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
        .filter_map(|share| Some((share.clone(), *looks.get(&share.id)?)))
        .collect();
    let chosen = choice.partition.and_then(|id| {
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
    View {
        chosen: chosen
            .map(|partition| of_partition(partition, replicas, &names, &node.cluster.live())),
        node: chosen_node.map(|id| (id, names.get(&id).cloned().unwrap_or_default())),
        more_shares: ring.nodes.len().saturating_sub(MEMBERS_ROWS_MAX),
        drawing,
        kind,
        sentence,
        counts,
        are_all_up,
        shares,
        plans: node.ring.plans(),
        ring,
        may,
    }
}

fn sentence(
    ring: &RingView,
    HealthCounts { below, lost, .. }: HealthCounts,
    are_all_up: bool,
) -> (&'static str, String) {
    let partitions = |count: usize| show::plural(count as u64, "part", "parts");
    let moving = ring
        .partitions
        .iter()
        .filter(|partition| partition.next.is_some())
        .count();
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
        (_, 0) if moving > 0 && (below == 0 || are_all_up) => (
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

/// The parts of which a machine is to hold a copy that it does not have yet. Unlike
/// [`TransferView::partitions`], this counts what the column "Parts" counts.
pub fn parts_left(ring: &RingView, id: NodeId) -> usize {
    let partitions = ring.partitions.iter();
    partitions
        .filter(|partition| is_arriving(&partition.now, partition.next.as_ref(), id))
        .count()
}

fn is_arriving(now: &ListView, next: Option<&ListView>, id: NodeId) -> bool {
    // Further down in a list, a node is synced without holding the data of ordinary buckets.
    let has_copy = |list: &ListView| is_among(list, id) && list.synced.contains(&id);
    let target = next.unwrap_or(now);
    is_among(target, id) && !has_copy(target) && !has_copy(now)
}

impl View {
    /// Parts of 100 of a machine's data that are there.
    fn progress(&self, transfer: &TransferView) -> usize {
        let its = self
            .ring
            .nodes
            .iter()
            .find(|share| share.id == transfer.to)
            .map_or(0, |share| share.owns + share.comes);
        100 - (parts_left(&self.ring, transfer.to) * 100)
            .checked_div(its)
            .unwrap_or(0)
            .min(100)
    }
}

/// Lists only the first `replicas` owners, because no bucket uses the others.
fn of_partition(
    partition: &PartitionView,
    replicas: usize,
    names: &BTreeMap<NodeId, String>,
    live: &BTreeSet<NodeId>,
) -> Chosen {
    let next = partition.next.as_ref();
    let now = Vec::from_iter(partition.now.owners.iter().take(replicas));
    let come = next
        .into_iter()
        .flat_map(|next| next.owners.iter().take(replicas))
        .filter(|owner| !now.contains(owner));
    let owner = |id: &NodeId, comes: bool| Owner {
        id: *id,
        name: names
            .get(id)
            .cloned()
            .unwrap_or_else(|| "removed".to_owned()),
        up: live.contains(id),
        synced: if comes {
            next.is_some_and(|next| next.synced.contains(id))
        } else {
            partition.now.synced.contains(id)
        },
        comes,
    };
    let owners = now
        .iter()
        .map(|id| owner(id, false))
        .chain(come.map(|id| owner(id, true)));
    Chosen {
        owners: owners.collect(),
        health: draw::worst(partition),
        partition: partition.clone(),
    }
}

/// How many may be lost, in words.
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

fn blank(node: &Node, visit: &Visit, choice: Choice, query: &Query) -> Result<Ring, Refused> {
    let page = Page::live(node, visit, Section::Machines, "Ring");
    let view = view(node, choice, visit.caller.may(Need::Operate));
    // Names of buckets are for those who may see them.
    let mut buckets: Vec<String> = if visit.caller.may(Need::ReadData) {
        node.control
            .state()
            .user_buckets()
            .take(BUCKETS_OFFERED + 1)
            .map(|(name, _)| name.clone())
            .collect()
    } else {
        Vec::new()
    };
    if buckets.len() > BUCKETS_OFFERED {
        buckets.clear();
    }
    let asked = KeyLookup {
        buckets,
        ..KeyLookup::default()
    };
    let what_if = WhatIf::of(node, query)?;
    Ok(Ring {
        page,
        view,
        asked,
        what_if,
        done: "",
    })
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let query = Query::parse(
        &uri,
        &[
            &["p", "node", "bucket", "key", "done"][..],
            &what_if::PARAMETERS,
        ]
        .concat(),
    )?;
    let mut choice = Choice::of(&query)?;
    let done = page::done_of(&query, &DONE)?;
    let asked = ask(&node, &query).await?;
    if let Some(found) = &asked.found {
        choice.partition = choice.partition.or(Some(found.partition.0));
    }
    let blank = blank(&node, &visit, choice, &query)?;
    let key_url = asked.key_url.filter(|_| visit.caller.may(Need::ReadData));
    let asked = KeyLookup {
        buckets: blank.asked.buckets,
        key_url,
        ..asked
    };
    page::render(&Ring {
        asked,
        done,
        ..blank
    })
}

async fn ask(node: &Node, query: &Query) -> Result<KeyLookup, Refused> {
    let (Some(bucket), Some(bytes)) = (query.text("bucket")?, query.bytes("key")) else {
        return Ok(KeyLookup::default());
    };
    let bucket = bucket.trim().to_owned();
    let key = String::from_utf8_lossy(bytes).into_owned();
    if bucket.is_empty() && bytes.is_empty() {
        return Ok(KeyLookup::default());
    }

    let sought = Key::new(bytes.to_vec()).map_err(|error| form::invalid("key", error))?;
    let found = node
        .ring
        .key_location(&bucket, &sought)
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

fn see_ring(done: &str) -> Response {
    page::see_other(&format!("{RING}?done={done}"))
}

pub async fn stage(State(node): State<Node>, visit: Visit) -> Answer {
    node.ring.stage_plan(&visit.caller).await?;
    Ok(see_ring("staged"))
}

pub async fn clear(State(node): State<Node>, visit: Visit) -> Answer {
    node.ring.clear_plan(&visit.caller).await?;
    Ok(see_ring("cleared"))
}

/// `POST /ring/commit`: the plan that was shown; what only removed machines had is given up where
/// that is typed.
pub async fn commit(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let bad = |_no_number| {
        Problem::unprocessable(
            "bad_plan",
            "version is not a plan's number; nothing was changed",
        )
    };
    let version = form.text("version").parse().map_err(bad)?;
    let accept_loss = match form.given("accept") {
        None => BTreeSet::new(),
        Some(ACCEPT) => node.ring.plans().removed.into_iter().collect(),
        Some(_) => {
            return Err(form::invalid("accept", format!("type `{ACCEPT}`, or nothing")).into());
        }
    };

    node.ring
        .commit_plan(&visit.caller, version, accept_loss)
        .await?;
    Ok(see_ring("committed"))
}

pub async fn pause(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let lasts = Duration::from_millis(query::ttl_ms("for", form.text("for"))?);
    let reason = form.given("reason").unwrap_or("no reason given").to_owned();
    node.handoff
        .set_pause(&visit.caller, Some((reason, lasts)))
        .await?;
    Ok(see_ring("paused"))
}

pub async fn resume(State(node): State<Node>, visit: Visit) -> Answer {
    node.handoff.set_pause(&visit.caller, None).await?;
    Ok(see_ring("resumed"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_part_arrives_at_the_node_that_moves_up_from_the_fourth_place() {
        use super::{ListView, NodeId, is_arriving};

        let list = |owners: &[u64], synced: &[u64]| ListView {
            owners: owners.iter().copied().map(NodeId).collect(),
            synced: synced.iter().copied().map(NodeId).collect(),
            struck: false,
        };
        let now = list(&[4, 1, 2, 3], &[1, 2, 3, 4]);
        let next = list(&[3, 1, 2], &[]);

        let arrives = [1, 2, 3, 4].map(|id| is_arriving(&now, Some(&next), NodeId(id)));
        assert_eq!(arrives, [false, false, true, false]);
    }
}
