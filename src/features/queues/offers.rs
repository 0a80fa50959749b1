//! Keeps this node's [`Window`] of ready rows in sync with its store. An offer lists keys from that
//! window, as candidates for a worker. The window is updated only when a worker polls for jobs, so
//! a queue without workers costs nothing.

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
use ringfort_proto::queue::row::Head;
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
    cursor: Option<Cursor>,
    /// The layout version for which the window was filled. `None` forces a refill, as when the
    /// index was incomplete.
    layout: Option<u64>,
    /// The store's count of repairs when the window was last reset.
    repairs: u64,
    homes: Homes,
}

/// For each node, a partition of which it is the preferred owner. The window files a job without a
/// group under the home of the node that wrote it. That node then offers the job, and can lease it
/// in one Paxos round.
///
/// It is empty unless every owner replicates the whole queue and follows this rule.
type Homes = BTreeMap<NodeId, PartitionId>;

/// All nodes that replicate a queue, each with the partitions for which it is the first live owner:
/// the preferred one among the reachable replicas.
#[derive(Default)]
pub(super) struct Owners {
    pub(super) leads: BTreeMap<NodeId, Partitions>,
    homes: Homes,
    /// Whether this node has built the whole `ready` index.
    is_indexed_locally: bool,
    /// When this cached value expires.
    until: SteadyTime,
}

/// A row's key and partition, with its head and version if it is stored locally. These are the
/// arguments of [`Window::update_row`].
type LocalRow = (Blob, PartitionId, Option<(Head, u64)>);

impl Queues {
    /// Returns the owners of a queue, which are cached for [`OWNERS_CACHE_TTL`].
    pub(super) fn owners(&self, queue: &Queue) -> Arc<Owners> {
        let mut owners = queue.owners.lock();
        if owners.until <= SteadyTime::now() {
            let view = self.control.view();
            let mut leads = BTreeMap::<_, Partitions>::new();
            let mut homes = Homes::new();
            let mut replicas_min = usize::MAX;
            for (bucket, partition) in view
                .bucket(queue.id)
                .into_iter()
                .cycle()
                .zip(PartitionId::all())
            {
                let first = self.keys.strong().first_owner(&IndexKey::in_partition(
                    partition,
                    queue.id,
                    &[],
                ));
                let replicas = view.assignment(partition).reads(bucket.numbers).owners;
                homes.extend(replicas.first().map(|preferred| (*preferred, partition)));
                replicas_min = replicas_min.min(replicas.len());
                for owner in replicas.iter() {
                    let partitions = leads.entry(*owner).or_default();
                    if *owner == first.unwrap_or(self.cluster.who.node) {
                        partitions.insert(partition);
                    }
                }
            }

            if replicas_min < leads.len() {
                homes.clear();
            }

            let indexed = self
                .store
                .fields()
                .built(&Index::new(queue.id, &due::time_index(READY_FIELD)));
            let is_indexed_locally = indexed == Partitions::ALL;
            *owners = Arc::new(Owners {
                leads,
                homes,
                is_indexed_locally,
                until: SteadyTime::now() + OWNERS_CACHE_TTL,
            });
        }
        Arc::clone(&owners)
    }

    /// The current times and the partitions for which this node is the first live owner, as input
    /// for the window.
    fn offer_context(&self, queue: &Queue, now_ms: u64) -> OfferContext {
        let leads = self
            .owners(queue)
            .leads
            .get(&self.cluster.who.node)
            .copied()
            .unwrap_or_default();
        OfferContext {
            now_ms,
            steady_ms: SteadyTime::now().as_millis(),
            leads,
        }
    }

    /// Returns the owner to which a take should send its first request, according to the local
    /// replica. Returns `None` if that replica does not show the whole queue.
    pub(super) async fn preferred_owner(
        self: &Arc<Self>,
        queue: &Queue,
        now_ms: u64,
    ) -> Option<NodeId> {
        let owners = self.owners(queue);
        if owners.homes.len() < 2
            || !owners.homes.contains_key(&self.cluster.who.node)
            || !self.cluster.is_serving()
        {
            return None;
        }

        // A window that waits for its index must not delay the offers of other owners.
        if !owners.is_indexed_locally {
            return None;
        }

        let mut offers = queue.offers.lock().await;
        self.update_window(queue, &mut offers, now_ms).await.ok()?;
        let partition = offers
            .window
            .preferred_partition(&self.offer_context(queue, now_ms))?;
        owners
            .leads
            .iter()
            .find(|(_, leads)| leads.contains(partition))
            .map(|(node, _)| *node)
    }

