//! Rescues the data of orphaned buckets: those whose definitions a single node has lost from its
//! Raft log. Stored objects refer to their bucket only by id. So each such bucket is defined again,
//! with a generated name and a kind inferred from its objects. Otherwise its data would be deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::de::IgnoredAny;

use super::State;
use crate::kv::bucket::{CHANGE_LOG_BIT, COLOCATED_BIT, Definition, Kind, PartitionBy, number_of};
use crate::kv::object::Object;
use crate::kv::strong::cell;
use crate::{files, queue, register};
use ringfort_base::id::BucketId;

const NAME_PREFIX: &str = "ringfort.recovered.";
/// The most field names collected per bucket. The names serve to recognize the strong
/// (linearizable) fields of a `map` bucket, and no map has this many.
const FIELDS_MAX: usize = 256;

pub fn is_recovered_bucket(name: &str) -> bool {
    name.starts_with(NAME_PREFIX)
}

/// The buckets that have values on a node's disk, by bucket number (the id without its flag bits).
#[derive(Debug, Default)]
pub struct StoredBuckets(BTreeMap<u32, StoredBucket>);

#[derive(Debug)]
struct StoredBucket {
    id: BucketId,
    kind: Kind,
    /// The field names of the bucket's values, if all values are JSON objects under strongly
    /// consistent keys.
    fields: Option<BTreeSet<String>>,
}

impl StoredBuckets {
    /// Records one stored object of the bucket `id`. Ignores change logs and other internal buckets
    /// that have a flag bit in their id.
    pub fn add(&mut self, id: BucketId, object: &Object) {
        if id.0 & (CHANGE_LOG_BIT | COLOCATED_BIT) != 0 {
            return;
        }
        let Some(kind) = infer_kind(object) else {
            return;
        };

        let stored = self.0.entry(number_of(id)).or_insert(StoredBucket {
            id,
            kind,
            fields: Some(BTreeSet::new()),
        });

        // If the objects suggest different kinds, choose a kind that can read all of them.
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

/// Adds the JSON field names of a strongly consistent key's value to `fields`. Returns `None` if
/// the value is not a JSON object, or if there are too many fields.
fn with_fields_of(object: &Object, mut fields: BTreeSet<String>) -> Option<BTreeSet<String>> {
    let record: BTreeMap<String, IgnoredAny> =
        serde_json::from_slice(strong_value(object)?).ok()?;
    fields.extend(record.into_keys());
    (fields.len() <= FIELDS_MAX).then_some(fields)
}

fn strong_value(object: &Object) -> Option<&[u8]> {
    Some(&cell::value(object)?.live_value(0)?.1.0)
}

/// Infers the kind of an object's bucket. Returns `None` for an object without a value.
fn infer_kind(object: &Object) -> Option<Kind> {
    if !cell::is_cell(object) {
        object.live_siblings(0).next()?;
        return Some(match object.siblings.as_slice() {
            [_] => Kind::Lww,
            // A map stores its merge metadata in a second sibling, whose expiry time is 0.
            [_, items] if items.expires_ms == Some(0) => Kind::Map,
            _ => Kind::Siblings,
        });
    }

    let value = strong_value(object)?;
    // A value counts as a register's row only if it re-encodes to the same bytes. That excludes
    // user data that merely has a field named `fence`.
    let round_trips =
        |row: register::RegisterRow| serde_json::to_vec(&row).is_ok_and(|encoded| encoded == value);
    Some(if files::FileMetadata::decode(value).is_ok() {
        Kind::File
    } else if queue::row::QueueRow::decode(value).is_some() {
        Kind::Queue
    } else if serde_json::from_slice(value).is_ok_and(round_trips) {
        Kind::Register
    } else {
        Kind::Strong
    })
}

impl State {
    /// Defines a bucket for each stored bucket whose number is in `skipped_numbers`, the range that
    /// the lost log entries may have issued. Returns the names and kinds of the new buckets.
    pub fn adopt_orphans(
        &mut self,
        stored_buckets: &StoredBuckets,
        skipped_numbers: Range<u32>,
    ) -> Vec<(String, Kind)> {
        let next_bucket = std::mem::replace(&mut self.next_bucket_id, skipped_numbers.start);
        let mut adopted = Vec::new();

        for (&number, bucket) in stored_buckets.0.range(skipped_numbers) {
            // The previously adopted bucket already uses this number for an internal bucket: a file
            // bucket's chunks, a map's strong fields or a register's refused writes.
            if number < self.next_bucket_id {
                continue;
            }

            // A map stores its strong fields in an internal bucket with the next number. If the map
            // has no other values, only that internal bucket appears on disk.
            let strong_fields_at =
                |number| self.matching_strong_fields(stored_buckets.0.get(&number)?);
            let is_previous_number_free = number > self.next_bucket_id;
            let (number, kind, strong_fields) = match strong_fields_at(number) {
                Some(strong_fields) if is_previous_number_free => {
                    (number - 1, Kind::Map, Some(strong_fields))
                }
                _ if bucket.kind == Kind::Map => (number, Kind::Map, strong_fields_at(number + 1)),
                _ => (number, bucket.kind, None),
            };

            let name = format!("{NAME_PREFIX}{number}");
            let definition = Definition {
                kind,
                ..Definition::default()
            };
            let partition_by = PartitionBy::of(bucket.id);
            self.next_bucket_id = number;
            let id = self.create_bucket(name.clone(), &definition, partition_by);
            if let Some(strong_fields) = strong_fields {
                self.add_strong_fields(id, &definition, strong_fields);
            }
            adopted.push((name, kind));
        }

        self.next_bucket_id = next_bucket;
        adopted
    }

    /// Returns the smallest set of strong fields, among the existing maps, that includes all fields
    /// of `bucket`.
    fn matching_strong_fields(&self, bucket: &StoredBucket) -> Option<BTreeSet<String>> {
        let fields = bucket.fields.as_ref().filter(|fields| !fields.is_empty())?;
        let existing_field_sets = self
            .sections
            .schemas
            .values()
            .map(|schema| &schema.strong_fields);
        existing_field_sets
            .filter(|strong_fields| strong_fields.is_superset(fields))
            .min_by_key(|strong_fields| strong_fields.len())
            .cloned()
    }
}
