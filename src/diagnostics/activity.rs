//! Collects the cluster's recent activity for the web console: request rates and bucket sizes from
//! all nodes, and events such as restarts. The result is cached. It is refreshed only while a page
//! shows it, and at most once every few seconds, regardless of the number of viewers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::history::series::{Range, Sample, Sampler, kept};
use crate::timeline::Timeline;
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_base::time::{self, WallTime};
use ringfort_cluster::repair::Repair;
use ringfort_observe::event::Kind;
use ringfort_proto::diagnostics::diagnosis::{
    ActivityResponse, DiagnosisRequest, DiagnosisResponse,
};
use ringfort_proto::kv::bucket::BucketSize;
use ringfort_proto::kv::rows::Partitions;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::join::join_all;
use ringfort_runtime::{Runtime, worker};

/// The maximum age of the cached activity for the shortest time range (15 minutes). It is a little
/// less than the refresh interval of console pages. Other ranges are cached five times as long.
const CACHE_AGE_MAX: Duration = Duration::from_secs(4);
/// How long a caller waits for a refresh before it falls back to the cached activity.
const REFRESH_WAIT_MAX: Duration = Duration::from_millis(300);

/// The kinds of cluster events (timeline entries) that charts show as marks, because such an event
/// may explain a change in the metrics.
const CHART_MARK_KINDS: [Kind; 6] = [
    Kind::NodeStarted,
    Kind::MemberDown,
    Kind::MemberUp,
    Kind::LayoutCommitted,
    Kind::OperatorCommand,
    Kind::ConfigReloaded,
];

/// Recent activity of all machines.
#[derive(Debug, Clone, Default)]
pub struct Activity {
    /// The activity of each machine that responded.
    pub machines: BTreeMap<NodeId, MachineActivity>,
    /// The events that are marked on charts, oldest first.
    pub chart_marks: Vec<ChartMark>,
    pub bucket_sizes: BTreeMap<BucketId, BucketSize>,
    /// The number of partitions that the bucket sizes do not include.
    pub uncounted_partition_count: usize,
}

#[derive(Debug, Clone, Default)]
pub struct MachineActivity {
    /// The metric samples in the requested time range, oldest first.
    pub samples: Vec<Sample>,
    /// One sample that aggregates the last minute.
    pub last_minute: Option<Sample>,
}

/// A timeline entry that is marked on charts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChartMark {
    pub at_ms: u64,
    pub text: String,
}

/// Collects the [`Activity`] of all machines, and caches it for each time range.
pub struct ActivityCollector {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    repair: Arc<Repair>,
    timeline: Arc<Timeline>,
    sampler: Arc<Sampler>,
    /// The last result for each range, and when its collection began.
    cache: Mutex<BTreeMap<Range, (Instant, Arc<Activity>)>>,
}

