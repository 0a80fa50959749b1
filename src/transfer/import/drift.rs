//! Detects how an import changes the columns, by comparing a sample of its rows with the stored
//! values of their keys. A file with a renamed or emptied column imports without an error, but
//! breaks the clients that read it. The result names columns and never a value.

use std::collections::BTreeMap;

use futures_util::future;
use serde_json::{Map, Value};

use super::rows::ImportEntry;
use ringfort_kv::Keys;
use ringfort_kv::list::Range;
use ringfort_kv::requests::ReadOptions;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::{Action, Object};
use ringfort_proto::kv::rows::Way;
use ringfort_proto::privacy::private;
use ringfort_runtime::error::NodeError;

/// The sample size. It is enough to distinguish a change in most rows from a change in a few.
const SAMPLE_ROWS_MAX: usize = 40;
/// The fewest rows that must show a change, so that one edited row does not look like a changed
/// column.
const CHANGED_ROWS_MIN: usize = 3;
/// Larger values are not sampled, because they are unlikely to be table rows.
const ROW_BYTES_MAX: usize = 64 * 1024;
/// The first stored rows that are searched for a column that a file lacks. The sample covers larger
/// buckets.
const SEARCHED_ROWS_MAX: usize = 2000;
const CHANGES_LISTED_MAX: usize = 5;
const NAME_BYTES_MAX: usize = 40;

type Row = Map<String, Value>;

/// How a file's columns differ from those of the stored rows.
pub(super) struct Drift {
    pub text: String,
    /// The stored rows would lose a column or field.
    pub loses_column: bool,
}

/// A random sample of a file's rows: those with the smallest key digests.
#[derive(Default)]
pub(super) struct Sample(BTreeMap<u64, (Key, Row)>);

impl Sample {
    /// Adds the row to the sample if it is a small JSON object and its key digest is among the
    /// smallest so far.
    pub(super) fn offer(&mut self, digest: u64, entry: &ImportEntry) {
        let has_room = self.0.len() < SAMPLE_ROWS_MAX
            || self
                .0
                .last_key_value()
                .is_some_and(|(last, _)| digest <= *last);
        if let [Action::Put { body, .. }] = entry.values.as_slice()
            && has_room
            && let Some(row) = parse(&body.0)
        {
            self.0.insert(digest, (entry.key.clone(), row));
            if self.0.len() > SAMPLE_ROWS_MAX {
                self.0.pop_last();
            }
        }
    }

    /// Describes the changed columns, if there are any.
    pub(super) async fn compare(
        &self,
        keys: &Keys,
        bucket: &str,
        known: &[String],
    ) -> Result<Option<Drift>, NodeError> {
        let stored = future::try_join_all(
            self.0
                .values()
                .map(|(key, _)| keys.get(bucket, key, ReadOptions::default())),
        )
        .await?;
        let (old, new): (Vec<Row>, Vec<Row>) = stored
            .into_iter()
            .zip(self.0.values())
            .filter_map(|(stored, (_, new))| {
                let stored = stored?;
                let (_, body) = stored
                    .object
                    .live(stored.now_ms)
                    .next()?
                    .live(stored.now_ms)?;
                Some((parse(&body.0)?, new.clone()))
            })
            .unzip();
        Ok(differences(&old, &new, known))
    }
}

/// Looks for a stored row with a column that the table `columns` lacks, if `is_replaced` accepts
/// its key. Unlike a sample, this also works for a file with few rows, or with mostly new ones. If
/// the first column is the key, also checks that no other has taken its place.
pub(super) async fn find_lost_column(
    keys: &Keys,
    bucket: &Bucket,
    columns: &[String],
    is_keyed_by_position: bool,
    is_replaced: impl Fn(&[u8]) -> bool,
) -> Result<Option<Drift>, NodeError> {
    let missing: Vec<&String> = bucket
        .columns
        .iter()
        .filter(|known| !columns.contains(known))
        .collect();
    let moved_key = bucket
        .columns
        .first()
        .filter(|key| is_keyed_by_position && columns.first() != Some(key));
    if columns.is_empty() || (missing.is_empty() && moved_key.is_none()) {
        return Ok(None);
    }

    let mut lost = None;
    let mut visited = 0;
    let mut rows = 0;
    // A stored row shows by which column it was keyed, also after an admin has approved another.
    let mut shares_key_column = false;
    let mut replaces_other_row = false;
    let visit = |key: &[u8], object: &Object| {
        let is_needed = moved_key.is_some() || is_replaced(key);
        if is_needed
            && let Some(row) = object
                .live(0)
                .next()
                .and_then(|value| parse(&value.live(0)?.1.0))
        {
            let cell = columns.first().and_then(|name| row.get(name)?.as_str());
            let is_keyed_alike =
                cell.is_some_and(|cell| cell.trim().as_bytes() == key.trim_ascii());
            shares_key_column |= is_keyed_alike;
            rows += 1;
            if is_replaced(key) {
                replaces_other_row |= !is_keyed_alike;
                lost = missing.iter().find(|name| row.contains_key(name.as_str()));
            }
        }
        visited += 1;
        lost.is_none() && visited < SEARCHED_ROWS_MAX
    };
    let all = Range {
        prefix: Vec::new(),
        after: Vec::new(),
        way: Way::Forward,
    };
    keys.visit_objects(bucket.id, all, SEARCHED_ROWS_MAX, visit)
        .await?;

    let text = match (lost, moved_key) {
        (Some(name), _) => format!("{} is gone", display_name(name)),
        (None, Some(key)) if replaces_other_row || (rows > 0 && !shares_key_column) => {
            format!("the key is no longer {}", display_name(key))
        }
        (None, _) => return Ok(None),
    };
    Ok(Some(Drift {
        text,
        loses_column: true,
    }))
}

