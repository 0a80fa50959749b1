//! Runs anti-entropy on this node: finds and repairs differences between the owners (replicas) of
//! each partition. The state machines `exchange`, `merkle` and `purge` in `proto::cluster` make the
//! decisions. The main submodules are:
//!
//! - `scrub` checks the disk.
//! - `compare` finds and repairs the keys that differ from a peer's copy. `answer` is the peer's
//!   side of that exchange.
//! - `tombstones` purges deleted keys.
//! - `view` reports this node's progress, and `nodes` reports the progress of all nodes.
//!
//! The store keeps the Merkle trees up to date, so comparing equal copies needs no disk read.
//! Hinted handoff and read repair fix differences sooner; anti-entropy finds the ones that they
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
    ACTIVE_COMPARISONS_MAX, PARTITIONS, PENDING_COMPARISONS_MAX, REPAIR_UNINDEXED_BYTES_MAX,
    REPLICA_RESPONSE_TIMEOUT, ROOT_COMPARISON_INTERVAL,
};
use ringfort_base::time::{self, MonotonicTime};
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
use ringfort_runtime::stopping::ShutdownSignal;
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

/// A partition is scrubbed (read from disk and verified) once two of its copies have differed for
/// this long. The cause of such a lasting difference may be an error in the stored Merkle tree.
const SCRUB_DIFFERENCE_AGE_MS: u64 = 2 * 60_000;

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
    /// Keys that changed on this node when it merged another owner's copy.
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
    stopping: ShutdownSignal,
    store: Arc<DiskStore>,
    kv: Keys,
    handoff: Arc<Handoff>,
    pub scrubber: Arc<Scrubber>,
    /// The state of the comparison of each partition with each other owner.
    comparison_ledger: Mutex<ComparisonLedger>,
    /// The live peers that share partitions with this node, but have not responded with their
    /// Merkle roots. Each maps to the time when this node began waiting.
    uncompared_since: Mutex<BTreeMap<NodeId, MonotonicTime>>,
    /// When the next round of Merkle root comparisons begins, on the monotonic clock.
    next_round_ms: AtomicU64,
    /// Cached digests of the control state (the metadata that Raft replicates).
    control_digests: Mutex<Option<ControlDigests>>,
    pub counters: RepairCounters,
    find_unsent_tombstones: FindUnsentTombstones,
}

impl Repair {
    pub fn new(
        runtime: &Runtime,
        kv: Keys,
        handoff: Arc<Handoff>,
        find_unsent_tombstones: FindUnsentTombstones,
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
            comparison_ledger: Mutex::default(),
            uncompared_since: Mutex::default(),
            next_round_ms: AtomicU64::default(),
            control_digests: Mutex::default(),
            counters: RepairCounters::default(),
            find_unsent_tombstones,
        }
    }

    /// Returns a filter that accepts a bucket if both this node and `peer` own it in this
    /// partition. Returns `None` if this node does not have the partition's data yet, or has not
    /// yet durably recorded the partition's current owners.
    fn shared_bucket_filter(
        &self,
        view: &View,
        peer: NodeId,
        partition: PartitionId,
    ) -> Option<impl Fn(BucketId) -> bool> {
        let assignment = view.assignment(partition);
        let local_node = self.cluster.identity.node;
        let is_shared = move |bucket_id| {
            view.bucket_info(bucket_id).is_some_and(|bucket| {
                assignment.are_co_owners(local_node, peer, bucket.replication)
            })
        };
        self.handoff
            .may_be_source(view, partition)
            .then_some(is_shared)
    }

    /// Returns the Merkle root over the buckets shared with `peer`. Returns `None` if
    /// [`Self::shared_bucket_filter`] returns `None`, or if the partition has no Merkle tree yet.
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

    /// Waits until the storage index and its Merkle trees include all durable writes. The trees of
    /// two healthy owners then differ only by writes in flight.
    ///
    /// Returns `None` if the wait times out. The timeout is short, so that this node can respond
    /// before a requesting peer gives up.
    async fn wait_for_index(&self) -> Option<()> {
        let durable_sequence = self.store.journal().durable_sequence();
        if self.store.index_progress().applied_sequence() >= durable_sequence {
            return Some(());
        }

        let store = Arc::clone(&self.store);
        let wait = move || {
            Ok(store.index_progress().wait_for(
                durable_sequence,
                time::mono() + REPLICA_RESPONSE_TIMEOUT / 4,
            ))
        };
        worker::run_blocking("waiting for the index", wait)
            .await
            .ok()?
            .ok()
    }

    /// Updates `uncompared_since` to list exactly the live nodes among `peers`. A peer that was
    /// already listed keeps its time.
    fn track_uncompared_peers(&self, peers: impl Iterator<Item = NodeId>) {
        let live_nodes = self.cluster.live_nodes();
        let mut uncompared_since = self.uncompared_since.lock();
        let with_start_time = |peer| {
            let waiting_since = uncompared_since
                .get(&peer)
                .copied()
                .unwrap_or_else(MonotonicTime::now);
            (peer, waiting_since)
        };
        *uncompared_since = peers
            .filter(|peer| live_nodes.contains(peer))
            .map(with_start_time)
            .collect();
    }
}

/// The state of the comparison task between its rounds.
pub struct RepairRounds {
    comparisons: Vec<JoinHandle<()>>,
    comparison_permits: Arc<Semaphore>,
    /// The long-differing partitions for which a scrub has already been requested.
    scrub_requested_partitions: BTreeSet<PartitionId>,
}

