//! Rescues the data of orphaned buckets. A bucket is orphaned when a single-node cluster loses the
//! Raft log entry that defines it. The data of an undefined bucket would be deleted, so the rescue
//! creates a new definition. Stored objects identify their bucket only by id, so the name is
//! generated and the kind is inferred from the objects.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::de::IgnoredAny;

use super::State;
use crate::kv::bucket::{
    CHANGE_LOG_BIT, COLOCATED_BIT, Definition, Kind, PartitionBy, sequence_number_of,
};
use crate::kv::object::Object;
use crate::kv::strong::cell;
use crate::{files, queue, register};
use ringfort_base::id::BucketId;

const NAME_PREFIX: &str = "ringfort.recovered.";
/// The maximum number of JSON field names collected per bucket. The names serve to recognize the
/// internal bucket in which a map bucket (`Kind::Map`) stores its strong (linearizable) fields. A
/// bucket with more names cannot be such a bucket.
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
    /// The JSON field names found in the bucket's values. `None` unless all values are strongly
    /// consistent JSON objects with at most [`FIELDS_MAX`] field names in total.
    fields: Option<BTreeSet<String>>,
}

impl StoredBuckets {
    /// Records one stored object of the bucket `id`. Ignores the object if `id` has
    /// `CHANGE_LOG_BIT` or `COLOCATED_BIT`, which mark internal buckets.
    pub fn add(&mut self, id: BucketId, object: &Object) {
        if id.0 & (CHANGE_LOG_BIT | COLOCATED_BIT) != 0 {
            return;
        }
        let Some(kind) = infer_kind(object) else {
            return;
        };

        let bucket = self
            .0
            .entry(sequence_number_of(id))
            .or_insert(StoredBucket {
                id,
                kind,
                fields: Some(BTreeSet::new()),
            });

        // If the objects suggest different kinds, choose a kind that can read all of them.
        if bucket.kind != kind {
            bucket.kind = if kind.is_strong() {
                Kind::Strong
            } else {
                Kind::Siblings
            };
        }

        bucket.fields = match bucket.fields.take() {
            Some(fields) if kind == Kind::Strong => with_fields_of(object, fields),
            Some(_) | None => None,
        };
    }
}

/// Adds the JSON field names in the value of `object`, a strongly consistent object, to `fields`.
/// Returns `None` if the value is not a JSON object, or if there are too many fields.
fn with_fields_of(object: &Object, mut fields: BTreeSet<String>) -> Option<BTreeSet<String>> {
    let json_object: BTreeMap<String, IgnoredAny> =
        serde_json::from_slice(strong_value(object)?).ok()?;
    fields.extend(json_object.into_keys());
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
            // Siblings are the versions stored under one key. A map uses a second sibling, with an
            // expiry time of 0, for its merge metadata.
            [_, metadata] if metadata.expires_ms == Some(0) => Kind::Map,
            _ => Kind::Siblings,
        });
    }

    let value = strong_value(object)?;
    // A `register` bucket stores each value as a `RegisterRow`. Any user data with a field named
    // `fence` could parse as that type, so also require the parsed row to re-encode to the same
    // bytes.
    let reencodes_to_value =
        |row: register::RegisterRow| serde_json::to_vec(&row).is_ok_and(|encoded| encoded == value);
    Some(if files::FileMetadata::decode(value).is_ok() {
        Kind::File
    } else if queue::row::QueueRow::decode(value).is_some() {
        Kind::Queue
    } else if serde_json::from_slice(value).is_ok_and(reencodes_to_value) {
        Kind::Register
    } else {
        Kind::Strong
    })
}

impl State {
    /// Creates definitions for the stored buckets whose numbers are in `skipped_numbers`. These are
    /// the numbers that the lost log entries may have assigned. Returns the names and kinds of the
    /// new buckets.
    pub fn adopt_orphans(
        &mut self,
        stored_buckets: &StoredBuckets,
        skipped_numbers: Range<u32>,
    ) -> Vec<(String, Kind)> {
        let original_next_id = std::mem::replace(&mut self.next_bucket_id, skipped_numbers.start);
        let mut adopted_buckets = Vec::new();

        for (&number, bucket) in stored_buckets.0.range(skipped_numbers) {
            // Skip a number that the previous iteration has already given to an internal bucket: a
            // file bucket's chunks, a map's strong fields or a register's refused writes.
            if number < self.next_bucket_id {
                continue;
            }

            // A map with number n stores its strong fields in the internal bucket n + 1. The map
            // itself is not on disk if only strong fields were written. So if this bucket looks
            // like strong fields and the previous number is free, create the map there.
            let strong_fields_for =
                |number| self.matching_strong_fields(stored_buckets.0.get(&number)?);
            let is_previous_number_free = number > self.next_bucket_id;
            let (number, kind, strong_fields) = match strong_fields_for(number) {
                Some(strong_fields) if is_previous_number_free => {
                    (number - 1, Kind::Map, Some(strong_fields))
                }
                _ if bucket.kind == Kind::Map => (number, Kind::Map, strong_fields_for(number + 1)),
                _ => (number, bucket.kind, None),
            };

            let name = format!("{NAME_PREFIX}{number}");
            let definition = Definition {
                kind,
                ..Definition::default()
            };
            let partition_by = PartitionBy::of_bucket(bucket.id);
            self.next_bucket_id = number;
            let id = self.create_bucket(name.clone(), &definition, partition_by);
            if let Some(strong_fields) = strong_fields {
                self.add_strong_fields(id, &definition, strong_fields);
            }
            adopted_buckets.push((name, kind));
        }

        self.next_bucket_id = original_next_id;
        adopted_buckets
    }

    /// Guesses the strong fields of a lost map, assuming that `bucket` stores their values. The
    /// guess is the strong field set of an existing map: the smallest set that includes every field
    /// found in `bucket`.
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
