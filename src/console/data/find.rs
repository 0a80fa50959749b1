//! Searches a bucket's values by column. A column is a field of the JSON values. The search tries
//! the column's index first. It falls back to a time-limited scan of the values if no index is
//! usable, or if a text index has no match.

use std::time::Duration;

use crate::data::condition::Condition;
use crate::data::listing;
use crate::data::table::{self, COLUMNS_MAX};
use ringfort_base::search::Phrase;
use ringfort_base::time::{MonotonicTime, WallTime};
use ringfort_features::indexes::query::Query;
use ringfort_kv::list::{Bounds, ListRange, PAGE_VALUE_BYTES_MAX, ResultPage};
use ringfort_node::Node;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::index::Type;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::pointer;
use ringfort_proto::kv::rows::ScanOrder;
use ringfort_runtime::error::NodeError;
use serde_json::Value;

/// The special column name that selects a search in all columns.
pub const ANY_COLUMN: &str = "*";
/// The time limit for filling one page from an index. Filling a page can take long if the search's
/// other conditions reject most index matches.
const FILTERING_TIME_MAX: Duration = Duration::from_secs(2);
/// A column is not offered for a search if its name is longer than this.
const COLUMN_NAME_BYTES_MAX: usize = 64;
/// How many values are sampled to discover a bucket's columns. Sampling is needed only if no import
/// has recorded the columns.
const SAMPLE_VALUE_COUNT: usize = 10;

/// A field of the JSON values, in three notations: display name, JSON pointer and path segments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    pub name: String,
    pub pointer: String,
    pub path: Vec<String>,
}

impl Column {
    pub fn of(path: &[String]) -> Self {
        Self {
            name: path.join("/"),
            pointer: pointer::format_path(path),
            path: path.to_vec(),
        }
    }
}

/// Returns the columns that imports have recorded, plus every indexed column. If imports have
/// recorded none, uses the fields of the first few values.
pub async fn searchable_columns(node: &Node, bucket: &str) -> Result<Vec<Column>, NodeError> {
    let Bucket {
        id,
        csv_columns: column_names,
        ..
    } = node.control.find_bucket(bucket).await?;
    let mut columns: Vec<_> = column_names
        .into_iter()
        .take(COLUMNS_MAX)
        .map(|name| Column::of(&[name]))
        .collect();

    if columns.is_empty() {
        let range = ListRange {
            prefix: Vec::new(),
            after: Vec::new(),
            direction: ScanOrder::Forward,
        };
        // Ignore a failed read, because the columns are only suggestions. The page that manages the
        // bucket's indexes calls this function, and must load even without a read quorum.
        if let Ok(sample_page) = node
            .kv
            .list_between(bucket, range, Bounds::default(), SAMPLE_VALUE_COUNT, true)
            .await
        {
            columns = table::columns(&listing::table_entries(&sample_page), None).0;
        }
    }

    columns.retain(|column| !column.path.is_empty() && column.name.len() <= COLUMN_NAME_BYTES_MAX);
    for path in node
        .control
        .state()
        .schema(id)
        .indexes
        .values()
        .filter_map(|index| pointer::parse_field_path(&index.field).ok())
    {
        let column = Column::of(&path);
        if !columns.contains(&column) {
            columns.push(column);
        }
    }
    Ok(columns)
}

/// The search that the user has entered.
#[derive(Clone, Copy)]
pub struct ValueSearch<'f> {
    pub bucket: &'f str,
    /// The path of the column to search, or `None` for any column.
    pub path: Option<&'f [String]>,
    pub text: &'f str,
    /// A scan reads only the keys with this prefix.
    pub prefix: &'f [u8],
    /// The additional conditions that a value must meet.
    pub conditions: &'f [Condition],
    /// Where the previous page ended: a key for a scan, or a position in the index.
    pub after: Option<&'f [u8]>,
    /// Whether to scan even if the column has an index.
    pub forces_scan: bool,
}

