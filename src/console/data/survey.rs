//! Counts keys and finds the most recently written keys. The store keeps neither a time order nor
//! an exact count. So both come from a survey: a scan of the keys that stops at the last key, or at
//! a limit on keys and time.

use std::cmp::Reverse;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};

use crate::data::find::ValueSearch;
use crate::data::table::TableEntry;
use ringfort_base::limits::{KEY_BYTES_MAX, LIST_PAGE_MAX, PAGE_ROWS_MAX};
use ringfort_base::time::SteadyTime;
use ringfort_kv::list::{ListedKey, PAGE_VALUE_BYTES_MAX, Page, Range};
use ringfort_node::Node;
use ringfort_proto::kv::rows::ScanOrder;
use ringfort_runtime::error::NodeError;

/// The maximum number of reads or writes that one console page runs concurrently. The limit leaves
/// capacity for the requests of other clients.
pub const CONCURRENCY_MAX: usize = 8;

/// The limits of a survey. They are checked after each batch of up to [`LIST_PAGE_MAX`] keys.
#[derive(Clone, Copy)]
pub struct SurveyBudget {
    pub keys_max: u64,
    pub duration_ms_max: u64,
}

impl SurveyBudget {
    /// The budget for counting keys. It is small, because the first page of every table waits for
    /// the count.
    pub const FOR_COUNTING: Self = Self {
        keys_max: 10_000,
        duration_ms_max: 300,
    };
    /// The budget for finding the newest keys: about as long as a user waits after a click.
    pub const FOR_NEWEST_KEYS: Self = Self {
        keys_max: 100_000,
        duration_ms_max: 2000,
    };
}

/// The keys that a survey covers.
#[derive(Clone, Copy)]
pub enum KeyScope<'a> {
    /// The keys with a prefix. They are read in descending order, so that the newest are read first
    /// if the keys contain a time or a serial number.
    Prefix(&'a [u8]),
    /// The keys whose values match a search.
    Matches(&'a ValueSearch<'a>),
}

#[derive(Default)]
pub struct Survey {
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
                            direction: ScanOrder::Backward,
                        },
                        LIST_PAGE_MAX,
                    )
                    .await
            }
            Self::Matches(filter) => {
                let (matches_page, _) = ValueSearch {
                    after: after.as_deref(),
                    ..*filter
                }
                .find(node, LIST_PAGE_MAX)
                .await?;
                Ok(Page {
                    keys: matches_page
                        .rows
                        .into_iter()
                        .map(|(listed, _)| listed)
                        .collect(),
                    resume_after: matches_page.resume_after,
                })
            }
        }
    }
}

impl Survey {
    /// Runs a survey. `older_than` is the write time and the key of the previous page's last row;
    /// only older keys are put into `newest_keys`.
    pub async fn run(
        node: &Node,
        bucket: &str,
        scope: KeyScope<'_>,
        budget: SurveyBudget,
        older_than: Option<(u64, &[u8])>,
    ) -> Result<Self, NodeError> {
        let deadline = SteadyTime::now() + Duration::from_millis(budget.duration_ms_max);
        let mut survey = Self::default();
        let mut after = None;
        loop {
            let Page {
                mut keys,
                resume_after,
            } = Box::pin(scope.read_page(node, bucket, after)).await?;
            survey.key_count += keys.len() as u64;

            keys.retain(|listed| {
                older_than.is_none_or(|end| (listed.modified_ms, listed.key.as_slice()) < end)
            });
            survey.newest_keys.append(&mut keys);
            survey
                .newest_keys
                .sort_by_cached_key(|listed| Reverse((listed.modified_ms, listed.key.clone())));
            survey.newest_keys.truncate(PAGE_ROWS_MAX + 1);

            survey.is_complete = resume_after.is_none();
            if survey.is_complete
                || survey.key_count >= budget.keys_max
                || SteadyTime::now() >= deadline
            {
                return Ok(survey);
            }
            after = resume_after;
        }
    }

    /// Reads the values of the newest keys. A key that was deleted after the survey gets an entry
    /// with empty cells.
    pub async fn read_entries(
        &self,
        node: &Node,
        bucket: &str,
        limit: usize,
    ) -> Result<Vec<TableEntry>, NodeError> {
        let mut bytes = 0;
        let mut to_read = self.newest_keys.clone();
        to_read.truncate(limit);
        to_read.retain(|listed| {
            let fits = bytes < PAGE_VALUE_BYTES_MAX;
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
