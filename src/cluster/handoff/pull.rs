//! Pulls a partition: copies it from its other owners (the sources) and merges it on this node.
//! This module does the I/O for the state machine in `proto::cluster::handoff`, which decides what
//! to request.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::task::JoinHandle;

use crate::handoff::Handoff;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{
    CONCURRENT_HANDOFFS_MAX, HANDOFF_BUSY_PAUSE, HANDOFF_BYTES_PER_SECOND,
};
use ringfort_base::time::{self, MonotonicTime};
use ringfort_proto::cluster::handoff::{LocalCopy, PAGE_TIMEOUT_MS, Pull, PullEffect};
use ringfort_proto::cluster::ring::sources::MergeSources;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::wire::{EncodedObject, WireKey};
use ringfort_proto::message::{Request, Response, ResponseFrame};
use ringfort_runtime::cluster::transport::Lane;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_store::partition::{PendingCommit, StoreError};

/// A running pull.
pub(super) struct PullTask {
    pub(super) sources: MergeSources,
    task: JoinHandle<LocalCopy>,
    /// Dropping this sender cancels the pull after its current page.
    _cancel_guard: watch::Sender<()>,
}

/// Limits the number of concurrent pulls, and suspends them while handoff (the transfer of
/// partitions) is paused.
pub(super) struct PullLimiter {
    permits: Semaphore,
    paused: watch::Sender<bool>,
}

impl Default for PullLimiter {
    fn default() -> Self {
        Self {
            permits: Semaphore::new(CONCURRENT_HANDOFFS_MAX),
            paused: watch::Sender::new(false),
        }
    }
}

impl PullLimiter {
    /// Pauses or resumes all pulls. A pull pauses after its current page.
    pub(super) fn set_paused(&self, is_paused: bool) {
        self.paused
            .send_if_modified(|paused| std::mem::replace(paused, is_paused) != is_paused);
    }
}

/// One pull's handle on the [`PullLimiter`]. It holds the pull's concurrency permit, if any.
pub(super) struct PullSlot<'a> {
    limiter: &'a PullLimiter,
    permit: Option<SemaphorePermit<'a>>,
    /// The sender of this channel is dropped to cancel the pull.
    cancel: watch::Receiver<()>,
}

impl PullSlot<'_> {
    /// Waits until handoff is not paused and this pull has a permit. Returns `None` if the pull is
    /// cancelled.
    pub(super) async fn acquire(&mut self) -> Option<()> {
        self.cancel.has_changed().ok()?;

        let mut paused = self.limiter.paused.subscribe();
        if *paused.borrow() {
            self.permit = None;
            tokio::select! {
                _resumed = paused.wait_for(|paused| !*paused) => {}
                _cancelled = self.cancel.changed() => return None,
            }
        }

        if self.permit.is_none() {
            self.permit = tokio::select! {
                // The semaphore is never closed.
                permit = self.limiter.permits.acquire() => permit.ok(),
                _cancelled = self.cancel.changed() => return None,
            };
        }
        Some(())
    }

    /// Sleeps without the permit, so that other partitions can use it. Ends early if the pull is
    /// cancelled.
    pub(super) async fn sleep(&mut self, duration: Duration) {
        self.permit = None;
        let _elapsed_or_cancelled = tokio::time::timeout(duration, self.cancel.changed()).await;
    }
}

