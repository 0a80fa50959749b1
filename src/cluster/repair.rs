//! Runs anti-entropy on this node: it finds and repairs differences between the owners (replicas)
//! of each partition. Among the submodules, `scrub` checks the disk, `compare` repairs differences,
//! and `tombstones` purges deleted keys. `answer` serves the requests of peers. `view` reports the
//! progress of this node, and `nodes` that of all nodes. The state machines `exchange`, `merkle`
//! and `purge` in `proto::cluster` make the decisions.
//!
//! The store keeps the Merkle trees up to date, so comparing equal copies needs no disk read.
//! Hinted handoff and read repair act sooner, and anti-entropy finds the differences that they
//! miss.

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
    ACTIVE_COMPARISONS_MAX, COMPARISONS_AT_ONCE, PARTITIONS, REPAIR_UNINDEXED_BYTES_MAX,
    REPLICA_RESPONSE_TIMEOUT, ROOT_COMPARISON_INTERVAL,
};
use ringfort_base::time::{self, SteadyTime};
use ringfort_kv::Keys;
use ringfort_kv::entries::UnsentKeys;
use ringfort_proto::cluster::exchange::ledger::ComparisonLedger;
use ringfort_proto::cluster::exchange::{CompareTotals, MerkleRoot};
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

/// If a partition has differed between two owners for this long, the scrub (the check of the stored
/// data) reads it, because the cause may be an error in the stored Merkle tree.
const SCRUB_AFTER_DIFFERING_MS: u64 = 2 * 60_000;

/// Finds the tombstones of a partition that a linked cluster (second site) has not received yet.
/// May block on disk I/O.
pub type FindUnsentTombstones = Box<dyn Fn(PartitionId) -> UnsentKeys + Send + Sync>;

/// Anti-entropy counters since this process started.
#[derive(Debug, Default)]
pub struct RepairCounters {
    /// Comparisons of a partition's Merkle root with another owner's.
    pub compared_roots: AtomicU64,
    /// Keys that differed from another owner's copy.
    pub differing_keys: AtomicU64,
    /// Keys that a merge of another owner's copy changed on this node.
    pub pulled_keys: AtomicU64,
    /// Keys that another owner merged from this node.
    pub sent_keys: AtomicU64,
    /// Bytes of objects moved in both directions.
    pub transferred_bytes: AtomicU64,
    /// Bytes read to find differing keys.
    pub searched_bytes: AtomicU64,
    /// Tombstones that were removed.
    pub purged_tombstones: AtomicU64,
}

fn add_count(counter: &AtomicU64, amount: usize) {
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
    kv: Keys,
    handoff: Arc<Handoff>,
    pub scrubber: Arc<Scrubber>,
    /// The state of the comparison of each partition with each other owner.
    ledger: Mutex<ComparisonLedger>,
    /// The live peers that share partitions with this node but have not answered its requests for
    /// Merkle roots, each with the time since when it has not.
    uncompared_since: Mutex<BTreeMap<NodeId, SteadyTime>>,
    /// The time of the next round, on the monotonic clock.
    next_round_ms: AtomicU64,
    /// Cached digests of the control state.
    control_digests: Mutex<Option<ControlDigests>>,
    pub counts: RepairCounters,
    find_unsent: FindUnsentTombstones,
}

impl Repair {
    pub fn new(
        runtime: &Runtime,
        kv: Keys,
        handoff: Arc<Handoff>,
        find_unsent: FindUnsentTombstones,
    ) -> Self {
        Self {
            clock: runtime.clock.clone(),
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            stopping: runtime.stopping.clone(),
            store: runtime.store.clone(),
            kv,
            handoff,
            budget: runtime.budget.clone(),
            scrubber: Arc::new(Scrubber::new(runtime)),
            ledger: Mutex::default(),
            uncompared_since: Mutex::default(),
            next_round_ms: AtomicU64::default(),
            control_digests: Mutex::default(),
            counts: RepairCounters::default(),
            find_unsent,
        }
    }

    /// Returns a predicate for whether both this node and `peer` own a bucket in this partition.
    /// Returns `None` if this node does not yet have the partition's data or its current layout.
    fn shared_bucket_filter(
        &self,
        view: &View,
        peer: NodeId,
        partition: PartitionId,
    ) -> Option<impl Fn(BucketId) -> bool> {
        let assignment = view.assignment(partition);
        let me = self.cluster.identity.node;
        let is_shared = move |id| {
            view.bucket_info(id)
                .is_some_and(|bucket| assignment.are_co_owners(me, peer, bucket.replication))
        };
        self.handoff
            .may_be_source(view, partition)
            .then_some(is_shared)
    }

