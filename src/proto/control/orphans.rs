//! Keeps the data of buckets whose entries a single node has lost from its control log. Objects
//! name their bucket only by its id, so each such bucket gets a new name, and the kind that its
//! objects show. Otherwise its data would be deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::de::IgnoredAny;

use super::State;
use crate::kv::bucket::{Definition, Kind, LOG_BIT, PLACED_BIT, PartitionBy, number_of};
use crate::kv::object::Object;
use crate::kv::strong::cell;
use crate::{files, queue, register};
use ringfort_base::id::BucketId;

const NAME_PREFIX: &str = "ringfort.recovered.";
/// More than any map has strong fields.
const FIELDS_MAX: usize = 256;

pub fn is_recovered_bucket(name: &str) -> bool {
    name.starts_with(NAME_PREFIX)
}

/// The buckets that have values on a disk, by their numbers.
#[derive(Debug, Default)]
pub struct StoredBuckets(BTreeMap<u32, StoredBucket>);

#[derive(Debug)]
struct StoredBucket {
    id: BucketId,
    kind: Kind,
    /// The fields of its values, if all of them are JSON objects in strong keys.
    fields: Option<BTreeSet<String>>,
}

impl StoredBuckets {
    pub fn add(&mut self, id: BucketId, object: &Object) {
        if id.0 & (LOG_BIT | PLACED_BIT) != 0 {
            return;
        }
        let Some(kind) = apparent_kind(object) else {
            return;
        };

        let stored = self.0.entry(number_of(id)).or_insert(StoredBucket {
            id,
            kind,
            fields: Some(BTreeSet::new()),
        });

        // If the objects disagree, take the kind that can show all of them.
        if stored.kind != kind {
            stored.kind = if kind.is_strong() {
                Kind::Strong
            } else {
                Kind::Siblings
            };
        }

        stored.fields = match stored.fields.take() {
            Some(fields) if kind == Kind::Strong => with_fields_of(object, fields),
            Some(_) | None => None,
        };
    }
}

/// Adds the fields of a strong key's value. Returns `None` if the value is no JSON object, or if
/// there are too many fields.
fn with_fields_of(object: &Object, mut fields: BTreeSet<String>) -> Option<BTreeSet<String>> {
    let record: BTreeMap<String, IgnoredAny> =
        serde_json::from_slice(strong_value(object)?).ok()?;
    fields.extend(record.into_keys());
    (fields.len() <= FIELDS_MAX).then_some(fields)
}

fn strong_value(object: &Object) -> Option<&[u8]> {
    Some(&cell::value(object)?.live(0)?.1.0)
}

/// Infers the kind of an object's bucket. Returns `None` for an object without a value.
fn apparent_kind(object: &Object) -> Option<Kind> {
    if !cell::is_cell(object) {
        object.live(0).next()?;
        return Some(match object.siblings.as_slice() {
            [_] => Kind::Lww,
            [_, items] if items.expires_ms == Some(0) => Kind::Map,
            _ => Kind::Siblings,
        });
    }

    let value = strong_value(object)?;
    // Encoding it again excludes a user's value that merely has a field `fence`.
    let is_same =
        |row: register::RegisterRow| serde_json::to_vec(&row).is_ok_and(|encoded| encoded == value);
    Some(if files::FileMetadata::decode(value).is_ok() {
        Kind::File
    } else if queue::row::QueueRow::decode(value).is_some() {
        Kind::Queue
    } else if serde_json::from_slice(value).is_ok_and(is_same) {
        Kind::Register
    } else {
        Kind::Strong
    })
}

impl State {
    /// Defines the stored buckets that have `skipped` numbers, and returns their names and kinds.
    pub fn adopt_orphans(
        &mut self,
        stored: &StoredBuckets,
        skipped: Range<u32>,
    ) -> Vec<(String, Kind)> {
        let next_bucket = std::mem::replace(&mut self.next_bucket, skipped.start);
        let mut adopted = Vec::new();

        for (&number, bucket) in stored.0.range(skipped) {
            // The previous bucket has also taken this id, for its chunks, its strong fields or its
            // refused states.
            if number < self.next_bucket {
                continue;
            }

            // The strong fields of a map have the id after its own, and the map may have no other
            // values.
            let strong_fields_at = |number| self.strong_fields_like(stored.0.get(&number)?);
            let is_previous_free = number > self.next_bucket;
            let (number, kind, strong) = match strong_fields_at(number) {
                Some(strong) if is_previous_free => (number - 1, Kind::Map, Some(strong)),
                _ if bucket.kind == Kind::Map => (number, Kind::Map, strong_fields_at(number + 1)),
                _ => (number, bucket.kind, None),
            };

            let name = format!("{NAME_PREFIX}{number}");
            let definition = Definition {
                kind,
                ..Definition::default()
            };
            let partition_by = PartitionBy::of(bucket.id);
            self.next_bucket = number;
            let id = self.create_bucket(name.clone(), &definition, partition_by);
            if let Some(strong) = strong {
                self.add_strong_fields(id, &definition, strong);
            }
            adopted.push((name, kind));
        }

        self.next_bucket = next_bucket;
        adopted
    }

    /// The strong fields of a known map, if they include all fields of a stored bucket.
    fn strong_fields_like(&self, bucket: &StoredBucket) -> Option<BTreeSet<String>> {
        let fields = bucket.fields.as_ref().filter(|fields| !fields.is_empty())?;
        let known = self.sections.schemas.values().map(|schema| &schema.strong);
        known
            .filter(|strong| strong.is_superset(fields))
            .min_by_key(|strong| strong.len())
            .cloned()
    }
}
