//! Shows keys as a table whose columns are the JSON fields of their values. JSON is detected from a
//! value's bytes, because many programs send no content type or a wrong one.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::data;
use crate::data::fields::JsonMembers;
use crate::data::find::Column;
use crate::data::keys::bytes_in_html;
use ringfort_base::time::{self, WallTime};
use ringfort_base::{checksum, codec, compressed, sort};
use ringfort_kv::list::ListedKey;
use ringfort_kv::requests::{ReadOptions, ReadValue};
use ringfort_node::Node;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::{Object, coding};
use ringfort_runtime::error::NodeError;

/// The maximum number of columns. If there are more fields, the most common are shown.
pub const COLUMNS_MAX: usize = 48;
/// The maximum nesting depth at which an object is split into columns. A deeper object is shown in
/// one cell, so that it does not displace other columns.
const DEPTH_MAX: usize = 3;
/// A nested object with more members than this is shown in one cell.
const NESTED_FIELDS_MAX: usize = 12;
/// The maximum number of fields extracted from one value. Together with the next two limits, it
/// bounds the work per value.
const FIELDS_MAX: usize = 4 * COLUMNS_MAX;
const DECOMPRESSED_BYTES_MAX: usize = 64 * 1024;
const FIELD_NAME_BYTES_MAX: usize = 256;
/// The maximum number of characters displayed for a field's value or name. The limit is doubled if
/// one cell shows the key's whole value.
const CELL_CHARS_MAX: usize = 40;
/// The estimated sizes of the markup of a row and of a cell.
const ROW_MARKUP_BYTES: usize = 380;
const CELL_MARKUP_BYTES: usize = 21;

#[derive(Clone, Default)]
pub struct Cell {
    pub text: String,
    /// Whether the text is a placeholder, such as `binary`, instead of the value itself.
    pub is_remark: bool,
    is_number: bool,
}

/// The data that a table shows for one key.
pub struct TableEntry {
    pub listed: ListedKey,
    /// The number of the key's concurrent values.
    sibling_count: usize,
    /// The cells with their field paths, in the order of the JSON text. A value that is not a JSON
    /// object has a single cell, whose path is empty.
    fields: Vec<(Vec<String>, Cell)>,
}

#[derive(Default)]
pub struct Table {
    pub headings: Vec<Heading>,
    pub rows: Vec<KeyRow>,
    /// Whether some fields have no column, because there are more than [`COLUMNS_MAX`].
    pub is_narrowed: bool,
}

pub struct Heading {
    pub column: Column,
    pub text: String,
    /// Whether the column is numeric: at least one cell is a number, and every other cell is empty
    /// or a placeholder.
    pub has_numbers: bool,
}

pub struct KeyRow {
    /// The key with its size and modification time.
    pub listed: ListedKey,
    pub url: String,
    pub key: String,
    /// The key in base64, because a form cannot submit arbitrary bytes.
    pub in_form: String,
    /// When the key was last written, in RFC 3339.
    pub at: String,
    /// The number of the key's concurrent values.
    pub siblings: usize,
    pub cells: Vec<Cell>,
}

impl Cell {
    fn placeholder(text: &str) -> Self {
        Self {
            text: text.to_owned(),
            is_remark: true,
            is_number: false,
        }
    }

    fn from_json(json: &str, chars_max: usize) -> Self {
        if json == "null" {
            return Self::placeholder(json);
        }

        let full_text = serde_json::from_str::<String>(json).unwrap_or_else(|_not_a_string| {
            json.lines()
                .map(str::trim)
                .take(chars_max)
                .collect::<Vec<_>>()
                .join(" ")
        });

        let mut characters = full_text.chars();
        let mut text = String::new();
        for character in characters.by_ref().take(chars_max) {
            data::push_visible(&mut text, character);
        }
        if characters.next().is_some() {
            text.push('…');
        }

        Self {
            is_number: text.parse().is_ok_and(f64::is_finite),
            text,
            is_remark: false,
        }
    }
}

