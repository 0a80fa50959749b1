//! Runs anti-entropy on this node. `survey` scans each partition, `compare` repairs differences with other owners, and
//! `tombstones` purges. `answer` serves the requests of peers. `view` and `nodes` report progress for this node and for
//! all. The cores `exchange`, `merkle` and `purge` in `proto::cluster` make the decisions.
//!
//! Anti-entropy stores no state, so a start scans everything again. Hints, handoff and read repair act sooner, and
//! anti-entropy finds what they miss.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use crate::handoff::Handoff;
use crate::repair::compare::Comparing;
use crate::repair::nodes::Digested;
use crate::repair::survey::Survey;
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_base::limits::{
    ANSWER_BUDGET, COMPARISONS_AT_ONCE, COMPARISONS_AT_WORK, PARTITIONS, REPAIR_OVERLAY_BYTES, ROOTS_EVERY,
};
use ringfort_base::time;
use ringfort_kv::Keys;
use ringfort_kv::entries::Unsent;
use ringfort_proto::cluster::exchange::{Ended, Ledger, Root};
use ringfort_proto::message::{Request, RequestFrame, Response, ResponseFrame};
use ringfort_runtime::clock::WallClock;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::view::{Lane, View, now_ms};
use ringfort_runtime::control::Control;
use ringfort_runtime::join::join_all;
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::partition::open::DiskStore;

mod answer;
mod compare;
pub mod nodes;
mod survey;
mod tombstones;
pub mod view;

/// Finds the tombstones of a partition that a second site has yet to get. Blocks.
pub type FindUnsent = Box<dyn Fn(PartitionId) -> Unsent + Send + Sync>;

/// Totals since the start.
#[derive(Debug, Default)]
pub struct Counts {
    /// Comparisons of a partition's root with another owner's.
    pub compared: AtomicU64,
    pub differing: AtomicU64,
    /// Keys that another owner's copy changed here.
    pub brought: AtomicU64,
    /// Keys that another owner merged from here.
    pub sent: AtomicU64,
    /// Bytes of objects moved in both directions.
    pub bytes: AtomicU64,
    pub surveyed: AtomicU64,
    pub surveyed_bytes: AtomicU64,
    pub purged: AtomicU64,
}

fn count(counter: &AtomicU64, more: usize) {
    counter.fetch_add(more as u64, Ordering::Relaxed);
}

/// The buckets of a partition that both nodes own, and so should hold identically.
fn shared_buckets(view: &View, one: NodeId, other: NodeId, partition: PartitionId) -> BTreeSet<BucketId> {
    let assignment = view.assignment(partition);
    let shared = view.state.buckets.values().filter(|bucket| assignment.shares(one, other, bucket.numbers));
    shared.map(|bucket| bucket.id).collect()
}

/// Compares this node's partitions with their other owners, repairs differences and purges tombstones.
pub struct Repair {
    clock: Arc<WallClock>,
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    stopping: Stopping,
    store: Arc<DiskStore>,
    keys: Keys,
    handoff: Arc<Handoff>,
    /// The latest survey of each partition. It takes 32 bytes for each bucket that has data there.
    surveys: Mutex<BTreeMap<PartitionId, Survey>>,
    ledger: Mutex<Ledger>,
    /// The time of the next round, on the steady clock.
    next_round_ms: AtomicU64,
    /// Cached digests of the control state.
    digested: Mutex<Option<Digested>>,
    pub counts: Counts,
    unsent: FindUnsent,
}

impl Repair {
    pub fn new(runtime: &Runtime, keys: Keys, handoff: Arc<Handoff>, unsent: FindUnsent) -> Self {
        Self {
            clock: runtime.clock.clone(),
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            stopping: runtime.stopping.clone(),
            store: runtime.store.clone(),
            keys,
            handoff,
            surveys: Mutex::default(),
            ledger: Mutex::default(),
            next_round_ms: AtomicU64::default(),
            digested: Mutex::default(),
            counts: Counts::default(),
            unsent,
        }
    }

    /// The root over the buckets of a partition that `other` also owns. `None` before the first survey, or if this node
    /// may not be a source of the partition.
    fn root(&self, view: &View, other: NodeId, partition: PartitionId) -> Option<Root> {
        if !self.handoff.may_give(view, partition) {
            return None;
        }
        let surveys = self.surveys.lock();
        let survey = surveys.get(&partition)?;
        let assignment = view.assignment(partition);
        let me = self.cluster.who.node;
        let counts = |id: BucketId| view.bucket(id).is_some_and(|known| assignment.shares(me, other, known.numbers));
        Some(Root { sum: survey.sum_of(counts), settled: survey.as_of >= self.store.changed(partition) })
    }

    /// Compares partitions with their other owners until the node stops.
    pub async fn run(self: Arc<Self>) {
        let mut rounds = Rounds { under_way: Vec::new(), turns: Arc::new(Semaphore::new(COMPARISONS_AT_WORK)) };
        loop {
            self.next_round_ms.store(now_ms() + time::millis(ROOTS_EVERY), Ordering::Relaxed);
            tokio::select! {
                () = self.stopping.begun() => return,
                () = tokio::time::sleep(ROOTS_EVERY) => {}
            }
            if self.cluster.is_serving() && self.store.overlay_bytes() < REPAIR_OVERLAY_BYTES {
                rounds.round(&self).await;
            }
        }
    }
}

