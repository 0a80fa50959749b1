//! Counts keys and finds the most recently written keys. Keys are not stored in time order and have
//! no exact count, so a survey lists keys until it has seen all or its budget is used up.

use std::cmp::Reverse;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};

use crate::data::find::Filter;
use crate::data::table::TableEntry;
use ringfort_base::limits::{KEY_BYTES_MAX, LIST_PAGE_MAX, PAGE_ROWS_MAX};
use ringfort_base::time::SteadyTime;
use ringfort_kv::list::{ListedKey, PAGE_VALUE_BYTES, Page, Range};
use ringfort_node::Node;
use ringfort_proto::kv::rows::ScanOrder;
use ringfort_runtime::error::NodeError;

/// The maximum number of reads or writes that one page runs concurrently. The limit leaves capacity
/// for the requests of devices.
pub const CONCURRENCY_MAX: usize = 8;

/// The limits of a survey. They are checked after each batch of up to [`LIST_PAGE_MAX`] keys.
#[derive(Clone, Copy)]
pub struct Budget {
    pub keys: u64,
    pub time_ms: u64,
}

impl Budget {
    /// The budget for counting keys. It is small, because the first page of every table waits for
    /// the count.
    pub const COUNT: Self = Self {
        keys: 10_000,
        time_ms: 300,
    };
    /// The budget for finding the newest keys: about as long as a user waits after a click.
    pub const NEWEST: Self = Self {
        keys: 100_000,
        time_ms: 2000,
    };
}

/// The keys that a survey covers.
#[derive(Clone, Copy)]
pub enum KeyScope<'a> {
    /// The keys with a prefix. They are read in descending order, because keys that contain a time
    /// or a serial number sort the newest last.
    Prefix(&'a [u8]),
    Matches(&'a Filter<'a>),
}

#[derive(Default)]
pub struct Survey {
    pub count: u64,
    /// False if the budget ran out before all keys were read.
    pub is_complete: bool,
    /// The newest keys, newest first: one page of them, plus one more key if a further page exists.
    pub newest: Vec<ListedKey>,
}

impl KeyScope<'_> {
    async fn page(
        self,
        node: &Node,
        bucket: &str,
        after: Option<Vec<u8>>,
    ) -> Result<Page, NodeError> {
        match self {
            Self::Prefix(prefix) => {
                let after = after.unwrap_or_else(|| vec![u8::MAX; KEY_BYTES_MAX + 1]);
                node.kv
                    .list(
                        bucket,
                        Range {
                            prefix: prefix.to_vec(),
                            after,
                            direction: ScanOrder::Back,
                        },
                        LIST_PAGE_MAX,
                    )
                    .await
            }
            Self::Matches(filter) => {
                let (found, _) = Filter {
                    after: after.as_deref(),
                    ..*filter
                }
                .find(node, LIST_PAGE_MAX)
                .await?;
                Ok(Page {
                    keys: found.rows.into_iter().map(|(listed, _)| listed).collect(),
                    next: found.next,
                })
            }
        }
    }
}

impl Survey {
    /// Runs a survey. `older_than` is the write time and the key of the previous page's last row;
    /// only older keys are put into `newest`.
    pub async fn of(
        node: &Node,
        bucket: &str,
        scope: KeyScope<'_>,
        budget: Budget,
        older_than: Option<(u64, &[u8])>,
    ) -> Result<Self, NodeError> {
        let deadline = SteadyTime::now() + Duration::from_millis(budget.time_ms);
        let mut survey = Self::default();
        let mut after = None;
        loop {
            let Page { mut keys, next } = Box::pin(scope.page(node, bucket, after)).await?;
            survey.count += keys.len() as u64;

            keys.retain(|listed| {
                older_than.is_none_or(|end| (listed.at_ms, listed.key.as_slice()) < end)
            });
            survey.newest.append(&mut keys);
            survey
                .newest
                .sort_by_cached_key(|listed| Reverse((listed.at_ms, listed.key.clone())));
            survey.newest.truncate(PAGE_ROWS_MAX + 1);

            survey.is_complete = next.is_none();
            if survey.is_complete || survey.count >= budget.keys || SteadyTime::now() >= deadline {
                return Ok(survey);
            }
            after = next;
        }
    }

    /// Reads the values of the newest keys. A key that was deleted meanwhile has no fields.
    pub async fn entries(
        &self,
        node: &Node,
        bucket: &str,
        limit: usize,
    ) -> Result<Vec<TableEntry>, NodeError> {
        let mut bytes = 0;
        let mut to_read = self.newest.clone();
        to_read.truncate(limit);
        to_read.retain(|listed| {
            let fits = bytes < PAGE_VALUE_BYTES;
            bytes += listed.size;
            fits
        });

        let read = |listed: ListedKey| async move {
            let entry = TableEntry::read(node, bucket, listed.key.clone()).await?;
            Ok::<_, NodeError>(entry.unwrap_or_else(|| TableEntry::of(listed, None)))
        };
        stream::iter(to_read)
            .map(read)
            .buffered(CONCURRENCY_MAX)
            .try_collect()
            .await
    }
}
