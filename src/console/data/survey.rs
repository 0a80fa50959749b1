//! Counts keys and finds the most recently written keys. The store has neither an index by write
//! time nor an exact key count, so both need a key scan. The scan stops early if it exhausts its
//! budget of keys or time.

use std::cmp::Reverse;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};

use crate::data::find::ValueSearch;
use crate::data::table::TableEntry;
use ringfort_base::limits::{CONSOLE_PAGE_ROWS_MAX, KEY_BYTES_MAX, LIST_PAGE_MAX};
use ringfort_base::time::MonotonicTime;
use ringfort_kv::list::{KeyListPage, ListRange, ListedKey, PAGE_VALUE_BYTES_MAX};
use ringfort_node::Node;
use ringfort_proto::kv::rows::ScanOrder;
use ringfort_runtime::error::NodeError;

/// The maximum number of reads or writes that one console page runs concurrently. The limit leaves
/// capacity for the requests of other clients.
pub const CONCURRENCY_MAX: usize = 8;

/// The limits of a key scan. They are checked after each batch of up to [`LIST_PAGE_MAX`] keys.
#[derive(Clone, Copy)]
pub struct KeyScanBudget {
    pub keys_max: u64,
    pub duration_ms_max: u64,
}

impl KeyScanBudget {
    /// The budget for counting keys. It is small, because the first page of every table waits for
    /// the count.
    pub const FOR_COUNTING: Self = Self {
        keys_max: 10_000,
        duration_ms_max: 300,
    };
    /// The budget for finding the newest keys. Its duration is about as long as a user will wait
    /// after a click.
    pub const FOR_NEWEST_KEYS: Self = Self {
        keys_max: 100_000,
        duration_ms_max: 2000,
    };
}

/// The keys that a scan covers.
#[derive(Clone, Copy)]
pub enum KeyScope<'a> {
    /// The keys with a prefix. They are read in descending order, so that a scan that stops early
    /// still finds the newest keys if the keys end in a timestamp or a serial number.
    Prefix(&'a [u8]),
    /// The keys whose values match a search.
    Matches(&'a ValueSearch<'a>),
}

/// The result of a key scan.
#[derive(Default)]
pub struct KeyScan {
    pub key_count: u64,
    /// False if the budget ran out before all keys were read.
    pub is_complete: bool,
    /// The newest keys, newest first: one page of them, plus one more key if a further page exists.
    pub newest_keys: Vec<ListedKey>,
}

impl KeyScope<'_> {
    async fn read_page(
        self,
        node: &Node,
        bucket: &str,
        after: Option<Vec<u8>>,
    ) -> Result<KeyListPage, NodeError> {
        match self {
            Self::Prefix(prefix) => {
                let after = after.unwrap_or_else(|| vec![u8::MAX; KEY_BYTES_MAX + 1]);
                node.kv
                    .list(
                        bucket,
                        ListRange {
                            prefix: prefix.to_vec(),
                            after,
                            direction: ScanOrder::Backward,
                        },
                        LIST_PAGE_MAX,
                    )
                    .await
            }
            Self::Matches(search) => {
                let (matches_page, _) = ValueSearch {
                    after: after.as_deref(),
                    ..*search
                }
                .find(node, LIST_PAGE_MAX)
                .await?;
                Ok(KeyListPage {
                    keys: matches_page
                        .rows
                        .into_iter()
                        .map(|(listed_key, _)| listed_key)
                        .collect(),
                    resume_after: matches_page.resume_after,
                })
            }
        }
    }
}

impl KeyScan {
    /// Runs a key scan. `older_than` is the paging cursor: the write time and the key of the
    /// previous page's last row. Only older keys are added to `newest_keys`.
    pub async fn run(
        node: &Node,
        bucket: &str,
        scope: KeyScope<'_>,
        budget: KeyScanBudget,
        older_than: Option<(u64, &[u8])>,
    ) -> Result<Self, NodeError> {
        let deadline = MonotonicTime::now() + Duration::from_millis(budget.duration_ms_max);
        let mut scan = Self::default();
        let mut after = None;
        loop {
            let KeyListPage {
                mut keys,
                resume_after,
            } = Box::pin(scope.read_page(node, bucket, after)).await?;
            scan.key_count += keys.len() as u64;

            keys.retain(|listed_key| {
                older_than.is_none_or(|cursor| {
                    (listed_key.modified_ms, listed_key.key.as_slice()) < cursor
                })
            });
            scan.newest_keys.append(&mut keys);
            scan.newest_keys.sort_by_cached_key(|listed_key| {
                Reverse((listed_key.modified_ms, listed_key.key.clone()))
            });
            scan.newest_keys.truncate(CONSOLE_PAGE_ROWS_MAX + 1);

            scan.is_complete = resume_after.is_none();
            if scan.is_complete
                || scan.key_count >= budget.keys_max
                || MonotonicTime::now() >= deadline
            {
                return Ok(scan);
            }
            after = resume_after;
        }
    }

    /// Reads the values of up to `limit` of the newest keys, and stops once their total size
    /// reaches `PAGE_VALUE_BYTES_MAX`. A key that was deleted after the scan gets an entry with
    /// empty cells.
    pub async fn read_entries(
        &self,
        node: &Node,
        bucket: &str,
        limit: usize,
    ) -> Result<Vec<TableEntry>, NodeError> {
        let mut total_bytes = 0;
        let mut keys_to_read = self.newest_keys.clone();
        keys_to_read.truncate(limit);
        keys_to_read.retain(|listed_key| {
            let fits = total_bytes < PAGE_VALUE_BYTES_MAX;
            total_bytes += listed_key.size;
            fits
        });

        let read_entry = |listed_key: ListedKey| async move {
            let entry = TableEntry::read(node, bucket, listed_key.key.clone()).await?;
            Ok::<_, NodeError>(entry.unwrap_or_else(|| TableEntry::of(listed_key, None)))
        };
        stream::iter(keys_to_read)
            .map(read_entry)
            .buffered(CONCURRENCY_MAX)
            .try_collect()
            .await
    }
}
