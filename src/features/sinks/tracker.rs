//! Keeps this node's backlog in step with its disk and the cluster, saves progress, and removes the
//! entries that are done.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::{sleep, timeout};

use super::{CONCURRENCY_MAX, SinkService};
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::limits::OVERLAY_BYTES_MAX;
use ringfort_base::time::{self, SteadyTime, WallTime};
use ringfort_proto::change_log::backlog::TAKEOVER_MS;
use ringfort_proto::change_log::entry::{EntryId, Segment, Slot};
use ringfort_proto::change_log::progress::DeliveryProgress;
use ringfort_proto::kv::bucket::LOG_BIT;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_store::partition::{StoreError, skip_damaged};

const TICK: Duration = Duration::from_millis(100);
/// The interval between saves of progress. If a sender dies, what it delivered since the last save
/// is sent again.
const SAVE_EVERY: Duration = Duration::from_secs(1);
/// The number of ticks between two counts of the whole backlog.
const RECOUNT_EVERY_TICKS: u64 = 10;
/// The most segments that one round reads or saves.
const ROUND_SEGMENTS: usize = 2048;
/// The number of entries that are removed between two syncs.
const REMOVALS_PER_SYNC: usize = 2048;
/// The logs' share of the disk, unless `log_bytes_max` is set.
const DISK_PERCENT: u64 = 30;
/// From this share of the limit on, delivered entries are not kept.
const NEARLY_FULL_PERCENT: u64 = 80;
/// The shortest time between two scans of the logs.
const RESCAN_AFTER: Duration = Duration::from_secs(5);

impl SinkService {
    /// Loads the backlog from the disk. Entries that become durable meanwhile arrive as log events.
    async fn load(self: &Arc<Self>, started: SteadyTime) {
        self.store.log_events().switch(true);

        loop {
            let service = Arc::clone(self);
            match worker::block("reading the change logs", move || service.scan()).await {
                Ok(()) => break,
                Err(error) => {
                    tracing::warn!(%error, "the change logs cannot be read yet; no sink gets anything from here");
                    worker::record_error(&error);
                }
            }

            drop(self.backlog());
            sleep(RESCAN_AFTER).await;
        }

        self.arrange(started);
        self.is_loaded.store(true, Ordering::Release);
    }

    /// Finds the entries that were skipped as damaged. `seen` is the store's count of repairs
    /// before the last scan.
    async fn rescan_after_repairs(self: &Arc<Self>, mut seen: u64) {
        loop {
            sleep(RESCAN_AFTER).await;
            let repairs = self.store.damage().repairs();
            if repairs == seen {
                continue;
            }

            let service = Arc::clone(self);
            match worker::block("reading the change logs", move || service.scan()).await {
                Ok(()) => seen = repairs,
                Err(error) => {
                    tracing::warn!(%error, "the change logs cannot be read after their repair");
                    worker::record_error(&error);
                }
            }
        }
    }

