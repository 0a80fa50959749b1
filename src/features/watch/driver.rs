//! Performs the I/O for one watched bucket. The driver polls the owners (the nodes that replicate
//! the bucket's partitions) for changed keys. It reads those keys, and publishes the changes to
//! this node's clients. A state machine, the [`Tracker`], decides what to poll and read.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::MissedTickBehavior;

use super::event::KeyChange;
use super::{WatchedBucket, Watches};
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::time::MonotonicTime;
use ringfort_proto::kv::causal::Context;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::partition;
use ringfort_proto::watch::feed::{Cursor, FeedPage};
use ringfort_proto::watch::tracker::{TICK_MS, Tracker, TrackerEffect};
use ringfort_runtime::cluster::transport::BoxedFuture;
use ringfort_runtime::error::NodeError;

const TICK_INTERVAL: Duration = Duration::from_millis(TICK_MS);

enum CompletedRequest {
    /// A poll for changes: the polled owner, the cursor that was sent, and the returned page of
    /// changed keys. The page is `None` if the poll failed.
    Poll(NodeId, Option<Cursor>, Option<FeedPage>),
    /// A quorum read: the key and the result.
    Read(Blob, Result<Option<Arc<Object>>, NodeError>),
}

struct Driver {
    watches: Arc<Watches>,
    watched_bucket: Arc<WatchedBucket>,
    tracker: Tracker,
    /// The owner nodes to which a poll is in flight.
    polled_owners: BTreeSet<NodeId>,
    in_flight_requests: FuturesUnordered<BoxedFuture<CompletedRequest>>,
}

/// Runs until no client watches the bucket, the bucket is removed, or the node stops.
pub(super) async fn run(watches: Arc<Watches>, watched_bucket: Arc<WatchedBucket>) {
    let mut control_changes = watches.control.watch_index();
    let view = watches.control.view();
    let Some(bucket) = view.bucket_info(watched_bucket.bucket_id) else {
        watches.try_end_watch(&watched_bucket, true);
        return;
    };

    let tracker = Tracker::new(
        watches.cluster.identity.node,
        &view.state.layout,
        bucket.replication,
        MonotonicTime::now().as_millis(),
    );

    let mut driver = Driver {
        watches,
        watched_bucket,
        tracker,
        polled_owners: BTreeSet::new(),
        in_flight_requests: FuturesUnordered::new(),
    };

    let mut ticks = tokio::time::interval(TICK_INTERVAL);
    let stopping = driver.watches.stopping.clone();
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    drop(view);

    while !stopping.has_begun() {
        driver.start_requests();
        tokio::select! {
            biased;
            Ok(()) = control_changes.changed() => {
                let view = driver.watches.control.view();
                let Some(bucket) = view.bucket_info(driver.watched_bucket.bucket_id) else { break };
                driver.tracker.adopt_layout(&view.state.layout, bucket.replication);
            }
            _ = ticks.tick() => {
                if driver.watches.try_end_watch(&driver.watched_bucket, false) {
                    return;
                }

                driver.tracker.tick(MonotonicTime::now().as_millis());
            }
            Some(completed) = driver.in_flight_requests.next() => driver.handle_completed_request(completed),
        }

        // Without this yield point, the loop could starve the clients' tasks in a single-node
        // cluster, where every read completes immediately.
        tokio::task::consume_budget().await;
    }

    driver.watches.try_end_watch(&driver.watched_bucket, true);
}

impl Driver {
    fn start_requests(&mut self) {
        let bucket_id = self.watched_bucket.bucket_id;

        for (node, cursor) in self
            .tracker
            .owners()
            .filter(|(node, _)| self.polled_owners.insert(*node))
        {
            let kv = self.watches.kv.clone();
            self.in_flight_requests.push(Box::pin(async move {
                let page = kv.poll_changes(node, bucket_id, cursor).await;
                if page.is_none() {
                    tokio::time::sleep(TICK_INTERVAL).await;
                }

                CompletedRequest::Poll(node, cursor, page)
            }));
        }

        while let Some(effect) = self.tracker.poll_effect(MonotonicTime::now().as_millis()) {
            let TrackerEffect::Read { key, reporter } = effect else {
                self.reset_clients();
                continue;
            };

            let kv = self.watches.kv.clone();
            self.in_flight_requests.push(Box::pin(async move {
                let read = async {
                    kv.read_key(
                        &IndexKey::new(bucket_id, &Key::new(key.0.to_vec())?),
                        reporter,
                    )
                    .await
                };
                let read_result = read.await;
                CompletedRequest::Read(key, read_result)
            }));
        }
    }

    /// Notifies the streaming clients that they may have missed changes. Also schedules a new read
    /// of each key that a long poll is waiting for.
    fn reset_clients(&mut self) {
        self.watches.reset_count.fetch_add(1, Ordering::Relaxed);
        let mut clients = self.watched_bucket.clients.lock();
        clients
            .stream_subscribers
            .reset(|signal| signal.send_replace(()));
        for key in clients.waiters.keys() {
            self.tracker.force_read(Blob(key.clone().into()));
        }
    }

    fn handle_completed_request(&mut self, completed: CompletedRequest) {
        let bucket_id = self.watched_bucket.bucket_id;
        let now_ms = MonotonicTime::now().as_millis();
        let mut clients = self.watched_bucket.clients.lock();
        match completed {
            CompletedRequest::Poll(node, cursor, page) => {
                self.polled_owners.remove(&node);
                let partition_if_watched = |key: &[u8]| {
                    (clients.stream_subscribers.is_watched(key)
                        || clients.waiters.contains_key(key))
                    .then(|| partition::partition_of(bucket_id, key))
                };
                if let Some(page) = page {
                    self.tracker
                        .handle_page(node, cursor, page, partition_if_watched, now_ms);
                }
            }
            CompletedRequest::Read(key, Err(_)) => {
                self.tracker.finish_read(&key, None, now_ms);
            }
            CompletedRequest::Read(key, Ok(stored_object)) => {
                let empty_context = Context::new();
                let is_new_version = self.tracker.finish_read(
                    &key,
                    Some(
                        stored_object
                            .as_ref()
                            .map_or(&empty_context, |object| &object.context),
                    ),
                    now_ms,
                );
                if is_new_version && clients.stream_subscribers.is_watched(&key.0) {
                    let change = KeyChange::new(key.0.to_vec(), stored_object.as_deref());
                    clients.publish(&key.0, change, now_ms);
                    self.watches.event_count.fetch_add(1, Ordering::Relaxed);
                }

                if let Some(waiters) = clients.waiters.get(&*key.0) {
                    waiters.send_replace(stored_object);
                }
            }
        }
    }
}
