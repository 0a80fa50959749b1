//! Reports whether the nodes that own a partition hold the same data (have converged). Anti-entropy
//! repair compares their copies by Merkle tree. The report combines this node's own comparisons
//! with the results that every other node has sent.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::repair::Repair;
use crate::repair::nodes::{NodeConvergence, to_hex};
use crate::repair::scrub::ScrubProgress;
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_base::limits::PARTITIONS;
use ringfort_base::time::SteadyTime;
use ringfort_proto::cluster::summary::BucketTotals;
use ringfort_proto::kv::bucket::BucketSize;
use ringfort_proto::kv::rows::Partitions;
use ringfort_runtime::control::view::View;

/// Whether the replicas of the data are equal, as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Convergence {
    /// The reporting node.
    pub node: NodeId,
    /// A digest of all the data that the node owns; null until all its partitions have a Merkle
    /// tree.
    pub digest: Option<String>,
    /// The number of the node's partitions that differ from another owner's copy. A partition
    /// counts once for each owner that it differs from.
    pub differing: usize,
    /// Seconds since the oldest of these differences was found.
    pub oldest_s: Option<u64>,
    /// The number of the node's partitions that were written to in the last second, or have no
    /// Merkle tree yet.
    pub unsettled: usize,
    /// Estimated seconds until the node's differences are repaired; null if there are none, or if
    /// an owner with a differing copy is down.
    pub heals_s: Option<u64>,
    /// How many seconds the most recently repaired difference lasted; null if none was repaired
    /// since the node started.
    pub healed_s: Option<u64>,
    /// What each node reports about its own copies.
    pub nodes: Vec<NodeConvergence>,
    /// The work that repair has done since the node started.
    pub done: Done,
    /// The progress of the scrub, which checks the stored data for damage.
    #[serde(default)]
    pub scrub: ScrubProgress,
    /// The partitions that the node owns.
    pub partitions: Vec<PartitionConvergence>,
}

/// The totals of repair since the node started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "RepairCounts")]
pub struct Done {
    /// Partitions compared with another owner.
    pub compared: u64,
    /// Keys that still differed on a second check.
    pub differing: u64,
    /// Keys that changed on this node when it merged another owner's copy.
    pub brought: u64,
    /// Keys that another owner merged from this node.
    pub sent: u64,
    /// Bytes of objects moved in both directions.
    pub bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PartitionConvergence {
    /// The partition's number, counted from 0.
    pub id: PartitionId,
    /// The owners in order of preference. A bucket with `n` replicas uses the first `n` owners.
    pub owners: Vec<NodeId>,
    /// A digest of this node's copy; null while it has no Merkle tree.
    pub root: Option<String>,
    /// True if the Merkle tree includes all writes, and no write is so recent that it might still
    /// be on its way to other owners.
    pub settled: bool,
    /// The number of keys, including deleted keys while their tombstones are kept.
    pub keys: u64,
    /// The other owners with which the partition was compared.
    pub others: Vec<OtherOwner>,
}

/// The result of comparing this node's copy of a partition with another owner's copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OtherOwner {
    pub node: NodeId,
    /// Seconds since the two copies were last found equal; null if they never were.
    pub same_s: Option<u64>,
    /// Seconds since the two copies were found to differ; null if no difference is known.
    pub differs_s: Option<u64>,
}

impl Repair {
    pub fn convergence(&self) -> Convergence {
        let partitions = self.partition_convergence();
        let others = partitions.iter().flat_map(|partition| &partition.others);
        let difference_ages_s: Vec<u64> = others.filter_map(|other| other.differs_s).collect();

        let counts = &self.counts;
        // The ledger records the results of comparisons. Its lock must be released after this
        // statement, because the calls below take that lock too.
        let healed_ms = self.ledger.lock().last_difference_duration_ms();
        let load_count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);

