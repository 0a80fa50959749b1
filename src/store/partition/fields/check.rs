//! Checks during the scrub (the daily data check) that every object has its rows in the secondary
//! indexes on fields. Queries, job queues and timers all find their objects through these rows, so
//! a missing row hides a value, a job or a timer. A surplus row is harmless, because every reader
//! of a row also reads the object.
//!
//! The scrub reads a snapshot, so a row may seem to be missing just because its object has changed
//! since. The indexer, which cannot race with a write, checks such keys again.

use ringfort_base::id::PartitionId;
use ringfort_proto::kv::index;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;

use super::{FieldIndexes, row_key};
use crate::index::{Index, IndexError};

/// The most keys per scrub page that the indexer checks again. One key that still lacks a row is
/// enough to trigger a rebuild of its index.
const SUSPECT_KEYS_MAX: usize = 64;

/// Checks the objects of one page of the scrub.
pub(in crate::partition) struct RowCheck<'a> {
    fields: &'a FieldIndexes,
    /// The indexes that are built in this partition.
    indexes: Vec<index::Index>,
    suspect_keys: Vec<IndexKey>,
    has_failed: bool,
}

impl FieldIndexes {
    pub(in crate::partition) fn begin_check(&self, partition: PartitionId) -> RowCheck<'_> {
        RowCheck {
            fields: self,
            indexes: self.indexes_built_in(partition),
            suspect_keys: Vec::new(),
            has_failed: false,
        }
    }

    pub(super) fn indexes_built_in(&self, partition: PartitionId) -> Vec<index::Index> {
        let progress = self.build_progress.lock();
        progress
            .values()
            .filter(|(_, partitions)| partitions.contains(partition))
            .map(|(index, _)| index.clone())
            .collect()
    }

    /// Whether the index has all rows of a stored object. `sealed` is the encoded object. A damaged
    /// object needs no rows.
    pub(super) fn has_rows(
        &self,
        index: &index::Index,
        key: &IndexKey,
        sealed: &[u8],
    ) -> Result<bool, IndexError> {
        let tree = self.tree.read();
        let (Some(tree), Ok(object)) = (tree.as_ref(), Object::decode(key, sealed)) else {
            return Ok(true);
        };

        let id = index.id();
        for position in index.positions(key.user_key(), &object) {
            if tree.get_shared(&row_key(id, &position))?.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl RowCheck<'_> {
    pub fn check(&mut self, key: &IndexKey, sealed: &[u8]) {
        for index in self
            .indexes
            .iter()
            .filter(|index| index.bucket == key.bucket())
        {
            if self.has_failed || self.suspect_keys.len() >= SUSPECT_KEYS_MAX {
                return;
            }

            match self.fields.has_rows(index, key, sealed) {
                Ok(true) => {}
                Ok(false) => self.suspect_keys.push(key.clone()),
                Err(error) => {
                    self.fields.report_damage(&error);
                    self.has_failed = true;
                }
            }
        }
    }

    /// Returns whether the indexer has work now.
    pub fn finish(self) -> bool {
        let has_work = self.has_failed || !self.suspect_keys.is_empty();
        self.fields.keys_to_recheck.lock().extend(self.suspect_keys);
        has_work
    }
}
