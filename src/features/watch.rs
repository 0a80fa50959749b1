//! The watch service: streams of changed keys, and requests that wait for one key to change. While
//! a client of this node watches a bucket, a background task (module `driver`) polls the nodes that
//! replicate the bucket for changes. [`ringfort_proto::watch`] explains the guarantees.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use ringfort_base::id::BucketId;
use ringfort_base::time::SteadyTime;
use ringfort_kv::Keys;
use ringfort_observe::outcomes::{Measure, PRESENT, Series, SeriesKind};
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::object::Object;
use ringfort_proto::watch::audience::Audience;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::random_u64;
use ringfort_runtime::share::{Pool, Share, SharePermit};
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::subsystem::Subsystem;
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::{Runtime, worker};

mod driver;
pub mod event;
mod relay;
pub mod subscription;
pub mod waiter;

/// The maximum number of buckets that the clients of one node may watch. Each watched bucket keeps
/// a long poll open at every node that replicates it.
const WATCHED_BUCKETS_MAX: usize = 64;

/// Notifies this node's clients of changes anywhere in the cluster.
pub struct Watches {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    kv: Keys,
    stopping: Stopping,
    buckets: Mutex<BTreeMap<BucketId, Arc<WatchedBucket>>>,
    event_count: AtomicU64,
    reset_count: AtomicU64,
}

struct WatchedBucket {
    /// A random id of this watch. Event numbers are meaningful only together with this id.
    id: u64,
    bucket: BucketId,
    clients: Mutex<Clients>,
    /// Counts this watch against the quota of the caller that started it, until it is dropped.
    _quota_permit: Option<SharePermit>,
}

#[derive(Default)]
struct Clients {
    /// The clients that stream changes, and the recent events for them.
    audience: Audience<Arc<event::KeyChange>, watch::Sender<()>>,
    /// For each key that requests are waiting for, the value that the polling task last read.
    waiters: BTreeMap<Vec<u8>, watch::Sender<Option<Arc<Object>>>>,
    /// When the last waiting request ended.
    last_wait_ended_at: SteadyTime,
}

impl Clients {
    fn waiting_requests(&self) -> usize {
        self.waiters
            .values()
            .map(watch::Sender::receiver_count)
            .sum()
    }

    fn publish(&mut self, key: &[u8], change: event::KeyChange, now_ms: u64) {
        let bytes = change.approx_memory_bytes();
        self.audience
            .publish(key, Arc::new(change), bytes, now_ms, |signal| {
                signal.send_replace(())
            });
    }
}