impl ActivityCollector {
    pub fn new(
        runtime: &Runtime,
        repair: Arc<Repair>,
        timeline: Arc<Timeline>,
        sampler: Arc<Sampler>,
    ) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            repair,
            timeline,
            sampler,
            cache: Mutex::default(),
        }
    }

    /// Returns the cached activity. If the cache entry is too old, starts a refresh and waits
    /// briefly for its result.
    pub async fn recent(self: &Arc<Self>, range: Range) -> Arc<Activity> {
        let cache_entry = self.cache.lock().get(&range).cloned();
        let age_max = if range == Range::FifteenMinutes {
            CACHE_AGE_MAX
        } else {
            CACHE_AGE_MAX * 5
        };
        if let Some((started_at, activity)) = &cache_entry
            && started_at.elapsed() < age_max
        {
            return Arc::clone(activity);
        }

        let previous_activity = cache_entry
            .map(|(_, activity)| activity)
            .unwrap_or_default();
        // Before the refresh starts, mark the previous result as fresh. Concurrent callers then
        // receive the previous result, and do not start another refresh.
        self.cache
            .lock()
            .insert(range, (time::mono(), Arc::clone(&previous_activity)));

        let refresh_task = worker::spawn(
            "looking at all machines",
            self.clone().collect_from_all(range),
        );
        match tokio::time::timeout(REFRESH_WAIT_MAX, refresh_task).await {
            Ok(Ok(activity)) => activity,
            Ok(Err(_)) | Err(_) => previous_activity,
        }
    }

    /// Collects the activity of all live machines and stores it in the cache. Unlike
    /// [`Self::recent`], waits until each machine has responded or failed.
    pub(super) async fn collect_from_all(self: Arc<Self>, range: Range) -> Arc<Activity> {
        let started_at = time::mono();
        let local_node = self.cluster.identity.node;
        let span = range.span();
        let mut partitions_by_node: BTreeMap<NodeId, Partitions> = self
            .cluster
            .live_nodes()
            .into_iter()
            .map(|node| (node, Partitions::default()))
            .collect();
        partitions_by_node.entry(local_node).or_default();

        // For each partition, choose one owner (replica node) to report its bucket sizes. Prefer
        // this node if it stores every bucket, and otherwise take the first live owner.
        //
        // A bucket with `n` replicas is stored on the first `n` owners, so only the first
        // `min_replica_count` owners store every bucket.
        let min_replica_count = self
            .control
            .state()
            .user_buckets()
            .map(|(_, bucket)| usize::from(bucket.definition.n))
            .min();
        for (partition, assignment) in self.control.state().layout.assignments() {
            let owners = &assignment.current.owners;
            let reporting_owner = owners
                .iter()
                .take(min_replica_count.unwrap_or(usize::MAX))
                .find(|owner| **owner == local_node)
                .or_else(|| {
                    owners
                        .iter()
                        .find(|owner| partitions_by_node.contains_key(owner))
                });
            if let Some(partitions) =
                reporting_owner.and_then(|owner| partitions_by_node.get_mut(owner))
            {
                partitions.insert(partition);
            }
        }

        let query_node =
            |(node, partitions)| self.request_activity(node, span.as_secs(), partitions);
        let mut activity = Activity {
            uncounted_partition_count: PartitionId::all().count(),
            ..Activity::default()
        };
        for (node, response) in join_all(partitions_by_node.into_iter().map(query_node)).await {
            let Some(ActivityResponse {
                samples,
                last_minute_sample,
                bucket_sizes,
                partition_count,
            }) = response
            else {
                continue;
            };

            activity.uncounted_partition_count = activity
                .uncounted_partition_count
                .saturating_sub(partition_count as usize);
            for (bucket, size) in bucket_sizes {
                activity.bucket_sizes.entry(bucket).or_default().add(size);
            }
            let last_minute_sample = kept::decode_samples(&last_minute_sample.0).pop();
            activity.machines.insert(
                node,
                MachineActivity {
                    samples: kept::decode_samples(&samples.0),
                    last_minute: last_minute_sample,
                },
            );
        }

        // A file bucket stores its file contents in a separate chunk bucket. Report the chunk
        // bucket's bytes as the size of the file bucket.
        let state = self.control.state();
        for (_, bucket) in state.user_buckets() {
            if let Some(chunk_bucket_size) = state
                .chunks_bucket_of(bucket.id)
                .and_then(|chunk_bucket| activity.bucket_sizes.remove(&chunk_bucket.id))
            {
                activity.bucket_sizes.entry(bucket.id).or_default().bytes = chunk_bucket_size.bytes;
            }
        }

        activity.chart_marks = self.chart_marks_within(span).await;
        let activity = Arc::new(activity);
        self.cache
            .lock()
            .insert(range, (started_at, Arc::clone(&activity)));
        activity
    }

    async fn chart_marks_within(&self, span: Duration) -> Vec<ChartMark> {
        let entries = self
            .timeline
            .local_entries((WallTime::now() - span).as_millis())
            .await;
        let marked_entries = entries.into_iter().filter(|entry| {
            Kind::from_name(&entry.kind).is_some_and(|kind| CHART_MARK_KINDS.contains(&kind))
        });
        marked_entries
            .map(|entry| ChartMark {
                at_ms: entry.timestamp_ms(),
                text: entry.text,
            })
            .collect()
    }

    /// Builds this node's response to an activity request. It contains the sizes of the buckets
    /// within `partitions`, and the retained samples of the shortest range that covers `span_s`.
    pub fn activity_response(&self, span_s: u64, partitions: Partitions) -> DiagnosisResponse {
        let range = Range::ALL
            .into_iter()
            .find(|range| range.span().as_secs() >= span_s)
            .unwrap_or(Range::Month);
        let history = self.sampler.history(range);
        let (sizes, counted_partitions) = self.repair.local_bucket_sizes(partitions);
        DiagnosisResponse::Activity(Box::new(ActivityResponse {
            samples: Blob(kept::encode_samples(&history.samples).into()),
            last_minute_sample: Blob(kept::encode_samples(history.last_minute.as_slice()).into()),
            bucket_sizes: sizes.into_iter().collect(),
            partition_count: u32::try_from(counted_partitions).unwrap_or(u32::MAX),
        }))
    }

    async fn request_activity(
        &self,
        node: NodeId,
        span_s: u64,
        partitions: Partitions,
    ) -> (NodeId, Option<ActivityResponse>) {
        let request = DiagnosisRequest::Activity { span_s, partitions };
        match self
            .cluster
            .diagnose_local_or_peer(node, &request, async {
                self.activity_response(span_s, partitions)
            })
            .await
        {
            Ok(DiagnosisResponse::Activity(response)) => (node, Some(*response)),
            Ok(_) | Err(_) => (node, None),
        }
    }
}
