//! One page of a bucket's keys, with their count: under a prefix or by a search, in byte order or
//! the newest first. Forward and back go by key, so that a page costs the same wherever it is.

use crate::data::condition::Condition;
use crate::data::find::{self, Column, Filter, Method};
use crate::data::survey::{Among, Budget, Survey};
use crate::data::table::{self, Entry, Table};
use crate::{data, show};
use ringfort_base::limits::PAGE_ROWS_MAX;
use ringfort_base::search::Phrase;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_kv::list::{Bounds, Found, Range};
use ringfort_node::Node;
use ringfort_proto::app::row::ALARMS_INDEX;
use ringfort_proto::due;
use ringfort_proto::kv::pointer;
use ringfort_proto::kv::rows::Way;
use ringfort_runtime::error::NodeError;

/// A search for the newest first finds this many rows, to learn whether an index serves it.
const TRIAL_ROWS: usize = 16;
/// Of an object's row. They would push its state out of sight.
const INTERNAL_FIELDS: [&str; 5] = ["due", "format", "wake_at", "out", "done"];

/// What a page asks for.
pub struct ListOptions<'a> {
    pub node: &'a Node,
    pub bucket: &'a str,
    pub query: &'a Query,
    /// The start of a key, or the text to find in `column`.
    pub prefix: &'a [u8],
    pub column: &'a str,
    pub conditions: &'a [Condition],
    pub is_by_time: bool,
    /// Of the whole bucket. It can be minutes old.
    pub keys_about: u64,
    pub table_bytes_max: usize,
}

#[derive(Default)]
pub struct Listing {
    pub table: Table,
    /// The parameters that lead to the pages on either side.
    pub previous: Option<String>,
    pub next: Option<String>,
    /// The keys of all pages, such as `at least 10,000 keys`. Empty on later pages, so that turning
    /// stays quick.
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

/// Rows in the order in which they were read, the first of their keys, and where to go on. A page
/// without rows may go on too.
struct Walked {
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
        let among = Among::Prefix(self.prefix);
        let listing = if self.is_by_time {
            self.newest(among, None).await?
        } else {
            Box::pin(self.turn()).await?
        };
        let is_unknown = listing.table.rows.is_empty()
            && listing.next.is_none()
            && self.query.bytes("after").is_none();
        if is_unknown && std::str::from_utf8(self.prefix).is_ok_and(|text| !text.is_empty()) {
            return Box::pin(self.search(false)).await;
        }
        Ok(listing)
    }

    async fn turn(&self) -> Result<Listing, NodeError> {
        let before = self.query.bytes("before");
        if let Some(before) = before {
            let Walked {
                mut table,
                first,
                next,
            } = self.walk(before, Way::Back).await?;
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
            // This is the first page: shown from the beginning, and full.
        }
        let after = self
            .query
            .bytes("after")
            .filter(|_| before.is_none())
            .unwrap_or_default();
        let Walked { table, first, next } = self.walk(after, Way::Forward).await?;
        Ok(Listing {
            total: match (after, &next) {
                ([], None) => total(table.rows.len() as u64, true),
                ([], Some(_)) => self.count(Among::Prefix(self.prefix)).await?,
                _ => String::new(),
            },
            table,
            previous: position(
                "before",
                first.or_else(|| next.clone()).filter(|_| !after.is_empty()),
            ),
            next: position("after", next),
            ..Listing::default()
        })
    }

    fn table(&self, mut entries: Vec<Entry>, wanted: Option<&Column>) -> Table {
        let state = self.node.control.state();
        let indexes = state
            .buckets
            .get(self.bucket)
            .map(|it| &state.schema(it.id).indexes);
        let holds_objects = indexes
            .is_some_and(|all| all.contains_key(ALARMS_INDEX) && all.contains_key(due::FIELD));
        if holds_objects {
            entries
                .iter_mut()
                .for_each(|entry| entry.leave_out(&INTERNAL_FIELDS, wanted));
        }
        Table::of(self.bucket, &entries, wanted, self.table_bytes_max)
    }

    async fn walk(&self, from: &[u8], way: Way) -> Result<Walked, NodeError> {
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
        let key = |row: &table::Row| row.listed.key.clone();
        let next = if table.rows.len() < found.rows.len() {
            table.rows.last().map(key)
        } else {
            found.next
        };
        Ok(Walked {
            first: table.rows.first().map(key),
            next,
            table,
        })
    }

