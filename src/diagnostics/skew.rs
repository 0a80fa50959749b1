//! Measures how evenly a bucket's keys spread over the partitions. A bucket may be partitioned by
//! key prefix. All keys with the same prefix then share a partition, so a very common prefix puts
//! its load on only a few machines.

use std::sync::Arc;

use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::limits::PARTITIONS;
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::queries::DIAGNOSIS_TIMEOUT;
use ringfort_store::partition::open::DiskStore;

/// A bucket is skewed if one partition holds at least this percentage of the bucket's keys. An even
/// spread gives each partition 0.4 %.
const SKEWED_PERCENT: u64 = 10;
/// A partition with fewer keys than this never counts as skewed, because it is too small to
/// overload a machine.
const SKEWED_KEYS_MIN: u64 = 10_000;

/// The partition with the most keys.
#[derive(Debug, Clone, Copy)]
pub struct LargestPartition {
    /// The number of the bucket's keys in the partition.
    pub keys: u64,
    /// The percentage of the bucket's keys that are in this partition.
    pub percent: u64,
}

impl LargestPartition {
    pub fn is_skewed(self) -> bool {
        self.percent >= SKEWED_PERCENT && self.keys >= SKEWED_KEYS_MIN
    }
}

/// Collects the key counts of a bucket from all machines.
pub struct SkewDetector {
    cluster: Arc<Cluster>,
    store: Arc<DiskStore>,
}

impl SkewDetector {
    pub fn new(runtime: &Runtime) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            store: runtime.store.clone(),
        }
    }

    /// Returns the bucket's largest partition, or `None` if the responding machines have no key of
    /// the bucket.
    pub async fn largest_partition(&self, bucket: BucketId) -> Option<LargestPartition> {
        let local_counts = async { self.local_key_counts(bucket) };
        let (responses, _) = self
            .cluster
            .query_all(
                DiagnosisQuery::KeyCounts(bucket),
                DIAGNOSIS_TIMEOUT,
                local_counts,
            )
            .await;

        // Replicas may lag, so use the highest count of each partition.
        let highest_count = |partition_index| {
            responses
                .iter()
                .filter_map(|counts| counts.get(partition_index).copied())
                .max()
        };
        let counts: Vec<u64> = (0..PARTITIONS).filter_map(highest_count).collect();
        let keys = counts.iter().copied().max().filter(|keys| *keys > 0)?;
        Some(LargestPartition {
            keys,
            percent: (100 * keys).div_ceil(counts.iter().sum()),
        })
    }

    /// Returns the number of the bucket's keys in each partition on this node.
    pub fn local_key_counts(&self, bucket: BucketId) -> Vec<u64> {
        let totals = PartitionId::all()
            .map(|partition| self.store.summaries().bucket_totals(partition, bucket));
        totals
            .map(|totals| totals.map_or(0, |totals| totals.live_size.keys))
            .collect()
    }
}
