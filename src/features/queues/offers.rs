//! Finds the jobs of a queue that a worker may try to lease. A queue is stored as rows, one per job
//! group. The nodes that replicate a row are its *owners*, and the first reachable owner is its
//! *primary*.
//!
//! Each owner has a [`Window`]: an in-memory list of the rows that become ready next. This module
//! syncs the window with the store. It answers a poll with an *offer*: a list of row keys from the
//! window. The window is updated only when a worker polls, so a queue without workers costs
//! nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{Queue, Queues};
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_base::time::{self, MonotonicTime};
use ringfort_proto::due;
use ringfort_proto::kv::index::{self, Index};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::rows::Partitions;
use ringfort_proto::kv::strong::cell;
use ringfort_proto::queue::id::Tag;
use ringfort_proto::queue::request::Offer;
use ringfort_proto::queue::row::RowHeader;
use ringfort_proto::queue::window::{
    IndexPosition, LOOKAHEAD_MS, OfferContext, REFILL_ROWS_MAX, Window,
};
use ringfort_proto::queue::{READY_FIELD, is_ungrouped};
use ringfort_proto::watch::feed::{Cursor, POLL_WAIT_MS};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_store::partition::skip_damaged;

/// How long [`Owners`] is cached.
const OWNERS_CACHE_TTL: Duration = Duration::from_millis(250);
/// If more keys than this have changed, refilling the window from the index is cheaper than reading
/// each key.
const CHANGED_KEYS_MAX: usize = 2048;
/// How long a request waits for the index of a new queue to be built.
const INDEX_BUILD_TIMEOUT: Duration = Duration::from_millis(1500);

/// The window of one queue, and the state needed to keep it in sync with the store.
#[derive(Default)]
pub(super) struct OfferState {
    window: Window,
    /// The read position in the store's feed of changed keys.
    cursor: Option<Cursor>,
    /// The version of the cluster layout (the assignment of partitions to nodes) when the window
    /// was filled. `None` forces a refill, for example because the index was incomplete during the
    /// last fill.
    layout_version: Option<u64>,
    /// The store's count of data repairs when the window was last reset. A new repair forces a
    /// refill, because repaired rows do not appear in the feed of changed keys.
    repair_count: u64,
    home_partitions: HomePartitions,
}

/// Maps each node to its *home partition*: any one partition whose owner list starts with that
/// node.
///
/// The window assigns an ungrouped job to the home partition of the node that wrote it, not to the
/// partition of its key. That makes the writer the job's primary. The writer can lease the job
/// fastest, in one Paxos round.
///
/// The map is empty unless every owner replicates the whole queue.
type HomePartitions = BTreeMap<NodeId, PartitionId>;

/// The nodes that replicate a queue.
#[derive(Default)]
pub(super) struct Owners {
    /// For each owner, the partitions for which it is the primary.
    pub(super) primary_partitions: BTreeMap<NodeId, Partitions>,
    home_partitions: HomePartitions,
    /// Whether this node has finished building the queue's `ready` index. That index sorts rows by
    /// the time at which they become ready.
    is_indexed_locally: bool,
    /// When this cached value expires.
    expires_at: MonotonicTime,
}

/// The arguments of [`Window::update_row`]: a row's key, its partition, and its header and version.
/// The header and version are `None` if the row is not stored locally.
type LocalRow = (Blob, PartitionId, Option<(RowHeader, u64)>);

impl Queues {
    /// Returns the owners of a queue, which are cached for [`OWNERS_CACHE_TTL`].
    pub(super) fn owners(&self, queue: &Queue) -> Arc<Owners> {
        let mut owners = queue.owners.lock();
        if owners.expires_at <= MonotonicTime::now() {
            let view = self.control.view();
            let mut partitions_by_node = BTreeMap::<_, Partitions>::new();
            let mut home_partitions = HomePartitions::new();
            let mut replica_count_min = usize::MAX;
            for (bucket, partition) in view
                .bucket_info(queue.id)
                .into_iter()
                .cycle()
                .zip(PartitionId::all())
            {
                let remote_primary = self.kv.strong().remote_first_owner(&IndexKey::in_partition(
                    partition,
                    queue.id,
                    &[],
                ));
                let replicas = view
                    .assignment(partition)
                    .read_quorum(bucket.replication)
                    .owners;
                home_partitions.extend(
                    replicas
                        .first()
                        .map(|first_owner| (*first_owner, partition)),
                );
                replica_count_min = replica_count_min.min(replicas.len());
                for owner in replicas.iter() {
                    let partitions = partitions_by_node.entry(*owner).or_default();
                    if *owner == remote_primary.unwrap_or(self.cluster.identity.node) {
                        partitions.insert(partition);
                    }
                }
            }

            if replica_count_min < partitions_by_node.len() {
                home_partitions.clear();
            }

            let indexed_partitions = self
                .store
                .field_indexes()
                .built_partitions(&Index::new(queue.id, &due::time_index(READY_FIELD)));
            let is_indexed_locally = indexed_partitions == Partitions::ALL;
            *owners = Arc::new(Owners {
                primary_partitions: partitions_by_node,
                home_partitions,
                is_indexed_locally,
                expires_at: MonotonicTime::now() + OWNERS_CACHE_TTL,
            });
        }
        Arc::clone(&owners)
    }

