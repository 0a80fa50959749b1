//! Collects request rates, changes and bucket sizes from all nodes. It refreshes in the background
//! while somebody watches, at most every few seconds for any number of viewers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::series::{Range, Sample, Sampler, kept};
use crate::timeline::Timeline;
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_base::time::{self, WallTime};
use ringfort_cluster::repair::Repair;
use ringfort_observe::event::Kind;
use ringfort_proto::diagnostics::diagnosis::{ActivityFound, DiagnosisRequest, DiagnosisResponse};
use ringfort_proto::kv::bucket::BucketSize;
use ringfort_proto::kv::rows::Partitions;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::join::join_all;
use ringfort_runtime::{Runtime, worker};

/// Maximum age of the figures on a page: a little less than the refresh interval of live pages.
const ACTIVITY_FRESH: Duration = Duration::from_secs(4);
/// How long a page waits for fresh figures before it shows the previous ones.
const ACTIVITY_TIMEOUT: Duration = Duration::from_millis(300);

/// Timeline entries that charts mark, because they may explain a change in a line.
const MARKED: [Kind; 6] = [
    Kind::NodeStarted,
    Kind::MemberDown,
    Kind::MemberUp,
    Kind::LayoutCommitted,
    Kind::Ordered,
    Kind::ConfigReloaded,
];

/// Recent activity of all machines.
#[derive(Debug, Clone, Default)]
pub struct Activity {
    /// Only the machines that answered.
    pub machines: BTreeMap<NodeId, MachineActivity>,
    /// Oldest first.
    pub changes: Vec<Change>,
    pub sizes: BTreeMap<BucketId, BucketSize>,
    /// Partitions whose content nobody has counted yet.
    pub uncounted: usize,
}

#[derive(Debug, Clone, Default)]
pub struct MachineActivity {
    /// Oldest first.
    pub samples: Vec<Sample>,
    /// The last minute as one sample.
    pub minute: Option<Sample>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub at_ms: u64,
    pub text: String,
}

pub struct Activities {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    repair: Arc<Repair>,
    timeline: Arc<Timeline>,
    sampler: Arc<Sampler>,
    /// The last result for each range, and when its collection began.
    cache: Mutex<BTreeMap<Range, (Instant, Arc<Activity>)>>,
}

impl Activities {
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

    /// The activity as of a few seconds ago. The caller that triggers a refresh waits briefly for
    /// it.
    pub async fn recent(self: &Arc<Self>, range: Range) -> Arc<Activity> {
        let known = self.cache.lock().get(&range).cloned();
        let fresh = if range == Range::Fine {
            ACTIVITY_FRESH
        } else {
            ACTIVITY_FRESH * 5
        };
        if let Some((_, known)) = known.as_ref().filter(|(begun, _)| begun.elapsed() < fresh) {
            return Arc::clone(known);
        }
        let before = known.map(|(_, known)| known).unwrap_or_default();
        // Concurrent callers get the previous result.
        self.cache
            .lock()
            .insert(range, (time::mono(), Arc::clone(&before)));
        let asking = worker::spawn("looking at all machines", self.clone().look_at_all(range));
        match tokio::time::timeout(ACTIVITY_TIMEOUT, asking).await {
            Ok(Ok(now)) => now,
            Ok(Err(_)) | Err(_) => before,
        }
    }

    /// Like [`Self::recent`], but always collects, and waits for every machine that answers.
    pub(super) async fn look_at_all(self: Arc<Self>, range: Range) -> Arc<Activity> {
        let begun = time::mono();
        let me = self.cluster.who.node;
        let span = range.span();
        let mut asked: BTreeMap<NodeId, Partitions> = self
            .cluster
            .live()
            .into_iter()
            .map(|node| (node, Partitions::default()))
            .collect();
        asked.entry(me).or_default();
        let all = PartitionId::all().count();

        // Only the first owners of a partition hold every bucket.
        let fewest = self
            .control
            .state()
            .user_buckets()
            .map(|(_, bucket)| usize::from(bucket.definition.n))
            .min();
        for (partition, assignment) in self.control.state().layout.assignments() {
            let owners = &assignment.now.owners;
            let counts = owners
                .iter()
                .take(fewest.unwrap_or(usize::MAX))
                .find(|owner| **owner == me)
                .or_else(|| owners.iter().find(|owner| asked.contains_key(owner)));
            if let Some(partitions) = counts.and_then(|owner| asked.get_mut(owner)) {
                partitions.insert(partition);
            }
        }
        let of_one = |(node, partitions)| self.ask(node, span.as_secs(), partitions);
        let mut activity = Activity {
            uncounted: all,
            ..Activity::default()
        };
        for (node, found) in join_all(asked.into_iter().map(of_one)).await {
            let Some(ActivityFound {
                samples,
                minute,
                sizes,
                counted,
            }) = found
            else {
                continue;
            };
            activity.uncounted = activity.uncounted.saturating_sub(counted as usize);
            sizes
                .into_iter()
                .for_each(|(bucket, size)| activity.sizes.entry(bucket).or_default().add(size));
            let minute = kept::unseal(&minute.0).pop();
            activity.machines.insert(
                node,
                MachineActivity {
                    samples: kept::unseal(&samples.0),
                    minute,
                },
            );
        }
        let state = self.control.state();
        for (_, bucket) in state.user_buckets() {
            if let Some(chunks) = state
                .chunks_of(bucket.id)
                .and_then(|chunks| activity.sizes.remove(&chunks.id))
            {
                activity.sizes.entry(bucket.id).or_default().bytes = chunks.bytes;
            }
        }
        activity.changes = self.changes_since(span).await;
        let activity = Arc::new(activity);
        self.cache
            .lock()
            .insert(range, (begun, Arc::clone(&activity)));
        activity
    }

    async fn changes_since(&self, span: Duration) -> Vec<Change> {
        let entries = self
            .timeline
            .local_entries((WallTime::now() - span).as_millis())
            .await;
        let marked = entries
            .into_iter()
            .filter(|entry| Kind::named(&entry.kind).is_some_and(|kind| MARKED.contains(&kind)));
        marked
            .map(|entry| Change {
                at_ms: entry.at_ms(),
                text: entry.text,
            })
            .collect()
    }

    /// This node's response to an activity request.
    pub fn activity_to_tell(&self, span_s: u64, partitions: Partitions) -> DiagnosisResponse {
        let range = Range::ALL
            .into_iter()
            .find(|range| range.span().as_secs() >= span_s)
            .unwrap_or(Range::Month);
        let history = self.sampler.history(range);
        let (sizes, counted) = self.repair.local_bucket_sizes(partitions);
        DiagnosisResponse::Activity(Box::new(ActivityFound {
            samples: Blob(kept::seal(&history.samples).into()),
            minute: Blob(kept::seal(history.last_minute.as_slice()).into()),
            sizes: sizes.into_iter().collect(),
            counted: u32::try_from(counted).unwrap_or(u32::MAX),
        }))
    }

    async fn ask(
        &self,
        node: NodeId,
        span_s: u64,
        partitions: Partitions,
    ) -> (NodeId, Option<ActivityFound>) {
        let request = DiagnosisRequest::Activity { span_s, partitions };
        match self
            .cluster
            .diagnose_one(node, &request, async {
                self.activity_to_tell(span_s, partitions)
            })
            .await
        {
            Ok(DiagnosisResponse::Activity(found)) => (node, Some(*found)),
            Ok(_) | Err(_) => (node, None),
        }
    }
}
