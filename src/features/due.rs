//! Finds the due rows of one strong bucket in this node's own index, by the rules of
//! [`ringfort_proto::due`]. A row is due once the time in its `due` field has passed, and is found
//! repeatedly until that field changes. Rows that are not due cost neither memory nor time.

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
use ringfort_proto::kv::index::{self, Candidates, Index, IndexResponse, Search, Selection, Type};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::pointer;
use ringfort_proto::kv::rows::{Partitions, Way};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::partition::open::DiskStore;
use ringfort_store::partition::skip_damaged;

const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
const PAGE_ROWS: u32 = 500;
/// The most rows of one bucket that are handled concurrently.
const CONCURRENT_ROWS_MAX: usize = 64;

/// Searches this node's index for due rows, and creates the [`Finder`] of each bucket.
#[derive(Clone)]
pub struct DueRows {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    store: Arc<DiskStore>,
    keys: Keys,
    is_row: RowFilter,
}

/// Checks that a key and value are a row that the handler understands. Any other value with a `due`
/// field is skipped, because it would stay due for ever.
pub type RowFilter = fn(&[u8], &[u8]) -> bool;

/// Periodically searches one bucket for due rows, and tracks those that are being handled.
pub struct Finder {
    rows: DueRows,
    bucket: BucketId,
    permits: Arc<Semaphore>,
    in_flight: Arc<Mutex<BTreeSet<IndexKey>>>,
    /// When the oldest waiting row became due.
    oldest_ms: Mutex<Option<u64>>,
}

/// Removes a row from the in-flight set when dropped, even after a panic, so that it can be handled
/// again.
struct InFlightGuard(Arc<Mutex<BTreeSet<IndexKey>>>, IndexKey);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

impl DueRows {
    pub fn new(runtime: &Runtime, keys: Keys, is_row: RowFilter) -> Self {
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            store: runtime.store.clone(),
            keys,
            is_row,
        }
    }

    pub fn finder_for(&self, bucket: BucketId) -> Finder {
        Finder {
            rows: self.clone(),
            bucket,
            permits: Arc::new(Semaphore::new(CONCURRENT_ROWS_MAX)),
            in_flight: Arc::default(),
            oldest_ms: Mutex::default(),
        }
    }

    /// Builds an index search for rows whose `field` lies within `times`, in the partitions that
    /// this node owns.
    pub(crate) fn build_search(
        &self,
        bucket: BucketId,
        field: &str,
        times: &RangeInclusive<u64>,
    ) -> Option<Search> {
        let view = self.control.view();
        let numbers = view.bucket(bucket)?.numbers;
        let me = self.cluster.who.node;
        let partitions = Partitions::ALL
            .iter()
            .filter(|it| view.assignment(*it).is_owner(me, numbers))
            .collect();

        let [from, before] =
            [*times.start(), times.end() + 1].map(|ms| Type::Number.value(&ms.to_string()));
        let span = Selection {
            from,
            before,
            ..Selection::default()
        }
        .span(Way::Forward);
        let index = Index::new(bucket, &due::time_index(field));
        let partitions = self.store.fields().built(&index).common(partitions);
        Some(Search {
            index,
            partitions,
            prefix: Blob::default(),
            span,
            limit: PAGE_ROWS,
        })
    }

    /// Runs a search on the local index. Returns `None` while the index is being built. Blocks the
    /// thread.
    pub(crate) fn candidates(&self, search: &mut Search) -> Option<Candidates> {
        loop {
            // The intact rows beside a lost one must not wait for its repair.
            match self.store.search_despite_gaps(search) {
                IndexResponse::Found(found) => return Some(found),
                // Skip the partitions that this node cannot search. Their other owners find those
                // rows.
                IndexResponse::Without(lost) => {
                    for partition in lost.iter() {
                        search.partitions.remove(partition);
                    }
                }
                IndexResponse::Building(_) | IndexResponse::Progress(..) => return None,
            }
        }
    }

    /// Reads one page of rows with their due times, and returns the search for the next page.
    /// Blocks the thread.
    fn read_page(&self, mut search: Search) -> Result<DuePage, NodeError> {
        let found = self.candidates(&mut search).ok_or(NodeError::Busy)?;

        // The index follows the rows with a delay, so each row is read again.
        let mut rows = Vec::new();
        for key in found
            .positions
            .iter()
            .filter_map(|position| index::key_of(&position.0))
        {
            let key = IndexKey::new(search.index.bucket, &Key::new(key.to_vec())?);
            let due_ms = skip_damaged(self.store.read(&key))?.and_then(|cell| {
                let value = &cell.live(0).next()?.live(0)?.1.0;
                let due_ms = pointer::find(value, &[due::FIELD.to_owned()])?
                    .parse()
                    .ok()?;
                (self.is_row)(key.user_key(), value).then_some(due_ms)
            });
            rows.extend(due_ms.map(|due_ms| (key, due_ms)));
        }

        if let Some(reached) = &found.reached {
            search.span.pass(&reached.0);
        }
        Ok(DuePage {
            rows,
            rest: found.reached.map(|_| search),
        })
    }
}

struct DuePage {
    rows: Vec<(IndexKey, u64)>,
    /// The search for the next page, or `None` after the last page.
    rest: Option<Search>,
}

impl Finder {
    /// How long the oldest due row has waited.
    pub fn lag_ms(&self) -> u64 {
        self.oldest_ms.lock().map_or(0, |oldest_ms| {
            self.rows.cluster.time_ms().saturating_sub(oldest_ms)
        })
    }

    /// Spawns `handle` for each due row that this node is responsible for, oldest first. Never
    /// returns.
    pub async fn run<F: Future<Output = ()> + Send + 'static>(
        &self,
        handle: impl Fn(&IndexKey) -> F + Sync,
    ) {
        let cluster = &self.rows.cluster;
        let mut cursor = Cursor::default();
        loop {
            tick::next(SEARCH_INTERVAL).await;
            if cluster.time().is_none()
                || !cluster.is_serving()
                || self.search_once(&mut cursor, &handle).await.is_none()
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
        handle: &(impl Fn(&IndexKey) -> F + Sync),
    ) -> Option<()> {
        let times = cursor.advance(self.rows.cluster.time_ms());
        let mut next = self.rows.build_search(self.bucket, due::FIELD, &times);
        while let Some(search) = next {
            let rows = self.rows.clone();
            let page = worker::block("finding due rows", move || rows.read_page(search));
            let DuePage { mut rows, rest } = page
                .await
                .inspect_err(|error| tracing::debug!(%error, "due rows cannot be read now"))
                .ok()?;
            rows.retain(|(_, due_ms)| due_ms <= times.end());
            *self.oldest_ms.lock() = rows.first().map(|(_, due_ms)| *due_ms);

            for (key, due_ms) in rows {
                cursor.rewind_to(due_ms);
                // `first_owner` returns `None` if that is this node, or if no owner is responsive.
                let is_first_owner = self.rows.keys.strong().first_owner(&key).is_none();
                if due::should_handle(due_ms, *times.end(), is_first_owner)
                    && self.in_flight.lock().insert(key.clone())
                {
                    let work = handle(&key);
                    let in_flight = InFlightGuard(Arc::clone(&self.in_flight), key);
                    let permit = Arc::clone(&self.permits).acquire_owned().await.ok()?;
                    worker::spawn_for_request("due row", async move {
                        work.await;
                        drop((in_flight, permit));
                    });
                }
            }
            next = rest;
        }
        Some(())
    }
}
