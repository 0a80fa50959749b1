//! `/ring`: who owns what, drawn; how every partition stands; where a key is; what is staged, and what is on its way. The
//! drawing is made here, from the layout that this node knows.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use askama::Template;
use axum::extract::{Request, State};
use axum::http::Uri;

use crate::form::Form;
use crate::page::{Answer, Page, Refused, Section, Visit};
use crate::ring::draw::{Drawing, Look};
use crate::ring::what_if::WhatIf;
use crate::{data, form, page, show};
use ringfort_base::id::NodeId;
use ringfort_base::limits::MEMBERS_ROWS_MAX;
use ringfort_cluster::locate::KeyLocation;
use ringfort_cluster::plan::{Margins, PlansView};
use ringfort_cluster::ring::{HealthCounts, PartitionView, RingView, ShareView, TransferView};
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

/// How long handoff may be paused, in words of the form; the first is the choice unless another is made.
pub const PAUSES: [(&str, &str); 4] = [("1h", "An hour"), ("15m", "15 minutes"), ("8h", "8 hours"), ("3d", "3 days")];

/// What has to be typed before acked writes are given up.
const ACCEPT: &str = "accept loss";

/// What a page says after a change.
const DONE: [(&str, &str); 5] = [
    ("staged", "There is a plan now. Look at it below, then start it or drop it."),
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
        Ok(Self { partition: query.number("p")?, node: query.number("node")? })
    }

    /// Where its live figures come from.
    #[must_use]
    pub fn live(self) -> String {
        let number =
            |name: &str, number: Option<u64>| number.map(|number| format!("&{name}={number}")).unwrap_or_default();
        format!("/live?view=ring{}{}", number("p", self.partition.map(u64::from)), number("node", self.node))
    }
}

#[derive(Template)]
#[template(path = "ring.html")]
struct Ring {
    page: Page,
    view: View,
    asked: KeyLookup,
    what_if: WhatIf,
    wrong: String,
    done: &'static str,
}

/// What changes while somebody watches.
#[derive(Template)]
#[template(path = "ring.html", block = "live")]
pub struct Live {
    view: View,
}

/// Where it is shown where a key is.
#[must_use]
pub fn where_url(bucket: &str, key: &[u8]) -> String {
    format!("{RING}?bucket={}&key={}#where", data::escape(bucket.as_bytes()), data::escape(key))
}

/// A key that somebody looks for.
#[derive(Default)]
struct KeyLookup {
    bucket: String,
    key: String,
    found: Option<KeyLocation>,
    /// Its page, for whoever may see values.
    key_url: Option<String>,
    wrong: String,
    buckets: Vec<String>,
}

struct View {
    ring: RingView,
    drawing: Drawing,
    kind: &'static str,
    sentence: String,
    /// Whole, below, lost, of the buckets for which they stand worst.
    counts: HealthCounts,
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
    node.membership.list().into_iter().map(|member| (member.id, member.name)).collect()
}

fn view(node: &Node, choice: Choice, may: bool) -> View {
    let ring = node.ring.view();
    let names = names(node);
    let chosen_node = choice.node.map(NodeId).filter(|id| names.contains_key(id));
    let looks = draw::looks(&ring, &node.cluster.live());
    let drawing = draw::draw(&ring, &looks, &names, chosen_node);
    let count = |word| ring.partitions.iter().filter(|partition| draw::worst(partition) == word).count();
    let counts = HealthCounts { whole: count("whole"), below: count("below"), lost: count("lost") };
    let (kind, sentence) = sentence(&ring, counts);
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
    let shares = shares.filter_map(|share| Some((share.clone(), *looks.get(&share.id)?))).collect();
    let chosen = choice.partition.and_then(|id| ring.partitions.iter().find(|partition| partition.id.0 == id));
    let replicas = node.control.state().buckets.values().map(|bucket| bucket.numbers.now.n).fold(3, u8::max).into();
    View {
        chosen: chosen.map(|partition| of_partition(partition, replicas, &names, &node.cluster.live())),
        node: chosen_node.map(|id| (id, names.get(&id).cloned().unwrap_or_default())),
        more_shares: ring.nodes.len().saturating_sub(MEMBERS_ROWS_MAX),
        drawing,
        kind,
        sentence,
        counts,
        shares,
        plans: node.ring.plans(),
        ring,
        may,
    }
}