impl PullTask {
    /// Starts a pull, and cancels `previous_pull`, an earlier pull of the same partition. The new
    /// pull waits for the earlier one to finish its current page, and then waits for a permit.
    pub(super) fn spawn(
        transfer: PartitionTransfer,
        sources: MergeSources,
        limiter: Arc<PullLimiter>,
        local_copy: LocalCopy,
        previous_pull: Option<Self>,
    ) -> Self {
        let (cancel_guard, cancel) = watch::channel(());
        let task_sources = sources.clone();
        let previous_pull = previous_pull.map(|previous_pull| previous_pull.task);

        let task = worker::spawn("merging a partition", async move {
            // A previous pull whose task failed counts as having fetched nothing.
            let previously_fetched = match previous_pull {
                Some(previous_pull) => previous_pull.await.unwrap_or(LocalCopy::Nothing),
                None => LocalCopy::Nothing,
            };
            let local_copy = if previously_fetched == LocalCopy::Nothing {
                local_copy
            } else {
                previously_fetched
            };

            transfer
                .pull_partition(task_sources, &limiter, local_copy, cancel)
                .await
        });
        Self {
            sources,
            task,
            _cancel_guard: cancel_guard,
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.task.is_finished()
    }
}

/// The source node's monotonic time and purge floor when it read the objects.
#[derive(Clone, Copy)]
struct SourceState {
    monotonic_ms: u64,
    /// The source's purge floor for the partition: a number that rises with each tombstone purge.
    /// It lets a node refuse copies that were read before a purge.
    purge_floor: u64,
}

impl SourceState {
    fn from_frame(frame: &ResponseFrame) -> Self {
        Self {
            monotonic_ms: frame.monotonic_ms,
            purge_floor: frame.purge_floor,
        }
    }
}

/// Fetches one partition's objects from other nodes. All requests use `view`, a fixed snapshot of
/// the replicated cluster state.
#[derive(Clone)]
pub(crate) struct PartitionTransfer {
    pub(super) handoff: Arc<Handoff>,
    pub(super) view: Arc<View>,
    pub(super) partition: PartitionId,
}

impl PartitionTransfer {
    pub fn new(handoff: &Arc<Handoff>, view: &Arc<View>, partition: PartitionId) -> Self {
        Self {
            handoff: handoff.clone(),
            view: Arc::clone(view),
            partition,
        }
    }

    /// Merges the partition from enough sources, then records the finished pull on disk. Ends early
    /// when the sender of `cancel` is dropped.
    ///
    /// Returns how much of the partition this node now holds, which a later pull starts from. Even
    /// a finished pull returns `Partial`, because `Complete` is only for a node that the layout
    /// lists as synced.
    async fn pull_partition(
        self,
        sources: MergeSources,
        limiter: &PullLimiter,
        local_copy: LocalCopy,
        cancel: watch::Receiver<()>,
    ) -> LocalCopy {
        let local_node = self.handoff.cluster.identity.node;
        let is_locally_synced = self
            .view
            .assignment(self.partition)
            .current
            .is_synced(local_node);
        let local_copy = if is_locally_synced {
            LocalCopy::Complete
        } else {
            local_copy
        };
        let mut slot = PullSlot {
            limiter,
            permit: None,
            cancel,
        };

        if self.handoff.durability.is_refilling()
            && !self.replace_stale_objects(&sources, &mut slot).await
        {
            return local_copy;
        }

        let mut pull = Pull::new(
            local_node,
            self.handoff.cluster.sort_in_contact_order(sources.nodes()),
            local_copy,
        );
        while !sources.is_satisfied_by(pull.merged_sources()) {
            if slot.acquire().await.is_none() {
                return pull.local_copy();
            }

            // Advance the state machine's clock only after the permit is acquired, so that the wait
            // for it does not count against the next request's timeout.
            pull.handle_timeout(MonotonicTime::now().as_millis());
            match pull.poll_effect() {
                Some(effect) => self.perform_effect(&mut pull, effect, &slot.cancel).await,
                None => {
                    let timeout = MonotonicTime::from_millis(pull.poll_timeout()).remaining();
                    slot.sleep(timeout.min(Duration::from_millis(PAGE_TIMEOUT_MS)))
                        .await;
                }
            }
        }

        // Release the permit, so that other pulls can run while the result is synced to disk. Pulls
        // that finish meanwhile queue up in `unsaved_merges` and share the next save.
        drop(slot);
        let partition = self.partition;
        let highest_purged = self.handoff.store.highest_purged_timestamp(partition);
        self.handoff.unsaved_merges.lock().push((
            partition,
            sources.target_list_id,
            highest_purged,
        ));

        let handoff = Arc::clone(&self.handoff);
        let save = self.handoff.cluster.change_ring_state(move |ring_state| {
            for (partition, target_list_id, highest_purged) in
                handoff.unsaved_merges.lock().drain(..)
            {
                ring_state
                    .merged_partitions
                    .insert(partition, target_list_id);
                ring_state
                    .highest_purged_timestamps
                    .extend(highest_purged.map(|timestamp| (partition, timestamp)));
            }
        });
        if let Err(error) = save.await {
            tracing::warn!(%partition, %error, "a merged partition could not be recorded; it is merged again");
        }
        LocalCopy::Partial
    }

