//! Drives the [`Tracker`] of one watched bucket: it polls the owners, reads the reported keys and
//! passes the events on.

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
use ringfort_proto::watch::feed::{Cursor, Page};
use ringfort_proto::watch::tracker::{TICK_MS, Tracker, TrackerEffect};
use ringfort_runtime::cluster::transport::Waiting;
use ringfort_runtime::error::NodeError;

const TICK: Duration = Duration::from_millis(TICK_MS);

enum CompletedRequest {
    Poll(NodeId, Option<Cursor>, Option<Page>),
    Read(Blob, Result<Option<Arc<Object>>, NodeError>),
}

struct Driver {
    watches: Arc<Watches>,
    watched: Arc<WatchedBucket>,
    tracker: Tracker,
    /// The owners at which a poll is open.
    polled: BTreeSet<NodeId>,
    in_flight: FuturesUnordered<Waiting<CompletedRequest>>,
}

/// Runs until nobody watches the bucket, or it is gone.
pub(super) async fn run(watches: Arc<Watches>, watched: Arc<WatchedBucket>) {
    let mut control_changes = watches.control.watch_index();
    let view = watches.control.view();
    let Some(known) = view.bucket(watched.bucket) else {
        watches.try_to_end(&watched, true);
        return;
    };

    let tracker = Tracker::new(
        watches.cluster.who.node,
        &view.state.layout,
        known.numbers,
        SteadyTime::now().as_millis(),
    );

    let mut driver = Driver {
        watches,
        watched,
        tracker,
        polled: BTreeSet::new(),
        in_flight: FuturesUnordered::new(),
    };

    let mut ticks = tokio::time::interval(TICK);
    let stopping = driver.watches.stopping.clone();
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    drop(view);

    while !stopping.has_begun() {
        driver.start_requests();
        tokio::select! {
            biased;
            Ok(()) = control_changes.changed() => {
                let view = driver.watches.control.view();
                let Some(known) = view.bucket(driver.watched.bucket) else { break };
                driver.tracker.follow(&view.state.layout, known.numbers);
            }
            _ = ticks.tick() => {
                if driver.watches.try_to_end(&driver.watched, false) {
                    return;
                }

                driver.tracker.tick(SteadyTime::now().as_millis());
            }
            Some(completed) = driver.in_flight.next() => driver.handle(completed),
        }

        // Yield, because on a single node every read is ready at once and would starve the clients'
        // tasks.
        tokio::task::consume_budget().await;
    }

    driver.watches.try_to_end(&driver.watched, true);
}

impl Driver {
    fn start_requests(&mut self) {
        let bucket = self.watched.bucket;

        for (node, after) in self
            .tracker
            .owners()
            .filter(|(node, _)| self.polled.insert(*node))
        {
            let keys = self.watches.keys.clone();
            self.in_flight.push(Box::pin(async move {
                let page = keys.changes_at(node, bucket, after).await;
                if page.is_none() {
                    tokio::time::sleep(TICK).await;
                }

                CompletedRequest::Poll(node, after, page)
            }));
        }

        while let Some(effect) = self.tracker.poll_effect(SteadyTime::now().as_millis()) {
            let TrackerEffect::Read { key, reporter } = effect else {
                self.reset();
                continue;
            };

            let keys = self.watches.keys.clone();
            self.in_flight.push(Box::pin(async move {
                let read = async {
                    keys.read_key(&IndexKey::new(bucket, &Key::new(key.0.to_vec())?), reporter)
                        .await
                };
                let found = read.await;
                CompletedRequest::Read(key, found)
            }));
        }
    }

    fn reset(&mut self) {
        self.watches.resets.fetch_add(1, Ordering::Relaxed);
        let mut clients = self.watched.clients.lock();
        clients.audience.reset(|signal| signal.send_replace(()));
        for key in clients.waiters.keys() {
            self.tracker.recheck(Blob(key.clone().into()));
        }
    }

    fn handle(&mut self, completed: CompletedRequest) {
        let bucket = self.watched.bucket;
        let now_ms = SteadyTime::now().as_millis();
        let mut clients = self.watched.clients.lock();
        match completed {
            CompletedRequest::Poll(node, after, page) => {
                self.polled.remove(&node);
                let watched_partition = |key: &[u8]| {
                    (clients.audience.is_watched(key) || clients.waiters.contains_key(key))
                        .then(|| partition::partition_of(bucket, key))
                };
                if let Some(page) = page {
                    self.tracker
                        .report(node, after, page, watched_partition, now_ms);
                }
            }
            CompletedRequest::Read(key, Err(_)) => {
                self.tracker.finish_read(&key, None, now_ms);
            }
            CompletedRequest::Read(key, Ok(found)) => {
                let empty_context = Context::new();
                let is_new = self.tracker.finish_read(
                    &key,
                    Some(
                        found
                            .as_ref()
                            .map_or(&empty_context, |object| &object.context),
                    ),
                    now_ms,
                );
                if is_new && clients.audience.is_watched(&key.0) {
                    let change = KeyChange::new(key.0.to_vec(), found.as_deref());
                    clients.publish(&key.0, change, now_ms);
                    self.watches.events.fetch_add(1, Ordering::Relaxed);
                }

                if let Some(waiters) = clients.waiters.get(&*key.0) {
                    waiters.send_replace(found);
                }
            }
        }
    }
}