fn sentence(ring: &RingView, HealthCounts { below, lost, .. }: HealthCounts) -> (&'static str, String) {
    let partitions = |count: usize| show::plural(count as u64, "part", "parts");
    let moving = ring.partitions.iter().filter(|partition| partition.next.is_some()).count();
    match (below, lost) {
        (_, 1..) => {
            ("bad", format!("Too few copies of {} are available: some requests are refused.", partitions(lost)))
        }
        (1.., 0) => ("warn", format!("All data is available, but copies of {} are missing.", partitions(below))),
        (0, 0) if moving > 0 => {
            ("ok", format!("All data is available. {} of it are being copied to other machines.", partitions(moving)))
        }
        (0, 0) => ("ok", "All copies are there.".to_owned()),
    }
}

impl View {
    /// Parts of 100 of a machine's data that are there.
    fn progress(&self, transfer: &TransferView) -> usize {
        let its =
            self.ring.nodes.iter().find(|share| share.id == transfer.to).map_or(0, |share| share.owns + share.comes);
        100 - (transfer.partitions * 100).checked_div(its).unwrap_or(0).min(100)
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
    let come = next.into_iter().flat_map(|next| next.owners.iter().take(replicas)).filter(|owner| !now.contains(owner));
    let owner = |id: &NodeId, comes: bool| Owner {
        id: *id,
        name: names.get(id).cloned().unwrap_or_else(|| "removed".to_owned()),
        up: live.contains(id),
        synced: if comes {
            next.is_some_and(|next| next.synced.contains(id))
        } else {
            partition.now.synced.contains(id)
        },
        comes,
    };
    let owners = now.iter().map(|id| owner(id, false)).chain(come.map(|id| owner(id, true)));
    Chosen { owners: owners.collect(), health: draw::worst(partition), partition: partition.clone() }
}

/// How many may be lost, in words.
#[must_use]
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
            format!("{}, {}", count(machines, "machine", "machines"), count(zones, "zone", "zones"))
        }
    }
}

/// What a live view of the ring shows.
#[must_use]
pub fn live(node: &Node, choice: Choice, may: bool) -> Live {
    Live { view: view(node, choice, may) }
}

fn blank(node: &Node, visit: &Visit, choice: Choice, query: &Query) -> Result<Ring, Refused> {
    let page = Page { live: choice.live(), ..Page::new(node, visit, Section::Machines, "Ring") };
    let view = view(node, choice, visit.caller.may(Need::Operate));
    // Names of buckets are for those who may see them.
    let mut buckets: Vec<String> = if visit.caller.may(Need::ReadData) {
        node.control.state().user_buckets().take(BUCKETS_OFFERED + 1).map(|(name, _)| name.clone()).collect()
    } else {
        Vec::new()
    };
    if buckets.len() > BUCKETS_OFFERED {
        buckets.clear();
    }
    let asked = KeyLookup { buckets, ..KeyLookup::default() };
    let what_if = WhatIf::of(node, query)?;
    Ok(Ring { page, view, asked, what_if, wrong: String::new(), done: "" })
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let query = Query::parse(&uri, &[&["p", "node", "bucket", "key", "done"][..], &what_if::PARAMETERS].concat())?;
    let mut choice = Choice::of(&query)?;
    let done = page::done_of(&query, &DONE)?;
    let asked = ask(&node, &query).await?;
    if let Some(found) = &asked.found {
        choice.partition = choice.partition.or(Some(found.partition.0));
    }
    let blank = blank(&node, &visit, choice, &query)?;
    let key_url = asked.key_url.filter(|_| visit.caller.may(Need::ReadData));
    let asked = KeyLookup { buckets: blank.asked.buckets, key_url, ..asked };
    page::render(&Ring { asked, done, ..blank })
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
    let found = match Key::new(bytes.to_vec()).map_err(NodeError::from) {
        Ok(sought) => node.ring.key_location(&bucket, &sought).await.map_err(Problem::from),
        Err(error) => Err(error.into()),
    };
    let wrong = found.as_ref().err().map(|problem| show::sentence(&problem.detail)).unwrap_or_default();
    let key_url = found.is_ok().then(|| data::key_url(&bucket, "key", bytes));
    Ok(KeyLookup { bucket, key, found: found.ok(), key_url, wrong, buckets: Vec::new() })
}

