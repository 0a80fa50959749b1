//! Reads one page of a bucket's keys, and counts the keys. Keys are selected by prefix or by a
//! search, and ordered by their bytes or newest first. Paging continues from a key instead of an
//! offset, in both directions, so every page costs the same.

use crate::data::condition::Condition;
use crate::data::find::{self, Column, Method, ValueSearch};
use crate::data::survey::{KeyScope, Survey, SurveyBudget};
use crate::data::table::{self, Table, TableEntry};
use crate::{data, show};
use ringfort_base::limits::PAGE_ROWS_MAX;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_kv::list::{Bounds, Range, ResultPage};
use ringfort_node::Node;
use ringfort_proto::app::row::ALARMS_INDEX;
use ringfort_proto::due;
use ringfort_proto::kv::pointer;
use ringfort_proto::kv::rows::ScanOrder;
use ringfort_runtime::error::NodeError;

/// A search that is ordered by time first fetches this many rows, to find out whether it can use an
/// index.
const PROBE_ROWS: usize = 16;
/// The bookkeeping fields that Ringfort stores with each object of the deployed app. They are
/// hidden, because their columns would push the object's own state off the screen.
const INTERNAL_FIELDS: [&str; 5] = ["due", "format", "wake_at", "out", "done"];

/// The parameters of one listing.
pub struct ListOptions<'a> {
    pub node: &'a Node,
    pub bucket: &'a str,
    pub query: &'a Query,
    /// The key prefix, or the text to find in `column`.
    pub prefix: &'a [u8],
    pub column: &'a str,
    pub conditions: &'a [Condition],
    /// Whether to order the keys newest first, instead of by key.
    pub is_by_time: bool,
    /// The number of keys in the whole bucket. This count can be minutes out of date.
    pub estimated_keys: u64,
    pub table_bytes_max: usize,
}

#[derive(Default)]
pub struct Listing {
    pub table: Table,
    /// The query parameters for the previous and the next page.
    pub previous: Option<String>,
    pub next: Option<String>,
    /// The count over all pages, such as `at least 10,000 keys`. It is empty on later pages, so
    /// that paging stays fast.
    pub total: String,
    /// The number of keys that were examined to find the newest, if not all keys were examined.
    pub newest_of: Option<u64>,
    pub search: Option<Search>,
}

/// How a search found its rows.
pub struct Search {
    pub method: Method,
    /// Whether the values were searched because no key begins with the search text.
    pub is_fallback: bool,
    /// The last key that an unfinished scan has read.
    pub reached: Option<String>,
    /// A column that contains the search text and has no index. The page offers to create the
    /// index.
    pub offer: Option<Column>,
}

/// One page of rows in the order in which they were read. `first` is the first row's key, and
/// `next` is the key from which to continue. `next` may be set even if the page has no rows.
struct RangePage {
    table: Table,
    first: Option<Vec<u8>>,
    next: Option<Vec<u8>>,
}