    /// Returns the Merkle root over the buckets shared with `peer`. Returns `None` if this node
    /// does not yet have the partition's data, its current layout or its Merkle tree.
    fn merkle_root(&self, view: &View, peer: NodeId, partition: PartitionId) -> Option<MerkleRoot> {
        let is_shared = self.shared_bucket_filter(view, peer, partition)?;
        let hash = self
            .store
            .summaries()
            .read(partition, |summary| summary.totals(is_shared).merkle_root)?;
        Some(MerkleRoot {
            hash,
            is_settled: self.store.is_merkle_tree_stable(partition),
        })
    }

    /// Waits until the Merkle trees include all durable writes, so that two owners differ only by
    /// writes in flight. Returns `None` if the storage index does not catch up in time. The wait is
    /// short, so that a requesting peer does not time out.
    async fn wait_for_index(&self) -> Option<()> {
        let durable = self.store.journal().durable_sequence();
        if self.store.index_progress().applied_sequence() >= durable {
            return Some(());
        }

        let store = Arc::clone(&self.store);
        let wait = move || {
            Ok(store
                .index_progress()
                .wait_for(durable, time::mono() + REPLICA_RESPONSE_TIMEOUT / 4))
        };
        worker::block("waiting for the index", wait)
            .await
            .ok()?
            .ok()
    }

    /// Makes `uncompared_since` list exactly the live nodes among `peers`. A peer that is already
    /// listed keeps its time.
    fn track_uncompared_peers(&self, peers: impl Iterator<Item = NodeId>) {
        let live = self.cluster.live_nodes();
        let mut uncompared_since = self.uncompared_since.lock();
        let with_time = |peer| {
            let time = uncompared_since
                .get(&peer)
                .copied()
                .unwrap_or_else(SteadyTime::now);
            (peer, time)
        };
        *uncompared_since = peers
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
    scrub_requested: BTreeSet<PartitionId>,
}

impl RepairRounds {
    /// Exchanges Merkle roots with all peers that share partitions with this node, and starts a
    /// comparison for each partition whose roots differ.
    async fn run_round(&mut self, repair: &Arc<Repair>) {
        self.comparisons
            .retain(|comparison| !comparison.is_finished());

        let view = repair.control.view();
        let me = repair.cluster.identity.node;
        let replication = view.state.all_bucket_quorums();
        let shared_partitions = |peer: NodeId| {
            let is_shared = |partition: &PartitionId| {
                let assignment = view.assignment(*partition);
                replication
                    .iter()
                    .any(|replication| assignment.are_co_owners(me, peer, *replication))
            };
            PartitionId::all()
                .filter(is_shared)
                .collect::<BTreeSet<_>>()
        };
        let partitions_by_peer: BTreeMap<NodeId, BTreeSet<PartitionId>> = view
            .state
            .members
            .keys()
            .filter(|peer| **peer != me)
            .map(|&peer| (peer, shared_partitions(peer)))
            .filter(|(_, partitions)| !partitions.is_empty())
            .collect();

        repair.ledger.lock().retain(|partition, peer| {
            partitions_by_peer
                .get(&peer)
                .is_some_and(|partitions| partitions.contains(&partition))
        });
        repair.track_uncompared_peers(partitions_by_peer.keys().copied());

        let requests = partitions_by_peer
            .into_iter()
            .filter(|(peer, _)| !repair.cluster.is_unresponsive(*peer))
            .map(|(peer, partitions)| request_roots(repair, &view, peer, partitions));
        for (peer, roots) in join_all(requests).await {
            if !roots.is_empty() {
                repair.uncompared_since.lock().remove(&peer);
            }
            self.start_comparisons(repair, &view, peer, roots);
        }

        let long_differing = repair
            .ledger
            .lock()
            .pairs_differing_for(SCRUB_AFTER_DIFFERING_MS, SteadyTime::now().as_millis());
        let long_differing: BTreeSet<_> = long_differing
            .into_iter()
            .map(|(partition, _)| partition)
            .collect();
        for partition in long_differing.difference(&self.scrub_requested) {
            repair.scrubber.request_scrub(*partition);
        }
        self.scrub_requested = long_differing;
    }

