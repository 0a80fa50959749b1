//! Part of the scrub (the daily data check): verifies that every object has its rows in the
//! secondary indexes on JSON fields. Queries, job queues and timers all find their objects through
//! these rows, so a missing row hides a value, a job or a timer. A surplus row is harmless, because
//! a reader checks each row against its object.
//!
//! The scrub reads objects from a snapshot, but looks up their rows in the live index. If an object
//! has changed since the snapshot, its rows may wrongly appear to be missing. So this check only
//! collects suspect keys, and the indexer (which writes the rows) rechecks them. The recheck cannot
//! race with writes, because the indexer runs on the thread that applies them.

use ringfort_base::id::PartitionId;
use ringfort_proto::kv::index;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;

use super::{FieldIndexes, row_key};
use crate::index::{Index, IndexError};

/// The most keys per scrub page that are passed to the indexer for a recheck. More are not needed,
/// because one confirmed missing row triggers a rebuild of the whole index.
const SUSPECT_KEYS_MAX: usize = 64;

/// Checks the objects of one page of the scrub.
pub(in crate::partition) struct RowCheck<'a> {
    field_indexes: &'a FieldIndexes,
    /// The indexes whose build has completed for this partition.
    indexes: Vec<index::Index>,
    suspect_keys: Vec<IndexKey>,
    has_read_error: bool,
}

impl FieldIndexes {
    pub(in crate::partition) fn begin_check(&self, partition: PartitionId) -> RowCheck<'_> {
        RowCheck {
            field_indexes: self,
            indexes: self.indexes_built_in(partition),
            suspect_keys: Vec::new(),
            has_read_error: false,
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

    /// Whether `index` has all rows for a stored object. A damaged object needs no rows.
    pub(super) fn has_rows(
        &self,
        index: &index::Index,
        key: &IndexKey,
        encoded_object: &[u8],
    ) -> Result<bool, IndexError> {
        let tree = self.tree.read();
        let (Some(tree), Ok(object)) = (tree.as_ref(), Object::decode(key, encoded_object)) else {
            return Ok(true);
        };

        let index_id = index.id();
        for row_sort_key in index.positions(key.user_key(), &object) {
            if tree
                .get_shared(&row_key(index_id, &row_sort_key))?
                .is_none()
            {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl RowCheck<'_> {
    pub fn check(&mut self, key: &IndexKey, encoded_object: &[u8]) {
        for index in self
            .indexes
            .iter()
            .filter(|index| index.bucket == key.bucket())
        {
            if self.has_read_error || self.suspect_keys.len() >= SUSPECT_KEYS_MAX {
                return;
            }

            match self.field_indexes.has_rows(index, key, encoded_object) {
                Ok(true) => {}
                Ok(false) => self.suspect_keys.push(key.clone()),
                Err(error) => {
                    self.field_indexes.report_damage(&error);
                    self.has_read_error = true;
                }
            }
        }
    }

    /// Passes the suspect keys to the indexer. Returns whether the indexer must be woken.
    pub fn finish(self) -> bool {
        let must_wake_indexer = self.has_read_error || !self.suspect_keys.is_empty();
        self.field_indexes
            .keys_to_recheck
            .lock()
            .extend(self.suspect_keys);
        must_wake_indexer
    }
}
