//! Tells workers which jobs of a queue they may try to lease. A queue is stored as rows, one per
//! job group, and the nodes that replicate a row are its owners. Each owner has a [`Window`]: an
//! in-memory list of the rows that are ready next. This module syncs the window with the store, and
//! answers a poll with an offer, which is a list of row keys from the window. The window is updated
//! only when a worker polls for jobs, so a queue without workers costs nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{Queue, Queues};
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_base::time::{self, SteadyTime};
use ringfort_proto::due;
use ringfort_proto::kv::index::{self, Index};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::rows::Partitions;
use ringfort_proto::kv::strong::cell;
use ringfort_proto::queue::id::Tag;
use ringfort_proto::queue::request::Offer;
use ringfort_proto::queue::row::RowHeader;
use ringfort_proto::queue::window::{
    LOOKAHEAD_MS, OfferContext, Position, REFILL_ROWS_MAX, Window,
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
const CHANGES_MAX: usize = 2048;
/// How long a request waits for the index of a new queue to be built.
const INDEX_BUILD_TIMEOUT: Duration = Duration::from_millis(1500);

#[derive(Default)]
pub(super) struct Offers {
    window: Window,
    /// How far the store's stream of changed keys has been read.
    cursor: Option<Cursor>,
    /// The version of the cluster layout (the assignment of partitions to nodes) for which the
    /// window was filled. `None` forces a refill, for example because the index was incomplete
    /// during the last fill.
    layout_version: Option<u64>,
    /// How many repairs of damaged data the store had made when the window was last reset. A repair
    /// makes rows readable again without reporting them as changed, so it forces a refill.
    repair_count: u64,
    homes: Homes,
}

/// The home partition of each node: a partition of which the node is the preferred owner. The
/// window assigns an ungrouped job to the home partition of the node that wrote the job. That node
/// then offers the job, and can lease it in one Paxos round.
///
/// The map is empty unless every owner replicates the whole queue.
type Homes = BTreeMap<NodeId, PartitionId>;

/// The nodes that replicate a queue.
#[derive(Default)]
pub(super) struct Owners {
    /// For each node, the partitions that it leads. A node leads a partition if it is the first
    /// live owner, that is, the most preferred of the reachable replicas.
    pub(super) led_partitions: BTreeMap<NodeId, Partitions>,
    homes: Homes,
    /// Whether this node has built the whole `ready` index, which sorts the rows by the time at
    /// which they become ready.
    is_indexed_locally: bool,
    /// When this cached value expires.
    expires_at: SteadyTime,
}

/// A row's key and partition, with its header and version if it is stored locally. These are the
/// arguments of [`Window::update_row`].
type LocalRow = (Blob, PartitionId, Option<(RowHeader, u64)>);

impl Queues {
    /// Returns the owners of a queue, which are cached for [`OWNERS_CACHE_TTL`].
    pub(super) fn owners(&self, queue: &Queue) -> Arc<Owners> {
        let mut owners = queue.owners.lock();
        if owners.expires_at <= SteadyTime::now() {
            let view = self.control.view();
            let mut partitions_by_node = BTreeMap::<_, Partitions>::new();
            let mut homes = Homes::new();
            let mut replicas_min = usize::MAX;
            for (bucket, partition) in view
                .bucket_info(queue.id)
                .into_iter()
                .cycle()
                .zip(PartitionId::all())
            {
                let first_owner =
                    self.kv
                        .strong()
                        .first_owner(&IndexKey::in_partition(partition, queue.id, &[]));
                let replicas = view
                    .assignment(partition)
                    .read_quorum(bucket.replication)
                    .owners;
                homes.extend(replicas.first().map(|preferred| (*preferred, partition)));
                replicas_min = replicas_min.min(replicas.len());
                for owner in replicas.iter() {
                    let partitions = partitions_by_node.entry(*owner).or_default();
                    if *owner == first_owner.unwrap_or(self.cluster.identity.node) {
                        partitions.insert(partition);
                    }
                }
            }

            if replicas_min < partitions_by_node.len() {
                homes.clear();
            }

            let indexed_partitions = self
                .store
                .field_indexes()
                .built_partitions(&Index::new(queue.id, &due::time_index(READY_FIELD)));
            let is_indexed_locally = indexed_partitions == Partitions::ALL;
            *owners = Arc::new(Owners {
                led_partitions: partitions_by_node,
                homes,
                is_indexed_locally,
                expires_at: SteadyTime::now() + OWNERS_CACHE_TTL,
            });
        }
        Arc::clone(&owners)
    }

    /// Builds the window's input: the cluster time, the monotonic time, and the partitions that
    /// this node leads.
    fn offer_context(&self, queue: &Queue, now_ms: u64) -> OfferContext {
        let led_partitions = self
            .owners(queue)
            .led_partitions
            .get(&self.cluster.identity.node)
            .copied()
            .unwrap_or_default();
        OfferContext {
            now_ms,
            steady_ms: SteadyTime::now().as_millis(),
            first_owner_partitions: led_partitions,
        }
    }

    /// Returns the owner to which a take (a worker's request for jobs) should go first, according
    /// to the local replica. Returns `None` if this node does not replicate and index the whole
    /// queue.
    pub(super) async fn preferred_owner(
        self: &Arc<Self>,
        queue: &Queue,
        now_ms: u64,
    ) -> Option<NodeId> {
        let owners = self.owners(queue);
        if owners.homes.len() < 2
            || !owners.homes.contains_key(&self.cluster.identity.node)
            || !self.cluster.is_serving()
        {
            return None;
        }

        // Give up while the local index is incomplete. `update_window` would wait for the index,
        // although other owners can offer rows now.
        if !owners.is_indexed_locally {
            return None;
        }

        let mut offers = queue.offers.lock().await;
        self.update_window(queue, &mut offers, now_ms).await.ok()?;
        let partition = offers
            .window
            .preferred_partition(&self.offer_context(queue, now_ms))?;
        owners
            .led_partitions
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
        let mut offers = queue.offers.lock().await;
        self.update_window(queue, &mut offers, now_ms).await?;
        Ok(offers
            .window
            .offer(&self.offer_context(queue, now_ms), limit))
    }

    /// Waits until this node has a row to offer, but at most [`POLL_WAIT_MS`]. `request_time_ms` is
    /// the cluster time according to the requesting node.
    pub(super) async fn wait_for_offer(
        self: &Arc<Self>,
        queue: &Queue,
        request_time_ms: u64,
    ) -> Result<(), NodeError> {
        let started_at = SteadyTime::now();
        loop {
            let mut offers = queue.offers.lock().await;
            let mut changes = self
                .update_window(queue, &mut offers, request_time_ms)
                .await?;
            let waited_ms = time::millis(started_at.elapsed());
            let next_in_ms = offers
                .window
                .next_offer_in_ms(&self.offer_context(queue, request_time_ms + waited_ms));
            drop(offers);

            let remaining_ms = next_in_ms.min(POLL_WAIT_MS.saturating_sub(waited_ms));
            if remaining_ms == 0 {
                return Ok(());
            }
            let _timeout_result =
                timeout(Duration::from_millis(remaining_ms), changes.changed()).await;
        }
    }

    /// Reads a row from the local replica. A damaged row is treated as absent, because the damage
    /// raises a separate alarm and the other owners still offer the row.
    fn read_local_row(
        &self,
        bucket: BucketId,
        homes: &Homes,
        key: &[u8],
    ) -> Result<LocalRow, NodeError> {
        let index_key = IndexKey::new(bucket, &Key::new(key.to_vec())?);
        let cell = skip_damaged(self.store.read(&index_key))?;
        let value = cell.as_deref().and_then(cell::value);
        let head_and_version = value.and_then(|value| {
            Some((
                RowHeader::decode(&value.live_value(0)?.1.0)?,
                Tag::from_version(value.stamp, value.dot).0,
            ))
        });

        let home = match value {
            Some(value) if is_ungrouped(key) => homes.get(&value.dot.actor.node),
            _ => None,
        };
        Ok((
            Blob(key.to_vec().into()),
            home.copied().unwrap_or(index_key.partition()),
            head_and_version,
        ))
    }

    /// Updates the window with every change that is durable on this node. The returned receiver
    /// signals later changes.
    async fn update_window(
        self: &Arc<Self>,
        queue: &Queue,
        offers: &mut Offers,
        now_ms: u64,
    ) -> Result<watch::Receiver<()>, NodeError> {
        let bucket = queue.id;
        let owners = self.owners(queue);
        let mut changes = self
            .store
            .change_feeds()
            .drain(bucket, offers.cursor)
            .ok_or(NodeError::Busy)?;
        let layout_version = Some(self.control.view().state.layout.version);
        let repair_count = self.store.damage().repair_count();
        changes.keys.sort_unstable();
        changes.keys.dedup();

        if changes.has_gap
            || changes.keys.len() > CHANGES_MAX
            || offers.layout_version != layout_version
            || offers.homes != owners.homes
            || offers.repair_count != repair_count
        {
            *offers = Offers {
                layout_version,
                repair_count,
                homes: owners.homes.clone(),
                ..Offers::default()
            };
            changes.keys.clear();
        }

        for key in &changes.keys {
            let (key, partition, head_and_version) =
                self.read_local_row(bucket, &owners.homes, &key.0)?;
            offers.window.update_row(key, partition, head_and_version);
        }
        // Advance the cursor only after all reads have succeeded, so that a failed read is retried.
        offers.cursor = Some(changes.next_cursor);

        while let Some(after) = offers.window.refill_position(now_ms).cloned() {
            if !Box::pin(self.wait_for_ready_index(bucket)).await? {
                offers.layout_version = None;
            }

            let homes = owners.homes.clone();
            let this = Arc::clone(self);
            let (end, rows) = worker::block("finding ready jobs", move || {
                this.read_ready_page(bucket, &homes, &after, now_ms)
            })
            .await?;
            offers.window.extend_to(end);
            for (key, partition, head_and_version) in rows {
                offers.window.update_row(key, partition, head_and_version);
            }
        }
        Ok(changes.changed)
    }

    /// Waits until the `ready` index is built. Returns false if damaged data prevents some
    /// partitions from being indexed. Such damage raises a separate alarm, and must not stop the
    /// rest of the queue.
    async fn wait_for_ready_index(&self, bucket: BucketId) -> Result<bool, NodeError> {
        let index = Index::new(bucket, &due::time_index(READY_FIELD));
        let deadline = SteadyTime::now() + INDEX_BUILD_TIMEOUT;
        loop {
            let built_partitions = self.store.field_indexes().built_partitions(&index);
            if built_partitions == Partitions::ALL {
                return Ok(true);
            }
            if !built_partitions.is_empty() && self.store.field_indexes().failure().is_some() {
                return Ok(false);
            }
            if SteadyTime::now() >= deadline {
                return Err(NodeError::IndexBuilding(READY_FIELD.to_owned()));
            }

            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Reads the next page of the `ready` index. Returns the position reached and the rows. Blocks
    /// the thread.
    fn read_ready_page(
        &self,
        bucket: BucketId,
        homes: &Homes,
        (from_ms, after): &Position,
        now_ms: u64,
    ) -> Result<(Position, Vec<LocalRow>), NodeError> {
        self.kv.wait_for_index_to_catch_up()?;
        let to_ms = now_ms + LOOKAHEAD_MS;
        let mut search = self
            .due_rows
            .build_search(bucket, READY_FIELD, &(*from_ms..=to_ms))
            .ok_or(NodeError::Busy)?;
        search.limit = REFILL_ROWS_MAX;
        search
            .range
            .skip_through(&index::position_of_time(*from_ms, &after.0));
        let page = self
            .due_rows
            .search_local_index(&mut search)
            .ok_or(NodeError::Busy)?;

        let end = match &page.scanned_through {
            Some(last) => index::time_and_key_of(&last.0).ok_or_else(super::corrupt_row_error)?,
            None => (to_ms + 1, Blob::default()),
        };
        let keys = page
            .positions
            .iter()
            .filter_map(|position| index::key_of(&position.0));
        Ok((
            end,
            keys.map(|key| self.read_local_row(bucket, homes, key))
                .collect::<Result<_, _>>()?,
        ))
    }
}
