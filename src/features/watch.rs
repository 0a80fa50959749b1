//! The watch service: streams of changed keys, and requests that wait for one key. A bucket has a
//! `driver` on this node while a client of this node watches it. [`ringfort_proto::watch`] explains
//! the guarantees.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use ringfort_base::id::BucketId;
use ringfort_base::time::SteadyTime;
use ringfort_kv::Keys;
use ringfort_observe::outcomes::{Measure, PRESENT, Series};
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::object::Object;
use ringfort_proto::watch::audience::Audience;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::draw;
use ringfort_runtime::share::{Part, Pool, Share};
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::subsystem::Subsystem;
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::{Runtime, worker};

mod driver;
pub mod event;
mod relay;
pub mod subscription;
pub mod waiter;

/// The most buckets that the clients of one node may watch. Each has a poll open at every owner.
const WATCHED_BUCKETS_MAX: usize = 64;

/// Notifies this node's clients of changes anywhere in the cluster.
pub struct Watches {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    keys: Keys,
    stopping: Stopping,
    buckets: Mutex<BTreeMap<BucketId, Arc<WatchedBucket>>>,
    events: AtomicU64,
    resets: AtomicU64,
}

struct WatchedBucket {
    /// A random id. Event numbers are valid only together with it.
    id: u64,
    bucket: BucketId,
    clients: Mutex<Clients>,
    /// Counts the watch against the share of the caller that started it.
    _started_by: Option<Part>,
}

#[derive(Default)]
struct Clients {
    audience: Audience<Arc<event::KeyChange>, watch::Sender<()>>,
    /// The driver's last read of each key that requests wait for.
    waiters: BTreeMap<Vec<u8>, watch::Sender<Option<Arc<Object>>>>,
    /// When the last of those requests ended.
    waited_at: SteadyTime,
}

impl Clients {
    fn waiting_requests(&self) -> usize {
        self.waiters
            .values()
            .map(watch::Sender::receiver_count)
            .sum()
    }

    fn publish(&mut self, key: &[u8], change: event::KeyChange, now_ms: u64) {
        let bytes = change.approx_size();
        self.audience
            .publish(key, Arc::new(change), bytes, now_ms, |signal| {
                signal.send_replace(())
            });
    }
}

impl Watches {
    pub fn new(runtime: &Runtime, keys: Keys) -> Self {
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            keys,
            stopping: runtime.stopping.clone(),
            buckets: Mutex::default(),
            events: AtomicU64::new(0),
            resets: AtomicU64::new(0),
        }
    }

    /// Returns the id of a bucket that may be watched.
    async fn resolve(&self, bucket: &str) -> Result<BucketId, NodeError> {
        let view = self.control.view_with_bucket(bucket).await?;
        Ok(view.of_any_kind(bucket)?.id)
    }

    /// Adds a client under the lock that a driver needs in order to end, so that none joins a watch
    /// that is over.
    fn join<T>(
        self: &Arc<Self>,
        bucket: BucketId,
        share: Option<&Arc<Share>>,
        add: impl FnOnce(&mut Clients) -> T,
    ) -> Result<(Arc<WatchedBucket>, T), NodeError> {
        let mut buckets = self.buckets.lock();
        let is_new = !buckets.contains_key(&bucket);
        let started_by = match share {
            Some(share) if is_new => Some(share.take(Pool::Watches, 1)?),
            _ => None,
        };
        if is_new && buckets.len() >= WATCHED_BUCKETS_MAX {
            let why = format!(
                "clients of this machine watch {WATCHED_BUCKETS_MAX} buckets already, which is the most"
            );
            return Err(ringfort_proto::refusal::Reason::Full.because(why).into());
        }

        let watched = buckets.entry(bucket).or_insert_with(|| {
            let watched = Arc::new(WatchedBucket {
                id: draw(),
                bucket,
                clients: Mutex::default(),
                _started_by: started_by,
            });
            let watches = Arc::clone(self);
            let driven = Arc::clone(&watched);

            // After a panic the driver restarts, and begins with a reset.
            worker::keep("watch", move || {
                driver::run(Arc::clone(&watches), Arc::clone(&driven))
            });
            watched
        });
        let added = add(&mut watched.clients.lock());
        Ok((Arc::clone(watched), added))
    }

    /// Ends the watch of a bucket that is gone, or that nobody has watched for a while.
    fn try_to_end(&self, watched: &WatchedBucket, is_gone: bool) -> bool {
        let mut buckets = self.buckets.lock();
        let now = SteadyTime::now();
        let mut clients = watched.clients.lock();
        clients.audience.tick(now.as_millis());
        let is_idle = clients.audience.is_empty()
            && clients.waiters.is_empty()
            && now
                >= clients.waited_at
                    + Duration::from_millis(ringfort_proto::watch::audience::LINGER_MS);
        if is_gone || is_idle {
            buckets.remove(&watched.bucket);

            // This closes every signal, which notifies the clients.
            *clients = Clients::default();
        }

        is_gone || is_idle
    }

    /// Waits until this node stops serving a waiting caller. Returns `Ok` if the caller should go
    /// to another node, and `Forbidden` or `NotAMember` if it has lost access.
    pub async fn dismissed(&self, caller: &Caller) -> Result<(), NodeError> {
        let mut control_changes = self.control.watch_index();
        loop {
            self.control.recheck_access(caller)?;
            if self.cluster.sends_away() {
                return Ok(());
            }

            tokio::select! {
                _never_closed = control_changes.changed() => {}
                () = self.stopping.begun() => return Ok(()),
            }
        }
    }
}

impl Subsystem for Watches {
    fn levels(&self) -> Vec<(Series, u64)> {
        let level = |(name, bucket): (&String, &Bucket)| {
            let watched = self.buckets.lock().get(&bucket.id)?.clone();
            let clients = watched.clients.lock();
            let count = clients.audience.clients() + clients.waiting_requests();
            Some((
                Series::new("watchers", ("bucket", name), PRESENT, Measure::Level),
                count as u64,
            ))
        };

        // The watchers of a queue are its idle workers.
        self.control
            .state()
            .visible_buckets()
            .filter(|(_, it)| it.definition.kind != Kind::Queue)
            .filter_map(level)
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
                sum(|clients| clients.audience.clients()),
            ),
            gauge(
                "ringfort_long_polls",
                "Waits for one key.",
                sum(Clients::waiting_requests),
            ),
            gauge(
                "ringfort_watch_events_total",
                "Changes that were announced.",
                self.events.load(Ordering::Relaxed),
            ),
            gauge(
                "ringfort_watch_resets_total",
                "Resets of all watchers of a bucket.",
                self.resets.load(Ordering::Relaxed),
            ),
        ]
    }
}
