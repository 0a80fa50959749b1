//! Reads one page of a bucket's keys, and counts the keys. Keys are selected by prefix or by a
//! search, and are listed in key order or newest first. The paging cursor is a key, not an offset,
//! so a later page costs no more than the first.

use crate::data::condition::Condition;
use crate::data::find::{self, Column, Method, ValueSearch};
use crate::data::survey::{KeyScan, KeyScanBudget, KeyScope};
use crate::data::table::{self, Table, TableEntry};
use crate::{data, show};
use ringfort_base::limits::CONSOLE_PAGE_ROWS_MAX;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_kv::list::{Bounds, ListRange, ResultPage};
use ringfort_node::Node;
use ringfort_proto::app::row::ALARMS_INDEX;
use ringfort_proto::due;
use ringfort_proto::kv::pointer;
use ringfort_proto::kv::rows::ScanOrder;
use ringfort_runtime::error::NodeError;

/// The row limit of the trial search that precedes a newest-first search. The trial shows whether
/// the full search can use an index.
const TRIAL_SEARCH_ROWS: usize = 16;
/// The bookkeeping fields that Ringfort stores with each app object (a stateful instance of a class
/// of the deployed app). The table hides them, because their columns would push the app's fields
/// off the screen.
const INTERNAL_FIELDS: [&str; 5] = ["due", "format", "wake_at", "out", "done"];

/// The parameters of one listing.
pub struct ListOptions<'a> {
    pub node: &'a Node,
    pub bucket: &'a str,
    pub query: &'a Query,
    /// The user's search text: a key prefix, or the text to find in `column`.
    pub prefix: &'a [u8],
    /// The field to search, or [`find::ANY_COLUMN`]. Empty for a search by key prefix.
    pub column: &'a str,
    pub conditions: &'a [Condition],
    /// Whether to order the keys newest first, instead of by key.
    pub is_newest_first: bool,
    /// The number of keys in the whole bucket. This count can be minutes out of date.
    pub estimated_key_count: u64,
    pub table_bytes_max: usize,
}

#[derive(Default)]
pub struct Listing {
    pub table: Table,
    /// The query parameters that select the previous page.
    pub previous: Option<String>,
    /// The query parameters that select the next page.
    pub next: Option<String>,
    /// The total key count as text, such as `at least 10,000 keys`. To keep paging fast, it is
    /// empty on later pages, except in a newest-first listing.
    pub total: String,
    /// The number of keys examined, if a newest-first listing stopped before it had examined all
    /// keys. Otherwise `None`.
    pub newest_of: Option<u64>,
    pub search: Option<Search>,
}

/// How a search found its rows.
pub struct Search {
    pub method: Method,
    /// Whether the search fell back to the values, because no key begins with the search text.
    pub is_fallback: bool,
    /// The last key that an unfinished scan has read.
    pub reached: Option<String>,
    /// An unindexed column that contains the search text. The page offers to create an index on it.
    pub offer: Option<Column>,
}

/// One page of rows, in scan order.
struct RangePage {
    table: Table,
    /// The first row's key.
    first_key: Option<Vec<u8>>,
    /// The key from which the scan continues. It may be set even if the page has no rows.
    resume_key: Option<Vec<u8>>,
}

