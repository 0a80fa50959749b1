//! Reports whether the owners of each partition agree, from this node's comparisons and each node's own report.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::Serialize;

use crate::repair::Repair;
use crate::repair::nodes::{NodeConvergence, in_hex};
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_proto::kv::bucket::BucketSize;
use ringfort_proto::kv::rows::Partitions;
use ringfort_runtime::cluster::view::now_ms;

/// How equal the owners' copies are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Convergence {
    /// The node that says this.
    pub node: NodeId,
    /// A digest of all that it holds as an owner; null before everything was looked through.
    pub digest: Option<String>,
    /// Pairs of a partition and another owner that are not the same.
    pub differing: usize,
    /// Seconds since the oldest of these differences was found.
    pub oldest_s: Option<u64>,
    /// Partitions that it owns and has not looked through since the last write to them.
    pub unsettled: usize,
    /// Seconds until nothing of it differs, as this node reckons; null where nothing differs, or one of those is not there.
    pub heals_s: Option<u64>,
    /// Seconds that the last difference lasted which was healed since the start; null where there was none.
    pub healed_s: Option<u64>,
    /// What every node says of itself.
    pub nodes: Vec<NodeConvergence>,
    /// What was done since the start.
    pub done: Done,
    /// Those that it is an owner of.
    pub partitions: Vec<PartitionConvergence>,
}

/// What was done since the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Done {
    /// Partitions compared with another owner.
    pub compared: u64,
    /// Keys that differed, looked at twice.
    pub differing: u64,
    /// Keys that another owner's copy changed here.
    pub brought: u64,
    /// Keys that another owner merged from here.
    pub sent: u64,
    /// Bytes of objects that moved for it.
    pub bytes: u64,
}

/// One partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PartitionConvergence {
    /// From 0.
    pub id: PartitionId,
    /// In order of preference; a bucket counts within its first n.
    pub owners: Vec<NodeId>,
    /// A digest of what this node holds; null before it was looked through.
    pub root: Option<String>,
    pub settled: bool,
    /// Keys, deleted ones included, as long as their tombstones are kept.
    pub keys: u64,
    /// The other owners with which it was compared.
    pub others: Vec<OtherOwner>,
}

/// Another owner of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct OtherOwner {
    pub node: NodeId,
    /// Seconds since both were found to hold the same; null where they never were.
    pub same_s: Option<u64>,
    /// Seconds since they were found to differ; null where they do not.
    pub differs_s: Option<u64>,
}

impl Repair {
    /// How equal the owners' copies are, as far as this node knows.
    #[must_use]
    pub fn convergence(&self) -> Convergence {
        let partitions = self.partitions_compared();
        let others = partitions.iter().flat_map(|partition| &partition.others);
        let differing: Vec<u64> = others.filter_map(|other| other.differs_s).collect();
        let counts = &self.counts;
        // Let go of before the rest is looked at: that takes it as well.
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

    /// Bytes of what this node holds as an owner, as it was looked through last; none before all of it was. An index takes
    /// 64 MiB also where it is nearly empty, so it does not tell.
    pub fn surveyed_bytes(&self) -> Option<u64> {
        let view = self.control.view();
        let me = self.cluster.who.node;
        let surveys = self.surveys.lock();
        let mut mine = view.state.layout.assignments().filter(|(_, assignment)| assignment.now.owners.contains(&me));
        mine.try_fold(0, |bytes, (id, _)| Some(bytes + surveys.get(&id)?.bytes))
    }

    /// What each bucket holds in some of this node's partitions, as they were looked through last, and in how many of them.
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

    /// How many partitions were looked through.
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
