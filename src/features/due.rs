//! Finds the due rows of a strongly consistent bucket, such as a queue. A row is a stored value,
//! and it is *due* once the time in its `due` field has passed. A due row is found again and again
//! until that field changes.
//!
//! Each node searches its local index, by the rules of [`ringfort_proto::due`]. Rows that are not
//! due cost neither memory nor time.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use ringfort_base::codec::Blob;
use ringfort_base::id::BucketId;
use ringfort_base::tick;
use ringfort_kv::Keys;
use ringfort_proto::due::{self, Cursor};
use ringfort_proto::kv::index::{
    self, Candidates, Index, IndexResponse, SearchRequest, Selection, Type,
};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::pointer;
use ringfort_proto::kv::rows::{Partitions, ScanOrder};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::partition::open::DiskStore;
use ringfort_store::partition::skip_damaged;

const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
const ROWS_PER_PAGE: u32 = 500;
/// The most rows of one bucket that are handled concurrently.
const CONCURRENT_ROWS_MAX: usize = 64;

/// Searches this node's index for due rows. Also creates a [`DueRowFinder`] for each bucket.
#[derive(Clone)]
pub struct DueRowIndex {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    store: Arc<DiskStore>,
    kv: Keys,
    is_valid_row: RowFilter,
}

/// Given a row's key and value, returns whether the row is valid for the handler. Invalid rows are
/// skipped, because the handler could not update their `due` field and they would stay due forever.
pub type RowFilter = fn(&[u8], &[u8]) -> bool;

/// Periodically searches one bucket for due rows, and runs a handler for each. Tracks the rows that
/// are in flight (being handled).
pub struct DueRowFinder {
    due_row_index: DueRowIndex,
    bucket: BucketId,
    handler_permits: Arc<Semaphore>,
    in_flight_keys: Arc<Mutex<BTreeSet<IndexKey>>>,
    /// When the oldest waiting row became due.
    oldest_due_ms: Mutex<Option<u64>>,
}

/// Removes a row from the in-flight set when dropped, even after a panic, so that the row can be
/// handled again.
struct InFlightGuard(Arc<Mutex<BTreeSet<IndexKey>>>, IndexKey);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

impl DueRowIndex {
    pub fn new(runtime: &Runtime, kv: Keys, is_valid_row: RowFilter) -> Self {
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            store: runtime.store.clone(),
            kv,
            is_valid_row,
        }
    }

    pub fn finder_for(&self, bucket: BucketId) -> DueRowFinder {
        DueRowFinder {
            due_row_index: self.clone(),
            bucket,
            handler_permits: Arc::new(Semaphore::new(CONCURRENT_ROWS_MAX)),
            in_flight_keys: Arc::default(),
            oldest_due_ms: Mutex::default(),
        }
    }

    /// Builds an index search for rows whose `field` lies within `time_range_ms`. The search covers
    /// the partitions that this node replicates and has already indexed. Returns `None` if the
    /// bucket does not exist.
    pub(crate) fn build_search(
        &self,
        bucket: BucketId,
        field: &str,
        time_range_ms: &RangeInclusive<u64>,
    ) -> Option<SearchRequest> {
        let view = self.control.view();
        let replication = view.bucket_info(bucket)?.replication;
        let local_node = self.cluster.identity.node;
        let partitions = Partitions::ALL
            .iter()
            .filter(|partition| {
                view.assignment(*partition)
                    .is_owner(local_node, replication)
            })
            .collect();

        let [lower_bound, upper_bound] = [*time_range_ms.start(), time_range_ms.end() + 1]
            .map(|ms| Type::Number.encode_value(&ms.to_string()));
        let range = Selection {
            lower_bound,
            upper_bound,
            ..Selection::default()
        }
        .position_range(ScanOrder::Forward);
        let index = Index::new(bucket, &due::time_index(field));
        let partitions = self
            .store
            .field_indexes()
            .built_partitions(&index)
            .intersection(partitions);
        Some(SearchRequest {
            index,
            partitions,
            key_prefix: Blob::default(),
            range,
            limit: ROWS_PER_PAGE,
        })
    }

    /// Runs a search on the local index, and removes the unavailable partitions from `search`.
    /// Returns `None` while the index is being built. Blocks the thread.
    pub(crate) fn search_local_index(&self, search: &mut SearchRequest) -> Option<Candidates> {
        loop {
            // Search even if this node has lost some rows, so that the intact rows can be handled
            // before the lost rows are repaired.
            match self.store.search_despite_gaps(search) {
                IndexResponse::Found(candidates) => return Some(candidates),
                // Skip the partitions that this node cannot search. Their other replicas find those
                // rows.
                IndexResponse::Unavailable(unavailable_partitions) => {
                    for partition in unavailable_partitions.iter() {
                        search.partitions.remove(partition);
                    }
                }
                IndexResponse::Building(_) | IndexResponse::Progress(..) => return None,
            }
        }
    }

    /// Reads one page of rows with their due times, and prepares the search for the next page.
    /// Blocks the thread.
    fn read_page(&self, mut search: SearchRequest) -> Result<DuePage, NodeError> {
        let candidates = self
            .search_local_index(&mut search)
            .ok_or(NodeError::Busy)?;

        // The index lags behind the rows, so read each row to get its current due time.
        let mut rows = Vec::new();
        for key in candidates
            .positions
            .iter()
            .filter_map(|position| index::key_of(&position.0))
        {
            let key = IndexKey::new(search.index.bucket, &Key::new(key.to_vec())?);
            let due_ms = skip_damaged(self.store.read(&key))?.and_then(|object| {
                let value = &object.live_siblings(0).next()?.live_value(0)?.1.0;
                let due_ms = pointer::find(value, &[due::FIELD.to_owned()])?
                    .parse()
                    .ok()?;
                (self.is_valid_row)(key.user_key(), value).then_some(due_ms)
            });
            rows.extend(due_ms.map(|due_ms| (key, due_ms)));
        }

        if let Some(last_position) = &candidates.scanned_through {
            search.range.skip_through(&last_position.0);
        }
        Ok(DuePage {
            rows,
            next_search: candidates.scanned_through.map(|_| search),
        })
    }
}