    fn scan(&self) -> Result<(), NodeError> {
        self.keys.wait_for_whole_index()?;
        let logs: Vec<BucketId> = self
            .control
            .view()
            .logs
            .values()
            .map(|log| log.id)
            .collect();

        for (partition, log) in
            PartitionId::all().flat_map(|partition| logs.iter().map(move |log| (partition, *log)))
        {
            let mut backlog = self.backlog();
            let scanned = self
                .store
                .scan(partition, log, Bound::Unbounded, &mut |key, object| {
                    if let Some(slot) = Slot::of(log, key.user_key()) {
                        backlog.stored(
                            slot,
                            object.encode(key).len() as u64 + key.as_bytes().len() as u64,
                        );
                    }

                    if self.stopping.has_begun() {
                        ControlFlow::Break(())
                    } else {
                        ControlFlow::Continue(())
                    }
                });
            match scanned {
                Ok(()) => {}
                // The scan is repeated after the repair.
                Err(error @ StoreError::Corrupt { .. }) => {
                    tracing::warn!(%partition, %error, "a part of a change log cannot be read");
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Updates which partitions this node leads in the backlog: those of which it is the first live
    /// owner.
    fn arrange(&self, started: SteadyTime) {
        let view = self.control.view();
        let up = self.members_up();
        let own_id = self.cluster.who.node;
        let now = SteadyTime::now();
        let mut backlog = self.backlog();
        let mut leads = BTreeMap::new();
        for log in view.logs.values() {
            if !self.cluster.is_serving() {
                continue;
            }

            let Some(known) = view.bucket(log.id) else {
                continue;
            };

            // The takeover delay of a new log counts from this node's start: the log has had no
            // other sender, but a node that has just started does not know yet which nodes are up.
            let lead_from = if backlog.knows(log.id) { now } else { started }
                + Duration::from_millis(TAKEOVER_MS);

            for (partition, assignment) in view.state.layout.assignments() {
                let owners = assignment.reads(known.numbers).owners;
                if self.cluster.by_fitness(owners.iter().copied()).first() == Some(&own_id) {
                    leads.insert(
                        (log.id, partition),
                        if owners.len() == 1 {
                            0
                        } else {
                            lead_from.as_millis()
                        },
                    );
                }
            }
        }

        backlog.arrange(
            view.logs
                .values()
                .map(|log| (log.id, log.clone()))
                .collect(),
            BucketId(view.state.next_bucket | LOG_BIT),
            leads,
        );
        backlog.keep_leases_of(|name| view.state.sink(name).is_ok());
        *self.arranged_for.lock() = up;
    }

    async fn keep_arranged(&self, started: SteadyTime) {
        let mut control_changes = self.control.watch_index();
        let mut peer_status = self.cluster.peer_status_changes();
        let mut last_inputs = None;
        loop {
            let up: Vec<_> = self
                .members_up()
                .into_iter()
                .map(|node| (node, self.cluster.is_fit(node)))
                .collect();
            let inputs = (
                self.control.view().index,
                up,
                self.cluster.serving(),
                self.cluster.is_serving(),
            );
            if last_inputs.as_ref() != Some(&inputs) {
                self.arrange(started);
                last_inputs = Some(inputs);
            }

            self.limit_logs();
            tokio::select! {
                Ok(()) = control_changes.changed() => {}
                Ok(()) = peer_status.changed() => {}
                () = sleep(TICK) => {}
            }
        }
    }

    pub(super) fn bytes_max(&self) -> u64 {
        let disk_share = || {
            self.disk
                .health()
                .space
                .map_or(u64::MAX, |space| space.total / 100 * DISK_PERCENT)
        };
        self.settings
            .borrow()
            .log_bytes_max
            .unwrap_or_else(disk_share)
    }

    /// Returns the logs that refuse writes. At the limit, only those with at least an even share
    /// do, so that one dead receiver does not stop all buckets.
    pub fn full_logs(&self) -> BTreeSet<BucketId> {
        let max = self.bytes_max();
        let bytes = self.backlog().bytes().clone();
        let share = if bytes.values().sum::<u64>() < max {
            u64::MAX
        } else {
            max / bytes.len().max(1) as u64
        };
        bytes
            .into_iter()
            .filter(|(_, bytes)| *bytes >= share)
            .map(|(log, _)| log)
            .collect()
    }

    fn limit_logs(&self) {
        self.keys.set_full_logs(self.full_logs());
    }

    /// Reads the progress that has changed on this node's disk.
    pub(super) fn read_changed_progress(&self) {
        let changed = self.backlog().take_changed();

        for segment in changed {
            match self.store.read(&segment.index_key()) {
                Ok(stored) => self
                    .backlog
                    .lock()
                    .learn(segment, &DeliveryProgress::of(stored.as_deref())),
                Err(error) => {
                    tracing::debug!(%error, "the progress of a change log cannot be read here")
                }
            }
        }
    }

    /// Reads by quorum the progress of segments that this node has begun to lead.
    pub(super) async fn read_new_progress(&self) {
        let unread: Vec<Segment> = self
            .backlog()
            .unread(SteadyTime::now().as_millis())
            .take(ROUND_SEGMENTS)
            .collect();
        let read = |segment: Segment| async move {
            let Ok(object) = self.keys.read_key(&segment.index_key(), None).await else {
                return false;
            };

            let written_ms = object
                .as_ref()
                .and_then(|object| object.top())
                .map_or(0, |(stamp, _)| stamp.0 >> 16);
            self.backlog.lock().read(
                segment,
                &DeliveryProgress::of(object.as_deref()),
                written_ms,
            );
            true
        };
        stream::iter(unread)
            .map(read)
            .buffer_unordered(CONCURRENCY_MAX)
            .all(std::future::ready)
            .await;
    }

    /// Writes the progress that no quorum holds yet. Returns whether all of it is saved.
    pub(super) async fn save(&self) -> bool {
        let mut saved_at = self.saving.lock().await;
        *saved_at = SteadyTime::now();
        let unsaved: Vec<_> = self
            .backlog()
            .unsaved()
            .take(ROUND_SEGMENTS)
            .map(|(segment, progress)| (segment, progress.clone()))
            .collect();
        self.save_all(unsaved).await
    }

    pub(super) async fn save_all(&self, unsaved: Vec<(Segment, DeliveryProgress)>) -> bool {
        let save = |(segment, mut progress): (Segment, DeliveryProgress)| async move {
            let Ok(stored) = skip_damaged(self.store.newest(&segment.index_key())) else {
                return false;
            };

            progress.merge(&DeliveryProgress::of(stored.as_deref()));
            let replaced = stored
                .map(|object| object.context.clone())
                .unwrap_or_default();
            if self
                .keys
                .save_progress(segment, &progress, replaced)
                .await
                .is_err()
            {
                return false;
            }

            self.backlog.lock().saved(segment, &progress);
            true
        };
        stream::iter(unsaved)
            .map(save)
            .buffer_unordered(CONCURRENCY_MAX)
            .all(std::future::ready)
            .await
    }

    async fn keep_saved(&self) {
        loop {
            self.read_new_progress().await;
            // Skip the save if a busy sender has just made one, because each save writes to all
            // partitions that had changes.
            if SteadyTime::now() >= *self.saving.lock().await + SAVE_EVERY {
                self.save().await;
            }
            sleep(SAVE_EVERY / 4).await;
        }
    }

    async fn keep_swept(self: &Arc<Self>) {
        for tick in 0..=u64::MAX {
            let service = Arc::clone(self);
            let is_recount_due = tick.is_multiple_of(RECOUNT_EVERY_TICKS);
            let swept = worker::block("freeing the change logs", move || {
                if is_recount_due {
                    service.read_changed_progress();
                    let is_nearly_full = service.backlog().bytes().values().sum::<u64>()
                        >= service.bytes_max() / 100 * NEARLY_FULL_PERCENT;
                    service.backlog().retire(
                        WallTime::now().as_millis(),
                        is_nearly_full || service.disk.check_space().is_err(),
                    );
                    *service.status.lock() = service.count_backlog();
                }

                service.remove_done()
            });
            if let Err(error) = swept.await {
                tracing::debug!(%error, "delivered entries cannot be removed now");
            }

            sleep(TICK).await;
        }
    }

    /// Removes finished entries for about one tick, so that removals take at most half of the time.
    /// This function blocks.
    fn remove_done(&self) -> Result<(), NodeError> {
        let started_at = time::mono();
        let mut queued = 0;
        while started_at.elapsed() < TICK && self.store.overlay_bytes() < OVERLAY_BYTES_MAX / 4 {
            let Some((segment, done)) = self.backlog().take_done() else {
                break;
            };

            // A removal may still fail. The next scan then finds what is left.
            self.backlog.lock().recheck_segment(segment);

            for number in done.iter() {
                let pending = self
                    .store
                    .remove_entry(&EntryId { segment, number }.index_key())?;
                queued += 1;
                if queued % REMOVALS_PER_SYNC == 0 {
                    pending.durable_blocking()?;
                }
            }
        }
        Ok(())
    }
}

/// Runs the background work of sinks. A round lasts as long as the cluster has one.
impl Worker<Option<SteadyTime>> for SinkService {
    const NAME: &str = "sinks";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, started: &mut Option<SteadyTime>) -> Wake {
        let started = *started.get_or_insert_with(SteadyTime::now);
        let mut control_changes = self.control.watch_index();
        let has_sinks = || !self.control.view().logs.is_empty();
        if !has_sinks() {
            return Wake::ControlChange;
        }

        let repairs = self.store.damage().repairs();
        self.load(started).await;
        let work = async {
            tokio::join!(
                self.keep_arranged(started),
                self.keep_saved(),
                self.keep_swept(),
                self.rescan_after_repairs(repairs),
                self.keep_pushing(),
                self.keep_copying(),
                self.outboxes.keep_scanning(),
                self.outboxes.keep_logging_leftovers(),
            )
        };
        tokio::select! {
            () = async { while has_sinks() && control_changes.changed().await.is_ok() {} } => {}
            _never = Box::pin(work) => {}
        }

        self.is_loaded.store(false, Ordering::Release);
        self.store.log_events().switch(false);
        self.keys.set_full_logs(BTreeSet::new());
        (*self.backlog(), *self.status.lock(), *self.errors.lock()) = Default::default();
        Wake::Now
    }

    async fn finish(self: &Arc<Self>, _: &mut Option<SteadyTime>) {
        drop(timeout(SAVE_EVERY, self.save()).await);
    }
}