    /// Builds the window's input: the cluster's shared time, the monotonic time, and the partitions
    /// for which this node is the primary.
    fn offer_context(&self, queue: &Queue, now_ms: u64) -> OfferContext {
        let local_partitions = self
            .owners(queue)
            .primary_partitions
            .get(&self.cluster.identity.node)
            .copied()
            .unwrap_or_default();
        OfferContext {
            now_ms,
            monotonic_ms: MonotonicTime::now().as_millis(),
            primary_partitions: local_partitions,
        }
    }

    /// Uses the local replica to choose which owner to ask first for an offer. Returns `None`
    /// unless this node replicates and has indexed the whole queue.
    pub(super) async fn preferred_owner(
        self: &Arc<Self>,
        queue: &Queue,
        now_ms: u64,
    ) -> Option<NodeId> {
        let owners = self.owners(queue);
        if owners.home_partitions.len() < 2
            || !owners
                .home_partitions
                .contains_key(&self.cluster.identity.node)
            || !self.cluster.is_serving()
        {
            return None;
        }

        // With an incomplete local index, `update_window` would wait for the index to be built. Do
        // not wait, because other owners may already be able to offer rows.
        if !owners.is_indexed_locally {
            return None;
        }

        let mut offer_state = queue.offer_state.lock().await;
        self.update_window(queue, &mut offer_state, now_ms)
            .await
            .ok()?;
        let partition = offer_state
            .window
            .preferred_partition(&self.offer_context(queue, now_ms))?;
        owners
            .primary_partitions
            .iter()
            .find(|(_, partitions)| partitions.contains(partition))
            .map(|(node, _)| *node)
    }

    pub(super) async fn offer_rows(
        self: &Arc<Self>,
        queue: &Queue,
        now_ms: u64,
        limit: usize,
    ) -> Result<Offer, NodeError> {
        let mut offer_state = queue.offer_state.lock().await;
        self.update_window(queue, &mut offer_state, now_ms).await?;
        Ok(offer_state
            .window
            .offer(&self.offer_context(queue, now_ms), limit))
    }

    /// Waits until this node has a row to offer, for at most [`POLL_WAIT_MS`]. `request_time_ms` is
    /// the current time according to the requesting node.
    pub(super) async fn wait_for_offer(
        self: &Arc<Self>,
        queue: &Queue,
        request_time_ms: u64,
    ) -> Result<(), NodeError> {
        let started_at = MonotonicTime::now();
        loop {
            let mut offer_state = queue.offer_state.lock().await;
            let mut change_receiver = self
                .update_window(queue, &mut offer_state, request_time_ms)
                .await?;
            let waited_ms = time::millis(started_at.elapsed());
            let next_offer_in_ms = offer_state
                .window
                .next_offer_in_ms(&self.offer_context(queue, request_time_ms + waited_ms));
            drop(offer_state);

            let remaining_ms = next_offer_in_ms.min(POLL_WAIT_MS.saturating_sub(waited_ms));
            if remaining_ms == 0 {
                return Ok(());
            }
            let _timeout_result = timeout(
                Duration::from_millis(remaining_ms),
                change_receiver.changed(),
            )
            .await;
        }
    }

    /// Reads a row from the local replica. A damaged row is treated as absent. This is safe: the
    /// damage raises its own alarm, and the other owners still offer the row.
    fn read_local_row(
        &self,
        bucket: BucketId,
        home_partitions: &HomePartitions,
        key: &[u8],
    ) -> Result<LocalRow, NodeError> {
        let index_key = IndexKey::new(bucket, &Key::new(key.to_vec())?);
        let stored_object = skip_damaged(self.store.read(&index_key))?;
        let value = stored_object.as_deref().and_then(cell::value);
        let header_and_version = value.and_then(|value| {
            Some((
                RowHeader::decode(&value.live_value(0)?.1.0)?,
                Tag::from_version(value.stamp, value.dot).0,
            ))
        });

        let home_partition = match value {
            Some(value) if is_ungrouped(key) => home_partitions.get(&value.dot.actor.node),
            _ => None,
        };
        Ok((
            Blob(key.to_vec().into()),
            home_partition.copied().unwrap_or(index_key.partition()),
            header_and_version,
        ))
    }

