//! Reads one page of a bucket's keys and their count, by prefix or by search, in byte order or
//! newest first. Paging goes by key in both directions, so every page costs the same.

use crate::data::condition::Condition;
use crate::data::find::{self, Column, Filter, Method};
use crate::data::survey::{Budget, KeyScope, Survey};
use crate::data::table::{self, Table, TableEntry};
use crate::{data, show};
use ringfort_base::limits::PAGE_ROWS_MAX;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_kv::list::{Bounds, Found, Range};
use ringfort_node::Node;
use ringfort_proto::app::row::ALARMS_INDEX;
use ringfort_proto::due;
use ringfort_proto::kv::pointer;
use ringfort_proto::kv::rows::Way;
use ringfort_runtime::error::NodeError;

/// A search for the newest keys first fetches this many rows, to learn whether an index serves it.
const TRIAL_ROWS: usize = 16;
/// The internal fields of an app's object. They are hidden, because they would push its state out
/// of sight.
const INTERNAL_FIELDS: [&str; 5] = ["due", "format", "wake_at", "out", "done"];

/// The parameters of one listing.
pub struct ListOptions<'a> {
    pub node: &'a Node,
    pub bucket: &'a str,
    pub query: &'a Query,
    /// The start of a key, or the text to find in `column`.
    pub prefix: &'a [u8],
    pub column: &'a str,
    pub conditions: &'a [Condition],
    pub is_by_time: bool,
    /// The number of keys in the whole bucket, which can be minutes old.
    pub estimated_keys: u64,
    pub table_bytes_max: usize,
}

#[derive(Default)]
pub struct Listing {
    pub table: Table,
    /// The parameters that lead to the pages on either side.
    pub previous: Option<String>,
    pub next: Option<String>,
    /// The count over all pages, such as `at least 10,000 keys`. It is empty on later pages, so
    /// that paging stays fast.
    pub total: String,
    /// How many keys the newest were chosen from, if those were not all.
    pub newest_of: Option<u64>,
    pub search: Option<Search>,
}

/// How a filter has found its rows.
pub struct Search {
    pub method: Method,
    /// No key begins with the text, so the values were searched.
    pub is_fallback: bool,
    /// The last key that an unfinished scan has read.
    pub reached: Option<String>,
    /// A column that has the text and no index.
    pub offer: Option<Column>,
}

