//! Detects schema drift: the changes that an import makes to a bucket's columns. A file with a
//! renamed or emptied column imports without an error, but breaks the clients that read the bucket.
//! To detect this, a sample of the file's rows is compared with the stored values of the same keys.
//! The description of the drift names columns, and never quotes a value.

use std::collections::BTreeMap;

use futures_util::future;
use serde_json::{Map, Value};

use super::rows::ImportEntry;
use ringfort_kv::Keys;
use ringfort_kv::list::ListRange;
use ringfort_kv::requests::ReadOptions;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::{Action, Object};
use ringfort_proto::kv::rows::ScanOrder;
use ringfort_proto::privacy::mark_private;
use ringfort_runtime::error::NodeError;

/// The sample size. It is enough to distinguish a change in most rows from a change in a few.
const SAMPLE_ROWS_MAX: usize = 40;
/// The minimum number of rows that must show a change. It keeps one edited row from being reported
/// as a changed column.
const CHANGED_ROWS_MIN: usize = 3;
/// Larger values are not sampled, because they are unlikely to be table rows.
const ROW_BYTES_MAX: usize = 64 * 1024;
/// The maximum number of stored rows that [`find_lost_column`] scans. If a column exists only in
/// the rows beyond this limit, only `Sample::compare` can detect its loss.
const SCANNED_ROWS_MAX: usize = 2000;
const CHANGES_LISTED_MAX: usize = 5;
const DISPLAY_NAME_BYTES_MAX: usize = 40;

type Row = Map<String, Value>;

/// How a file's columns differ from those of the stored rows.
pub(super) struct Drift {
    pub description: String,
    /// Whether the stored rows would lose a column or field.
    pub loses_column: bool,
}

/// A random sample of a file's rows: those with the smallest key digests (hashes).
#[derive(Default)]
pub(super) struct Sample(BTreeMap<u64, (Key, Row)>);

impl Sample {
    /// Adds the row to the sample if it is a small JSON object and its key digest is among the
    /// smallest so far.
    pub(super) fn add_candidate(&mut self, digest: u64, entry: &ImportEntry) {
        let belongs_in_sample = self.0.len() < SAMPLE_ROWS_MAX
            || self
                .0
                .last_key_value()
                .is_some_and(|(largest_digest, _)| digest <= *largest_digest);
        if let [Action::Put { body, .. }] = entry.values.as_slice()
            && belongs_in_sample
            && let Some(row) = parse_row(&body.0)
        {
            self.0.insert(digest, (entry.key.clone(), row));
            if self.0.len() > SAMPLE_ROWS_MAX {
                self.0.pop_last();
            }
        }
    }

    /// Compares the sample with the stored rows of the same keys, and describes any changed
    /// columns. `imported_columns` are the columns of earlier imports.
    pub(super) async fn compare(
        &self,
        kv: &Keys,
        bucket_name: &str,
        imported_columns: &[String],
    ) -> Result<Option<Drift>, NodeError> {
        let stored_values = future::try_join_all(
            self.0
                .values()
                .map(|(key, _)| kv.get(bucket_name, key, ReadOptions::default())),
        )
        .await?;
        let (old_rows, new_rows): (Vec<Row>, Vec<Row>) = stored_values
            .into_iter()
            .zip(self.0.values())
            .filter_map(|(stored, (_, new_row))| {
                let stored = stored?;
                let (_, body) = stored
                    .object
                    .live_siblings(stored.now_ms)
                    .next()?
                    .live_value(stored.now_ms)?;
                Some((parse_row(&body.0)?, new_row.clone()))
            })
            .unzip();
        Ok(describe_differences(&old_rows, &new_rows, imported_columns))
    }
}

