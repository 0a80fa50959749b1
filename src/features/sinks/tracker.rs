//! The background work of sinks, which deliver the entries of change logs to external receivers.
//! The *backlog* is this node's in-memory index of its log entries and their delivery progress.
//! Progress is stored per *segment*: the part of a log for one partition and one hour.
//!
//! This module syncs the backlog with the disk and the cluster, saves the progress, and removes the
//! entries that no sink needs any more.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::{sleep, timeout};

use super::{CONCURRENCY_MAX, SinkService};
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::limits::UNINDEXED_BYTES_MAX;
use ringfort_base::time::{self, MonotonicTime, WallTime};
use ringfort_proto::change_log::backlog::TAKEOVER_DELAY_MS;
use ringfort_proto::change_log::entry::{EntryId, LogKey, Segment};
use ringfort_proto::change_log::progress::DeliveryProgress;
use ringfort_proto::kv::bucket::CHANGE_LOG_BIT;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_store::partition::{StoreError, skip_damaged};

const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between saves of the delivery progress. If a delivering node crashes, its
/// deliveries since the last save are repeated.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of ticks between two counts of the whole backlog.
const RECOUNT_EVERY_TICKS: u64 = 10;
/// The maximum number of log segments whose progress one call of `read_taken_over_progress` reads.
const SEGMENTS_PER_ROUND: usize = 2048;
/// The number of entries that are removed between two fsyncs.
const REMOVALS_PER_SYNC: usize = 2048;
/// The percentage of the disk that the change logs may use, unless a limit is configured.
const DEFAULT_DISK_PERCENT: u64 = 30;
/// Delivered entries are normally retained for resends. Once the logs reach this percentage of
/// their size limit, such entries are removed at once.
const NEARLY_FULL_PERCENT: u64 = 80;
/// The shortest time between two scans of the logs.
const RESCAN_INTERVAL: Duration = Duration::from_secs(5);

impl SinkService {
    /// Loads the backlog from the disk. Entries that are written during the load are not missed,
    /// because the store reports them through `change_log_events`.
    async fn load_backlog(self: &Arc<Self>, started_at: MonotonicTime) {
        self.store.change_log_events().set_enabled(true);

        loop {
            let service = Arc::clone(self);
            match worker::run_blocking("reading the change logs", move || service.scan_logs()).await
            {
                Ok(()) => break,
                Err(error) => {
                    tracing::warn!(%error, "the change logs cannot be read yet; no sink gets anything from here");
                    worker::record_error(&error);
                }
            }

            drop(self.lock_backlog());
            sleep(RESCAN_INTERVAL).await;
        }

        self.assign_partitions(started_at);
        self.is_backlog_loaded.store(true, Ordering::Release);
    }

    /// Rescans the logs after each repair of damaged data, to find the entries that were unreadable
    /// before. `seen_repair_count` is the number of repairs that the store had made before the last
    /// scan.
    async fn rescan_after_repairs(self: &Arc<Self>, mut seen_repair_count: u64) {
        loop {
            sleep(RESCAN_INTERVAL).await;
            let repair_count = self.store.damage().repair_count();
            if repair_count == seen_repair_count {
                continue;
            }

            let service = Arc::clone(self);
            match worker::run_blocking("reading the change logs", move || service.scan_logs()).await
            {
                Ok(()) => seen_repair_count = repair_count,
                Err(error) => {
                    tracing::warn!(%error, "the change logs cannot be read after their repair");
                    worker::record_error(&error);
                }
            }
        }
    }