struct DuePage {
    rows: Vec<(IndexKey, u64)>,
    /// The search for the next page, or `None` after the last page.
    next_search: Option<SearchRequest>,
}

impl DueRowFinder {
    /// How long the oldest due row has waited.
    pub fn lag_ms(&self) -> u64 {
        self.oldest_due_ms.lock().map_or(0, |oldest_due_ms| {
            self.due_row_index
                .cluster
                .earliest_time_ms()
                .saturating_sub(oldest_due_ms)
        })
    }

    /// Spawns `handler` for each due row that this node is responsible for, oldest first. Never
    /// returns.
    pub async fn run<F: Future<Output = ()> + Send + 'static>(
        &self,
        handler: impl Fn(&IndexKey) -> F + Sync,
    ) {
        let cluster = &self.due_row_index.cluster;
        let mut cursor = Cursor::default();
        loop {
            tick::next(SEARCH_INTERVAL).await;
            if cluster.time().is_none()
                || !cluster.is_serving()
                || self.search_once(&mut cursor, &handler).await.is_none()
            {
                cursor = Cursor::default();
            }
        }
    }

    /// Runs one search, and spawns handlers for its rows. Returns `None` if the search failed
    /// before its end.
    async fn search_once<F: Future<Output = ()> + Send + 'static>(
        &self,
        cursor: &mut Cursor,
        handler: &(impl Fn(&IndexKey) -> F + Sync),
    ) -> Option<()> {
        let time_range_ms = cursor.advance(self.due_row_index.cluster.earliest_time_ms());
        let mut pending_search =
            self.due_row_index
                .build_search(self.bucket, due::FIELD, &time_range_ms);
        while let Some(search) = pending_search {
            let due_row_index = self.due_row_index.clone();
            let page_read =
                worker::run_blocking("finding due rows", move || due_row_index.read_page(search));
            let DuePage {
                mut rows,
                next_search,
            } = page_read
                .await
                .inspect_err(|error| tracing::debug!(%error, "due rows cannot be read now"))
                .ok()?;
            rows.retain(|(_, due_ms)| due_ms <= time_range_ms.end());
            *self.oldest_due_ms.lock() = rows.first().map(|(_, due_ms)| *due_ms);

            for (key, due_ms) in rows {
                cursor.rewind_to(due_ms);
                // A row's primary (its first responsive replica) handles it at once, and the other
                // replicas only after a delay. If no replica is responsive, this node acts as the
                // primary.
                let is_primary = self
                    .due_row_index
                    .kv
                    .strong()
                    .remote_first_owner(&key)
                    .is_none();
                if due::should_handle(due_ms, *time_range_ms.end(), is_primary)
                    && self.in_flight_keys.lock().insert(key.clone())
                {
                    let handler_future = handler(&key);
                    let in_flight_guard = InFlightGuard(Arc::clone(&self.in_flight_keys), key);
                    let permit = Arc::clone(&self.handler_permits)
                        .acquire_owned()
                        .await
                        .ok()?;
                    worker::spawn_for_request("due row", async move {
                        handler_future.await;
                        drop((in_flight_guard, permit));
                    });
                }
            }
            pending_search = next_search;
        }
        Some(())
    }
}
