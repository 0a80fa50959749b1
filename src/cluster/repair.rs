//! Runs anti-entropy on this node. `scrub` checks the disk, `compare` repairs differences with
//! other owners, and `tombstones` purges. `answer` serves the requests of peers. `view` and `nodes`
//! report progress for this node and for all. The cores `exchange`, `merkle` and `purge` in
//! `proto::cluster` make the decisions.
//!
//! The store keeps the Merkle trees, so equal copies cost no read. Hints, handoff and read repair
//! act sooner, and anti-entropy finds what they miss.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use crate::handoff::Handoff;
use crate::repair::compare::Comparison;
use crate::repair::nodes::ControlDigests;
use crate::repair::scrub::Scrubber;
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_base::limits::{
    ANSWER_BUDGET, COMPARISONS_AT_ONCE, COMPARISONS_AT_WORK, PARTITIONS, REPAIR_OVERLAY_BYTES,
    ROOTS_EVERY,
};
use ringfort_base::time::{self, SteadyTime};
use ringfort_kv::Keys;
use ringfort_kv::entries::Unsent;
use ringfort_proto::cluster::exchange::ledger::Ledger;
use ringfort_proto::cluster::exchange::{CompareTotals, Root};
use ringfort_proto::message::{Request, RequestFrame, Response, ResponseFrame};
use ringfort_runtime::budget::Budget;
use ringfort_runtime::clock::WallClock;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::transport::Lane;
use ringfort_runtime::control::Control;
use ringfort_runtime::control::view::View;
use ringfort_runtime::join::join_all;
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::worker::{Wake, Worker};
use ringfort_runtime::{Runtime, worker};
use ringfort_store::partition::open::DiskStore;

mod answer;
mod compare;
mod health;
mod lost_keys;
pub mod nodes;
pub mod rebuild;
pub mod scrub;
pub mod tombstones;
pub mod view;

/// The scrub checks a partition that has differed for this long, because a difference that outlasts
/// its repair may be an error in a summary.
const SCRUB_AFTER_MS: u64 = 2 * 60_000;

/// Finds the tombstones of a partition that a second site has not received yet. Blocks.
pub type FindUnsent = Box<dyn Fn(PartitionId) -> Unsent + Send + Sync>;

/// Totals since the start.
#[derive(Debug, Default)]
pub struct Counts {
    /// Comparisons of a partition's root with another owner's.
    pub compared: AtomicU64,
    pub differing: AtomicU64,
    /// Keys that a merge of another owner's copy changed on this node.
    pub brought: AtomicU64,
    /// Keys that another owner merged from this node.
    pub sent: AtomicU64,
    /// Bytes of objects moved in both directions.
    pub bytes: AtomicU64,
    /// Bytes read to find differing keys.
    pub searched_bytes: AtomicU64,
    pub purged: AtomicU64,
}

fn count(counter: &AtomicU64, amount: usize) {
    counter.fetch_add(amount as u64, Ordering::Relaxed);
}