    fn scan_logs(&self) -> Result<(), NodeError> {
        self.kv.wait_for_index_to_catch_up()?;
        let logs: Vec<BucketId> = self
            .control
            .view()
            .change_logs
            .values()
            .map(|log| log.id)
            .collect();

        for (partition, log) in
            PartitionId::all().flat_map(|partition| logs.iter().map(move |log| (partition, *log)))
        {
            let mut backlog = self.lock_backlog();
            let scan_result =
                self.store
                    .scan(partition, log, Bound::Unbounded, &mut |key, object| {
                        if let Some(log_key) = LogKey::from_key(log, key.user_key()) {
                            backlog.on_stored(
                                log_key,
                                object.encode(key).len() as u64 + key.as_bytes().len() as u64,
                            );
                        }

                        if self.stopping.has_begun() {
                            ControlFlow::Break(())
                        } else {
                            ControlFlow::Continue(())
                        }
                    });
            match scan_result {
                Ok(()) => {}
                // The scan is repeated once the damaged data has been repaired.
                Err(error @ StoreError::Corrupt { .. }) => {
                    tracing::warn!(%partition, %error, "a part of a change log cannot be read");
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Updates the backlog with the partitions that this node delivers. A partition is delivered by
    /// its first live replica, with healthy ("fit") replicas preferred over unhealthy ones.
    fn assign_partitions(&self, started_at: MonotonicTime) {
        let view = self.control.view();
        let members_up = self.members_up();
        let local_node_id = self.cluster.identity.node;
        let now = MonotonicTime::now();
        let mut backlog = self.lock_backlog();
        let mut assigned_partitions = BTreeMap::new();
        for log in view.change_logs.values() {
            if !self.cluster.is_serving() {
                continue;
            }

            let Some(log_bucket) = view.bucket_info(log.id) else {
                continue;
            };

            // Wait `TAKEOVER_DELAY_MS` before delivering a newly assigned partition, so that the
            // previous delivering node can stop and save its progress.
            //
            // For a log that is new to the backlog, this node only needs time to learn which nodes
            // are up. So the delay counts from `started_at`, when this worker first ran.
            let deliver_from = if backlog.has_log(log.id) {
                now
            } else {
                started_at
            } + Duration::from_millis(TAKEOVER_DELAY_MS);

            for (partition, assignment) in view.state.layout.assignments() {
                let owners = assignment.read_quorum(log_bucket.replication).owners;
                if self.cluster.live_by_fitness(owners.iter().copied()).first()
                    == Some(&local_node_id)
                {
                    assigned_partitions.insert(
                        (log.id, partition),
                        // A partition with a single replica needs no delay.
                        if owners.len() == 1 {
                            0
                        } else {
                            deliver_from.as_millis()
                        },
                    );
                }
            }
        }

        backlog.update_layout(
            view.change_logs
                .values()
                .map(|log| (log.id, log.clone()))
                .collect(),
            BucketId(view.state.next_bucket_id | CHANGE_LOG_BIT),
            assigned_partitions,
        );
        backlog.retain_sinks(|name| view.state.sink(name).is_ok());
        *self.last_seen_members_up.lock() = members_up;
    }

    async fn run_assignment_loop(&self, started_at: MonotonicTime) {
        let mut control_changes = self.control.watch_index();
        let mut peer_status = self.cluster.peer_status_changes();
        let mut last_inputs = None;
        loop {
            let fitness_by_member: Vec<_> = self
                .members_up()
                .into_iter()
                .map(|node| (node, self.cluster.is_fit(node)))
                .collect();
            let inputs = (
                self.control.view().index,
                fitness_by_member,
                self.cluster.serving_nodes(),
                self.cluster.is_serving(),
            );
            if last_inputs.as_ref() != Some(&inputs) {
                self.assign_partitions(started_at);
                last_inputs = Some(inputs);
            }

            self.publish_full_logs();
            tokio::select! {
                Ok(()) = control_changes.changed() => {}
                Ok(()) = peer_status.changed() => {}
                () = sleep(TICK_INTERVAL) => {}
            }
        }
    }

    pub(super) fn log_bytes_max(&self) -> u64 {
        let default_limit = || {
            self.disk.health().space.map_or(u64::MAX, |space| {
                space.total_bytes / 100 * DEFAULT_DISK_PERCENT
            })
        };
        self.settings
            .borrow()
            .change_log_bytes_max
            .unwrap_or_else(default_limit)
    }

    /// Returns the logs that are full, and so refuse writes.
    ///
    /// All logs share one size limit. Once their total reaches it, a log is full if it uses at
    /// least an equal share of the limit. So one sink's outage does not block writes to buckets
    /// with small logs.
    pub fn full_logs(&self) -> BTreeSet<BucketId> {
        let bytes_max = self.log_bytes_max();
        let bytes_by_log = self.lock_backlog().bytes_by_log().clone();
        let full_at_bytes = if bytes_by_log.values().sum::<u64>() < bytes_max {
            u64::MAX
        } else {
            bytes_max / bytes_by_log.len().max(1) as u64
        };
        bytes_by_log
            .into_iter()
            .filter(|(_, bytes)| *bytes >= full_at_bytes)
            .map(|(log, _)| log)
            .collect()
    }

    fn publish_full_logs(&self) {
        self.kv.set_full_logs(self.full_logs());
    }

    /// Reads the delivery progress that has changed on this node's disk, and merges it into the
    /// backlog.
    pub(super) fn read_changed_progress(&self) {
        let changed_segments = self.lock_backlog().take_changed_segments();

        for segment in changed_segments {
            match self.store.read(&segment.progress_key()) {
                Ok(stored) => self.backlog.lock().merge_local_progress(
                    segment,
                    &DeliveryProgress::from_object(stored.as_deref()),
                ),
                Err(error) => {
                    tracing::debug!(%error, "the progress of a change log cannot be read here")
                }
            }
        }
    }

    /// Reads from a quorum the delivery progress of the segments that this node has just taken
    /// over.
    pub(super) async fn read_taken_over_progress(&self) {
        let unread_segments: Vec<Segment> = self
            .lock_backlog()
            .segments_to_read(MonotonicTime::now().as_millis())
            .take(SEGMENTS_PER_ROUND)
            .collect();
        let read_segment = |segment: Segment| async move {
            let Ok(object) = self.kv.read_key(&segment.progress_key(), None).await else {
                return false;
            };

            let written_ms = object
                .as_ref()
                .and_then(|object| object.highest_version())
                .map_or(0, |(stamp, _)| stamp.0 >> 16);
            self.backlog.lock().on_quorum_read(
                segment,
                &DeliveryProgress::from_object(object.as_deref()),
                written_ms,
            );
            true
        };
        stream::iter(unread_segments)
            .map(read_segment)
            .buffer_unordered(CONCURRENCY_MAX)
            .all(std::future::ready)
            .await;
    }

    /// Writes the unsaved delivery progress of all segments to a quorum. Returns whether all
    /// writes succeeded.
    pub(super) async fn save_progress(&self) -> bool {
        let mut last_save_at = self.save_lock.lock().await;
        *last_save_at = MonotonicTime::now();
        let unsaved_progress: Vec<_> = self
            .lock_backlog()
            .unsaved_progress()
            .map(|(segment, progress)| (segment, progress.clone()))
            .collect();
        self.save_segments(unsaved_progress).await
    }

    pub(super) async fn save_segments(
        &self,
        unsaved_progress: Vec<(Segment, DeliveryProgress)>,
    ) -> bool {
        let save = |(segment, mut progress): (Segment, DeliveryProgress)| async move {
            let Ok(stored) = skip_damaged(self.store.read_newest(&segment.progress_key())) else {
                return false;
            };

            progress.merge(&DeliveryProgress::from_object(stored.as_deref()));
            let context = stored
                .map(|object| object.context.clone())
                .unwrap_or_default();
            if self
                .kv
                .save_delivery_progress(segment, &progress, context)
                .await
                .is_err()
            {
                return false;
            }

            self.backlog.lock().on_progress_saved(segment, &progress);
            true
        };
        stream::iter(unsaved_progress)
            .map(save)
            .buffer_unordered(CONCURRENCY_MAX)
            .all(std::future::ready)
            .await
    }

    async fn run_save_loop(&self) {
        loop {
            self.read_taken_over_progress().await;
            // Skip the save if another task, such as one that pushes changes to a receiver, has
            // saved the progress recently. A save is costly: it writes to every partition that had
            // changes.
            if MonotonicTime::now() >= *self.save_lock.lock().await + SAVE_INTERVAL {
                self.save_progress().await;
            }
            sleep(SAVE_INTERVAL / 4).await;
        }
    }

    async fn run_removal_loop(self: &Arc<Self>) {
        for tick in 0..=u64::MAX {
            let service = Arc::clone(self);
            let is_recount_due = tick.is_multiple_of(RECOUNT_EVERY_TICKS);
            let removal = worker::run_blocking("freeing the change logs", move || {
                if is_recount_due {
                    service.read_changed_progress();
                    let is_nearly_full =
                        service.lock_backlog().bytes_by_log().values().sum::<u64>()
                            >= service.log_bytes_max() / 100 * NEARLY_FULL_PERCENT;
                    service.lock_backlog().mark_removable_entries(
                        WallTime::now().as_millis(),
                        is_nearly_full || service.disk.check_accepts_writes().is_err(),
                    );
                    *service.cached_status.lock() = service.count_backlog();
                }

                service.remove_finished_entries()
            });
            if let Err(error) = removal.await {
                tracing::debug!(%error, "delivered entries cannot be removed now");
            }

            sleep(TICK_INTERVAL).await;
        }
    }

    /// Removes the entries that no sink needs any more. Blocks the thread.
    ///
    /// Stops after about one `TICK_INTERVAL`. The caller then sleeps equally long, so removals run
    /// at most half of the time. Stops earlier if the store's index lags too far behind its writes.
    fn remove_finished_entries(&self) -> Result<(), NodeError> {
        let started_at = time::mono();
        let mut queued_removal_count = 0;
        while started_at.elapsed() < TICK_INTERVAL
            && self.store.overlay_bytes() < UNINDEXED_BYTES_MAX / 4
        {
            let Some((segment, entry_numbers)) = self.lock_backlog().take_removable_entries()
            else {
                break;
            };

            // Schedule another check of the segment, in case one of the removals below fails.
            self.backlog.lock().recheck_segment(segment);

            for number in entry_numbers.iter() {
                let pending_write = self
                    .store
                    .remove_without_read(&EntryId { segment, number }.index_key())?;
                queued_removal_count += 1;
                if queued_removal_count % REMOVALS_PER_SYNC == 0 {
                    pending_write.wait_durable_blocking()?;
                }
            }
        }
        Ok(())
    }
}

/// Runs the background work of sinks. One call of `work` lasts as long as the cluster has any sink.
impl Worker<Option<MonotonicTime>> for SinkService {
    const NAME: &str = "sinks";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, started_at: &mut Option<MonotonicTime>) -> Wake {
        let started_at = *started_at.get_or_insert_with(MonotonicTime::now);
        let mut control_changes = self.control.watch_index();
        let has_sinks = || !self.control.view().change_logs.is_empty();
        if !has_sinks() {
            return Wake::ControlChange;
        }

        let repair_count = self.store.damage().repair_count();
        self.load_backlog(started_at).await;

        // A closed site delivers nothing, but still removes what the primary has delivered.
        let is_open = self.control.check_site_is_open().is_ok();
        let deliver = async {
            if !is_open {
                return;
            }
            tokio::join!(
                self.run_assignment_loop(started_at),
                self.run_save_loop(),
                self.run_push_senders(),
                self.run_copy_loop(),
                self.outboxes.run_scan_loop(),
                self.outboxes.run_logging_loop(),
            );
        };
        let work = async {
            tokio::join!(
                self.run_removal_loop(),
                self.rescan_after_repairs(repair_count),
                deliver
            )
        };
        tokio::select! {
            () = self.control.wait_for_site(!is_open) => {}
            () = async { while has_sinks() && control_changes.changed().await.is_ok() {} } => {}
            _never = Box::pin(work) => {}
        }

        self.is_backlog_loaded.store(false, Ordering::Release);
        self.store.change_log_events().set_enabled(false);
        self.kv.set_full_logs(BTreeSet::new());
        (
            *self.lock_backlog(),
            *self.cached_status.lock(),
            *self.last_errors.lock(),
        ) = Default::default();
        Wake::Now
    }

    async fn finish(self: &Arc<Self>, _: &mut Option<MonotonicTime>) {
        drop(timeout(SAVE_INTERVAL, self.save_progress()).await);
    }
}