    /// Performs one effect that the state machine `pull` requested, and passes the result back to
    /// `pull`.
    async fn perform_effect(
        &self,
        pull: &mut Pull<IndexKey>,
        effect: PullEffect<IndexKey>,
        cancel: &watch::Receiver<()>,
    ) {
        let partition = self.partition;
        let now_ms = || MonotonicTime::now().as_millis();

        match effect {
            PullEffect::RequestObjects {
                from,
                request_id,
                after: after_key,
            } => {
                let after_key = after_key.as_ref().map(WireKey::from);
                let request = Request::PageOfObjects {
                    partition,
                    after_key,
                };
                let Some(frame) = self.send_request(from, request).await else {
                    return pull.handle_refusal(request_id, now_ms());
                };
                let source_state = SourceState::from_frame(&frame);
                let Response::Objects { objects, has_more } = frame.response else {
                    return pull.handle_refusal(request_id, now_ms());
                };

                let last_key = objects.last().and_then(|(key, _)| key.to_index_key());
                let object_count = objects.len();
                pull.handle_objects(request_id, object_count, last_key, has_more, now_ms());

                let Some(bytes) = self.store_page(objects, source_state, cancel).await else {
                    return pull.handle_refusal(request_id, now_ms());
                };
                self.add_received_bytes(bytes);
                for _ in 0..object_count {
                    pull.handle_stored(request_id, now_ms());
                }
            }
            PullEffect::RequestDigests {
                from,
                request_id,
                after: after_key,
            } => {
                let after_key = after_key.as_ref().map(WireKey::from);
                let request = Request::PageOfDigests {
                    partition,
                    after_key,
                };
                let response = self
                    .send_request(from, request)
                    .await
                    .map(|frame| frame.response);
                let Some(Response::Digests { digests, has_more }) = response else {
                    return pull.handle_refusal(request_id, now_ms());
                };

                let last_key = digests.last().and_then(|(key, _)| key.to_index_key());
                match self.differing_keys(digests).await {
                    Ok(keys) => pull.handle_digests(request_id, keys, last_key, has_more, now_ms()),
                    Err(_) => pull.handle_refusal(request_id, now_ms()),
                }
            }
            PullEffect::RequestDiffering {
                from,
                request_id,
                keys,
            } => match self.fetch_keys(from, &keys, cancel).await {
                Some(bytes) => {
                    self.add_received_bytes(bytes);
                    pull.handle_objects(request_id, 0, None, false, now_ms());
                }
                None => pull.handle_refusal(request_id, now_ms()),
            },
            PullEffect::SourceMerged { .. } => {}
        }
    }

    /// Returns the keys whose local object is missing or differs from the source's. `digests` pairs
    /// each key with the source's fingerprint (content hash). Runs on a blocking thread, because
    /// each key may cost a disk read.
    async fn differing_keys(
        &self,
        digests: Vec<(WireKey, u64)>,
    ) -> Result<Vec<IndexKey>, NodeError> {
        let store = Arc::clone(&self.handoff.store);
        let key_if_different = move |(key, source_fingerprint): (WireKey, u64)| {
            key.to_index_key()
                .filter(|key| !store.has_durable_fingerprint(key, source_fingerprint))
        };
        worker::run_blocking("merging a partition", move || {
            Ok(digests.into_iter().filter_map(key_if_different).collect())
        })
        .await
    }

    pub(super) fn add_received_bytes(&self, bytes: u64) {
        self.handoff
            .received_bytes
            .fetch_add(bytes, Ordering::Relaxed);
    }

    /// Fetches these keys in as many pages as needed. Each page is durable before the next is
    /// requested, so only one page is in memory. Returns the bytes received, or `None` if the fetch
    /// is incomplete.
    pub async fn fetch_keys(
        &self,
        source: NodeId,
        keys: &[IndexKey],
        cancel: &watch::Receiver<()>,
    ) -> Option<u64> {
        let mut remaining_keys = keys;
        let mut received_bytes = 0;
        loop {
            let request = Request::ObjectsByKey {
                partition: self.partition,
                keys: remaining_keys.iter().map(WireKey::from).collect(),
            };
            let frame = self.send_request(source, request).await?;
            let source_state = SourceState::from_frame(&frame);
            let Response::Objects { objects, has_more } = frame.response else {
                return None;
            };

            let last_key = objects.last().and_then(|(key, _)| key.to_index_key());
            received_bytes += self.store_page(objects, source_state, cancel).await?;

            let last_index = last_key
                .and_then(|last_key| remaining_keys.iter().position(|key| *key == last_key));
            match last_index.and_then(|index| remaining_keys.get(index + 1..)) {
                Some(rest) if has_more && !rest.is_empty() => remaining_keys = rest,
                _ => return Some(received_bytes),
            }
            if cancel.has_changed().is_err() {
                return None;
            }
        }
    }