        Convergence {
            node: self.cluster.identity.node,
            digest: self.combined_digest(&partitions).map(to_hex),
            differing: difference_ages_s.len(),
            oldest_s: difference_ages_s.into_iter().max(),
            unsettled: partitions
                .iter()
                .filter(|partition| !partition.settled)
                .count(),
            heals_s: self.repair_eta_s(),
            healed_s: healed_ms.map(|ms| ms.div_ceil(1000)),
            nodes: self.compare_nodes(self.digests_of(&partitions)),
            scrub: self.scrubber.progress(),
            done: Done {
                compared: load_count(&counts.compared_roots),
                differing: load_count(&counts.differing_keys),
                brought: load_count(&counts.pulled_keys),
                sent: load_count(&counts.sent_keys),
                bytes: load_count(&counts.transferred_bytes),
            },
            partitions,
        }
    }

    /// Returns a partition's key count, size and root hash, over the buckets that still exist.
    /// Returns `None` while this node's copy is incomplete or has no summary (Merkle tree and
    /// counts) yet.
    pub(super) fn partition_totals(
        &self,
        view: &View,
        partition: PartitionId,
    ) -> Option<BucketTotals> {
        let totals = self.store.summaries().read(partition, |summary| {
            summary.totals(|bucket| view.bucket_info(bucket).is_some())
        })?;
        self.has_complete_copy(view, partition).then_some(totals)
    }

    fn has_complete_copy(&self, view: &View, partition: PartitionId) -> bool {
        self.cluster.is_serving() && self.handoff.may_be_source(view, partition)
    }

    /// Returns the bytes of data in the partitions that this node owns, or `None` until all of them
    /// have a Merkle tree. The size of the index cannot be used instead, because it includes
    /// garbage.
    pub fn owned_bytes(&self) -> Option<u64> {
        let view = self.control.view();
        let me = self.cluster.identity.node;

        let mut bytes = 0;
        for (partition, assignment) in view.state.layout.assignments() {
            if assignment.current.owners.contains(&me) {
                bytes += self.partition_totals(&view, partition)?.bytes;
            }
        }
        Some(bytes)
    }

    /// Returns the size of each bucket in `partitions`, and the number of partitions that were
    /// counted. A partition is skipped if this node's copy is incomplete or has no Merkle tree yet.
    pub fn local_bucket_sizes(
        &self,
        partitions: Partitions,
    ) -> (BTreeMap<BucketId, BucketSize>, usize) {
        let view = self.control.view();
        let mut sizes = BTreeMap::<BucketId, BucketSize>::new();
        let mut summarized_partitions = 0;

        for partition in partitions.iter() {
            if !self.has_complete_copy(&view, partition) {
                continue;
            }
            self.store.summaries().read(partition, |summary| {
                summarized_partitions += 1;
                for (bucket, totals) in summary.buckets() {
                    sizes.entry(bucket).or_default().add(totals.live_size);
                }
            });
        }

        sizes.retain(|bucket, _| view.bucket_info(*bucket).is_some());
        (sizes, summarized_partitions)
    }

    /// The number of partitions whose summary (Merkle tree and counts) has been built.
    pub fn summarized_partitions(&self) -> usize {
        PARTITIONS - self.store.summaries().partitions_without_summary().len()
    }

    pub(super) fn combined_digest(&self, partitions: &[PartitionConvergence]) -> Option<u64> {
        let view = self.control.view();
        partitions.iter().try_fold(0_u64, |sum, partition| {
            Some(sum.wrapping_add(self.partition_totals(&view, partition.id)?.merkle_root))
        })
    }

    pub(super) fn partition_convergence(&self) -> Vec<PartitionConvergence> {
        let view = self.control.view();
        let me = self.cluster.identity.node;
        let now = SteadyTime::now();
        let copies: Vec<_> = self
            .ledger
            .lock()
            .copy_states()
            .map(|(partition, other, copy)| (partition, other, *copy))
            .collect();
        let seconds_since =
            |ms: Option<u64>| ms.map(|ms| now.since(SteadyTime::from_millis(ms)).as_secs());

        let owned_assignments = view
            .state
            .layout
            .assignments()
            .filter(|(_, assignment)| assignment.current.owners.contains(&me));
        owned_assignments
            .map(|(id, assignment)| {
                let totals = self.partition_totals(&view, id);
                let others = copies.iter().filter(|(partition, ..)| *partition == id);
                PartitionConvergence {
                    id,
                    owners: assignment.current.owners.clone(),
                    root: totals.map(|totals| to_hex(totals.merkle_root)),
                    settled: totals.is_some() && self.store.is_merkle_tree_stable(id),
                    keys: totals.map_or(0, |totals| totals.keys),
                    others: others
                        .map(|(_, node, copy)| OtherOwner {
                            node: *node,
                            same_s: seconds_since(copy.last_matched_ms),
                            differs_s: seconds_since(copy.differs_since_ms),
                        })
                        .collect(),
                }
            })
            .collect()
    }
}
