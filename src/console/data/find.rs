//! Filters the table of keys by a column. It uses the column's index if that finds something, and
//! otherwise scans values for a limited time.

use std::time::Duration;

use crate::data::condition::Condition;
use crate::data::listing;
use crate::data::table::{self, COLUMNS_MAX};
use ringfort_base::search::Phrase;
use ringfort_base::time::{SteadyTime, WallTime};
use ringfort_features::indexes::query::Query;
use ringfort_kv::list::{Bounds, Found, PAGE_VALUE_BYTES, Range};
use ringfort_node::Node;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::index::Type;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::pointer;
use ringfort_proto::kv::rows::Way;
use ringfort_runtime::error::NodeError;
use serde_json::Value;

/// The column name that searches all columns.
pub const ANY: &str = "*";
/// A page whose further conditions reject most hits of the index ends after this long.
const FILTERING_TIME_MAX: Duration = Duration::from_secs(2);
const NAME_BYTES_MAX: usize = 64;
/// Values that are read to find the columns of a bucket that no table was imported into.
const SAMPLE_VALUES: usize = 10;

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
            pointer: pointer::join(path),
            path: path.to_vec(),
        }
    }
}

/// Returns the searchable columns: those of the bucket's imports or else of its first values, and
/// those that have an index.
pub async fn columns(node: &Node, bucket: &str) -> Result<Vec<Column>, NodeError> {
    let Bucket {
        id, columns: names, ..
    } = node.control.find_bucket(bucket).await?;
    let mut all: Vec<_> = names
        .into_iter()
        .take(COLUMNS_MAX)
        .map(|name| Column::of(&[name]))
        .collect();

    if all.is_empty() {
        let range = Range {
            prefix: Vec::new(),
            after: Vec::new(),
            way: Way::Forward,
        };
        // These are only suggestions, and the page of indexes must open without a quorum too.
        if let Ok(found) = node
            .keys
            .list_between(bucket, range, Bounds::default(), SAMPLE_VALUES, true)
            .await
        {
            all = table::columns(&listing::entries(&found), None).0;
        }
    }

    all.retain(|column| !column.path.is_empty() && column.name.len() <= NAME_BYTES_MAX);
    for path in node
        .control
        .state()
        .schema(id)
        .indexes
        .values()
        .filter_map(|index| pointer::of_field(&index.field).ok())
    {
        let column = Column::of(&path);
        if !all.contains(&column) {
            all.push(column);
        }
    }
    Ok(all)
}

/// The search that the user has entered.
#[derive(Clone, Copy)]
pub struct Filter<'f> {
    pub bucket: &'f str,
    /// The path of the column to search, or `None` for any column.
    pub path: Option<&'f [String]>,
    pub text: &'f str,
    /// The prefix of the keys that a scan reads.
    pub prefix: &'f [u8],
    pub conditions: &'f [Condition],
    /// Where the previous page ended: a key after a scan, and otherwise a position in the index.
    pub after: Option<&'f [u8]>,
    pub scans: bool,
}

/// How the rows were found.
pub enum Method {
    Index {
        name: String,
        of_type: Type,
    },
    /// A scan, with the number of values that it read.
    Scan(u64),
}

/// A text that the user has typed, or has copied from a cell.
pub struct TextSearch {
    phrase: Phrase,
    /// Whether it is written as a cell shows a value that is no plain string: `19.90`, `["a"]`,
    /// `null`, or with escapes.
    is_notation: bool,
}

impl TextSearch {
    pub fn new(typed: &str) -> Self {
        // A long cell is cut.
        let text = typed.trim().trim_end_matches('…');
        let is_decimal = text.contains(['.', 'e', 'E']) && text.parse::<f64>().is_ok();

        Self {
            phrase: Phrase::new(if text.is_empty() { typed } else { text }),
            is_notation: is_decimal || text == "null" || text.contains(['[', '{', '\\']),
        }
    }

    /// Whether a value, or its field at this path, has the text.
    pub fn is_in(&self, object: &Object, path: &[String]) -> bool {
        let now_ms = WallTime::now().as_millis();
        let mut found = object
            .siblings
            .iter()
            .filter_map(|sibling| pointer::find(&sibling.live(now_ms)?.1.0, path));
        found.any(|json| self.is_in_json(json))
    }

    fn is_in_json(&self, json: &str) -> bool {
        let Ok(value) = serde_json::from_str(json) else {
            return self.is_in_text(json);
        };
        // Other texts are not searched in the JSON as it is written, where they would match names.
        self.is_in_value(&value) || (self.is_notation && self.phrase.is_in(json))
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
        if !self.is_notation {
            return false;
        }

        let mut shown = String::new();
        for character in text.chars() {
            crate::data::push_visible(&mut shown, character);
        }
        self.phrase.is_in(&shown)
    }
}