impl ListOptions<'_> {
    pub async fn read(&self) -> Result<Listing, Problem> {
        let has_conditions = self.conditions.iter().any(Condition::is_used);
        if !self.column.is_empty() || has_conditions {
            return Box::pin(self.search(self.column.is_empty())).await;
        }

        let scope = KeyScope::Prefix(self.prefix);
        let listing = if self.is_newest_first {
            self.read_newest_first(scope, None).await?
        } else {
            Box::pin(self.read_in_key_order()).await?
        };

        let has_no_match = listing.table.rows.is_empty()
            && listing.next.is_none()
            && self.query.bytes("after").is_none();
        if has_no_match && std::str::from_utf8(self.prefix).is_ok_and(|text| !text.is_empty()) {
            return Box::pin(self.search(false)).await;
        }
        Ok(listing)
    }

    async fn read_in_key_order(&self) -> Result<Listing, NodeError> {
        let before = self.query.bytes("before");
        if let Some(before) = before {
            let RangePage {
                mut table,
                first_key,
                resume_key,
            } = self.read_range(before, ScanOrder::Backward).await?;
            table.rows.reverse();
            if resume_key.is_some() {
                let previous = paging_parameter("before", resume_key.clone());
                let next = paging_parameter("after", first_key.or(resume_key));
                return Ok(Listing {
                    table,
                    previous,
                    next,
                    ..Listing::default()
                });
            }
            // Paging backward has reached the first key, so the page may be only partly filled.
            // Read forward from the start instead, to get a full page.
        }

        let after: &[u8] = match before {
            Some(_) => &[],
            None => self.query.bytes("after").unwrap_or_default(),
        };
        let RangePage {
            table,
            first_key,
            resume_key,
        } = self.read_range(after, ScanOrder::Forward).await?;
        Ok(Listing {
            total: match (after, &resume_key) {
                ([], None) => format_key_count(table.rows.len() as u64, true),
                ([], Some(_)) => self.count_and_format(KeyScope::Prefix(self.prefix)).await?,
                _ => String::new(),
            },
            table,
            previous: if after.is_empty() {
                None
            } else {
                paging_parameter("before", first_key.or_else(|| resume_key.clone()))
            },
            next: paging_parameter("after", resume_key),
            ..Listing::default()
        })
    }

    fn build_table(&self, mut entries: Vec<TableEntry>, searched_column: Option<&Column>) -> Table {
        let state = self.node.control.state();
        let indexes = state
            .buckets
            .get(self.bucket)
            .map(|bucket| &state.schema(bucket.id).indexes);
        let holds_app_objects = indexes.is_some_and(|indexes| {
            indexes.contains_key(ALARMS_INDEX) && indexes.contains_key(due::FIELD)
        });
        if holds_app_objects {
            for entry in &mut entries {
                entry.hide_fields(&INTERNAL_FIELDS, searched_column);
            }
        }

        Table::of(self.bucket, &entries, searched_column, self.table_bytes_max)
    }

    async fn read_range(
        &self,
        start_after: &[u8],
        scan_order: ScanOrder,
    ) -> Result<RangePage, NodeError> {
        let range = ListRange {
            prefix: self.prefix.to_vec(),
            after: start_after.to_vec(),
            direction: scan_order,
        };
        let page = self
            .node
            .kv
            .list_between(
                self.bucket,
                range,
                Bounds::default(),
                CONSOLE_PAGE_ROWS_MAX,
                true,
            )
            .await?;

        let table = self.build_table(table_entries(&page), None);
        let key_of = |row: &table::KeyRow| row.listed.key.clone();
        let resume_key = if table.rows.len() < page.rows.len() {
            table.rows.last().map(key_of)
        } else {
            page.resume_after
        };
        Ok(RangePage {
            first_key: table.rows.first().map(key_of),
            resume_key,
            table,
        })
    }

    async fn count_and_format(&self, scope: KeyScope<'_>) -> Result<String, NodeError> {
        let budget = match scope {
            KeyScope::Prefix([])
                if self.estimated_key_count > KeyScanBudget::FOR_COUNTING.keys_max =>
            {
                return Ok(self.format_total(scope, &KeyScan::default()));
            }
            // Stop counting at twice the estimate. The estimate can be far too low (it is 0 just
            // after a restart), and counting an unexpectedly large bucket would delay the page.
            KeyScope::Prefix([]) => KeyScanBudget {
                keys_max: KeyScanBudget::FOR_COUNTING
                    .keys_max
                    .min(2 * self.estimated_key_count),
                ..KeyScanBudget::FOR_COUNTING
            },
            KeyScope::Prefix(_) | KeyScope::Matches(_) => KeyScanBudget::FOR_COUNTING,
        };
        Ok(self.format_total(
            scope,
            &KeyScan::run(self.node, self.bucket, scope, budget, None).await?,
        ))
    }

    fn format_total(&self, scope: KeyScope<'_>, scan: &KeyScan) -> String {
        if matches!(scope, KeyScope::Prefix([]))
            && !scan.is_complete
            && self.estimated_key_count > scan.key_count
        {
            return format!("about {}", format_key_count(self.estimated_key_count, true));
        }
        format_key_count(scan.key_count, scan.is_complete)
    }

    async fn read_newest_first(
        &self,
        scope: KeyScope<'_>,
        searched_column: Option<&Column>,
    ) -> Result<Listing, Problem> {
        let older_than = self.query.number("written")?.zip(self.query.bytes("after"));
        let scan = KeyScan::run(
            self.node,
            self.bucket,
            scope,
            KeyScanBudget::FOR_NEWEST_KEYS,
            older_than,
        )
        .await?;
        let entries = scan
            .read_entries(self.node, self.bucket, CONSOLE_PAGE_ROWS_MAX)
            .await?;
        let table = self.build_table(entries, searched_column);

        // Build the next page's cursor from the key scan, whose write times determined the order.
        // The last row may show a later time, if its key was rewritten after the scan.
        let last_listed_key = if table.rows.len() < scan.newest_keys.len() {
            scan.newest_keys.get(table.rows.len().saturating_sub(1))
        } else {
            None
        };
        Ok(Listing {
            table,
            next: last_listed_key.map(|last| {
                format!(
                    "written={}&after={}",
                    last.modified_ms,
                    data::escape(&last.key)
                )
            }),
            total: self.format_total(scope, &scan),
            newest_of: (!scan.is_complete).then_some(scan.key_count),
            ..Listing::default()
        })
    }

    /// Searches the values for the user's text. If `is_key_prefix` is true, the text selects keys
    /// by prefix instead, and the values are tested only against `self.conditions`.
    async fn search(&self, is_key_prefix: bool) -> Result<Listing, Problem> {
        let path = if ["", find::ANY_COLUMN].contains(&self.column) {
            None
        } else {
            let path = pointer::parse_field_path(self.column);
            Some(path.map_err(|error| Problem::bad_parameter(error.to_string()))?)
        };
        let search_text = String::from_utf8_lossy(self.prefix);
        let filter = ValueSearch {
            bucket: self.bucket,
            path: path.as_deref(),
            text: if is_key_prefix {
                ""
            } else {
                search_text.trim()
            },
            prefix: if is_key_prefix { self.prefix } else { &[] },
            conditions: self.conditions,
            after: if self.is_newest_first {
                None
            } else {
                self.query.bytes("after")
            },
            forces_scan: self.query.flag("scan")?,
        };

        let mut row_limit = if self.is_newest_first {
            TRIAL_SEARCH_ROWS
        } else {
            CONSOLE_PAGE_ROWS_MAX
        };
        let (page, method, matched_column, table) = loop {
            let (page, method) = filter.find(self.node, row_limit).await?;
            let entries = table_entries(&page);
            let matched_column = filter
                .path
                .map(Column::of)
                .or_else(|| column_containing(filter.text, &page, &entries));
            let table = self.build_table(entries, matched_column.as_ref());
            if table.rows.len() == page.rows.len() {
                break (page, method, matched_column, table);
            }
            // The rows exceed the table's size limit. The search's cursor points past the rows that
            // did not fit, so the next page would skip them. Search again with a lower row limit.
            row_limit = table.rows.len();
        };

        let filter = ValueSearch {
            forces_scan: matches!(method, Method::Scan(_)),
            ..filter
        };
        let last_scanned_key = if filter.forces_scan {
            page.resume_after.as_deref().map(data::shown_short)
        } else {
            None
        };

        let listing = if self.is_newest_first {
            self.read_newest_first(KeyScope::Matches(&filter), matched_column.as_ref())
                .await?
        } else {
            let row_count = table.rows.len();
            let total = match (filter.after, &page.resume_after) {
                (Some(_), _) => String::new(),
                (None, None) => format_key_count(row_count as u64, true),
                // If a scan did not fill the page, it ran out of time. A separate count would time
                // out too.
                _ if filter.forces_scan && row_count < row_limit => {
                    format_key_count(row_count as u64, false)
                }
                _ => self.count_and_format(KeyScope::Matches(&filter)).await?,
            };
            Listing {
                table,
                next: paging_parameter("after", page.resume_after),
                total,
                ..Listing::default()
            }
        };

        let unindexed_column = matched_column.filter(|column| {
            ValueSearch {
                path: Some(&column.path),
                ..filter
            }
            .index(self.node)
            .is_none()
        });
        let search = Search {
            method,
            is_fallback: self.column.is_empty() && !is_key_prefix,
            reached: last_scanned_key,
            offer: unindexed_column,
        };
        Ok(Listing {
            search: Some(search),
            ..listing
        })
    }
}

pub fn table_entries(page: &ResultPage) -> Vec<TableEntry> {
    page.rows
        .iter()
        .map(|(listed, object)| TableEntry::of(listed.clone(), object.as_deref()))
        .collect()
}

/// Returns the column in which the page's first row contains `text`.
fn column_containing(text: &str, page: &ResultPage, entries: &[TableEntry]) -> Option<Column> {
    if text.is_empty() {
        return None;
    }

    let first_object = page.rows.first()?.1.as_deref()?;
    let (columns, _) = table::columns(entries.get(..1)?, None);
    let search = find::TextSearch::new(text);
    columns
        .into_iter()
        .find(|column| !column.path.is_empty() && search.is_in(first_object, &column.path))
}

fn paging_parameter(name: &str, key: Option<Vec<u8>>) -> Option<String> {
    key.map(|key| format!("{name}={}", data::escape(&key)))
}

pub fn format_key_count(count: u64, is_complete: bool) -> String {
    format!(
        "{}{}",
        if is_complete { "" } else { "at least " },
        show::plural(count, "key", "keys")
    )
}
