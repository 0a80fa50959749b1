//! Reports convergence: whether the owners of each partition hold the same data. Anti-entropy
//! repair compares their copies by Merkle tree. The report combines this node's own comparisons
//! with the results that the other nodes have sent.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::repair::Repair;
use crate::repair::nodes::{NodeConvergence, to_hex};
use crate::repair::scrub::ScrubProgress;
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_base::limits::PARTITIONS;
use ringfort_base::time::MonotonicTime;
use ringfort_proto::cluster::summary::BucketTotals;
use ringfort_proto::kv::bucket::BucketSize;
use ringfort_proto::kv::rows::Partitions;
use ringfort_runtime::control::view::View;

/// Whether the replicas of the data are equal, as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Convergence {
    /// The node that serves this response. The other fields describe this node, except for `nodes`.
    pub node: NodeId,
    /// A digest of all the data that the node owns; null until all its partitions have a Merkle
    /// tree.
    pub digest: Option<String>,
    /// The number of (partition, other owner) pairs whose copy differs from the node's copy.
    pub differing: usize,
    /// Seconds since the oldest of these differences was found.
    pub oldest_s: Option<u64>,
    /// The number of the node's partitions that were written to in the last second, or have no
    /// Merkle tree yet.
    #[serde(rename = "unsettled")]
    pub unstable_partition_count: usize,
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
    /// The number of Merkle root comparisons with other owners.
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
    /// The Merkle root of this node's copy; null while the copy has no Merkle tree.
    #[serde(rename = "root")]
    pub merkle_root: Option<String>,
    /// Whether the Merkle tree is stable: it includes all writes, and none of them is recent enough
    /// to still be in flight to other owners.
    #[serde(rename = "settled")]
    pub is_stable: bool,
    /// The number of keys, including deleted keys whose tombstones are not yet purged.
    pub keys: u64,
    /// The other owners with which the partition was compared.
    #[serde(rename = "others")]
    pub other_owners: Vec<OtherOwner>,
}

/// The result of comparing this node's copy of a partition with another owner's copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OtherOwner {
    pub node: NodeId,
    /// Seconds since the two copies were last found equal; null if they never were.
    pub same_s: Option<u64>,
    /// Seconds since the two copies were found to differ; null if no difference is known.
    #[serde(rename = "differs_s")]
    pub difference_age_s: Option<u64>,
}

impl Repair {
    pub fn convergence(&self) -> Convergence {
        let partitions = self.partition_convergence();
        let other_copies = partitions
            .iter()
            .flat_map(|partition| &partition.other_owners);
        let difference_ages_s: Vec<u64> = other_copies
            .filter_map(|other_owner| other_owner.difference_age_s)
            .collect();

        let counters = &self.counters;
        // Read this in a separate statement, so that the lock on `comparison_ledger` is released
        // before the calls below take it again.
        let last_difference_duration_ms =
            self.comparison_ledger.lock().last_difference_duration_ms();
        let load_count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);

        Convergence {
            node: self.cluster.identity.node,
            digest: self.combined_digest(&partitions).map(to_hex),
            differing: difference_ages_s.len(),
            oldest_s: difference_ages_s.into_iter().max(),
            unstable_partition_count: partitions
                .iter()
                .filter(|partition| !partition.is_stable)
                .count(),
            heals_s: self.repair_eta_s(),
            healed_s: last_difference_duration_ms.map(|duration_ms| duration_ms.div_ceil(1000)),
            nodes: self.compare_nodes(self.digests_of(&partitions)),
            scrub: self.scrubber.progress(),
            done: Done {
                compared: load_count(&counters.compared_roots),
                differing: load_count(&counters.differing_keys),
                brought: load_count(&counters.pulled_keys),
                sent: load_count(&counters.sent_keys),
                bytes: load_count(&counters.transferred_bytes),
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

    /// Returns the bytes of data in the partitions that this node owns, or `None` while any of them
    /// is incomplete or has no Merkle tree. The size of the files on disk is not used, because they
    /// also hold obsolete data.
    pub fn owned_bytes(&self) -> Option<u64> {
        let view = self.control.view();
        let local_node = self.cluster.identity.node;

        let mut total_bytes = 0;
        for (partition, assignment) in view.state.layout.assignments() {
            if assignment.current.owners.contains(&local_node) {
                total_bytes += self.partition_totals(&view, partition)?.bytes;
            }
        }
        Some(total_bytes)
    }

    /// Returns the size of each bucket in `partitions`, and the number of partitions that were
    /// counted. A partition is skipped if this node's copy is incomplete or has no Merkle tree yet.
    pub fn local_bucket_sizes(
        &self,
        partitions: Partitions,
    ) -> (BTreeMap<BucketId, BucketSize>, usize) {
        let view = self.control.view();
        let mut sizes = BTreeMap::<BucketId, BucketSize>::new();
        let mut summarized_count = 0;

        for partition in partitions.iter() {
            if !self.has_complete_copy(&view, partition) {
                continue;
            }
            self.store.summaries().read(partition, |summary| {
                summarized_count += 1;
                for (bucket, totals) in summary.buckets() {
                    sizes.entry(bucket).or_default().add(totals.live_size);
                }
            });
        }

        sizes.retain(|bucket, _| view.bucket_info(*bucket).is_some());
        (sizes, summarized_count)
    }

    /// The number of partitions whose summary (Merkle tree and counts) has been built.
    pub fn summarized_partition_count(&self) -> usize {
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
        let local_node = self.cluster.identity.node;
        let now = MonotonicTime::now();
        let copy_states: Vec<_> = self
            .comparison_ledger
            .lock()
            .copy_states()
            .map(|(partition, other_owner, copy_state)| (partition, other_owner, *copy_state))
            .collect();
        let seconds_since = |time_ms: Option<u64>| {
            time_ms.map(|time_ms| now.since(MonotonicTime::from_millis(time_ms)).as_secs())
        };

        let owned_assignments = view
            .state
            .layout
            .assignments()
            .filter(|(_, assignment)| assignment.current.owners.contains(&local_node));
        owned_assignments
            .map(|(id, assignment)| {
                let totals = self.partition_totals(&view, id);
                let other_copies = copy_states
                    .iter()
                    .filter(|(partition, ..)| *partition == id);
                PartitionConvergence {
                    id,
                    owners: assignment.current.owners.clone(),
                    merkle_root: totals.map(|totals| to_hex(totals.merkle_root)),
                    is_stable: totals.is_some() && self.store.is_merkle_tree_stable(id),
                    keys: totals.map_or(0, |totals| totals.keys),
                    other_owners: other_copies
                        .map(|(_, node, copy_state)| OtherOwner {
                            node: *node,
                            same_s: seconds_since(copy_state.last_matched_ms),
                            difference_age_s: seconds_since(copy_state.differs_since_ms),
                        })
                        .collect(),
                }
            })
            .collect()
    }
}
