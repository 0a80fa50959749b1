//! The background task of one bucket with presence. Presence tracks which ids (usually devices) are
//! online. Each node that receives an id's renewals stores its own row (a `PresenceClaim`) for the
//! id.
//!
//! The task applies row changes to the roster, which is the in-memory set of present ids. It
//! notifies the clients that watch the bucket. It also removes the rows of ids that have timed out.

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
use ringfort_base::time::{MonotonicTime, WallTime};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Sibling;
use ringfort_proto::presence::roster::{self, Roster};
use ringfort_proto::presence::{self, PresenceClaim, RowChange};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_store::gaps::Gap;
use ringfort_store::partition::skip_damaged;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The retry delay after data corruption. It is long because each attempt reads all rows, and every
/// attempt fails until the lost rows are repaired or overwritten.
const DAMAGE_RETRY_DELAY: Duration = Duration::from_secs(120);
/// The most row removals that run concurrently. Concurrent writes share fsyncs, but the limit must
/// leave capacity for client requests.
const CONCURRENT_REMOVALS_MAX: usize = 128;
/// After a network partition, a node needs this long to receive a message from every peer. Until
/// then, live peers may still appear unreachable, so the node must not remove their rows.
const RECONNECT_GRACE_PERIOD: Duration = Duration::from_secs(3);

impl Presence {
    /// Runs until the bucket is removed, its presence is disabled, or the node stops.
    pub(super) async fn run_sweeper(self: Arc<Self>, tracked: Arc<TrackedBucket>) {
        let mut control_changes = self.control.watch_index();
        let wait_for_removal = async {
            while self
                .control
                .view()
                .bucket_info(tracked.rows_bucket_id)
                .is_some()
            {
                let _never_closed = control_changes.changed().await;
            }
        };
        tokio::select! {
            biased;
            () = self.stopping.wait_until_begun() => return,
            () = wait_for_removal => {}
            () = Box::pin(self.sync_roster(&tracked)) => {}
            () = Box::pin(self.remove_expired_rows(&tracked)) => {}
        }

        // Remove this task's entry from `buckets`, matching it by `rows_bucket_id`. If presence has
        // been enabled again meanwhile, the new entry has the same `bucket_id` and must stay.
        self.buckets
            .lock()
            .retain(|_, other| other.rows_bucket_id != tracked.rows_bucket_id);
        self.watches.publish_reset(tracked.bucket_id);
    }

    fn record_failure(&self, error: &NodeError) {
        // Log only the 1st, 2nd, 4th, 8th, ... failure. The quorum and disk alarms already report
        // the cause.
        if (self.failure_count.fetch_add(1, Ordering::Relaxed) + 1).is_power_of_two() {
            tracing::warn!(%error, "presence is out of date; it tries again");
            worker::record_error(&error);
        }
    }

    /// Subscribes to row changes, and keeps the roster up to date. Resubscribes after each failure.
    async fn sync_roster(&self, tracked: &TrackedBucket) {
        // If presence was just enabled, watching clients have missed only the first few arrivals.
        // So the first load of the roster sends them one event per present id, instead of a reset
        // event that would make them reread everything.
        let mut is_newly_enabled =
            tracked.rows_bucket_id >= self.first_new_bucket_id && tracked.roster.lock().is_none();
        loop {
            // Copy the gaps (key ranges that this node has lost) before reading the rows. If the
            // read discovers a new gap, `wait_for_gap_change` below then returns at once. That
            // quick retry is needed, because such a read fails before it has seen all intact rows.
            let gaps = self.store.gaps().all();
            let error = match self.watches.subscribe_internal(tracked.rows_bucket_id) {
                Ok(changes) => {
                    self.apply_changes(tracked, changes, &mut is_newly_enabled)
                        .await
                }
                Err(error) => error,
            };

            self.record_failure(&error);
            *tracked.roster.lock() = None;
            self.watches.publish_reset(tracked.bucket_id);
            sleep(RETRY_DELAY).await;

            if matches!(error, NodeError::Corrupt { .. }) {
                let _wait_result =
                    timeout(DAMAGE_RETRY_DELAY, self.wait_for_gap_change(&gaps)).await;
            }
        }
    }

    /// Waits until this node's gaps (lost key ranges) differ from `previous_gaps`. Returns at once
    /// if `previous_gaps` is empty, because there is then no repair to wait for.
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
                        .roster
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