/// The rows in the order in which they were read, their first key, and the position to continue
/// from. A page without rows may have such a position too.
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
            self.newest(scope, None).await?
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
            } = self.read_range(before, Way::Back).await?;
            table.rows.reverse();
            if next.is_some() {
                let previous = position("before", next.clone());
                let next = position("after", first.or(next));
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
        let RangePage { table, first, next } = self.read_range(after, Way::Forward).await?;
        Ok(Listing {
            total: match (after, &next) {
                ([], None) => total(table.rows.len() as u64, true),
                ([], Some(_)) => self.count(KeyScope::Prefix(self.prefix)).await?,
                _ => String::new(),
            },
            table,
            previous: if after.is_empty() {
                None
            } else {
                position("before", first.or_else(|| next.clone()))
            },
            next: position("after", next),
            ..Listing::default()
        })
    }

    fn table(&self, mut entries: Vec<TableEntry>, searched_column: Option<&Column>) -> Table {
        let state = self.node.control.state();
        let indexes = state
            .buckets
            .get(self.bucket)
            .map(|it| &state.schema(it.id).indexes);
        let holds_objects = indexes
            .is_some_and(|all| all.contains_key(ALARMS_INDEX) && all.contains_key(due::FIELD));
        if holds_objects {
            for entry in &mut entries {
                entry.leave_out(&INTERNAL_FIELDS, searched_column);
            }
        }

        Table::of(self.bucket, &entries, searched_column, self.table_bytes_max)
    }

    async fn read_range(&self, from: &[u8], way: Way) -> Result<RangePage, NodeError> {
        let range = Range {
            prefix: self.prefix.to_vec(),
            after: from.to_vec(),
            way,
        };
        let found = self
            .node
            .keys
            .list_between(self.bucket, range, Bounds::default(), PAGE_ROWS_MAX, true)
            .await?;

        let table = self.table(entries(&found), None);
        let key = |row: &table::KeyRow| row.listed.key.clone();
        let next = if table.rows.len() < found.rows.len() {
            table.rows.last().map(key)
        } else {
            found.next
        };
        Ok(RangePage {
            first: table.rows.first().map(key),
            next,
            table,
        })
    }

    async fn count(&self, scope: KeyScope<'_>) -> Result<String, NodeError> {
        let budget = match scope {
            KeyScope::Prefix([]) if self.estimated_keys > Budget::COUNT.keys => {
                return Ok(self.total_of(scope, &Survey::default()));
            }
            // A large bucket seems empty after a start, and must still open quickly.
            KeyScope::Prefix([]) => Budget {
                keys: Budget::COUNT.keys.min(2 * self.estimated_keys),
                ..Budget::COUNT
            },
            KeyScope::Prefix(_) | KeyScope::Matches(_) => Budget::COUNT,
        };
        Ok(self.total_of(
            scope,
            &Survey::of(self.node, self.bucket, scope, budget, None).await?,
        ))
    }

    fn total_of(&self, scope: KeyScope<'_>, survey: &Survey) -> String {
        if matches!(scope, KeyScope::Prefix([]))
            && !survey.is_complete
            && self.estimated_keys > survey.count
        {
            return format!("about {}", total(self.estimated_keys, true));
        }
        total(survey.count, survey.is_complete)
    }

    async fn newest(
        &self,
        scope: KeyScope<'_>,
        searched_column: Option<&Column>,
    ) -> Result<Listing, Problem> {
        let older_than = self.query.number("written")?.zip(self.query.bytes("after"));
        let survey = Survey::of(self.node, self.bucket, scope, Budget::NEWEST, older_than).await?;
        let entries = survey
            .entries(self.node, self.bucket, PAGE_ROWS_MAX)
            .await?;
        let table = self.table(entries, searched_column);

        // The row itself may have a later time by now.
        let last = if table.rows.len() < survey.newest.len() {
            survey.newest.get(table.rows.len().saturating_sub(1))
        } else {
            None
        };
        Ok(Listing {
            table,
            next: last
                .map(|last| format!("written={}&after={}", last.at_ms, data::escape(&last.key))),
            total: self.total_of(scope, &survey),
            newest_of: (!survey.is_complete).then_some(survey.count),
            ..Listing::default()
        })
    }

    /// With `is_by_key`, the typed text is the start of the keys, and only the further conditions
    /// test values.
    async fn search(&self, is_by_key: bool) -> Result<Listing, Problem> {
        let path = if ["", find::ANY].contains(&self.column) {
            None
        } else {
            let path = pointer::of_field(self.column);
            Some(path.map_err(|why| Problem::bad_parameter(why.to_string()))?)
        };
        let typed = String::from_utf8_lossy(self.prefix);
        let filter = Filter {
            bucket: self.bucket,
            path: path.as_deref(),
            text: if is_by_key { "" } else { typed.trim() },
            prefix: if is_by_key { self.prefix } else { &[] },
            conditions: self.conditions,
            after: if self.is_by_time {
                None
            } else {
                self.query.bytes("after")
            },
            scans: self.query.flag("scan")?,
        };

        let mut limit = if self.is_by_time {
            TRIAL_ROWS
        } else {
            PAGE_ROWS_MAX
        };
        let (found, method, matched, table) = loop {
            let (found, method) = filter.find(self.node, limit).await?;
            let entries = entries(&found);
            let matched = filter
                .path
                .map(Column::of)
                .or_else(|| column_with(filter.text, &found, &entries));
            let table = self.table(entries, matched.as_ref());
            if table.rows.len() == found.rows.len() {
                break (found, method, matched, table);
            }
            // Not all rows fit. Search again with a lower limit, to get the position of the next
            // page.
            limit = table.rows.len();
        };

        let filter = Filter {
            scans: matches!(method, Method::Scan(_)),
            ..filter
        };
        let reached = if filter.scans {
            found.next.as_deref().map(data::shown_short)
        } else {
            None
        };

        let listing = if self.is_by_time {
            self.newest(KeyScope::Matches(&filter), matched.as_ref())
                .await?
        } else {
            let shown = table.rows.len();
            let total = match (filter.after, &found.next) {
                (Some(_), _) => String::new(),
                (None, None) => total(shown as u64, true),
                // A scan with so few hits ran out of time, and a count would get no further.
                _ if filter.scans && shown < limit => total(shown as u64, false),
                _ => self.count(KeyScope::Matches(&filter)).await?,
            };
            Listing {
                table,
                next: position("after", found.next),
                total,
                ..Listing::default()
            }
        };

        let offer = matched.filter(|column| {
            Filter {
                path: Some(&column.path),
                ..filter
            }
            .index(self.node)
            .is_none()
        });
        let search = Search {
            method,
            is_fallback: self.column.is_empty() && !is_by_key,
            reached,
            offer,
        };
        Ok(Listing {
            search: Some(search),
            ..listing
        })
    }
}

pub fn entries(found: &Found) -> Vec<TableEntry> {
    found
        .rows
        .iter()
        .map(|(listed, object)| TableEntry::of(listed.clone(), object.as_deref()))
        .collect()
}

/// The column in which the first hit has the text.
fn column_with(text: &str, found: &Found, entries: &[TableEntry]) -> Option<Column> {
    if text.is_empty() {
        return None;
    }

    let first = found.rows.first()?.1.as_deref()?;
    let (columns, _) = table::columns(entries.get(..1)?, None);
    let search = find::TextSearch::new(text);
    columns
        .into_iter()
        .find(|column| !column.path.is_empty() && search.is_in(first, &column.path))
}

fn position(way: &str, key: Option<Vec<u8>>) -> Option<String> {
    key.map(|key| format!("{way}={}", data::escape(&key)))
}

pub fn total(count: u64, is_complete: bool) -> String {
    format!(
        "{}{}",
        if is_complete { "" } else { "at least " },
        show::plural(count, "key", "keys")
    )
}