impl Subsystem for Repair {
    fn gauges(&self) -> Vec<Gauge> {
        let gauge = |name, help, counter: &AtomicU64| Gauge { name, help, value: counter.load(Ordering::Relaxed) };
        let counts = &self.counts;
        vec![
            gauge(
                "ringfort_repair_compared_total",
                "Partitions compared with another owner, by their roots.",
                &counts.compared,
            ),
            gauge(
                "ringfort_repair_differing_total",
                "Keys that differed from another owner's, looked at twice.",
                &counts.differing,
            ),
            gauge("ringfort_repair_brought_total", "Keys that another owner's copy changed here.", &counts.brought),
            gauge("ringfort_repair_sent_total", "Keys that another owner merged from here.", &counts.sent),
            gauge(
                "ringfort_repair_bytes_total",
                "Bytes of objects moved to repair keys, in both directions.",
                &counts.bytes,
            ),
            gauge("ringfort_survey_partitions_total", "Partitions looked through.", &counts.surveyed),
            gauge("ringfort_survey_bytes_total", "Bytes of objects read for that.", &counts.surveyed_bytes),
            gauge("ringfort_purged_graves_total", "Deleted and expired keys that went for good.", &counts.purged),
        ]
    }

    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::new("copies", async { json!(self.convergence()) }))
    }
}

struct Rounds {
    under_way: Vec<JoinHandle<()>>,
    turns: Arc<Semaphore>,
}

impl Rounds {
    async fn round(&mut self, repair: &Arc<Repair>) {
        self.under_way.retain(|comparing| !comparing.is_finished());
        let view = repair.control.view();
        let me = repair.cluster.who.node;
        let partitions = |other: NodeId| {
            let both = |partition: &PartitionId| !shared_buckets(&view, me, other, *partition).is_empty();
            PartitionId::all().filter(both).collect::<BTreeSet<_>>()
        };
        let others = view.state.members.keys().copied().filter(|other| *other != me);
        let pairs: BTreeMap<NodeId, BTreeSet<PartitionId>> =
            others.map(|other| (other, partitions(other))).filter(|(_, partitions)| !partitions.is_empty()).collect();
        repair
            .ledger
            .lock()
            .keep(|partition, other| pairs.get(&other).is_some_and(|partitions| partitions.contains(&partition)));
        let there = pairs.into_iter().filter(|(other, _)| !repair.cluster.is_silent(*other));
        let asked = there.map(|(other, partitions)| ask_roots(repair, &view, other, partitions));
        for (other, roots) in join_all(asked).await {
            self.compare(repair, &view, other, roots);
        }
    }

    fn compare(&mut self, repair: &Arc<Repair>, view: &Arc<View>, other: NodeId, roots: Vec<(PartitionId, Root)>) {
        for (partition, theirs) in roots {
            let Some(mine) = repair.root(view, other, partition) else { continue };
            count(&repair.counts.compared, 1);
            let full = self.under_way.len() >= COMPARISONS_AT_ONCE;
            let me = repair.cluster.who.node;
            let begins = repair.ledger.lock().roots(me, other, partition, (mine, theirs), now_ms());
            if begins && full {
                repair.ledger.lock().ended(other, partition, None, now_ms());
            } else if begins {
                let comparing = Comparing::new(repair, view, other, partition, Arc::clone(&self.turns));
                self.under_way.push(worker::spawn("comparing a partition", comparing.run()));
            }
        }
    }
}

/// Asks a node for its roots of these partitions, and returns those that it has.
async fn ask_roots(
    repair: &Repair,
    view: &View,
    other: NodeId,
    partitions: BTreeSet<PartitionId>,
) -> (NodeId, Vec<(PartitionId, Root)>) {
    let asked = partitions.iter().map(|partition| (*partition, view.assignment(*partition).epoch)).collect();
    let question = RequestFrame {
        epoch: view.state.layout.version,
        view: view.index,
        steady_ms: now_ms(),
        left_ms: time::millis(ANSWER_BUDGET),
        floor: 0,
        stamp: repair.cluster.stamp(),
        request: Request::Roots { partitions: asked },
    };
    let roots = match repair.cluster.ask(other, Lane::Bulk, question.encode(), ANSWER_BUDGET).await {
        Ok(ResponseFrame { response: Response::Roots(roots), .. })
            if roots.len() == partitions.len() && roots.len() <= PARTITIONS =>
        {
            roots
        }
        Ok(_) | Err(_) => Vec::new(),
    };
    (other, partitions.into_iter().zip(roots).filter_map(|(partition, root)| Some((partition, root?))).collect())
}

/// Records the end of a comparison.
fn note(repair: &Repair, other: NodeId, partition: PartitionId, ended: Option<Ended>) {
    repair.ledger.lock().ended(other, partition, ended, now_ms());
    let Some(ended) = ended.filter(|ended| ended.differing > 0) else { return };
    count(&repair.counts.differing, ended.differing);
    tracing::info!(
        %partition, node = %other, keys = ended.differing, brought = ended.brought, sent = ended.sent,
        "this partition was not the same on both nodes; it is repaired"
    );
}