/// Looks for a stored row that would lose a column: the import overwrites the row, and
/// `file_columns` lacks that column. `is_overwritten` returns whether the import overwrites a key.
/// If `is_keyed_by_first_column` is set, a change of the key column is reported too.
///
/// Unlike [`Sample::compare`], this works even if the file has few rows, or mostly new keys.
pub(super) async fn find_lost_column(
    kv: &Keys,
    bucket: &Bucket,
    file_columns: &[String],
    is_keyed_by_first_column: bool,
    is_overwritten: impl Fn(&[u8]) -> bool,
) -> Result<Option<Drift>, NodeError> {
    let missing_columns: Vec<&String> = bucket
        .csv_columns
        .iter()
        .filter(|column| !file_columns.contains(column))
        .collect();
    let old_key_column = bucket
        .csv_columns
        .first()
        .filter(|key_column| is_keyed_by_first_column && file_columns.first() != Some(key_column));
    if file_columns.is_empty() || (missing_columns.is_empty() && old_key_column.is_none()) {
        return Ok(None);
    }

    let mut lost_column = None;
    let mut visited_count = 0;
    let mut compared_count = 0;
    // Whether any stored row is already keyed by the file's first column. If so, `old_key_column`
    // may be outdated: `bucket.csv_columns` keeps its old order after an import with a new key
    // column has been approved.
    let mut has_same_key_column = false;
    let mut overwrites_differently_keyed_row = false;
    let visit = |key: &[u8], object: &Object| {
        let should_compare = old_key_column.is_some() || is_overwritten(key);
        if should_compare
            && let Some(row) = object
                .live_siblings(0)
                .next()
                .and_then(|value| parse_row(&value.live_value(0)?.1.0))
        {
            let first_column_value = file_columns
                .first()
                .and_then(|name| row.get(name)?.as_str());
            let key_matches_first_column =
                first_column_value.is_some_and(|text| text.trim().as_bytes() == key.trim_ascii());
            has_same_key_column |= key_matches_first_column;
            compared_count += 1;
            if is_overwritten(key) {
                overwrites_differently_keyed_row |= !key_matches_first_column;
                lost_column = missing_columns
                    .iter()
                    .find(|name| row.contains_key(name.as_str()));
            }
        }
        visited_count += 1;
        lost_column.is_none() && visited_count < SCANNED_ROWS_MAX
    };
    let whole_bucket = ListRange {
        prefix: Vec::new(),
        after: Vec::new(),
        direction: ScanOrder::Forward,
    };
    kv.visit_objects(bucket.id, whole_bucket, SCANNED_ROWS_MAX, visit)
        .await?;

    let description = match (lost_column, old_key_column) {
        (Some(name), _) => format!("{} is gone", display_name(name)),
        (None, Some(key_column))
            if overwrites_differently_keyed_row || (compared_count > 0 && !has_same_key_column) =>
        {
            format!("the key is no longer {}", display_name(key_column))
        }
        (None, _) => return Ok(None),
    };
    Ok(Some(Drift {
        description,
        loses_column: true,
    }))
}

fn display_name(name: &str) -> String {
    mark_private(
        name.split_at(name.floor_char_boundary(DISPLAY_NAME_BYTES_MAX))
            .0,
    )
}

fn parse_row(body: &[u8]) -> Option<Row> {
    if body.len() > ROW_BYTES_MAX {
        return None;
    }
    serde_json::from_slice(body).ok()
}

/// The kind of a cell's content, as the report names it.
fn kind_of(cell: &Value) -> &'static str {
    let is_number = |text: &str| text.parse::<f64>().is_ok_and(f64::is_finite);
    match cell {
        Value::Null => "nothing",
        Value::String(text) if text.trim().is_empty() => "nothing",
        Value::String(text) if text.trim() != text => "text with spaces around it",
        Value::String(text) if is_number(text) => "numbers",
        Value::String(text)
            if is_number(&text.replace('.', "").replacen(',', ".", 1)) && text.contains(',') =>
        {
            "numbers with a comma"
        }
        Value::String(_) => "text",
        Value::Number(_) => "JSON numbers",
        Value::Bool(_) => "true or false",
        Value::Array(_) | Value::Object(_) => "lists or objects",
    }
}