/// Compares this node's partitions with their other owners, repairs differences and purges
/// tombstones.
pub struct Repair {
    budget: Arc<Budget>,
    clock: Arc<WallClock>,
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    stopping: Stopping,
    store: Arc<DiskStore>,
    keys: Keys,
    handoff: Arc<Handoff>,
    pub scrubber: Arc<Scrubber>,
    ledger: Mutex<Ledger>,
    /// For each live peer that shares partitions, the time since which no round has received a root
    /// from it.
    uncompared_since: Mutex<BTreeMap<NodeId, SteadyTime>>,
    /// The time of the next round, on the steady clock.
    next_round_ms: AtomicU64,
    /// Cached digests of the control state.
    control_digests: Mutex<Option<ControlDigests>>,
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
            budget: runtime.budget.clone(),
            scrubber: Arc::new(Scrubber::new(runtime)),
            ledger: Mutex::default(),
            uncompared_since: Mutex::default(),
            next_round_ms: AtomicU64::default(),
            control_digests: Mutex::default(),
            counts: Counts::default(),
            unsent,
        }
    }

    /// Returns a test for whether `other` also owns a bucket in this partition, or `None` if this
    /// node may not be a source of the partition.
    fn shares(
        &self,
        view: &View,
        other: NodeId,
        partition: PartitionId,
    ) -> Option<impl Fn(BucketId) -> bool> {
        let assignment = view.assignment(partition);
        let me = self.cluster.who.node;
        let is_shared = move |id| {
            view.bucket(id)
                .is_some_and(|known| assignment.shares(me, other, known.numbers))
        };
        self.handoff
            .may_be_source(view, partition)
            .then_some(is_shared)
    }

    /// Returns the Merkle root over the buckets shared with `other`. Returns `None` if this node
    /// may not be a source of the partition, or has no summary of it.
    fn root(&self, view: &View, other: NodeId, partition: PartitionId) -> Option<Root> {
        let is_shared = self.shares(view, other, partition)?;
        let sum = self
            .store
            .summaries()
            .read(partition, |summary| summary.totals(is_shared).root)?;
        Some(Root {
            sum,
            settled: self.store.is_settled(partition),
        })
    }

    /// Waits until the summaries include all durable writes, so that two owners differ only by
    /// writes in flight. Returns `None` if the index stays behind. A longer wait would make this
    /// node seem silent to a peer.
    async fn catch_up(&self) -> Option<()> {
        let durable = self.store.journal().durable();
        if self.store.progress().applied() >= durable {
            return Some(());
        }

        let store = Arc::clone(&self.store);
        let wait = move || {
            Ok(store
                .progress()
                .wait_for(durable, time::mono() + ANSWER_BUDGET / 4))
        };
        worker::block("waiting for the index", wait)
            .await
            .ok()?
            .ok()
    }

    /// Sets the peers in `uncompared_since` to the live ones among these. A peer that is already
    /// listed keeps its time.
    fn expect_roots(&self, peers: impl Iterator<Item = NodeId>) {
        let live = self.cluster.live();
        let mut since = self.uncompared_since.lock();
        let with_time = |peer| {
            let time = since.get(&peer).copied().unwrap_or_else(SteadyTime::now);
            (peer, time)
        };
        *since = peers
            .filter(|peer| live.contains(peer))
            .map(with_time)
            .collect();
    }
}

/// The state of the comparison task between its rounds.
pub struct RepairRounds {
    comparisons: Vec<JoinHandle<()>>,
    permits: Arc<Semaphore>,
    /// The differing partitions that were handed to the scrub.
    scrubbed: BTreeSet<PartitionId>,
}

impl RepairRounds {
    /// Exchanges roots with all peers that share partitions, and starts comparisons where they
    /// differ.
    async fn round(&mut self, repair: &Arc<Repair>) {
        self.comparisons
            .retain(|comparison| !comparison.is_finished());

        let view = repair.control.view();
        let me = repair.cluster.who.node;
        let numbers = view.state.numbers();
        let shared_partitions = |other: NodeId| {
            let is_shared = |partition: &PartitionId| {
                let assignment = view.assignment(*partition);
                numbers
                    .iter()
                    .any(|numbers| assignment.shares(me, other, *numbers))
            };
            PartitionId::all()
                .filter(is_shared)
                .collect::<BTreeSet<_>>()
        };
        let pairs: BTreeMap<NodeId, BTreeSet<PartitionId>> = view
            .state
            .members
            .keys()
            .filter(|other| **other != me)
            .map(|&other| (other, shared_partitions(other)))
            .filter(|(_, partitions)| !partitions.is_empty())
            .collect();

        repair.ledger.lock().keep(|partition, other| {
            pairs
                .get(&other)
                .is_some_and(|partitions| partitions.contains(&partition))
        });
        repair.expect_roots(pairs.keys().copied());

        let requests = pairs
            .into_iter()
            .filter(|(other, _)| !repair.cluster.is_silent(*other))
            .map(|(other, partitions)| request_roots(repair, &view, other, partitions));
        for (other, roots) in join_all(requests).await {
            if !roots.is_empty() {
                repair.uncompared_since.lock().remove(&other);
            }
            self.compare(repair, &view, other, roots);
        }

        let lasting = repair
            .ledger
            .lock()
            .differing_for(SCRUB_AFTER_MS, SteadyTime::now().as_millis());
        let lasting: BTreeSet<_> = lasting
            .into_iter()
            .map(|(partition, _)| partition)
            .collect();
        for partition in lasting.difference(&self.scrubbed) {
            repair.scrubber.request(*partition);
        }
        self.scrubbed = lasting;
    }