    /// Reads all rows into a new roster. If `announces_each_id` is set, watching clients get one
    /// event per present id. Otherwise they get a single reset event.
    async fn rebuild_roster(
        &self,
        tracked: &TrackedBucket,
        announces_each_id: bool,
    ) -> Result<(), NodeError> {
        tracked
            .sweep_not_before_ms
            .store(u64::MAX, Ordering::Relaxed);
        tracked.local_leases.lock().mark_all_unverified();

        let mut roster = Roster::default();
        let range = all_keys();
        let visit_rows = self.kv.visit_objects(
            tracked.rows_bucket_id,
            range,
            4 * PEER_ROWS_MAX,
            |key, object| {
                let id = String::from_utf8_lossy(key);
                let rows = PresenceClaim::decode_all(object);
                self.record_rows(tracked, &id, &rows);
                if rows.is_empty()
                    && let Some(deleted_at_ms) =
                        object.siblings.iter().map(Sibling::written_at_ms).max()
                {
                    // Replace any recorded departure time with the tombstone's time. This node may
                    // have missed a later arrival and departure of the id.
                    let mut departures = tracked.departures.lock();
                    departures.remove(&id);
                    departures.record(&id, deleted_at_ms);
                }
                if roster.update(&id, &rows) && announces_each_id {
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

        *tracked.roster.lock() = Some(roster);
        tracked.sweep_not_before_ms.store(
            (MonotonicTime::now() + RECONNECT_GRACE_PERIOD).as_millis(),
            Ordering::Relaxed,
        );
        if !announces_each_id {
            self.watches.publish_reset(tracked.bucket_id);
        }
        Ok(())
    }

    /// Passes all readable local rows to [`Self::record_rows`], so that their ids can still time
    /// out. A normal listing cannot be used, because it fails at the first lost row.
    async fn record_intact_rows(&self, tracked: &TrackedBucket) -> Result<(), NodeError> {
        let (store, rows_bucket_id) = (Arc::clone(&self.store), tracked.rows_bucket_id);
        let read_task = worker::run_blocking("reading presence rows", move || {
            let mut keys = Vec::new();
            for partition in PartitionId::all() {
                store.scan_bucket_raw(partition, rows_bucket_id, None, &mut |raw_record| {
                    keys.extend(IndexKey::parse(raw_record.key));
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
                .map(PresenceClaim::decode_all)
                .unwrap_or_default();
            self.record_rows(tracked, &String::from_utf8_lossy(key.user_key()), &rows);
        }
        Ok(())
    }

    /// Applies an id's current rows to this node's in-memory state: `departures` (when ids went
    /// offline) and `local_leases` (when ids expire).
    fn record_rows(&self, tracked: &TrackedBucket, id: &str, rows: &[PresenceClaim]) {
        if !rows.is_empty() {
            tracked.departures.lock().remove(id);
        }
        tracked.local_leases.lock().observe_local_row(
            id,
            rows.iter()
                .find(|row| row.node == self.cluster.identity.node),
            MonotonicTime::now().as_millis(),
        );
    }

    /// Sends an id's current state to the clients that watch the bucket.
    fn announce(&self, tracked: &TrackedBucket, id: &str, rows: &[PresenceClaim]) {
        self.watches
            .publish_change(tracked.bucket_id, id.as_bytes(), || {
                let value = presence::online_since_and_value(rows)
                    .map(|(_, value)| value)
                    .filter(|value| !value.0.is_empty());
                KeyChange {
                    key: id.into(),
                    etag: roster::change_hash(rows).map(|version| format!("\"{version:016x}\"")),
                    expires_ms: None,
                    size_bytes: value.map_or(0, |value| value.0.len()),
                    value_count: rows.len().min(1),
                    single_value: value.map(|value| (String::new(), String::new(), value.clone())),
                    sibling_bodies: Vec::new(),
                    is_presence: true,
                }
            });
    }

    /// Removes this node's rows once their ids time out. Also removes *abandoned* rows: the rows of
    /// nodes that have been unreachable for too long. Never returns.
    async fn remove_expired_rows(&self, tracked: &TrackedBucket) {
        let remove_local_rows = async {
            loop {
                let expired_ids = tracked
                    .local_leases
                    .lock()
                    .expired_ids(MonotonicTime::now().as_millis());
                self.remove_batch(expired_ids, |id| self.remove_local_row(tracked, id))
                    .await;
            }
        };

        let sweep_abandoned_rows = async {
            loop {
                let may_sweep = MonotonicTime::now()
                    >= MonotonicTime::from_millis(
                        tracked.sweep_not_before_ms.load(Ordering::Relaxed),
                    );
                let abandoned_ids = if may_sweep {
                    self.abandoned_ids(tracked)
                } else {
                    Vec::new()
                };
                self.remove_batch(abandoned_ids, |id| self.remove_abandoned_rows(tracked, id))
                    .await;
            }
        };

        let track_contacts = async {
            loop {
                self.update_last_contacts(tracked);
                sleep(POLL_INTERVAL).await;
            }
        };

        tokio::join!(track_contacts, remove_local_rows, sweep_abandoned_rows);
    }

    /// Returns the ids that have an abandoned row. Returns no ids while the roster is not loaded.
    fn abandoned_ids(&self, tracked: &TrackedBucket) -> Vec<Box<str>> {
        match tracked.roster.lock().as_ref() {
            Some(roster) => roster.abandoned_ids(|node| self.unreachable_ms(tracked, node)),
            None => Vec::new(),
        }
    }

    /// Calls `remove` for each id, and then sleeps. The sleep is longer if a removal failed.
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

    /// Removes this node's row for an id, unless the id has been renewed meanwhile.
    async fn remove_local_row(
        &self,
        tracked: &TrackedBucket,
        id: Box<str>,
    ) -> Result<(), NodeError> {
        let _guard = tracked.lock_id(&id).await;
        {
            let mut local_leases = tracked.local_leases.lock();
            if !local_leases.is_expired(&id, MonotonicTime::now().as_millis()) {
                return Ok(());
            }
            local_leases.begin_check(&id);
        }

        self.change_rows(tracked, &id, RowChange::Release(self.cluster.identity.node))
            .await?;
        tracked
            .local_leases
            .lock()
            .record_row_removed(&id, MonotonicTime::now().as_millis());
        Ok(())
    }

    /// Removes an id's abandoned rows. Only the first reachable replica of the id does this.
    async fn remove_abandoned_rows(
        &self,
        tracked: &TrackedBucket,
        id: Box<str>,
    ) -> Result<(), NodeError> {
        if self.cluster.live_owners(&tracked.index_key(&id)?).first()
            == Some(&self.cluster.identity.node)
        {
            self.change_rows(tracked, &id, RowChange::RemoveAbandoned)
                .await?;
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
                    .last_contact_by_node
                    .lock()
                    .insert(*node, MonotonicTime::now() - elapsed);
            }
        }
    }
}