/// Describes how the columns of `new_rows` differ from those of `old_rows`.
///
/// A removed field is named only if it is in `imported_columns`, the columns of earlier imports.
/// Any other field was written by a client, so even its name may be private data.
fn describe_differences(
    old_rows: &[Row],
    new_rows: &[Row],
    imported_columns: &[String],
) -> Option<Drift> {
    let covers_most_rows =
        |count: usize| count >= CHANGED_ROWS_MIN && count * 10 >= old_rows.len() * 8;
    let [old_columns, new_columns] = [old_rows, new_rows].map(|rows| {
        let mut kind_counts = BTreeMap::<&str, BTreeMap<&str, usize>>::new();
        rows.iter().flatten().for_each(|(name, cell)| {
            *kind_counts
                .entry(name)
                .or_default()
                .entry(kind_of(cell))
                .or_default() += 1
        });
        kind_counts
    });

    let commonest_kind = |kind_counts: &BTreeMap<&'static str, usize>| {
        kind_counts
            .iter()
            .max_by_key(|(_, count)| **count)
            .map_or("nothing", |(kind, _)| *kind)
    };

    let mut changes = Vec::new();
    let mut loses_column = false;
    for (name, old_kind_counts) in old_columns
        .iter()
        .filter(|(_, kind_counts)| covers_most_rows(kind_counts.values().sum()))
    {
        match new_columns.get(name) {
            None => {
                loses_column = true;
                let is_imported_column = imported_columns.iter().any(|column| column == name);
                changes.push(if is_imported_column {
                    format!("{} is gone", display_name(name))
                } else {
                    "a field is gone".to_owned()
                });
            }
            Some(new_kind_counts)
                if covers_most_rows(
                    new_kind_counts
                        .iter()
                        .filter(|(kind, _)| !old_kind_counts.contains_key(*kind))
                        .map(|(_, count)| count)
                        .sum(),
                ) =>
            {
                changes.push(format!(
                    "{} holds {} instead of {}",
                    display_name(name),
                    commonest_kind(new_kind_counts),
                    commonest_kind(old_kind_counts)
                ));
            }
            Some(_) => {}
        }
    }
    let added_columns = new_columns.iter().filter(|(name, kind_counts)| {
        covers_most_rows(kind_counts.values().sum()) && !old_columns.contains_key(*name)
    });
    changes.extend(added_columns.map(|(name, _)| format!("{} is new", display_name(name))));

    // If all columns differ, do not name them. The file may have lost its header row, in which case
    // its column names are really values.
    if !changes.is_empty()
        && !old_columns
            .keys()
            .any(|name| new_columns.contains_key(name))
    {
        return Some(Drift {
            description: "all columns have other names".to_owned(),
            loses_column,
        });
    }

    let unlisted_note = (changes.len() > CHANGES_LISTED_MAX)
        .then(|| format!("{} more differ", changes.len() - CHANGES_LISTED_MAX));
    let description = changes
        .into_iter()
        .take(CHANGES_LISTED_MAX)
        .chain(unlisted_note)
        .reduce(|joined, next| format!("{joined}, {next}"))?;
    Some(Drift {
        description,
        loses_column,
    })
}

#[cfg(test)]
mod tests {
    use super::{describe_differences, parse_row};

    fn describe_drift(old: &str, new: &str) -> Option<String> {
        let [old, new] = [old, new].map(|row| vec![parse_row(row.as_bytes()).unwrap(); 10]);
        describe_differences(&old, &new, &["city".to_owned()]).map(|drift| drift.description)
    }

    #[test]
    fn drift_description_names_changed_columns_but_quotes_no_values() {
        let old = r#"{"id":"1","city":"Ulm","price":"1.5","zip":"89073"}"#;
        assert_eq!(
            describe_drift(
                old,
                r#"{"id":"1","city":"Bonn","price":"20","zip":"53111"}"#
            ),
            None
        );
        let expected = "“city” is gone, “price” holds numbers with a comma instead of numbers, \
                        “zip” holds nothing instead of numbers, “town” is new";
        assert_eq!(
            describe_drift(old, r#"{"id":"1","town":"Ulm","price":"1,5","zip":""}"#).unwrap(),
            expected
        );
        assert_eq!(
            describe_drift(old, r#"{"1":"2","Ulm":"Bonn"}"#).unwrap(),
            "all columns have other names"
        );
        assert_eq!(
            describe_drift(r#"{"id":"1","of a device":1}"#, r#"{"id":"1"}"#).unwrap(),
            "a field is gone"
        );
    }
}
