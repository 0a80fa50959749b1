//! The watch service notifies clients of changed keys. A client either opens a stream of changes,
//! or sends a long poll that waits for one key to change. Each watched bucket has a polling task
//! (module `driver`), which requests changes from the bucket's replicas. [`ringfort_proto::watch`]
//! explains the guarantees. The module `relay` lets other subsystems publish events to the clients.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use ringfort_base::id::BucketId;
use ringfort_base::time::MonotonicTime;
use ringfort_kv::Keys;
use ringfort_observe::outcomes::{Measure, Series, SeriesKind, SeriesResult};
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::object::Object;
use ringfort_proto::watch::audience::WatchEventBuffer;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::random_u64;
use ringfort_runtime::share::{Pool, Share, SharePermit};
use ringfort_runtime::stopping::ShutdownSignal;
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
    stopping: ShutdownSignal,
    watched_buckets: Mutex<BTreeMap<BucketId, Arc<WatchedBucket>>>,
    event_count: AtomicU64,
    reset_count: AtomicU64,
}

struct WatchedBucket {
    /// A random id, which is new each time that this node starts watching the bucket. An event's
    /// sequence number is valid only within the watch that issued it.
    watch_id: u64,
    bucket_id: BucketId,
    clients: Mutex<Clients>,
    /// While this permit is held, the watch counts against the quota of the caller that started it.
    _quota_permit: Option<SharePermit>,
}

#[derive(Default)]
struct Clients {
    /// The clients that stream changes, and the recent events for them.
    stream_subscribers: WatchEventBuffer<Arc<event::KeyChange>, watch::Sender<()>>,
    /// One channel for each key that long polls are waiting for. It carries the value that the
    /// polling task last read.
    waiters: BTreeMap<Vec<u8>, watch::Sender<Option<Arc<Object>>>>,
    /// When the last long poll ended.
    last_wait_ended_at: MonotonicTime,
}

impl Clients {
    fn long_poll_count(&self) -> usize {
        self.waiters
            .values()
            .map(watch::Sender::receiver_count)
            .sum()
    }

    fn publish(&mut self, key: &[u8], change: event::KeyChange, now_ms: u64) {
        let memory_bytes = change.approx_memory_bytes();
        self.stream_subscribers
            .publish(key, Arc::new(change), memory_bytes, now_ms, |signal| {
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
            watched_buckets: Mutex::default(),
            event_count: AtomicU64::new(0),
            reset_count: AtomicU64::new(0),
        }
    }

    /// Returns the id of the named bucket, whatever the bucket's kind.
    async fn watchable_bucket_id(&self, bucket: &str) -> Result<BucketId, NodeError> {
        let view = self.control.view_with_bucket(bucket).await?;
        Ok(view.bucket_of_any_kind(bucket)?.id)
    }

    /// Adds a client to the watch of a bucket, and starts the watch if needed. Both this function
    /// and `try_end_watch` lock `watched_buckets`, so no client joins a watch that has ended.
    fn add_client<T>(
        self: &Arc<Self>,
        bucket_id: BucketId,
        quota: Option<&Arc<Share>>,
        register_client: impl FnOnce(&mut Clients) -> T,
    ) -> Result<(Arc<WatchedBucket>, T), NodeError> {
        let mut buckets = self.watched_buckets.lock();
        let is_new = !buckets.contains_key(&bucket_id);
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

        let watched = buckets.entry(bucket_id).or_insert_with(|| {
            let watched = Arc::new(WatchedBucket {
                watch_id: random_u64(),
                bucket_id,
                clients: Mutex::default(),
                _quota_permit: quota_permit,
            });
            let watches = Arc::clone(self);
            let watched_bucket = Arc::clone(&watched);

            // If the polling task panics, it is restarted and sends a reset event to tell the
            // clients that they may have missed changes.
            worker::spawn_supervised("watch", move || {
                driver::run(Arc::clone(&watches), Arc::clone(&watched_bucket))
            });
            watched
        });
        let registration = register_client(&mut watched.clients.lock());
        Ok((Arc::clone(watched), registration))
    }

    /// Ends the watch if its bucket was removed, or if it has had no clients for `LINGER_MS`.
    /// Returns whether the watch has ended.
    fn try_end_watch(&self, watched: &WatchedBucket, is_bucket_removed: bool) -> bool {
        let mut buckets = self.watched_buckets.lock();
        let now = MonotonicTime::now();
        let mut clients = watched.clients.lock();
        clients.stream_subscribers.tick(now.as_millis());
        let is_idle = clients.stream_subscribers.is_empty()
            && clients.waiters.is_empty()
            && now
                >= clients.last_wait_ended_at
                    + Duration::from_millis(ringfort_proto::watch::audience::LINGER_MS);
        if is_bucket_removed || is_idle {
            buckets.remove(&watched.bucket_id);

            // Dropping the senders closes their channels, which notifies the clients.
            *clients = Clients::default();
        }

        is_bucket_removed || is_idle
    }

    /// Waits until a caller's stream or long poll must end. Returns `Ok` if this node is draining
    /// or stopping; the caller should then reconnect to another node. Fails with `Forbidden` or
    /// `NotAMember` if the caller has lost access.
    pub async fn wait_for_forced_end(&self, caller: &Caller) -> Result<(), NodeError> {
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
    fn monitored_counts(&self) -> Vec<(Series, u64)> {
        let client_count_series = |(name, bucket): (&String, &Bucket)| {
            let watched = self.watched_buckets.lock().get(&bucket.id)?.clone();
            let clients = watched.clients.lock();
            let client_count =
                clients.stream_subscribers.client_count() + clients.long_poll_count();
            Some((
                Series::new(
                    "watchers",
                    (SeriesKind::Bucket, name),
                    SeriesResult::Present,
                    Measure::Level,
                ),
                client_count as u64,
            ))
        };

        // Skip queues, whose watchers are only idle workers waiting for jobs.
        self.control
            .state()
            .visible_buckets()
            .filter(|(_, bucket)| bucket.definition.kind != Kind::Queue)
            .filter_map(client_count_series)
            .collect()
    }

    fn gauges(&self) -> Vec<Gauge> {
        let buckets = self.watched_buckets.lock();
        let sum_over_buckets = |count: fn(&Clients) -> usize| {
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
                sum_over_buckets(|clients| clients.stream_subscribers.client_count()),
            ),
            gauge(
                "ringfort_long_polls",
                "Waits for one key.",
                sum_over_buckets(Clients::long_poll_count),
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