impl Filter<'_> {
    /// The name and type of the column's index.
    pub fn index(&self, node: &Node) -> Option<(String, Type)> {
        let id = node.control.local_bucket(self.bucket).ok()?.id;
        let field = pointer::join(self.path?);
        let state = node.control.state();
        state
            .schema(id)
            .indexes
            .iter()
            .find(|(_, index)| index.field == field)
            .map(|(name, index)| (name.clone(), index.of_type))
    }

    fn query(&self, index: String, of_type: Type, limit: usize) -> Query {
        let given = |text: &str| Some(text.trim().to_owned()).filter(|text| !text.is_empty());
        let all = Query {
            index,
            after: self.after.map(<[u8]>::to_vec),
            limit,
            with_values: true,
            ..Query::default()
        };

        match (of_type, self.text.split_once("..")) {
            (Type::Text, _) => Query {
                starts: given(self.text),
                ..all
            },
            (Type::Number | Type::NumberWithComma, Some((from, before))) => Query {
                from: given(from),
                before: given(before),
                ..all
            },
            (Type::Number | Type::NumberWithComma, None) => Query {
                equals: given(self.text),
                ..all
            },
        }
    }

    pub async fn find(&self, node: &Node, limit: usize) -> Result<(Found, Method), NodeError> {
        if let Some((name, of_type)) = self.index(node)
            && !self.scans
        {
            match node
                .indexes
                .query(self.bucket, &self.query(name.clone(), of_type, limit))
                .await
            {
                // An index matches only prefixes in their exact case, so a scan may still find the
                // text.
                Ok(found)
                    if self.after.is_none() && found.rows.is_empty() && of_type == Type::Text => {}
                Err(NodeError::OutOfRange { .. } | NodeError::IndexBuilding(_))
                    if self.after.is_none() => {}
                found => {
                    let filtered = self
                        .filter_hits(node, found?, self.query(name.clone(), of_type, limit))
                        .await?;
                    return Ok((filtered, Method::Index { name, of_type }));
                }
            }
        }

        let range = Range {
            prefix: self.prefix.to_vec(),
            after: self.after.unwrap_or_default().to_vec(),
            way: Way::Forward,
        };
        let search = TextSearch::new(self.text);
        let has_text = |key: &[u8], object: &Object| match self.path {
            None if search.phrase.is_empty() => true,
            Some(path) => search.is_in(object, path),
            None => search.is_in(object, &[]) || search.is_in_text(&String::from_utf8_lossy(key)),
        };
        let test =
            |key: &[u8], object: &Object| has_text(key, object) && self.meets_conditions(object);

        let (found, read) = node.keys.scan(self.bucket, range, limit, test).await?;
        Ok((found, Method::Scan(read)))
    }

    fn meets_conditions(&self, object: &Object) -> bool {
        self.conditions
            .iter()
            .all(|condition| condition.holds(object))
    }

    /// Keeps the hits of an index that meet the further conditions, and reads on until the page is
    /// nearly full. Its last few rows would each take many queries.
    async fn filter_hits(
        &self,
        node: &Node,
        mut found: Found,
        query: Query,
    ) -> Result<Found, NodeError> {
        let deadline = SteadyTime::now() + FILTERING_TIME_MAX;
        let mut kept = Vec::new();
        loop {
            found.rows.retain(|(_, object)| {
                object
                    .as_deref()
                    .is_some_and(|object| self.meets_conditions(object))
            });
            kept.append(&mut found.rows);

            let rows_left = query.limit.saturating_sub(kept.len());
            let bytes: u64 = kept.iter().map(|(listed, _)| listed.size).sum();
            if found.next.is_none()
                || rows_left <= query.limit / 4
                || bytes >= PAGE_VALUE_BYTES
                || SteadyTime::now() >= deadline
            {
                found.rows = kept;
                return Ok(found);
            }

            found = node
                .indexes
                .query(
                    self.bucket,
                    &Query {
                        after: found.next,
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
    fn a_copied_cell_finds_its_value_and_a_word_finds_no_name() {
        let json = r#"{"price":19.90,"tags":["red","blue"],"due":null,"note":"a\nb\u00a0c long"}"#;
        let finds = |typed| TextSearch::new(typed).is_in_json(json);

        for cell in ["19.90", r#"["red","blue"]"#, "null", r"a\nb\u{a0}c lo…"] {
            assert!(finds(cell), "{cell}");
        }
        assert!(!finds("price"));
    }
}