/// The search method that found the rows.
pub enum Method {
    Index {
        name: String,
        /// The type of the indexed field.
        of_type: Type,
    },
    /// A scan, with the number of values that it read.
    Scan(u64),
}

/// A search for a text that the user has typed, or has copied from a table cell.
pub struct TextSearch {
    phrase: Phrase,
    /// Whether the text looks like raw JSON or contains an escape sequence, as text copied from a
    /// table cell may: `19.90`, `["a"]`, `null` or `a\nb`.
    has_json_syntax: bool,
}

impl TextSearch {
    pub fn new(input: &str) -> Self {
        // A text that was copied from a truncated cell ends in an ellipsis.
        let text = input.trim().trim_end_matches('…');
        let is_decimal = text.contains(['.', 'e', 'E']) && text.parse::<f64>().is_ok();

        Self {
            phrase: Phrase::new(if text.is_empty() { input } else { text }),
            has_json_syntax: is_decimal || text == "null" || text.contains(['[', '{', '\\']),
        }
    }

    /// Whether the field at `path` contains the text, in any of the key's concurrent values
    /// (siblings). An empty path means the whole value.
    pub fn is_in(&self, object: &Object, path: &[String]) -> bool {
        let now_ms = WallTime::now().as_millis();
        let mut json_fields = object
            .siblings
            .iter()
            .filter_map(|sibling| pointer::find(&sibling.live_value(now_ms)?.1.0, path));
        json_fields.any(|json| self.is_in_json(json))
    }

    fn is_in_json(&self, json: &str) -> bool {
        let Ok(value) = serde_json::from_str(json) else {
            return self.is_in_text(json);
        };
        // Also search the raw JSON, but only if the search text has JSON syntax. An ordinary word
        // would wrongly match the member names in the raw JSON.
        self.is_in_value(&value) || (self.has_json_syntax && self.phrase.is_in(json))
    }

    fn is_in_value(&self, value: &Value) -> bool {
        match value {
            Value::String(text) => self.is_in_text(text),
            Value::Array(elements) => elements.iter().any(|element| self.is_in_value(element)),
            Value::Object(members) => members.values().any(|member| self.is_in_value(member)),
            Value::Null => false,
            Value::Bool(_) | Value::Number(_) => self.phrase.is_in(&value.to_string()),
        }
    }

    fn is_in_text(&self, text: &str) -> bool {
        if self.phrase.is_in(text) {
            return true;
        }
        if !self.has_json_syntax {
            return false;
        }

        let mut escaped_text = String::new();
        for character in text.chars() {
            crate::data::push_visible(&mut escaped_text, character);
        }
        self.phrase.is_in(&escaped_text)
    }
}

