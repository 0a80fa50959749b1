//! Counts keys and finds the newest. Nothing is stored in the order of time, so both read keys
//! until a budget is used up.

use std::cmp::Reverse;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};

use crate::data::find::Filter;
use crate::data::table::TableEntry;
use ringfort_base::limits::{KEY_BYTES_MAX, LIST_PAGE_MAX, PAGE_ROWS_MAX};
use ringfort_base::time::SteadyTime;
use ringfort_kv::list::{Listed, PAGE_VALUE_BYTES, Page, Range};
use ringfort_node::Node;
use ringfort_proto::kv::rows::Way;
use ringfort_runtime::error::NodeError;

/// The reads or writes that one page runs concurrently. The limit leaves room for the requests of
/// devices.
pub const CONCURRENCY_MAX: usize = 8;

/// The limits of a survey. They are checked after each list of [`LIST_PAGE_MAX`] keys.
#[derive(Clone, Copy)]
pub struct Budget {
    pub keys: u64,
    pub ms: u64,
}

impl Budget {
    /// The budget for a count. It is small, because the first page of every table spends it.
    pub const COUNT: Self = Self {
        keys: 10_000,
        ms: 300,
    };
    /// The budget for finding the newest keys: about as long as a user waits after a click.
    pub const NEWEST: Self = Self {
        keys: 100_000,
        ms: 2000,
    };
}

/// The keys that a survey covers.
#[derive(Clone, Copy)]
pub enum KeyScope<'a> {
    /// The keys with a prefix. They are read backward, because keys that contain a time or a serial
    /// number have their newest at the end.
    Prefix(&'a [u8]),
    Matches(&'a Filter<'a>),
}

#[derive(Default)]
pub struct Survey {
    pub count: u64,
    /// False if the budget ran out before all keys were read.
    pub is_complete: bool,
    /// The newest keys, latest first: one page, and one more key if there is one.
    pub newest: Vec<Listed>,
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
                node.keys
                    .list(
                        bucket,
                        Range {
                            prefix: prefix.to_vec(),
                            after,
                            way: Way::Back,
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
    /// `older_than` is the time and key at which the previous page of the newest ended.
    pub async fn of(
        node: &Node,
        bucket: &str,
        scope: KeyScope<'_>,
        budget: Budget,
        older_than: Option<(u64, &[u8])>,
    ) -> Result<Self, NodeError> {
        let deadline = SteadyTime::now() + Duration::from_millis(budget.ms);
        let mut survey = Self::default();
        let mut after = None;
        loop {
            let Page { mut keys, next } = Box::pin(scope.page(node, bucket, after)).await?;
            survey.count += keys.len() as u64;

            keys.retain(|it| older_than.is_none_or(|end| (it.at_ms, it.key.as_slice()) < end));
            survey.newest.append(&mut keys);
            survey
                .newest
                .sort_by_cached_key(|it| Reverse((it.at_ms, it.key.clone())));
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

        let read = |listed: Listed| async move {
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