    fn start_comparisons(
        &mut self,
        repair: &Arc<Repair>,
        view: &Arc<View>,
        peer: NodeId,
        roots: Vec<(PartitionId, (MerkleRoot, MerkleRoot))>,
    ) {
        let me = repair.cluster.identity.node;

        for (partition, roots) in roots {
            add_count(&repair.counts.compared_roots, 1);
            let Some(mode) = repair.ledger.lock().record_roots(
                me,
                peer,
                partition,
                roots,
                SteadyTime::now().as_millis(),
            ) else {
                continue;
            };

            if self.comparisons.len() >= COMPARISONS_AT_ONCE {
                repair.ledger.lock().record_comparison_ended(
                    peer,
                    partition,
                    None,
                    0,
                    SteadyTime::now().as_millis(),
                );
            } else {
                let comparison =
                    Comparison::new(repair, view, peer, partition, Arc::clone(&self.permits));
                self.comparisons
                    .push(worker::spawn("comparing a partition", comparison.run(mode)));
            }
        }
    }
}

/// Requests a peer's roots of these partitions. Returns the local and the peer's root for each
/// partition for which both nodes have a root.
async fn request_roots(
    repair: &Repair,
    view: &View,
    peer: NodeId,
    partitions: BTreeSet<PartitionId>,
) -> (NodeId, Vec<(PartitionId, (MerkleRoot, MerkleRoot))>) {
    let epochs = partitions
        .iter()
        .map(|partition| (*partition, view.assignment(*partition).epoch))
        .collect();
    let frame = RequestFrame {
        epoch: view.state.layout.version,
        view_index: view.index,
        steady_ms: SteadyTime::now().as_millis(),
        time_left_ms: time::millis(REPLICA_RESPONSE_TIMEOUT),
        purge_floor: 0,
        log_stamp: repair.cluster.log_timestamp(),
        request: Request::MerkleRoots { partitions: epochs },
    };

    let response = repair
        .cluster
        .send_request(peer, Lane::Bulk, frame.encode(), REPLICA_RESPONSE_TIMEOUT)
        .await;
    let roots = match response {
        Ok(ResponseFrame {
            response: Response::MerkleRoots(roots),
            ..
        }) if roots.len() == partitions.len() && roots.len() <= PARTITIONS => roots,
        Ok(_) | Err(_) => Vec::new(),
    };

    if repair.wait_for_index().await.is_none() {
        return (peer, Vec::new());
    }

    let pair_roots = |(partition, peer_root): (_, Option<MerkleRoot>)| {
        Some((
            partition,
            (repair.merkle_root(view, peer, partition)?, peer_root?),
        ))
    };
    let pairs = partitions
        .into_iter()
        .zip(roots)
        .filter_map(pair_roots)
        .collect();
    (peer, pairs)
}

/// Records the end of a comparison.
fn record_comparison(
    repair: &Repair,
    peer: NodeId,
    partition: PartitionId,
    totals: Option<CompareTotals>,
    pages: u32,
) {
    repair.ledger.lock().record_comparison_ended(
        peer,
        partition,
        totals,
        pages,
        SteadyTime::now().as_millis(),
    );

    let Some(totals) = totals.filter(|totals| totals.differing_keys > 0) else {
        return;
    };
    add_count(&repair.counts.differing_keys, totals.differing_keys);
    tracing::info!(
        %partition, node = %peer, keys = totals.differing_keys, brought = totals.fetched_objects, sent = totals.sent_objects,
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
                    scrub_requested: BTreeSet::new(),
                    permits: Arc::new(Semaphore::new(ACTIVE_COMPARISONS_MAX)),
                })
            }
            Some(_) if !self.cluster.is_serving() => {}
            // Skip the round while many writes wait to be indexed, so that clients have priority.
            Some(_) if self.store.overlay_bytes() >= REPAIR_UNINDEXED_BYTES_MAX => {}
            Some(rounds) => rounds.run_round(self).await,
        }

        let next_round = SteadyTime::now() + ROOT_COMPARISON_INTERVAL;
        self.next_round_ms
            .store(next_round.as_millis(), Ordering::Relaxed);
        Wake::After(ROOT_COMPARISON_INTERVAL)
    }
}
