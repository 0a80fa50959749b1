//! Reports whether the owners of each partition agree, from this node's comparisons and each node's own report.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::repair::Repair;
use crate::repair::nodes::{NodeConvergence, in_hex};
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_proto::kv::bucket::BucketSize;
use ringfort_proto::kv::rows::Partitions;
use ringfort_runtime::cluster::view::now_ms;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Convergence {
    /// The reporting node.
    pub node: NodeId,
    /// A digest of all the data that it owns; null until all its partitions are scanned.
    pub digest: Option<String>,
    /// Pairs of a partition and another owner that differ.
    pub differing: usize,
    /// Seconds since the oldest of these differences was found.
    pub oldest_s: Option<u64>,
    /// Its partitions that were written to since their last scan.
    pub unsettled: usize,
    /// Estimated seconds until its differences are repaired; null if there are none, or if a differing owner is down.
    pub heals_s: Option<u64>,
    /// How many seconds the last repaired difference lasted; null if there was none since the start.
    pub healed_s: Option<u64>,
    /// Each node's own report.
    pub nodes: Vec<NodeConvergence>,
    pub done: Done,
    /// The partitions that it owns.
    pub partitions: Vec<PartitionConvergence>,
}

/// Totals since the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "RepairCounts")]
pub struct Done {
    /// Partitions compared with another owner.
    pub compared: u64,
    /// Keys that still differed on a second check.
    pub differing: u64,
    /// Keys that another owner's copy changed here.
    pub brought: u64,
    /// Keys that another owner merged from here.
    pub sent: u64,
    /// Bytes of objects moved in both directions.
    pub bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PartitionConvergence {
    /// Counts from 0.
    pub id: PartitionId,
    /// In order of preference. A bucket uses the first `n`.
    pub owners: Vec<NodeId>,
    /// A digest of this node's copy; null before the first scan.
    pub root: Option<String>,
    pub settled: bool,
    /// Includes deleted keys while their tombstones are kept.
    pub keys: u64,
    /// The other owners with which it was compared.
    pub others: Vec<OtherOwner>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OtherOwner {
    pub node: NodeId,
    /// Seconds since the copies were last found equal; null if they never were.
    pub same_s: Option<u64>,
    /// Seconds since the copies were found to differ; null if they do not.
    pub differs_s: Option<u64>,
}

impl Repair {
    #[must_use]
    pub fn convergence(&self) -> Convergence {
        let partitions = self.partitions_compared();
        let others = partitions.iter().flat_map(|partition| &partition.others);
        let differing: Vec<u64> = others.filter_map(|other| other.differs_s).collect();
        let counts = &self.counts;
        // Release the ledger's lock here, because the calls below take it too.
        let healed_ms = self.ledger.lock().healed_ms();
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Convergence {
            node: self.cluster.who.node,
            digest: self.digest_of_all(&partitions).map(in_hex),
            differing: differing.len(),
            oldest_s: differing.into_iter().max(),
            unsettled: partitions.iter().filter(|partition| !partition.settled).count(),
            heals_s: self.heals_s(),
            healed_s: healed_ms.map(|ms| ms.div_ceil(1000)),
            nodes: self.nodes_compared(self.digests_of(&partitions)),
            done: Done {
                compared: read(&counts.compared),
                differing: read(&counts.differing),
                brought: read(&counts.brought),
                sent: read(&counts.sent),
                bytes: read(&counts.bytes),
            },
            partitions,
        }
    }

    /// Bytes that this node owns, as of the last scans. `None` until all its partitions are scanned. The size of the
    /// index is no substitute: it takes 64 MiB even when nearly empty.
    pub fn surveyed_bytes(&self) -> Option<u64> {
        let view = self.control.view();
        let me = self.cluster.who.node;
        let surveys = self.surveys.lock();
        let mut mine = view.state.layout.assignments().filter(|(_, assignment)| assignment.now.owners.contains(&me));
        mine.try_fold(0, |bytes, (id, _)| Some(bytes + surveys.get(&id)?.bytes))
    }

    /// The size of each bucket in these partitions as of the last scans, and how many of the partitions have a scan.
    pub fn sizes_here(&self, partitions: Partitions) -> (BTreeMap<BucketId, BucketSize>, usize) {
        let mut sizes = BTreeMap::<BucketId, BucketSize>::new();
        let mut counted = 0;
        let surveys = self.surveys.lock();
        for survey in partitions.iter().filter_map(|partition| surveys.get(&partition)) {
            counted += 1;
            survey.sizes().for_each(|(bucket, size)| sizes.entry(bucket).or_default().add(size));
        }
        (sizes, counted)
    }

    /// How many partitions have a scan.
    pub fn surveyed(&self) -> usize {
        self.surveys.lock().len()
    }

    pub(super) fn digest_of_all(&self, partitions: &[PartitionConvergence]) -> Option<u64> {
        let surveys = self.surveys.lock();
        partitions
            .iter()
            .try_fold(0_u64, |sum, partition| Some(sum.wrapping_add(surveys.get(&partition.id)?.sum_of(|_| true))))
    }

    pub(super) fn partitions_compared(&self) -> Vec<PartitionConvergence> {
        let view = self.control.view();
        let me = self.cluster.who.node;
        let now = now_ms();
        let copies: Vec<_> =
            self.ledger.lock().copies().map(|(partition, other, at)| (partition, other, *at)).collect();
        let seconds = |ms: Option<u64>| ms.map(|ms| now.saturating_sub(ms) / 1000);
        let mine = view.state.layout.assignments().filter(|(_, assignment)| assignment.now.owners.contains(&me));
        let surveys = self.surveys.lock();
        mine.map(|(id, assignment)| {
            let survey = surveys.get(&id);
            let others = copies.iter().filter(|(partition, ..)| *partition == id);
            PartitionConvergence {
                id,
                owners: assignment.now.owners.clone(),
                root: survey.map(|survey| in_hex(survey.sum_of(|_| true))),
                settled: survey.is_some_and(|survey| survey.as_of >= self.store.changed(id)),
                keys: survey.map_or(0, |survey| survey.keys),
                others: others
                    .map(|(_, node, at)| OtherOwner {
                        node: *node,
                        same_s: seconds(at.same_ms),
                        differs_s: seconds(at.differs_since_ms),
                    })
                    .collect(),
            }
        })
        .collect()
    }
}
