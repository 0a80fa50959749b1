//! The background work for one bucket with presence, which tracks the ids (usually devices) that
//! are online. An id has a stored row for each node at which it renews. This module applies row
//! changes to the roster (the in-memory set of present ids), notifies the clients that watch the
//! bucket, and removes the rows of ids that have stopped renewing.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::{sleep, timeout};

use super::{Presence, TrackedBucket};
use crate::kv_requests::all_keys;
use crate::watch::event::KeyChange;
use crate::watch::subscription::{Event, Subscription};
use ringfort_base::id::PartitionId;
use ringfort_base::limits::PEER_ROWS_MAX;
use ringfort_base::time::{SteadyTime, WallTime};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Sibling;
use ringfort_proto::presence::roster::{self, Roster};
use ringfort_proto::presence::{self, Intent, PresenceClaim};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_store::gaps::Gap;
use ringfort_store::partition::skip_damaged;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The retry delay after data corruption. It is long because each attempt reads all rows, and fails
/// again until the lost rows are repaired or overwritten.
const DAMAGE_RETRY_DELAY: Duration = Duration::from_secs(120);
/// The most departures that are written concurrently. Concurrent writes share fsyncs, and the limit
/// leaves capacity for the requests of devices.
const CONCURRENT_REMOVALS_MAX: usize = 128;
/// A node that was cut off needs this long to receive a message from every peer again. Before that,
/// it would take live peers for unreachable and remove their rows.
const RECONNECT_GRACE: Duration = Duration::from_secs(3);

impl Presence {
    /// Runs until the bucket is removed, its presence is disabled, or the node stops.
    pub(super) async fn run_sweeper(self: Arc<Self>, tracked: Arc<TrackedBucket>) {
        let mut control_changes = self.control.watch_index();
        let wait_for_removal = async {
            while self
                .control
                .view()
                .bucket_info(tracked.rows_bucket)
                .is_some()
            {
                let _never_closed = control_changes.changed().await;
            }
        };
        tokio::select! {
            biased;
            () = self.stopping.wait_until_begun() => return,
            () = wait_for_removal => {}
            () = Box::pin(self.follow_rows(&tracked)) => {}
            () = Box::pin(self.remove_expired(&tracked)) => {}
        }

        // Match by the internal bucket that holds the rows. If presence has already been enabled
        // again, the new entry has a different internal bucket, and must stay.
        self.buckets
            .lock()
            .retain(|_, other| other.rows_bucket != tracked.rows_bucket);
        self.watches.publish_reset(tracked.bucket);
    }

    fn record_failure(&self, error: &NodeError) {
        // Log only at powers of two, because the quorum and disk alarms already report the cause.
        if (self.failure_count.fetch_add(1, Ordering::Relaxed) + 1).is_power_of_two() {
            tracing::warn!(%error, "presence is out of date; it tries again");
            worker::record_error(&error);
        }
    }

    /// Keeps the roster up to date with the rows, and subscribes again after each failure.
    async fn follow_rows(&self, tracked: &TrackedBucket) {
        // A reset event makes watching clients read everything again. If presence was only just
        // enabled, they have missed only the current rows, so they get one event per row instead.
        let mut is_newly_enabled =
            tracked.rows_bucket >= self.first_new_bucket && tracked.present_ids.lock().is_none();
        loop {
            // Read the gaps (key ranges that this node has lost) before the attempt. An attempt
            // that finds a new gap ends before it has seen the intact rows. That gap then counts as
            // a change, so the next attempt starts without the long delay.
            let gaps = self.store.gaps().all();
            let error = match self.watches.subscribe_internal(tracked.rows_bucket) {
                Ok(changes) => {
                    self.apply_changes(tracked, changes, &mut is_newly_enabled)
                        .await
                }
                Err(error) => error,
            };

            self.record_failure(&error);
            *tracked.present_ids.lock() = None;
            self.watches.publish_reset(tracked.bucket);
            sleep(RETRY_DELAY).await;

            if matches!(error, NodeError::Corrupt { .. }) {
                let _wait_result =
                    timeout(DAMAGE_RETRY_DELAY, self.wait_for_gap_change(&gaps)).await;
            }
        }
    }