impl ListOptions<'_> {
    pub async fn read(&self) -> Result<Listing, Problem> {
        let has_conditions = self.conditions.iter().any(Condition::is_used);
        if !self.column.is_empty() || has_conditions {
            return Box::pin(self.search(self.column.is_empty())).await;
        }

        let scope = KeyScope::Prefix(self.prefix);
        let listing = if self.is_by_time {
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
                first,
                next,
            } = self.read_range(before, ScanOrder::Backward).await?;
            table.rows.reverse();
            if next.is_some() {
                let previous = paging_parameter("before", next.clone());
                let next = paging_parameter("after", first.or(next));
                return Ok(Listing {
                    table,
                    previous,
                    next,
                    ..Listing::default()
                });
            }
            // Paging back has reached the first page. Read it forward, so that it is full.
        }

        let after: &[u8] = match before {
            Some(_) => &[],
            None => self.query.bytes("after").unwrap_or_default(),
        };
        let RangePage { table, first, next } = self.read_range(after, ScanOrder::Forward).await?;
        Ok(Listing {
            total: match (after, &next) {
                ([], None) => format_key_count(table.rows.len() as u64, true),
                ([], Some(_)) => self.count_and_format(KeyScope::Prefix(self.prefix)).await?,
                _ => String::new(),
            },
            table,
            previous: if after.is_empty() {
                None
            } else {
                paging_parameter("before", first.or_else(|| next.clone()))
            },
            next: paging_parameter("after", next),
            ..Listing::default()
        })
    }

    fn table(&self, mut entries: Vec<TableEntry>, searched_column: Option<&Column>) -> Table {
        let state = self.node.control.state();
        let indexes = state
            .buckets
            .get(self.bucket)
            .map(|bucket| &state.schema(bucket.id).indexes);
        let holds_objects = indexes.is_some_and(|indexes| {
            indexes.contains_key(ALARMS_INDEX) && indexes.contains_key(due::FIELD)
        });
        if holds_objects {
            for entry in &mut entries {
                entry.hide_fields(&INTERNAL_FIELDS, searched_column);
            }
        }

        Table::of(self.bucket, &entries, searched_column, self.table_bytes_max)
    }

    async fn read_range(&self, from: &[u8], scan_order: ScanOrder) -> Result<RangePage, NodeError> {
        let range = Range {
            prefix: self.prefix.to_vec(),
            after: from.to_vec(),
            direction: scan_order,
        };
        let page = self
            .node
            .kv
            .list_between(self.bucket, range, Bounds::default(), PAGE_ROWS_MAX, true)
            .await?;

        let table = self.table(table_entries(&page), None);
        let key = |row: &table::KeyRow| row.listed.key.clone();
        let next = if table.rows.len() < page.rows.len() {
            table.rows.last().map(key)
        } else {
            page.resume_after
        };
        Ok(RangePage {
            first: table.rows.first().map(key),
            next,
            table,
        })
    }

    async fn count_and_format(&self, scope: KeyScope<'_>) -> Result<String, NodeError> {
        let budget = match scope {
            KeyScope::Prefix([]) if self.estimated_keys > SurveyBudget::FOR_COUNTING.keys_max => {
                return Ok(self.format_total(scope, &Survey::default()));
            }
            // Count at most twice the estimate. Just after a restart, the estimate is 0 even for a
            // large bucket, and a full count would delay the page.
            KeyScope::Prefix([]) => SurveyBudget {
                keys_max: SurveyBudget::FOR_COUNTING
                    .keys_max
                    .min(2 * self.estimated_keys),
                ..SurveyBudget::FOR_COUNTING
            },
            KeyScope::Prefix(_) | KeyScope::Matches(_) => SurveyBudget::FOR_COUNTING,
        };
        Ok(self.format_total(
            scope,
            &Survey::run(self.node, self.bucket, scope, budget, None).await?,
        ))
    }

    fn format_total(&self, scope: KeyScope<'_>, survey: &Survey) -> String {
        if matches!(scope, KeyScope::Prefix([]))
            && !survey.is_complete
            && self.estimated_keys > survey.key_count
        {
            return format!("about {}", format_key_count(self.estimated_keys, true));
        }
        format_key_count(survey.key_count, survey.is_complete)
    }

    async fn read_newest_first(
        &self,
        scope: KeyScope<'_>,
        searched_column: Option<&Column>,
    ) -> Result<Listing, Problem> {
        let older_than = self.query.number("written")?.zip(self.query.bytes("after"));
        let survey = Survey::run(
            self.node,
            self.bucket,
            scope,
            SurveyBudget::FOR_NEWEST_KEYS,
            older_than,
        )
        .await?;
        let entries = survey
            .read_entries(self.node, self.bucket, PAGE_ROWS_MAX)
            .await?;
        let table = self.table(entries, searched_column);

        // The next page starts after the last row. Take that row's write time from the key listing
        // instead of from its value, because the key may have been rewritten in between.
        let last_listed_key = if table.rows.len() < survey.newest_keys.len() {
            survey.newest_keys.get(table.rows.len().saturating_sub(1))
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
            total: self.format_total(scope, &survey),
            newest_of: (!survey.is_complete).then_some(survey.key_count),
            ..Listing::default()
        })
    }

    /// Searches the values. If `is_key_prefix` is true, the user's text is a key prefix instead,
    /// and only `self.conditions` test the values.
    async fn search(&self, is_key_prefix: bool) -> Result<Listing, Problem> {
        let path = if ["", find::ANY_COLUMN].contains(&self.column) {
            None
        } else {
            let path = pointer::parse_field_path(self.column);
            Some(path.map_err(|why| Problem::bad_parameter(why.to_string()))?)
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
            after: if self.is_by_time {
                None
            } else {
                self.query.bytes("after")
            },
            forces_scan: self.query.flag("scan")?,
        };

        let mut limit = if self.is_by_time {
            PROBE_ROWS
        } else {
            PAGE_ROWS_MAX
        };
        let (page, method, matched_column, table) = loop {
            let (page, method) = filter.find(self.node, limit).await?;
            let entries = table_entries(&page);
            let matched_column = filter
                .path
                .map(Column::of)
                .or_else(|| column_containing(filter.text, &page, &entries));
            let table = self.table(entries, matched_column.as_ref());
            if table.rows.len() == page.rows.len() {
                break (page, method, matched_column, table);
            }
            // Not all rows fit. Search again with a lower limit, to get the position of the next
            // page.
            limit = table.rows.len();
        };

        let filter = ValueSearch {
            forces_scan: matches!(method, Method::Scan(_)),
            ..filter
        };
        let reached = if filter.forces_scan {
            page.resume_after.as_deref().map(data::shown_short)
        } else {
            None
        };

        let listing = if self.is_by_time {
            self.read_newest_first(KeyScope::Matches(&filter), matched_column.as_ref())
                .await?
        } else {
            let row_count = table.rows.len();
            let total = match (filter.after, &page.resume_after) {
                (Some(_), _) => String::new(),
                (None, None) => format_key_count(row_count as u64, true),
                // A scan that did not fill the page ran out of time, and counting would get no
                // further.
                _ if filter.forces_scan && row_count < limit => {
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

        let offer = matched_column.filter(|column| {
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
            reached,
            offer,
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

/// The column of the first matching row that contains `text`.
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