fn display_name(name: &str) -> String {
    private(name.split_at(name.floor_char_boundary(NAME_BYTES_MAX)).0)
}

fn parse(body: &[u8]) -> Option<Row> {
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

/// Describes how the columns of `new` differ from those of `old`. A removed field is named only if
/// it is in `known`, the columns of earlier files, because any other name may be a device's data.
fn differences(old: &[Row], new: &[Row], known: &[String]) -> Option<Drift> {
    let is_most = |count: usize| count >= CHANGED_ROWS_MIN && count * 10 >= old.len() * 8;
    let [before, after] = [old, new].map(|rows| {
        let mut kinds = BTreeMap::<&str, BTreeMap<&str, usize>>::new();
        rows.iter().flatten().for_each(|(name, cell)| {
            *kinds
                .entry(name)
                .or_default()
                .entry(kind_of(cell))
                .or_default() += 1
        });
        kinds
    });

    let commonest_kind = |kinds: &BTreeMap<&'static str, usize>| {
        kinds
            .iter()
            .max_by_key(|(_, count)| **count)
            .map_or("nothing", |(kind, _)| *kind)
    };

    let mut changes = Vec::new();
    let mut loses_column = false;
    for (name, old_kinds) in before
        .iter()
        .filter(|(_, kinds)| is_most(kinds.values().sum()))
    {
        match after.get(name) {
            None => {
                loses_column = true;
                let is_known = known.iter().any(|column| column == name);
                changes.push(if is_known {
                    format!("{} is gone", display_name(name))
                } else {
                    "a field is gone".to_owned()
                });
            }
            Some(new_kinds)
                if is_most(
                    new_kinds
                        .iter()
                        .filter(|(kind, _)| !old_kinds.contains_key(*kind))
                        .map(|(_, count)| count)
                        .sum(),
                ) =>
            {
                changes.push(format!(
                    "{} holds {} instead of {}",
                    display_name(name),
                    commonest_kind(new_kinds),
                    commonest_kind(old_kinds)
                ));
            }
            Some(_) => {}
        }
    }
    let added = after
        .iter()
        .filter(|(name, kinds)| is_most(kinds.values().sum()) && !before.contains_key(*name));
    changes.extend(added.map(|(name, _)| format!("{} is new", display_name(name))));

    // Name no column if all of them differ: the file may have lost its header, and the names would
    // then be values.
    if !changes.is_empty() && !before.keys().any(|name| after.contains_key(name)) {
        return Some(Drift {
            text: "all columns have other names".to_owned(),
            loses_column,
        });
    }

    let more = (changes.len() > CHANGES_LISTED_MAX)
        .then(|| format!("{} more differ", changes.len() - CHANGES_LISTED_MAX));
    let text = changes
        .into_iter()
        .take(CHANGES_LISTED_MAX)
        .chain(more)
        .reduce(|one, next| format!("{one}, {next}"))?;
    Some(Drift { text, loses_column })
}

#[cfg(test)]
mod tests {
    use super::{differences, parse};

    fn drift(old: &str, new: &str) -> Option<String> {
        let [old, new] = [old, new].map(|row| vec![parse(row.as_bytes()).unwrap(); 10]);
        differences(&old, &new, &["city".to_owned()]).map(|drift| drift.text)
    }

    #[test]
    fn renamed_emptied_and_retyped_columns_are_named_and_values_are_not() {
        let old = r#"{"id":"1","city":"Ulm","price":"1.5","zip":"89073"}"#;
        assert_eq!(
            drift(
                old,
                r#"{"id":"1","city":"Bonn","price":"20","zip":"53111"}"#
            ),
            None
        );
        let expected = "“city” is gone, “price” holds numbers with a comma instead of numbers, \
                        “zip” holds nothing instead of numbers, “town” is new";
        assert_eq!(
            drift(old, r#"{"id":"1","town":"Ulm","price":"1,5","zip":""}"#).unwrap(),
            expected
        );
        assert_eq!(
            drift(old, r#"{"1":"2","Ulm":"Bonn"}"#).unwrap(),
            "all columns have other names"
        );
        assert_eq!(
            drift(r#"{"id":"1","of a device":1}"#, r#"{"id":"1"}"#).unwrap(),
            "a field is gone"
        );
    }
}