impl TableEntry {
    /// Returns the entry of a key. If the key has several concurrent values (siblings), the entry
    /// shows the latest.
    pub fn of(listed: ListedKey, object: Option<&Object>) -> Self {
        let now_ms = WallTime::now().as_millis();
        let live_siblings = || {
            object
                .into_iter()
                .flat_map(|object| object.live_siblings(now_ms))
        };
        let mut entry = Self {
            listed,
            sibling_count: live_siblings().count(),
            fields: Vec::new(),
        };
        if let Some(latest_sibling) = live_siblings().max_by_key(|sibling| sibling.written_at_ms())
            && let Some((_, body)) = latest_sibling.live_value(now_ms)
        {
            entry.add_body_cells(latest_sibling.content_encoding(), &body.0);
        }
        entry
    }

    /// Returns the entry for a key with a single value, `body`. `stored_type` is the value's stored
    /// content type, which also holds its content encoding, such as gzip.
    pub fn of_body(listed: ListedKey, stored_type: &str, body: &[u8]) -> Self {
        let mut entry = Self {
            listed,
            sibling_count: 1,
            fields: Vec::new(),
        };
        entry.add_body_cells(coding::split(stored_type).1, body);
        entry
    }

    /// Returns an entry that shows a placeholder, such as `cannot be read now`, in place of its
    /// value.
    pub fn with_placeholder(listed: ListedKey, placeholder: &str) -> Self {
        Self {
            listed,
            sibling_count: 1,
            fields: vec![(Vec::new(), Cell::placeholder(placeholder))],
        }
    }

    /// Returns the entry for a value that was read, or `None` if the key is deleted or has expired.
    pub fn of_value(key: &Key, value: &ReadValue) -> Option<Self> {
        value.object.live_siblings(value.now_ms).next()?;
        let (size, modified_ms) = value.object.size_and_modified_ms(value.now_ms);
        Some(Self::of(
            ListedKey {
                key: key.as_bytes().to_vec(),
                size,
                modified_ms,
            },
            Some(&value.object),
        ))
    }

    pub async fn read(node: &Node, bucket: &str, key: Vec<u8>) -> Result<Option<Self>, NodeError> {
        let key = Key::new(key)?;
        let value = node.kv.get(bucket, &key, ReadOptions::default()).await?;
        Ok(value.and_then(|value| Self::of_value(&key, &value)))
    }

    fn add_body_cells(&mut self, encoding: &str, body: &[u8]) {
        let is_gzip = encoding.eq_ignore_ascii_case("gzip");
        let decompressed = if is_gzip {
            compressed::gunzip_prefix(body, DECOMPRESSED_BYTES_MAX).ok()
        } else {
            None
        };

        let placeholder = match std::str::from_utf8(decompressed.as_deref().unwrap_or(body)) {
            _ if !encoding.is_empty() && decompressed.is_none() => "compressed",
            Ok("") => "empty",
            Ok(text) if !text.contains('\0') => {
                return self.add_json_cells(Vec::new(), text.trim_start_matches('\u{feff}'));
            }
            Ok(_) | Err(_) => "binary",
        };
        self.fields
            .push((Vec::new(), Cell::placeholder(placeholder)));
    }

    fn add_json_cells(&mut self, path: Vec<String>, json: &str) {
        let splits_into_columns = |JsonMembers(members): &JsonMembers| {
            !members.is_empty()
                && (path.is_empty() || members.len() <= NESTED_FIELDS_MAX)
                && members
                    .iter()
                    .all(|(name, _)| name.len() <= FIELD_NAME_BYTES_MAX)
        };
        let object = if path.len() < DEPTH_MAX {
            serde_json::from_str::<JsonMembers>(json).ok()
        } else {
            None
        };

        let Some(JsonMembers(members)) = object.filter(splits_into_columns) else {
            let cell = Cell::from_json(
                json,
                if path.is_empty() {
                    2 * CELL_CHARS_MAX
                } else {
                    CELL_CHARS_MAX
                },
            );
            self.fields.push((path, cell));
            return;
        };

        for (name, value) in members {
            if self.fields.len() < FIELDS_MAX {
                self.add_json_cells([path.as_slice(), &[name]].concat(), value.get());
            }
        }
    }

    pub fn hide_fields(&mut self, names: &[&str], searched_column: Option<&Column>) {
        let is_hidden = |path: &[String]| {
            path.first()
                .is_some_and(|name| names.contains(&name.as_str()))
        };
        self.fields.retain(|(path, _)| {
            !is_hidden(path) || searched_column.is_some_and(|column| column.path == *path)
        });
    }

    fn cell(&self, path: &[String]) -> Option<&Cell> {
        self.fields
            .iter()
            .rfind(|(field_path, _)| field_path == path)
            .map(|(_, cell)| cell)
    }
}

