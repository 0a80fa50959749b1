//! Measures how evenly a bucket's keys spread over the partitions. One large prefix puts its keys
//! on a few machines.

use std::sync::Arc;

use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::limits::PARTITIONS;
use ringfort_proto::diagnostics::diagnosis::Question;
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::questions::DIAGNOSIS_TIMEOUT;
use ringfort_store::partition::open::DiskStore;

/// An even spread gives each partition 0.4 %.
const SKEWED_PERCENT: u64 = 10;
/// A smaller partition burdens no machine.
const SKEWED_KEYS_MIN: u64 = 10_000;

/// The partition with the most keys.
#[derive(Debug, Clone, Copy)]
pub struct Largest {
    pub keys: u64,
    /// Of all keys of the bucket.
    pub percent: u64,
}

impl Largest {
    pub fn is_skewed(self) -> bool {
        self.percent >= SKEWED_PERCENT && self.keys >= SKEWED_KEYS_MIN
    }
}

pub struct Skew {
    cluster: Arc<Cluster>,
    store: Arc<DiskStore>,
}

impl Skew {
    pub fn new(runtime: &Runtime) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            store: runtime.store.clone(),
        }
    }

    /// `None` if no machine that responds has counted a key.
    pub async fn largest_partition(&self, bucket: BucketId) -> Option<Largest> {
        let own = async { self.local_key_counts(bucket) };
        let (responses, _) = self
            .cluster
            .ask_all(Question::KeyCounts(bucket), DIAGNOSIS_TIMEOUT, own)
            .await;

        let count_of = |partition| {
            responses
                .iter()
                .filter_map(|counts| counts.get(partition).copied())
                .max()
        };
        let counts: Vec<u64> = (0..PARTITIONS).filter_map(count_of).collect();
        let keys = counts.iter().copied().max().filter(|keys| *keys > 0)?;
        Some(Largest {
            keys,
            percent: (100 * keys).div_ceil(counts.iter().sum()),
        })
    }

    /// One for each partition.
    pub fn local_key_counts(&self, bucket: BucketId) -> Vec<u64> {
        let totals =
            PartitionId::all().map(|partition| self.store.summaries().bucket(partition, bucket));
        totals
            .map(|totals| totals.map_or(0, |totals| totals.size.keys))
            .collect()
    }
}