impl RepairRounds {
    /// Requests the Merkle roots of the responsive peers that share partitions with this node.
    /// Where the roots differ, `comparison_ledger` decides whether this node starts a comparison
    /// now.
    async fn run_round(&mut self, repair: &Arc<Repair>) {
        self.comparisons
            .retain(|comparison| !comparison.is_finished());

        let view = repair.control.view();
        let local_node = repair.cluster.identity.node;
        let replication_settings = view.state.all_bucket_quorums();
        let shared_partitions = |peer: NodeId| {
            let is_shared = |partition: &PartitionId| {
                let assignment = view.assignment(*partition);
                replication_settings
                    .iter()
                    .any(|replication| assignment.are_co_owners(local_node, peer, *replication))
            };
            PartitionId::all()
                .filter(is_shared)
                .collect::<BTreeSet<_>>()
        };
        let partitions_by_peer: BTreeMap<NodeId, BTreeSet<PartitionId>> = view
            .state
            .members
            .keys()
            .filter(|peer| **peer != local_node)
            .map(|&peer| (peer, shared_partitions(peer)))
            .filter(|(_, partitions)| !partitions.is_empty())
            .collect();

        repair.comparison_ledger.lock().retain(|partition, peer| {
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

        let long_differing_pairs = repair
            .comparison_ledger
            .lock()
            .pairs_differing_for(SCRUB_DIFFERENCE_AGE_MS, MonotonicTime::now().as_millis());
        let long_differing_partitions: BTreeSet<_> = long_differing_pairs
            .into_iter()
            .map(|(partition, _)| partition)
            .collect();
        for partition in long_differing_partitions.difference(&self.scrub_requested_partitions) {
            repair.scrubber.request_scrub(*partition);
        }
        self.scrub_requested_partitions = long_differing_partitions;
    }

    fn start_comparisons(
        &mut self,
        repair: &Arc<Repair>,
        view: &Arc<View>,
        peer: NodeId,
        root_pairs: Vec<(PartitionId, (MerkleRoot, MerkleRoot))>,
    ) {
        let local_node = repair.cluster.identity.node;

        for (partition, root_pair) in root_pairs {
            add_count(&repair.counters.compared_roots, 1);
            let Some(mode) = repair.comparison_ledger.lock().record_roots(
                local_node,
                peer,
                partition,
                root_pair,
                MonotonicTime::now().as_millis(),
            ) else {
                continue;
            };

            if self.comparisons.len() >= PENDING_COMPARISONS_MAX {
                repair.comparison_ledger.lock().record_comparison_ended(
                    peer,
                    partition,
                    None,
                    0,
                    MonotonicTime::now().as_millis(),
                );
            } else {
                let comparison = Comparison::new(
                    repair,
                    view,
                    peer,
                    partition,
                    Arc::clone(&self.comparison_permits),
                );
                self.comparisons
                    .push(worker::spawn("comparing a partition", comparison.run(mode)));
            }
        }
    }
}

/// Requests the peer's Merkle roots of these partitions. Returns `peer`, and a
/// `(local root, peer root)` pair for each partition. A partition is omitted if either node has no
/// root for it.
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
        monotonic_ms: MonotonicTime::now().as_millis(),
        time_left_ms: time::millis(REPLICA_RESPONSE_TIMEOUT),
        purge_floor: 0,
        log_stamp: repair.cluster.log_timestamp(),
        request: Request::MerkleRoots { partitions: epochs },
    };

    let response = repair
        .cluster
        .send_request(peer, Lane::Bulk, frame.encode(), REPLICA_RESPONSE_TIMEOUT)
        .await;
    let peer_roots = match response {
        Ok(ResponseFrame {
            response: Response::MerkleRoots(peer_roots),
            ..
        }) if peer_roots.len() == partitions.len() && peer_roots.len() <= PARTITIONS => peer_roots,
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
    let root_pairs = partitions
        .into_iter()
        .zip(peer_roots)
        .filter_map(pair_roots)
        .collect();
    (peer, root_pairs)
}

/// Records the end of a comparison.
fn record_comparison(
    repair: &Repair,
    peer: NodeId,
    partition: PartitionId,
    totals: Option<CompareTotals>,
    page_count: u32,
) {
    repair.comparison_ledger.lock().record_comparison_ended(
        peer,
        partition,
        totals,
        page_count,
        MonotonicTime::now().as_millis(),
    );

    let Some(totals) = totals.filter(|totals| totals.differing_key_count > 0) else {
        return;
    };
    add_count(&repair.counters.differing_keys, totals.differing_key_count);
    tracing::info!(
        %partition, node = %peer, keys = totals.differing_key_count, brought = totals.locally_repaired_count, sent = totals.remotely_merged_count,
        "this partition was not the same on both nodes; it is repaired"
    );
}

/// Compares partitions with their other owners.
impl Worker<Option<RepairRounds>> for Repair {
    const NAME: &str = "repair";

    async fn work(self: &Arc<Self>, rounds: &mut Option<RepairRounds>) -> Wake {
        match rounds {
            // The first call only creates the state. The first round follows one interval later.
            None => {
                *rounds = Some(RepairRounds {
                    comparisons: Vec::new(),
                    scrub_requested_partitions: BTreeSet::new(),
                    comparison_permits: Arc::new(Semaphore::new(ACTIVE_COMPARISONS_MAX)),
                })
            }
            Some(_) if !self.cluster.is_serving() => {}
            // Skip the round while many writes wait to be indexed, so that clients have priority.
            Some(_) if self.store.overlay_bytes() >= REPAIR_UNINDEXED_BYTES_MAX => {}
            Some(rounds) => rounds.run_round(self).await,
        }

        let next_round = MonotonicTime::now() + ROOT_COMPARISON_INTERVAL;
        self.next_round_ms
            .store(next_round.as_millis(), Ordering::Relaxed);
        Wake::After(ROOT_COMPARISON_INTERVAL)
    }
}