    /// Waits until this node's gaps (lost key ranges) differ from `previous_gaps`. Returns at once
    /// if that list is empty, because the damage is then on a peer, or already repaired.
    async fn wait_for_gap_change(&self, previous_gaps: &[Gap]) {
        while !previous_gaps.is_empty() && self.store.gaps().all() == previous_gaps {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Applies the events of a subscription until reading the rows fails, and returns that error.
    async fn apply_changes(
        &self,
        tracked: &TrackedBucket,
        mut changes: Subscription,
        is_newly_enabled: &mut bool,
    ) -> NodeError {
        loop {
            match changes.next().await {
                Event::Change(change) => {
                    let rows: Vec<PresenceClaim> = change
                        .bodies()
                        .filter_map(|body| PresenceClaim::decode(&body.0))
                        .collect();
                    let id = String::from_utf8_lossy(&change.key);
                    self.record_rows(tracked, &id, &rows);

                    if rows.is_empty() {
                        tracked
                            .departures
                            .lock()
                            .record(&id, WallTime::now().as_millis());
                    }
                    if tracked
                        .present_ids
                        .lock()
                        .as_mut()
                        .is_some_and(|roster| roster.update(&id, &rows))
                    {
                        self.announce(tracked, &id, &rows);
                    }
                }
                Event::Reset => {
                    if let Err(error) = self
                        .rebuild_roster(tracked, std::mem::take(is_newly_enabled))
                        .await
                    {
                        return error;
                    }
                }
            }
            tokio::task::consume_budget().await;
        }
    }

    /// Reads all rows into a new roster. Watching clients get an event for each present id if
    /// `announces_each` is set, and otherwise a single reset event.
    async fn rebuild_roster(
        &self,
        tracked: &TrackedBucket,
        announces_each: bool,
    ) -> Result<(), NodeError> {
        tracked
            .sweep_not_before_ms
            .store(u64::MAX, Ordering::Relaxed);
        tracked.local_leases.lock().mark_all_unverified();

        let mut roster = Roster::default();
        let range = all_keys();
        let visit_rows = self.kv.visit_objects(
            tracked.rows_bucket,
            range,
            4 * PEER_ROWS_MAX,
            |key, object| {
                let id = String::from_utf8_lossy(key);
                let rows = PresenceClaim::all_of(object);
                self.record_rows(tracked, &id, &rows);
                if rows.is_empty()
                    && let Some(at_ms) = object.siblings.iter().map(Sibling::written_ms).max()
                {
                    // The id may have arrived and departed again unnoticed, so the tombstone's
                    // time replaces the recorded departure time.
                    let mut departures = tracked.departures.lock();
                    departures.forget(&id);
                    departures.record(&id, at_ms);
                }
                if roster.update(&id, &rows) && announces_each {
                    self.announce(tracked, &id, &rows);
                }
                true
            },
        );

        let read_result = visit_rows.await;
        if matches!(read_result, Err(NodeError::Corrupt { .. })) {
            self.record_intact_rows(tracked).await?;
        }
        read_result?;

        *tracked.present_ids.lock() = Some(roster);
        tracked.sweep_not_before_ms.store(
            (SteadyTime::now() + RECONNECT_GRACE).as_millis(),
            Ordering::Relaxed,
        );
        if !announces_each {
            self.watches.publish_reset(tracked.bucket);
        }
        Ok(())
    }

    /// Passes all readable local rows to [`Self::record_rows`]. A normal listing fails at the first
    /// lost row, but the ids of all other rows must still time out.
    async fn record_intact_rows(&self, tracked: &TrackedBucket) -> Result<(), NodeError> {
        let (store, bucket) = (Arc::clone(&self.store), tracked.rows_bucket);
        let read_task = worker::block("reading presence rows", move || {
            let mut keys = Vec::new();
            for partition in PartitionId::all() {
                store.scan_bucket_raw(partition, bucket, None, &mut |stored| {
                    keys.extend(IndexKey::parse(stored.key));
                    Ok(ControlFlow::Continue(()))
                })?;
            }
            keys.into_iter()
                .map(|key| Ok((skip_damaged(store.read(&key))?, key)))
                .collect::<Result<Vec<_>, NodeError>>()
        });

        for (object, key) in read_task.await? {
            let rows = object
                .as_deref()
                .map(PresenceClaim::all_of)
                .unwrap_or_default();
            self.record_rows(tracked, &String::from_utf8_lossy(key.user_key()), &rows);
        }
        Ok(())
    }

    /// Updates the departures and this node's own renewal state from the current rows of an id.
    fn record_rows(&self, tracked: &TrackedBucket, id: &str, rows: &[PresenceClaim]) {
        if !rows.is_empty() {
            tracked.departures.lock().forget(id);
        }
        tracked.local_leases.lock().observe_own_row(
            id,
            rows.iter()
                .find(|row| row.node == self.cluster.identity.node),
            SteadyTime::now().as_millis(),
        );
    }

    /// Notifies the clients that watch the bucket of an id's current state.
    fn announce(&self, tracked: &TrackedBucket, id: &str, rows: &[PresenceClaim]) {
        self.watches
            .publish_change(tracked.bucket, id.as_bytes(), || {
                let value = presence::arrival_and_value(rows)
                    .map(|(_, value)| value)
                    .filter(|value| !value.0.is_empty());
                KeyChange {
                    key: id.into(),
                    etag: roster::version(rows).map(|version| format!("\"{version:016x}\"")),
                    expires_ms: None,
                    size_bytes: value.map_or(0, |value| value.0.len()),
                    value_count: rows.len().min(1),
                    single_value: value.map(|value| (String::new(), String::new(), value.clone())),
                    sibling_bodies: Vec::new(),
                    is_presence: true,
                }
            });
    }

    /// Removes the rows of ids that have stopped renewing at this node, and the rows of nodes that
    /// have been unreachable for too long. Never returns.
    async fn remove_expired(&self, tracked: &TrackedBucket) {
        let remove_own_rows = async {
            loop {
                let expired_ids = tracked
                    .local_leases
                    .lock()
                    .expired_ids(SteadyTime::now().as_millis());
                self.remove_batch(expired_ids, |id| self.remove_own_row(tracked, id))
                    .await;
            }
        };

        let remove_abandoned_rows = async {
            loop {
                let may_sweep = SteadyTime::now()
                    >= SteadyTime::from_millis(tracked.sweep_not_before_ms.load(Ordering::Relaxed));
                let abandoned = if may_sweep {
                    self.abandoned_ids(tracked)
                } else {
                    Vec::new()
                };
                self.remove_batch(abandoned, |id| self.remove_unreachable_rows(tracked, id))
                    .await;
            }
        };

        let track_contacts = async {
            loop {
                self.update_last_contacts(tracked);
                sleep(POLL_INTERVAL).await;
            }
        };

        tokio::join!(track_contacts, remove_own_rows, remove_abandoned_rows);
    }

    /// Returns the ids that have rows of nodes that have been unreachable for too long. The list is
    /// empty while there is no roster.
    fn abandoned_ids(&self, tracked: &TrackedBucket) -> Vec<Box<str>> {
        match tracked.present_ids.lock().as_ref() {
            Some(roster) => roster.abandoned_ids(|node| self.unreachable_ms(tracked, node)),
            None => Vec::new(),
        }
    }

    /// Calls `remove` for each id. Then pauses before the next batch, for longer if a removal
    /// failed.
    async fn remove_batch<F: Future<Output = Result<(), NodeError>>>(
        &self,
        ids: Vec<Box<str>>,
        remove: impl Fn(Box<str>) -> F,
    ) {
        let mut removals = stream::iter(ids)
            .map(remove)
            .buffer_unordered(CONCURRENT_REMOVALS_MAX);
        let mut pause = POLL_INTERVAL;
        while let Some(result) = removals.next().await {
            if let Err(error) = result {
                self.record_failure(&error);
                pause = RETRY_DELAY;
            }
            tokio::task::consume_budget().await;
        }
        sleep(pause).await;
    }

    /// Removes this node's row of an id, unless the id has renewed meanwhile.
    async fn remove_own_row(&self, tracked: &TrackedBucket, id: Box<str>) -> Result<(), NodeError> {
        let _guard = tracked.lock_id(&id).await;
        {
            let mut table = tracked.local_leases.lock();
            if !table.is_expired(&id, SteadyTime::now().as_millis()) {
                return Ok(());
            }
            table.begin_check(&id);
        }

        self.apply_intent(tracked, &id, Intent::Release(self.cluster.identity.node))
            .await?;
        tracked
            .local_leases
            .lock()
            .record_row_removed(&id, SteadyTime::now().as_millis());
        Ok(())
    }

    /// Removes the rows that unreachable nodes have left for an id, if this node is the id's first
    /// reachable replica.
    async fn remove_unreachable_rows(
        &self,
        tracked: &TrackedBucket,
        id: Box<str>,
    ) -> Result<(), NodeError> {
        if self.cluster.live_owners(&tracked.index_key(&id)?).first()
            == Some(&self.cluster.identity.node)
        {
            self.apply_intent(tracked, &id, Intent::Sweep).await?;
        }
        Ok(())
    }

    fn update_last_contacts(&self, tracked: &TrackedBucket) {
        let Some(transport) = self.cluster.transport() else {
            return;
        };
        for node in self.cluster.peer_status().keys() {
            if let Some(elapsed) = transport.time_since_received(*node) {
                tracked
                    .last_contact
                    .lock()
                    .insert(*node, SteadyTime::now() - elapsed);
            }
        }
    }
}
