//! Determines the columns of a CSV export. Each field of the bucket's JSON values is a column. A
//! key column is added unless one of the fields always holds the key.

use std::collections::BTreeMap;

use serde_json::value::RawValue;

use ringfort_base::sort;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::map::patch::compact;
use ringfort_runtime::error::NodeError;

/// The most columns that a spreadsheet can hold.
const EXPORT_COLUMNS_MAX: usize = 16_384;

const KEY_COLUMN_NAME: &str = "key";

#[derive(Debug, Default)]
pub struct Columns {
    field_names: Vec<String>,
    /// For each field seen so far, whether its value has equalled the key in every row.
    matches_key_by_field: BTreeMap<String, bool>,
    row_count: u64,
    /// The name of the key column, which is the first column. `None` if a field already holds the
    /// key.
    key_column: Option<String>,
}

impl Columns {
    /// Records the fields of a value. Fails if the key is not UTF-8, the value is not a JSON
    /// object, or there are too many columns.
    pub fn add_fields(&mut self, key: &Key, body: &[u8]) -> Result<(), NodeError> {
        let key_text = key_text(key)?;
        let cells = parse_cells(key, body)?;
        for (name, matches_key) in &mut self.matches_key_by_field {
            *matches_key &= cells.get(name).is_some_and(|value| value == key_text);
        }
        for (name, value) in cells {
            if !self.matches_key_by_field.contains_key(&name) {
                self.field_names.push(name.clone());
                self.matches_key_by_field
                    .insert(name, self.row_count == 0 && value == key_text);
            }
        }

        self.row_count += 1;
        if self.field_names.len() > EXPORT_COLUMNS_MAX {
            let message = format!(
                "the values have more than {EXPORT_COLUMNS_MAX} different fields; export as NDJSON"
            );
            return Err(NodeError::Unprocessable(message));
        }
        Ok(())
    }

    /// Orders the columns, and adds a key column if needed. `imported_columns` are the columns of
    /// the files that were imported into the bucket. They come first, in their original order.
    #[must_use]
    pub fn into_ordered(mut self, imported_columns: &[String]) -> Self {
        if self.row_count == 0 {
            self.field_names = imported_columns.to_vec();
            return self;
        }

        let import_position = |name: &String| {
            imported_columns
                .iter()
                .position(|column| column == name)
                .unwrap_or(usize::MAX)
        };
        sort::by_key(&mut self.field_names, import_position);

        if !self
            .matches_key_by_field
            .values()
            .any(|matches_key| *matches_key)
        {
            let mut name = KEY_COLUMN_NAME.to_owned();
            while self.matches_key_by_field.contains_key(&name) {
                name.insert(0, '_');
            }
            self.key_column = Some(name);
        }
        self
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.key_column
            .iter()
            .chain(&self.field_names)
            .map(String::as_str)
    }

    /// The cells of one row. Strings are written as they are, other values as JSON, and missing
    /// fields as empty cells. Fails if the value is not a JSON object or has a field that is not a
    /// column.
    pub fn row_cells(&self, key: &Key, body: &[u8]) -> Result<Vec<String>, NodeError> {
        let mut cells = parse_cells(key, body)?;
        let mut row: Vec<String> = Vec::with_capacity(self.field_names.len() + 1);
        if self.key_column.is_some() {
            row.push(key_text(key)?.to_owned());
        }
        row.extend(
            self.field_names
                .iter()
                .map(|name| cells.remove(name).unwrap_or_default()),
        );

        match cells.keys().next() {
            None => Ok(row),
            Some(new_field) => {
                let message = format!(
                    "field `{new_field}` came in while the export ran; begin it again, or export as NDJSON"
                );
                Err(NodeError::Unprocessable(message))
            }
        }
    }
}

/// The fields of a JSON object, each as the text of its cell. Numbers are copied as text, so they
/// lose no precision.
fn parse_cells(key: &Key, body: &[u8]) -> Result<BTreeMap<String, String>, NodeError> {
    let to_cell = |(name, value): (String, &RawValue)| {
        let json = value.get();
        Ok((
            name,
            if json.starts_with('"') {
                serde_json::from_str(json)?
            } else {
                compact(json)
            },
        ))
    };

    let fields = serde_json::from_slice::<BTreeMap<String, &RawValue>>(body);
    fields
        .and_then(|fields| fields.into_iter().map(to_cell).collect())
        .map_err(|error| {
            let key = key.as_bytes().escape_ascii();
            NodeError::Unprocessable(format!(
                "the value of `{key}` is not a JSON object ({error}); export as NDJSON"
            ))
        })
}

fn key_text(key: &Key) -> Result<&str, NodeError> {
    std::str::from_utf8(key.as_bytes()).map_err(|_utf8_error| {
        NodeError::Unprocessable(format!(
            "key `{}` is not UTF-8 text; export as NDJSON",
            key.as_bytes().escape_ascii()
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binary_key_is_refused_instead_of_altered() {
        let [text_key, binary_key] = [b"a", b"\xff"].map(|bytes| Key::new(bytes.to_vec()).unwrap());
        let mut columns = Columns::default();
        columns.add_fields(&text_key, b"{}").unwrap();

        std::assert_matches!(
            columns.add_fields(&binary_key, b"{}"),
            Err(NodeError::Unprocessable(_))
        );
        std::assert_matches!(
            columns.into_ordered(&[]).row_cells(&binary_key, b"{}"),
            Err(NodeError::Unprocessable(_))
        );
    }

    #[test]
    fn numbers_are_exported_without_loss_of_precision() {
        let key = Key::new(b"a".to_vec()).unwrap();
        let body = br#"{"iccid": 89490200001234567890, "id": "a", "prices": [1.50, 2]}"#;
        let mut columns = Columns::default();
        columns.add_fields(&key, body).unwrap();

        assert_eq!(
            columns.into_ordered(&[]).row_cells(&key, body).unwrap(),
            ["89490200001234567890", "a", "[1.50,2]"]
        );
    }
}