    /// Updates the window with every change that is durable on this node. The returned channel
    /// signals later changes.
    async fn update_window(
        self: &Arc<Self>,
        queue: &Queue,
        offer_state: &mut OfferState,
        now_ms: u64,
    ) -> Result<watch::Receiver<()>, NodeError> {
        let bucket = queue.id;
        let owners = self.owners(queue);
        let mut changes = self
            .store
            .change_feeds()
            .drain(bucket, offer_state.cursor)
            .ok_or(NodeError::Busy)?;
        let layout_version = Some(self.control.view().state.layout.version);
        let repair_count = self.store.damage().repair_count();
        changes.keys.sort_unstable();
        changes.keys.dedup();

        if changes.has_gap
            || changes.keys.len() > CHANGED_KEYS_MAX
            || offer_state.layout_version != layout_version
            || offer_state.home_partitions != owners.home_partitions
            || offer_state.repair_count != repair_count
        {
            *offer_state = OfferState {
                layout_version,
                repair_count,
                home_partitions: owners.home_partitions.clone(),
                ..OfferState::default()
            };
            changes.keys.clear();
        }

        for key in &changes.keys {
            let (key, partition, header_and_version) =
                self.read_local_row(bucket, &owners.home_partitions, &key.0)?;
            offer_state
                .window
                .update_row(key, partition, header_and_version);
        }
        // Advance the cursor only after all reads have succeeded, so that a failed read is retried.
        offer_state.cursor = Some(changes.next_cursor);

        while let Some(start_position) = offer_state.window.refill_position(now_ms).cloned() {
            if !Box::pin(self.wait_for_ready_index(bucket)).await? {
                offer_state.layout_version = None;
            }

            let home_partitions = owners.home_partitions.clone();
            let this = Arc::clone(self);
            let (end_position, rows) = worker::run_blocking("finding ready jobs", move || {
                this.read_ready_page(bucket, &home_partitions, &start_position, now_ms)
            })
            .await?;
            offer_state.window.extend_to(end_position);
            for (key, partition, header_and_version) in rows {
                offer_state
                    .window
                    .update_row(key, partition, header_and_version);
            }
        }
        Ok(changes.change_receiver)
    }

    /// Waits until the `ready` index is built, and returns true. Fails after `INDEX_BUILD_TIMEOUT`.
    ///
    /// Returns false if damaged data prevents some partitions from being indexed, so that the rest
    /// of the queue keeps working. The damage raises its own alarm.
    async fn wait_for_ready_index(&self, bucket: BucketId) -> Result<bool, NodeError> {
        let index = Index::new(bucket, &due::time_index(READY_FIELD));
        let deadline = MonotonicTime::now() + INDEX_BUILD_TIMEOUT;
        loop {
            let built_partitions = self.store.field_indexes().built_partitions(&index);
            if built_partitions == Partitions::ALL {
                return Ok(true);
            }
            if !built_partitions.is_empty() && self.store.field_indexes().failure().is_some() {
                return Ok(false);
            }
            if MonotonicTime::now() >= deadline {
                return Err(NodeError::IndexBuilding(READY_FIELD.to_owned()));
            }

            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Reads the next page of the `ready` index. Returns the page's end position and its rows.
    /// Blocks the thread.
    fn read_ready_page(
        &self,
        bucket: BucketId,
        home_partitions: &HomePartitions,
        (from_ms, after_key): &IndexPosition,
        now_ms: u64,
    ) -> Result<(IndexPosition, Vec<LocalRow>), NodeError> {
        self.kv.wait_for_index_to_catch_up()?;
        let to_ms = now_ms + LOOKAHEAD_MS;
        let mut search = self
            .due_row_index
            .build_search(bucket, READY_FIELD, &(*from_ms..=to_ms))
            .ok_or(NodeError::Busy)?;
        search.limit = REFILL_ROWS_MAX;
        search
            .range
            .skip_through(&index::position_of_time(*from_ms, &after_key.0));
        let page = self
            .due_row_index
            .search_local_index(&mut search)
            .ok_or(NodeError::Busy)?;

        let end_position = match &page.scanned_through {
            Some(last_position) => {
                index::time_and_key_of(&last_position.0).ok_or_else(super::corrupt_row_error)?
            }
            None => (to_ms + 1, Blob::default()),
        };
        let keys = page
            .positions
            .iter()
            .filter_map(|position| index::key_of(&position.0));
        Ok((
            end_position,
            keys.map(|key| self.read_local_row(bucket, home_partitions, key))
                .collect::<Result<_, _>>()?,
        ))
    }
}