    pub(super) async fn offer(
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

    /// Waits until this node has a row to offer, but at most [`POLL_WAIT_MS`]. `from_ms` is the
    /// requester's cluster time.
    pub(super) async fn wait_for_offer(
        self: &Arc<Self>,
        queue: &Queue,
        from_ms: u64,
    ) -> Result<(), NodeError> {
        let began = SteadyTime::now();
        loop {
            let mut offers = queue.offers.lock().await;
            let mut changes = self.update_window(queue, &mut offers, from_ms).await?;
            let waited_ms = time::millis(began.elapsed());
            let next_in_ms = offers
                .window
                .next_offer_in_ms(&self.offer_context(queue, from_ms + waited_ms));
            drop(offers);

            let left_ms = next_in_ms.min(POLL_WAIT_MS.saturating_sub(waited_ms));
            if left_ms == 0 {
                return Ok(());
            }
            let _nothing_changed = timeout(Duration::from_millis(left_ms), changes.changed()).await;
        }
    }

    /// Reads a row from the local replica. A damaged row counts as absent: it raises its own alarm,
    /// and the other owners offer it.
    fn read_local_row(
        &self,
        bucket: BucketId,
        homes: &Homes,
        key: &[u8],
    ) -> Result<LocalRow, NodeError> {
        let index_key = IndexKey::new(bucket, &Key::new(key.to_vec())?);
        let cell = skip_damaged(self.store.read(&index_key))?;
        let value = cell.as_deref().and_then(cell::value);
        let stored = value.and_then(|value| {
            Some((
                Head::decode(&value.live(0)?.1.0)?,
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
            stored,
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
        let mut changed = self
            .store
            .feeds()
            .drain(bucket, offers.cursor)
            .ok_or(NodeError::Busy)?;
        let layout = Some(self.control.view().state.layout.version);
        let repairs = self.store.damage().repairs();
        changed.keys.sort_unstable();
        changed.keys.dedup();

        if changed.has_gap
            || changed.keys.len() > CHANGES_MAX
            || offers.layout != layout
            || offers.homes != owners.homes
            || offers.repairs != repairs
        {
            *offers = Offers {
                layout,
                repairs,
                homes: owners.homes.clone(),
                ..Offers::default()
            };
            changed.keys.clear();
        }

        for key in &changed.keys {
            let (key, partition, stored) = self.read_local_row(bucket, &owners.homes, &key.0)?;
            offers.window.update_row(key, partition, stored);
        }
        // Advance the cursor only after all reads have succeeded, so that a failed read is retried.
        offers.cursor = Some(changed.next);

        while let Some(after) = offers.window.refill_position(now_ms).cloned() {
            if !Box::pin(self.wait_for_ready_index(bucket)).await? {
                offers.layout = None;
            }

            let homes = owners.homes.clone();
            let this = Arc::clone(self);
            let (end, rows) = worker::block("finding ready jobs", move || {
                this.read_ready_page(bucket, &homes, &after, now_ms)
            })
            .await?;
            offers.window.extend_to(end);
            for (key, partition, stored) in rows {
                offers.window.update_row(key, partition, stored);
            }
        }
        Ok(changed.more)
    }

    /// Waits until the `ready` index is built. Returns false if damage keeps some partitions from
    /// being indexed, which has its own alarm and must not stop the rest of the queue.
    async fn wait_for_ready_index(&self, bucket: BucketId) -> Result<bool, NodeError> {
        let index = Index::new(bucket, &due::time_index(READY_FIELD));
        let deadline = SteadyTime::now() + INDEX_BUILD_TIMEOUT;
        loop {
            let built = self.store.fields().built(&index);
            if built == Partitions::ALL {
                return Ok(true);
            }
            if !built.is_empty() && self.store.fields().failure().is_some() {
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
        self.keys.wait_for_whole_index()?;
        let to_ms = now_ms + LOOKAHEAD_MS;
        let mut search = self
            .due
            .build_search(bucket, READY_FIELD, &(*from_ms..=to_ms))
            .ok_or(NodeError::Busy)?;
        search.limit = REFILL_ROWS_MAX;
        search
            .span
            .pass(&index::position_of_time(*from_ms, &after.0));
        let found = self.due.candidates(&mut search).ok_or(NodeError::Busy)?;

        let end = match &found.reached {
            Some(last) => index::time_and_key_of(&last.0).ok_or_else(super::corrupt_row_error)?,
            None => (to_ms + 1, Blob::default()),
        };
        let keys = found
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