/// Returns the columns of `entries`, and whether some were omitted because of [`COLUMNS_MAX`].
/// `searched_column` is never omitted. The column for whole values comes first, then the others in
/// order of first appearance.
pub fn columns(entries: &[TableEntry], searched_column: Option<&Column>) -> (Vec<Column>, bool) {
    let mut position_and_count = BTreeMap::<&[String], (usize, usize)>::new();
    for (position, (path, _)) in entries.iter().flat_map(|entry| &entry.fields).enumerate() {
        position_and_count.entry(path).or_insert((position, 0)).1 += 1;
    }

    let mut position_and_count: Vec<_> = position_and_count.into_iter().collect();
    let omits_columns = position_and_count.len() > COLUMNS_MAX;
    let is_required = |path: &[String]| {
        path.is_empty() || searched_column.is_some_and(|column| column.path == path)
    };
    sort::by_key(&mut position_and_count, |(path, (position, count))| {
        (!is_required(path), Reverse(*count), *position)
    });
    position_and_count.truncate(COLUMNS_MAX);

    sort::by_key(&mut position_and_count, |(path, (position, _))| {
        (!path.is_empty(), *position)
    });
    (
        position_and_count
            .into_iter()
            .map(|(path, _)| Column::of(path))
            .collect(),
        omits_columns,
    )
}

impl Table {
    /// Builds a table from the start of `entries`. It has as many rows as fit into `bytes_max` of
    /// HTML, but always includes the first entry.
    pub fn of(
        bucket: &str,
        entries: &[TableEntry],
        searched_column: Option<&Column>,
        bytes_max: usize,
    ) -> Self {
        let (columns, omits_columns) = columns(entries, searched_column);
        let headings: Vec<_> = columns
            .into_iter()
            .map(|column| Heading::of(column, entries))
            .collect();

        let mut total_bytes: usize = headings
            .iter()
            .map(|heading| 2 * CELL_MARKUP_BYTES + bytes_in_html(&heading.text))
            .sum();
        let mut rows = Vec::new();
        for entry in entries {
            let row = KeyRow::of(bucket, entry, &headings);
            total_bytes += row.html_bytes();
            if total_bytes > bytes_max && !rows.is_empty() {
                break;
            }
            rows.push(row);
        }
        Self {
            headings,
            rows,
            is_narrowed: omits_columns,
        }
    }
}

impl Heading {
    fn of(column: Column, entries: &[TableEntry]) -> Self {
        let cells = || entries.iter().filter_map(|entry| entry.cell(&column.path));
        let is_numeric = cells().any(|cell| cell.is_number)
            && cells().all(|cell| cell.is_number || cell.is_remark || cell.text.is_empty());

        let name = if column.path.is_empty() {
            "Value"
        } else {
            &column.name
        };
        let text = if name.is_empty() {
            "\"\"".to_owned()
        } else {
            data::shown_within(name.as_bytes(), CELL_CHARS_MAX)
        };
        Self {
            column,
            text,
            has_numbers: is_numeric,
        }
    }
}

impl KeyRow {
    fn of(bucket: &str, entry: &TableEntry, headings: &[Heading]) -> Self {
        let listed = entry.listed.clone();
        Self {
            url: data::key_url(bucket, "key", &listed.key),
            key: data::shown_short(&listed.key),
            in_form: codec::base64url(&listed.key),
            at: time::rfc3339(listed.modified_ms),
            siblings: entry.sibling_count,
            cells: headings
                .iter()
                .map(|heading| {
                    entry
                        .cell(&heading.column.path)
                        .cloned()
                        .unwrap_or_default()
                })
                .collect(),
            listed,
        }
    }

    /// Returns a stable HTML element id, so that the row's check box keeps its state when the table
    /// is redrawn.
    pub fn id(&self) -> String {
        codec::hex(&checksum::sha256(&[&self.listed.key]))
            .chars()
            .take(16)
            .collect()
    }

    fn html_bytes(&self) -> usize {
        let cell_bytes: usize = self
            .cells
            .iter()
            .map(|cell| CELL_MARKUP_BYTES + bytes_in_html(&cell.text))
            .sum();
        ROW_MARKUP_BYTES
            + self.url.len()
            + self.in_form.len()
            + 2 * bytes_in_html(&self.key)
            + cell_bytes
    }
}