    async fn count(&self, among: Among<'_>) -> Result<String, NodeError> {
        let budget = match among {
            Among::Prefix([]) if self.keys_about > Budget::COUNT.keys => {
                return Ok(self.total_of(among, &Survey::default()));
            }
            // A large bucket seems empty after a start, and must still open quickly.
            Among::Prefix([]) => Budget {
                keys: Budget::COUNT.keys.min(2 * self.keys_about),
                ..Budget::COUNT
            },
            Among::Prefix(_) | Among::Matches(_) => Budget::COUNT,
        };
        Ok(self.total_of(
            among,
            &Survey::of(self.node, self.bucket, among, budget, None).await?,
        ))
    }

    fn total_of(&self, among: Among<'_>, survey: &Survey) -> String {
        if matches!(among, Among::Prefix([])) && !survey.is_whole && self.keys_about > survey.count
        {
            return format!("about {}", total(self.keys_about, true));
        }
        total(survey.count, survey.is_whole)
    }

    async fn newest(&self, among: Among<'_>, wanted: Option<&Column>) -> Result<Listing, Problem> {
        let older_than = self.query.number("written")?.zip(self.query.bytes("after"));
        let survey = Survey::of(self.node, self.bucket, among, Budget::NEWEST, older_than).await?;
        let entries = survey
            .entries(self.node, self.bucket, PAGE_ROWS_MAX)
            .await?;
        let table = self.table(entries, wanted);
        // The row itself may have a later time by now.
        let last = survey.newest.get(table.rows.len().saturating_sub(1));
        let last = last.filter(|_| table.rows.len() < survey.newest.len());
        Ok(Listing {
            table,
            next: last
                .map(|last| format!("written={}&after={}", last.at_ms, data::escape(&last.key))),
            total: self.total_of(among, &survey),
            newest_of: (!survey.is_whole).then_some(survey.count),
            ..Listing::default()
        })
    }

    /// With `is_by_key`, the typed text is the start of the keys, and only the further conditions
    /// test values.
    async fn search(&self, is_by_key: bool) -> Result<Listing, Problem> {
        let path = Some(self.column)
            .filter(|it| !["", find::ANY].contains(it))
            .map(pointer::of_field)
            .transpose();
        let path = path.map_err(|why| Problem::bad_request("bad_parameter", why))?;
        let typed = String::from_utf8_lossy(self.prefix);
        let filter = Filter {
            bucket: self.bucket,
            path: path.as_deref(),
            text: if is_by_key { "" } else { typed.trim() },
            prefix: if is_by_key { self.prefix } else { &[] },
            conditions: self.conditions,
            after: self.query.bytes("after").filter(|_| !self.is_by_time),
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
            // Only the search knows where a shorter page ends.
            limit = table.rows.len();
        };
        let filter = Filter {
            scans: matches!(method, Method::Scan(_)),
            ..filter
        };
        let reached = found
            .next
            .as_deref()
            .filter(|_| filter.scans)
            .map(data::shown_short);
        let listing = if self.is_by_time {
            self.newest(Among::Matches(&filter), matched.as_ref())
                .await?
        } else {
            let shown = table.rows.len();
            let total = match (filter.after, &found.next) {
                (Some(_), _) => String::new(),
                (None, None) => total(shown as u64, true),
                // A scan with so few hits ran out of time, and a count would get no further.
                _ if filter.scans && shown < limit => total(shown as u64, false),
                _ => self.count(Among::Matches(&filter)).await?,
            };
            Listing {
                table,
                next: position("after", found.next),
                total,
                ..Listing::default()
            }
        };
        let offer = matched.filter(|it| {
            Filter {
                path: Some(&it.path),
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

pub fn entries(found: &Found) -> Vec<Entry> {
    found
        .rows
        .iter()
        .map(|(listed, object)| Entry::of(listed.clone(), object.as_deref()))
        .collect()
}

/// The column in which the first hit has the text.
fn column_with(text: &str, found: &Found, entries: &[Entry]) -> Option<Column> {
    let first = found
        .rows
        .first()?
        .1
        .as_deref()
        .filter(|_| !text.is_empty())?;
    let (columns, _) = table::columns(entries.get(..1)?, None);
    let phrase = Phrase::new(text);
    columns
        .into_iter()
        .find(|column| !column.path.is_empty() && find::contains(first, &column.path, &phrase))
}

fn position(way: &str, key: Option<Vec<u8>>) -> Option<String> {
    key.map(|key| format!("{way}={}", data::escape(&key)))
}

pub fn total(count: u64, is_whole: bool) -> String {
    format!(
        "{}{}",
        if is_whole { "" } else { "at least " },
        show::plural(count, "key", "keys")
    )
}