impl ValueSearch<'_> {
    /// The name and type of the column's index.
    pub fn index(&self, node: &Node) -> Option<(String, Type)> {
        let bucket_id = node.control.local_bucket(self.bucket).ok()?.id;
        let field = pointer::format_path(self.path?);
        let state = node.control.state();
        state
            .schema(bucket_id)
            .indexes
            .iter()
            .find(|(_, index)| index.field == field)
            .map(|(name, index)| (name.clone(), index.of_type))
    }

    fn index_query(&self, index_name: String, index_type: Type, limit: usize) -> Query {
        let non_empty = |text: &str| Some(text.trim().to_owned()).filter(|text| !text.is_empty());
        let base_query = Query {
            index_name,
            cursor: self.after.map(<[u8]>::to_vec),
            limit,
            with_values: true,
            ..Query::default()
        };

        match (index_type, self.text.split_once("..")) {
            (Type::Text, _) => Query {
                starts_with: non_empty(self.text),
                ..base_query
            },
            (Type::Number | Type::NumberWithComma, Some((from, before))) => Query {
                from: non_empty(from),
                before: non_empty(before),
                ..base_query
            },
            (Type::Number | Type::NumberWithComma, None) => Query {
                equals: non_empty(self.text),
                ..base_query
            },
        }
    }

    pub async fn find(&self, node: &Node, limit: usize) -> Result<(ResultPage, Method), NodeError> {
        if let Some((name, of_type)) = self.index(node)
            && !self.forces_scan
        {
            match node
                .indexes
                .query(self.bucket, &self.index_query(name.clone(), of_type, limit))
                .await
            {
                // A text index matches only case-sensitive prefixes. If it has no match, fall back
                // to a scan, which may still find the text.
                Ok(page)
                    if self.after.is_none() && page.rows.is_empty() && of_type == Type::Text => {}
                Err(NodeError::OutOfRange { .. } | NodeError::IndexBuilding(_))
                    if self.after.is_none() => {}
                query_result => {
                    let filtered_page = self
                        .filter_index_matches(
                            node,
                            query_result?,
                            self.index_query(name.clone(), of_type, limit),
                        )
                        .await?;
                    return Ok((filtered_page, Method::Index { name, of_type }));
                }
            }
        }

        let range = ListRange {
            prefix: self.prefix.to_vec(),
            after: self.after.unwrap_or_default().to_vec(),
            direction: ScanOrder::Forward,
        };
        let search = TextSearch::new(self.text);
        let has_text = |key: &[u8], object: &Object| match self.path {
            None if search.phrase.is_empty() => true,
            Some(path) => search.is_in(object, path),
            None => search.is_in(object, &[]) || search.is_in_text(&String::from_utf8_lossy(key)),
        };
        let is_match =
            |key: &[u8], object: &Object| has_text(key, object) && self.meets_conditions(object);

        let (page, scanned_count) = node
            .kv
            .scan_values(self.bucket, range, limit, is_match)
            .await?;
        Ok((page, Method::Scan(scanned_count)))
    }

    fn meets_conditions(&self, object: &Object) -> bool {
        self.conditions
            .iter()
            .all(|condition| condition.is_met_by(object))
    }

    /// Filters the index matches by `self.conditions`, and fetches more until the page is three
    /// quarters full or reaches its size or time limit. Filling it completely would take many small
    /// queries, because each query asks only for the rows still missing.
    async fn filter_index_matches(
        &self,
        node: &Node,
        mut page: ResultPage,
        query: Query,
    ) -> Result<ResultPage, NodeError> {
        let deadline = MonotonicTime::now() + FILTERING_TIME_MAX;
        let mut matching_rows = Vec::new();
        loop {
            page.rows.retain(|(_, object)| {
                object
                    .as_deref()
                    .is_some_and(|object| self.meets_conditions(object))
            });
            matching_rows.append(&mut page.rows);

            let rows_left = query.limit.saturating_sub(matching_rows.len());
            let value_bytes: u64 = matching_rows.iter().map(|(entry, _)| entry.size).sum();
            if page.resume_after.is_none()
                || rows_left <= query.limit / 4
                || value_bytes >= PAGE_VALUE_BYTES_MAX
                || MonotonicTime::now() >= deadline
            {
                page.rows = matching_rows;
                return Ok(page);
            }

            page = node
                .indexes
                .query(
                    self.bucket,
                    &Query {
                        cursor: page.resume_after,
                        limit: rows_left,
                        ..query.clone()
                    },
                )
                .await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::TextSearch;

    #[test]
    fn text_copied_from_a_cell_matches_but_a_member_name_does_not() {
        let json = r#"{"price":19.90,"tags":["red","blue"],"due":null,"note":"a\nb\u00a0c long"}"#;
        let is_found = |input| TextSearch::new(input).is_in_json(json);

        for cell in ["19.90", r#"["red","blue"]"#, "null", r"a\nb\u{a0}c lo…"] {
            assert!(is_found(cell), "{cell}");
        }
        assert!(!is_found("price"));
    }
}
