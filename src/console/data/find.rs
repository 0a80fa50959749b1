//! Filters the table of keys by a column: through its index where that finds something, else by reading values for a while.

use std::collections::BTreeMap;

use ringfort_base::time;
use ringfort_features::indexes::query::Query;
use ringfort_kv::list::{Found, Range};
use ringfort_node::Node;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::index::Type;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::pointer;
use ringfort_proto::kv::rows::Way;
use ringfort_runtime::error::NodeError;
use serde::de::IgnoredAny;
use serde_json::Value;

/// In place of a column.
pub const ANY: &str = "*";
/// Columns that a form offers.
const COLUMNS_MAX: usize = 48;
const NAME_BYTES_MAX: usize = 64;
/// Values that are read to find the columns of a bucket that no table was imported into.
const SAMPLE: usize = 10;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    pub name: String,
    pub pointer: String,
    pub path: Vec<String>,
}

impl Column {
    #[must_use]
    pub fn of(path: &[String]) -> Self {
        Self { name: path.join("/"), pointer: pointer::join(path), path: path.to_vec() }
    }
}

/// Those of the bucket's imports, or else of its first values, and those with an index.
pub async fn columns(node: &Node, bucket: &str) -> Result<Vec<Column>, NodeError> {
    let Bucket { id, columns: mut names, .. } = node.control.bucket_view(bucket).await?;
    if names.is_empty() {
        let all = Range { prefix: Vec::new(), after: Vec::new(), way: Way::Forward };
        let values = node.keys.list_values(bucket, all, SAMPLE).await.map(|(_, values)| values).unwrap_or_default();
        let objects = values
            .iter()
            .flatten()
            .filter_map(|value| serde_json::from_slice::<BTreeMap<String, IgnoredAny>>(&value.0).ok());
        names = objects.flatten().collect::<BTreeMap<_, _>>().into_keys().collect();
    }
    names.retain(|name| name.len() <= NAME_BYTES_MAX);
    let mut all: Vec<_> = names.into_iter().take(COLUMNS_MAX).map(|name| Column::of(&[name])).collect();
    for path in
        node.control.state().schema(id).indexes.values().filter_map(|index| pointer::of_field(&index.field).ok())
    {
        let column = Column::of(&path);
        if !all.contains(&column) {
            all.push(column);
        }
    }
    Ok(all)
}

/// What was typed.
pub struct Filter<'f> {
    pub bucket: &'f str,
    /// None: any column.
    pub path: Option<Vec<String>>,
    pub text: &'f str,
    /// Where the page before ended: a key if it scanned, else a position of the index.
    pub after: Option<&'f [u8]>,
    pub scans: bool,
}

/// How the rows were found.
pub enum Method {
    Index {
        name: String,
        of_type: Type,
    },
    /// With the number of values that were read.
    Scan(u64),
}

fn has_text(value: &Value, lower: &str) -> bool {
    match value {
        Value::String(text) => text.to_lowercase().contains(lower),
        Value::Array(elements) => elements.iter().any(|element| has_text(element, lower)),
        Value::Object(members) => members.values().any(|member| has_text(member, lower)),
        Value::Null => false,
        Value::Bool(_) | Value::Number(_) => value.to_string().contains(lower),
    }
}

/// Whether a value, or its field at this path, has the text in any case.
#[must_use]
pub fn contains(object: &Object, path: &[String], text: &str) -> bool {
    let now_ms = time::wall_ms();
    let lower = text.to_lowercase();
    let mut found = object.siblings.iter().filter_map(|sibling| pointer::find(&sibling.live(now_ms)?.1.0, path));
    found.any(|json| {
        serde_json::from_str(json).map_or_else(|_| json.to_lowercase().contains(&lower), |it| has_text(&it, &lower))
    })
}

impl Filter<'_> {
    /// The name and type of the column's index.
    pub fn index(&self, node: &Node) -> Option<(String, Type)> {
        let id = node.control.bucket_here(self.bucket).ok()?.id;
        let field = pointer::join(self.path.as_ref()?);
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
        let all = Query { index, after: self.after.map(<[u8]>::to_vec), limit, with_values: true, ..Query::default() };
        match (of_type, self.text.split_once("..")) {
            (Type::Text, _) => Query { starts: given(self.text), ..all },
            (Type::Number | Type::NumberWithComma, Some((from, before))) => {
                Query { from: given(from), before: given(before), ..all }
            }
            (Type::Number | Type::NumberWithComma, None) => Query { equals: given(self.text), ..all },
        }
    }

    pub async fn find(&self, node: &Node, limit: usize) -> Result<(Found, Method), NodeError> {
        if let Some((name, of_type)) = self.index(node).filter(|_| !self.scans) {
            match node.indexes.query(self.bucket, &self.query(name.clone(), of_type, limit)).await {
                // An index knows only beginnings, in their exact case.
                Ok(found) if self.after.is_none() && found.rows.is_empty() && of_type == Type::Text => {}
                Err(NodeError::OutOfRange { .. } | NodeError::IndexBuilding(_)) if self.after.is_none() => {}
                found => return Ok((found?, Method::Index { name, of_type })),
            }
        }
        let range = Range { prefix: Vec::new(), after: self.after.unwrap_or_default().to_vec(), way: Way::Forward };
        let test = |key: &[u8], object: &Object| match &self.path {
            Some(path) => contains(object, path, self.text),
            None => {
                contains(object, &[], self.text)
                    || String::from_utf8_lossy(key).to_lowercase().contains(&self.text.to_lowercase())
            }
        };
        let (found, read) = node.keys.scan(self.bucket, range, limit, test).await?;
        Ok((found, Method::Scan(read)))
    }
}