    /// Sends a request to a source. Returns `None` at once if the source has recently been
    /// unresponsive, so that the pulls do not each wait for a timeout.
    pub(super) async fn send_request(
        &self,
        source: NodeId,
        request: Request,
    ) -> Option<ResponseFrame> {
        if self.handoff.cluster.is_unresponsive(source) {
            return None;
        }

        let body =
            self.handoff
                .kv
                .encode_request(&self.view, self.partition, PAGE_TIMEOUT_MS, request);
        let frame = self
            .handoff
            .cluster
            .send_request(
                source,
                Lane::Bulk,
                body,
                Duration::from_millis(PAGE_TIMEOUT_MS),
            )
            .await
            .ok()?;

        // Adopt the source's highest purged tombstone timestamp. If this node later writes to a
        // purged key, that write then gets a higher timestamp than the tombstone had.
        self.handoff
            .store
            .raise_purged_timestamp(self.partition, frame.highest_purged_stamp);
        Some(frame)
    }

    /// Merges the objects durably, within the rate limit of handoff. Returns their total size in
    /// bytes, or `None` on failure.
    async fn store_page(
        &self,
        objects: Vec<(WireKey, EncodedObject)>,
        source_state: SourceState,
        cancel: &watch::Receiver<()>,
    ) -> Option<u64> {
        let started_at = time::mono();
        let bytes: u64 = objects.iter().map(|(_, object)| object.len() as u64).sum();

        // Retry while the store is busy, so that the page need not be fetched again.
        let mut remaining_objects = VecDeque::from(objects);
        let mut pending_writes = Vec::new();
        while !remaining_objects.is_empty() {
            let this = self.clone();
            let merge = move || {
                Ok((
                    this.merge_until_busy(&mut remaining_objects, source_state),
                    remaining_objects,
                ))
            };
            let (submitted_writes, rest) = worker::run_blocking("merging a partition", merge)
                .await
                .ok()?;
            pending_writes.extend(submitted_writes?);

            remaining_objects = rest;
            if !remaining_objects.is_empty() {
                cancel.has_changed().ok()?;
                tokio::time::sleep(HANDOFF_BUSY_PAUSE).await;
            }
        }

        for pending in pending_writes {
            pending.wait_durable().await.ok()?;
        }
        limit_rate(bytes, started_at).await;
        Some(bytes)
    }

    /// Merges objects from the front of the queue until the store is busy. Returns the writes to
    /// wait for, or `None` on failure. May block on disk I/O.
    fn merge_until_busy(
        &self,
        objects: &mut VecDeque<(WireKey, EncodedObject)>,
        source_state: SourceState,
    ) -> Option<Vec<PendingCommit>> {
        let mut pending_writes = Vec::new();
        while let Some((key, object)) = objects.front() {
            let key = key
                .to_index_key()
                .filter(|key| key.partition() == self.partition)?;
            let view = self.handoff.control.view();

            // Skip the object if its bucket was removed, or this node stopped owning its key, while
            // the response was in flight. The cleanup of such keys may already have run, so an
            // object stored now would never be removed.
            if let Some(bucket) = view.bucket_info(key.bucket())
                && !super::may_drop_key(&view, self.handoff.cluster.identity.node, &key)
            {
                let mut object = object.decode(&key).ok()?;
                object.convert_dedup_expiry(
                    source_state.monotonic_ms,
                    MonotonicTime::now().as_millis(),
                );

                let store = &self.handoff.store;
                match store.merge(&key, &object, bucket.kind, source_state.purge_floor) {
                    Err(StoreError::Busy) => break,
                    merge_result => pending_writes.extend(merge_result.ok()?),
                }
            }
            objects.pop_front();
        }
        Some(pending_writes)
    }
}

/// Enforces the handoff rate limit. Sleeps until the transfer of `bytes`, begun at `started_at`,
/// has taken at least as long as the limit requires.
pub(super) async fn limit_rate(bytes: u64, started_at: Instant) {
    let min_duration = Duration::from_micros(bytes * 1_000_000 / HANDOFF_BYTES_PER_SECOND);
    tokio::time::sleep(min_duration.saturating_sub(started_at.elapsed())).await;
}