/// After a change: the way to the page with what was done, or the page with what is wrong.
fn answer(node: &Node, visit: &Visit, changed: Result<&'static str, Problem>) -> Answer {
    match changed {
        Ok(done) => Ok(page::see_other(&format!("{RING}?done={done}"))),
        Err(problem) => {
            let wrong = show::sentence(&problem.detail);
            page::render_refused(&problem, &Ring { wrong, ..blank(node, visit, Choice::default(), &Query::default())? })
        }
    }
}

pub async fn stage(State(node): State<Node>, visit: Visit) -> Answer {
    let staged = node.ring.stage_plan(&visit.caller).await;
    answer(&node, &visit, staged.map(|_plans| "staged").map_err(Problem::from))
}

pub async fn clear(State(node): State<Node>, visit: Visit) -> Answer {
    let cleared = node.ring.clear_plan(&visit.caller).await;
    answer(&node, &visit, cleared.map(|()| "cleared").map_err(Problem::from))
}

/// `POST /ring/commit`: the plan that was shown; what only removed machines had is given up where that is typed.
pub async fn commit(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let (parts, body) = request.into_parts();
    let form = Form::read(&node, &parts.headers, body, form::SMALL_BYTES_MAX).await?;
    let changed = try_commit(&node, &visit, &form).await;
    answer(&node, &visit, changed)
}

async fn try_commit(node: &Node, visit: &Visit, form: &Form) -> Result<&'static str, Problem> {
    let bad = |_no_number| Problem::unprocessable("bad_plan", "version is not a plan's number; nothing was changed");
    let version = form.text("version").parse().map_err(bad)?;
    let accept_loss = match form.text("accept").trim() {
        "" => BTreeSet::new(),
        ACCEPT => node.ring.plans().removed.into_iter().collect(),
        _ => {
            let detail = format!("type `{ACCEPT}`, or nothing; nothing was changed");
            return Err(Problem::unprocessable("not_confirmed", detail));
        }
    };
    node.ring.commit_plan(&visit.caller, version, accept_loss).await?;
    Ok("committed")
}

pub async fn pause(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let (parts, body) = request.into_parts();
    let form = Form::read(&node, &parts.headers, body, form::SMALL_BYTES_MAX).await?;
    let changed = try_pause(&node, &visit, &form).await;
    answer(&node, &visit, changed)
}

async fn try_pause(node: &Node, visit: &Visit, form: &Form) -> Result<&'static str, Problem> {
    let lasts = Duration::from_millis(query::ttl_ms("for", form.text("for"))?);
    let reason = match form.text("reason").trim() {
        "" => "no reason given".to_owned(),
        reason => reason.to_owned(),
    };
    node.handoff.set_pause(&visit.caller, Some((reason, lasts))).await?;
    Ok("paused")
}

pub async fn resume(State(node): State<Node>, visit: Visit) -> Answer {
    let resumed = node.handoff.set_pause(&visit.caller, None).await;
    answer(&node, &visit, resumed.map(|()| "resumed").map_err(Problem::from))
}