impl Watches {
    pub fn new(runtime: &Runtime, kv: Keys) -> Self {
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            kv,
            stopping: runtime.stopping.clone(),
            buckets: Mutex::default(),
            event_count: AtomicU64::new(0),
            reset_count: AtomicU64::new(0),
        }
    }

    /// Returns the id of a bucket that may be watched.
    async fn watchable_bucket_id(&self, bucket: &str) -> Result<BucketId, NodeError> {
        let view = self.control.view_with_bucket(bucket).await?;
        Ok(view.bucket_of_any_kind(bucket)?.id)
    }

    /// Adds a client to the watch of a bucket, and starts the watch if needed. Holds the same lock
    /// as [`Self::try_to_end`], so that no client joins a watch that has ended.
    fn add_client<T>(
        self: &Arc<Self>,
        bucket: BucketId,
        quota: Option<&Arc<Share>>,
        add: impl FnOnce(&mut Clients) -> T,
    ) -> Result<(Arc<WatchedBucket>, T), NodeError> {
        let mut buckets = self.buckets.lock();
        let is_new = !buckets.contains_key(&bucket);
        let quota_permit = match quota {
            Some(quota) if is_new => Some(quota.take(Pool::Watches, 1)?),
            _ => None,
        };
        if is_new && buckets.len() >= WATCHED_BUCKETS_MAX {
            let reason = format!(
                "clients of this machine watch {WATCHED_BUCKETS_MAX} buckets already, which is the most"
            );
            return Err(ringfort_proto::refusal::Reason::Full.because(reason).into());
        }

        let watched = buckets.entry(bucket).or_insert_with(|| {
            let watched = Arc::new(WatchedBucket {
                id: random_u64(),
                bucket,
                clients: Mutex::default(),
                _quota_permit: quota_permit,
            });
            let watches = Arc::clone(self);
            let watched_bucket = Arc::clone(&watched);

            // After a panic the polling task is restarted. It first sends its clients a reset
            // event, which means that they may have missed changes.
            worker::spawn_supervised("watch", move || {
                driver::run(Arc::clone(&watches), Arc::clone(&watched_bucket))
            });
            watched
        });
        let add_result = add(&mut watched.clients.lock());
        Ok((Arc::clone(watched), add_result))
    }

    /// Ends the watch of a bucket that has been removed, or that has had no clients for a while.
    /// Returns whether the watch has ended.
    fn try_to_end(&self, watched: &WatchedBucket, is_bucket_removed: bool) -> bool {
        let mut buckets = self.buckets.lock();
        let now = SteadyTime::now();
        let mut clients = watched.clients.lock();
        clients.audience.tick(now.as_millis());
        let is_idle = clients.audience.is_empty()
            && clients.waiters.is_empty()
            && now
                >= clients.last_wait_ended_at
                    + Duration::from_millis(ringfort_proto::watch::audience::LINGER_MS);
        if is_bucket_removed || is_idle {
            buckets.remove(&watched.bucket);

            // Dropping the senders closes their channels, which notifies the clients.
            *clients = Clients::default();
        }

        is_bucket_removed || is_idle
    }

    /// Waits until a caller's stream or long poll must end. Returns `Ok` if this node is draining
    /// or stopping, so that the caller should go to another node, and `Forbidden` or `NotAMember`
    /// if it has lost access.
    pub async fn wait_for_dismissal(&self, caller: &Caller) -> Result<(), NodeError> {
        let mut control_changes = self.control.watch_index();
        loop {
            self.control.recheck_access(caller)?;
            if self.cluster.is_draining_or_stopping() {
                return Ok(());
            }

            tokio::select! {
                _never_closed = control_changes.changed() => {}
                () = self.stopping.wait_until_begun() => return Ok(()),
            }
        }
    }
}

impl Subsystem for Watches {
    fn levels(&self) -> Vec<(Series, u64)> {
        let client_count = |(name, bucket): (&String, &Bucket)| {
            let watched = self.buckets.lock().get(&bucket.id)?.clone();
            let clients = watched.clients.lock();
            let count = clients.audience.client_count() + clients.waiting_requests();
            Some((
                Series::new(
                    "watchers",
                    (SeriesKind::Bucket, name),
                    PRESENT,
                    Measure::Level,
                ),
                count as u64,
            ))
        };

        // Queues are left out, because the clients that watch a queue are its idle workers.
        self.control
            .state()
            .visible_buckets()
            .filter(|(_, it)| it.definition.kind != Kind::Queue)
            .filter_map(client_count)
            .collect()
    }

    fn gauges(&self) -> Vec<Gauge> {
        let buckets = self.buckets.lock();
        let sum = |count: fn(&Clients) -> usize| {
            buckets
                .values()
                .map(|watched| count(&watched.clients.lock()) as u64)
                .sum()
        };
        let gauge = |name, help, value| Gauge { name, help, value };
        vec![
            gauge(
                "ringfort_watched_buckets",
                "Buckets that clients of this machine watch.",
                buckets.len() as u64,
            ),
            gauge(
                "ringfort_watchers",
                "Open streams of changes.",
                sum(|clients| clients.audience.client_count()),
            ),
            gauge(
                "ringfort_long_polls",
                "Waits for one key.",
                sum(Clients::waiting_requests),
            ),
            gauge(
                "ringfort_watch_events_total",
                "Changes that were announced.",
                self.event_count.load(Ordering::Relaxed),
            ),
            gauge(
                "ringfort_watch_resets_total",
                "Resets of all watchers of a bucket.",
                self.reset_count.load(Ordering::Relaxed),
            ),
        ]
    }
}