    fn compare(
        &mut self,
        repair: &Arc<Repair>,
        view: &Arc<View>,
        other: NodeId,
        roots: Vec<(PartitionId, (Root, Root))>,
    ) {
        let me = repair.cluster.who.node;

        for (partition, roots) in roots {
            count(&repair.counts.compared, 1);
            let Some(mode) = repair.ledger.lock().roots(
                me,
                other,
                partition,
                roots,
                SteadyTime::now().as_millis(),
            ) else {
                continue;
            };

            if self.comparisons.len() >= COMPARISONS_AT_ONCE {
                repair.ledger.lock().ended(
                    other,
                    partition,
                    None,
                    0,
                    SteadyTime::now().as_millis(),
                );
            } else {
                let comparison =
                    Comparison::new(repair, view, other, partition, Arc::clone(&self.permits));
                self.comparisons
                    .push(worker::spawn("comparing a partition", comparison.run(mode)));
            }
        }
    }
}

/// Requests a peer's roots of these partitions. Returns the local root and the peer's for each
/// partition in which both have one.
async fn request_roots(
    repair: &Repair,
    view: &View,
    other: NodeId,
    partitions: BTreeSet<PartitionId>,
) -> (NodeId, Vec<(PartitionId, (Root, Root))>) {
    let epochs = partitions
        .iter()
        .map(|partition| (*partition, view.assignment(*partition).epoch))
        .collect();
    let frame = RequestFrame {
        epoch: view.state.layout.version,
        view: view.index,
        steady_ms: SteadyTime::now().as_millis(),
        left_ms: time::millis(ANSWER_BUDGET),
        floor: 0,
        stamp: repair.cluster.stamp(),
        request: Request::Roots { partitions: epochs },
    };

    let response = repair
        .cluster
        .send_request(other, Lane::Bulk, frame.encode(), ANSWER_BUDGET)
        .await;
    let roots = match response {
        Ok(ResponseFrame {
            response: Response::Roots(roots),
            ..
        }) if roots.len() == partitions.len() && roots.len() <= PARTITIONS => roots,
        Ok(_) | Err(_) => Vec::new(),
    };

    if repair.catch_up().await.is_none() {
        return (other, Vec::new());
    }

    let pair = |(partition, theirs): (_, Option<Root>)| {
        Some((partition, (repair.root(view, other, partition)?, theirs?)))
    };
    let pairs = partitions.into_iter().zip(roots).filter_map(pair).collect();
    (other, pairs)
}

/// Records the end of a comparison.
fn record_comparison(
    repair: &Repair,
    other: NodeId,
    partition: PartitionId,
    ended: Option<CompareTotals>,
    pages: u32,
) {
    repair.ledger.lock().ended(
        other,
        partition,
        ended,
        pages,
        SteadyTime::now().as_millis(),
    );

    let Some(ended) = ended.filter(|ended| ended.differing > 0) else {
        return;
    };
    count(&repair.counts.differing, ended.differing);
    tracing::info!(
        %partition, node = %other, keys = ended.differing, brought = ended.brought, sent = ended.sent,
        "this partition was not the same on both nodes; it is repaired"
    );
}

/// Compares partitions with their other owners.
impl Worker<Option<RepairRounds>> for Repair {
    const NAME: &str = "repair";

    async fn work(self: &Arc<Self>, rounds: &mut Option<RepairRounds>) -> Wake {
        match rounds {
            // The first comparison waits for one interval.
            None => {
                *rounds = Some(RepairRounds {
                    comparisons: Vec::new(),
                    scrubbed: BTreeSet::new(),
                    permits: Arc::new(Semaphore::new(COMPARISONS_AT_WORK)),
                })
            }
            Some(_) if !self.cluster.is_serving() => {}
            Some(_) if self.store.overlay_bytes() >= REPAIR_OVERLAY_BYTES => {}
            Some(rounds) => rounds.round(self).await,
        }

        let next_round = SteadyTime::now() + ROOTS_EVERY;
        self.next_round_ms
            .store(next_round.as_millis(), Ordering::Relaxed);
        Wake::After(ROOTS_EVERY)
    }
}
