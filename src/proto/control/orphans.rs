//! Keeps the data of buckets whose entries a single node has lost from its control log. Objects name their bucket only by
//! its id, so each such bucket gets a new name, and the kind that its objects show. Otherwise its data would be deleted.

use std::collections::BTreeMap;
use std::ops::Range;

use super::State;
use super::format::Level;
use crate::kv::bucket::{Definition, Kind, PartitionBy, number_of};
use crate::kv::object::Object;
use crate::kv::strong::cell;
use crate::log::entry::LOG_BIT;
use crate::{files, queue};
use ringfort_base::id::BucketId;

/// The buckets that have values on a disk.
#[derive(Debug, Default)]
pub struct StoredBuckets(BTreeMap<u32, (BucketId, Kind)>);

impl StoredBuckets {
    pub fn add(&mut self, bucket: BucketId, object: &Object) {
        let Some(kind) = apparent_kind(object).filter(|_| bucket.0 & LOG_BIT == 0) else { return };

        // If the objects disagree, take the kind that can show all of them.
        let (_, known) = self.0.entry(number_of(bucket)).or_insert((bucket, kind));
        if *known != kind {
            *known = if kind.is_strong() { Kind::Strong } else { Kind::Siblings };
        }
    }
}

/// `None` for an object without a value. A register counts as a strong bucket, because its fences are unknown.
fn apparent_kind(object: &Object) -> Option<Kind> {
    if !cell::is_cell(object) {
        object.live(0).next()?;
        return Some(match object.siblings.as_slice() {
            [_] => Kind::Lww,
            [_, items] if items.expires_ms == Some(0) => Kind::Map,
            _ => Kind::Siblings,
        });
    }

    let (_, body) = cell::value(object)?.live(0)?;
    Some(if files::Row::decode(&body.0).is_ok() {
        Kind::File
    } else if queue::row::Row::decode(&body.0).is_some() {
        Kind::Queue
    } else {
        Kind::Strong
    })
}

impl State {
    /// Defines the stored buckets that have `skipped` numbers, and returns their names.
    pub fn adopt_orphans(&mut self, stored: &StoredBuckets, skipped: Range<u32>) -> Vec<String> {
        let next_bucket = std::mem::replace(&mut self.next_bucket, skipped.start);
        let mut names = Vec::new();

        for (&number, &(id, kind)) in stored.0.range(skipped) {
            // A file bucket has also taken the next id, for its chunks.
            if number < self.next_bucket {
                continue;
            }

            let name = format!("recovered-{number}");
            self.next_bucket = number;
            self.create_bucket(name.clone(), &Definition { kind, ..Definition::default() }, PartitionBy::of(id));
            names.push(name);
        }

        // The entries that raised the level may be lost, and the data must not meet a release that cannot read it.
        if !names.is_empty() && self.level() < Level::THREE {
            self.sections.format = Level::THREE.format();
        }
        self.next_bucket = next_bucket;
        names
    }
}
