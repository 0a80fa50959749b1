//! Runs the I/O for one bucket whose changes clients watch. As the bucket's [`Tracker`] (a state
//! machine) directs, the driver polls the nodes that own the bucket's partitions for changed keys,
//! reads those keys, and publishes the changes to this node's clients.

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
use ringfort_base::time::SteadyTime;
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
    /// A poll of an owner node from this cursor, and the page of changed keys. The page is `None`
    /// if the poll failed.
    Poll(NodeId, Option<Cursor>, Option<FeedPage>),
    /// A quorum read of this key, and its result.
    Read(Blob, Result<Option<Arc<Object>>, NodeError>),
}

struct Driver {
    watches: Arc<Watches>,
    watched_bucket: Arc<WatchedBucket>,
    tracker: Tracker,
    /// The owner nodes to which a poll is in flight.
    polled_owners: BTreeSet<NodeId>,
    in_flight: FuturesUnordered<BoxedFuture<CompletedRequest>>,
}

/// Runs until no client watches the bucket, the bucket is removed, or the node stops.
pub(super) async fn run(watches: Arc<Watches>, watched_bucket: Arc<WatchedBucket>) {
    let mut control_changes = watches.control.watch_index();
    let view = watches.control.view();
    let Some(bucket) = view.bucket_info(watched_bucket.bucket) else {
        watches.try_to_end(&watched_bucket, true);
        return;
    };

    let tracker = Tracker::new(
        watches.cluster.identity.node,
        &view.state.layout,
        bucket.replication,
        SteadyTime::now().as_millis(),
    );

    let mut driver = Driver {
        watches,
        watched_bucket,
        tracker,
        polled_owners: BTreeSet::new(),
        in_flight: FuturesUnordered::new(),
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
                let Some(bucket) = view.bucket_info(driver.watched_bucket.bucket) else { break };
                driver.tracker.adopt_layout(&view.state.layout, bucket.replication);
            }
            _ = ticks.tick() => {
                if driver.watches.try_to_end(&driver.watched_bucket, false) {
                    return;
                }

                driver.tracker.tick(SteadyTime::now().as_millis());
            }
            Some(completed) = driver.in_flight.next() => driver.handle_completed_request(completed),
        }

        // Yield, because on a single node every read is ready at once and would starve the clients'
        // tasks.
        tokio::task::consume_budget().await;
    }

    driver.watches.try_to_end(&driver.watched_bucket, true);
}

impl Driver {
    fn start_requests(&mut self) {
        let bucket = self.watched_bucket.bucket;

        for (node, cursor) in self
            .tracker
            .owners()
            .filter(|(node, _)| self.polled_owners.insert(*node))
        {
            let kv = self.watches.kv.clone();
            self.in_flight.push(Box::pin(async move {
                let page = kv.poll_changes(node, bucket, cursor).await;
                if page.is_none() {
                    tokio::time::sleep(TICK_INTERVAL).await;
                }

                CompletedRequest::Poll(node, cursor, page)
            }));
        }

        while let Some(effect) = self.tracker.poll_effect(SteadyTime::now().as_millis()) {
            let TrackerEffect::Read { key, reporter } = effect else {
                self.reset_clients();
                continue;
            };

            let kv = self.watches.kv.clone();
            self.in_flight.push(Box::pin(async move {
                let read = async {
                    kv.read_key(&IndexKey::new(bucket, &Key::new(key.0.to_vec())?), reporter)
                        .await
                };
                let stored_object = read.await;
                CompletedRequest::Read(key, stored_object)
            }));
        }
    }

    /// Notifies the streaming clients that they may have missed changes, and reads each key again
    /// for which a long poll waits.
    fn reset_clients(&mut self) {
        self.watches.reset_count.fetch_add(1, Ordering::Relaxed);
        let mut clients = self.watched_bucket.clients.lock();
        clients.audience.reset(|signal| signal.send_replace(()));
        for key in clients.waiters.keys() {
            self.tracker.force_read(Blob(key.clone().into()));
        }
    }

    fn handle_completed_request(&mut self, completed: CompletedRequest) {
        let bucket = self.watched_bucket.bucket;
        let now_ms = SteadyTime::now().as_millis();
        let mut clients = self.watched_bucket.clients.lock();
        match completed {
            CompletedRequest::Poll(node, cursor, page) => {
                self.polled_owners.remove(&node);
                let partition_if_watched = |key: &[u8]| {
                    (clients.audience.is_watched(key) || clients.waiters.contains_key(key))
                        .then(|| partition::partition_of(bucket, key))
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
                if is_new_version && clients.audience.is_watched(&key.0) {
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
