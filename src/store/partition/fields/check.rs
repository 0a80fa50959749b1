//! Checks during the scrub (the daily data check) that every object has its rows in the field
//! indexes. A missing row hides a value from queries or a job from workers, or keeps a timer from
//! firing. A surplus row is harmless, because every reader of a row also reads the object.
//!
//! The scrub reads a snapshot, so a row may be missing only because its object has changed since.
//! The indexer, which cannot race with a write, checks such keys again.

use ringfort_base::id::PartitionId;
use ringfort_proto::kv::index;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;

use super::{Fields, row_key};
use crate::index::{Index, IndexError};

/// The most keys per scrub page that the indexer checks again. One confirmed key is enough to
/// trigger a rebuild of its index.
const SUSPECTS_MAX: usize = 64;

/// Checks the objects of one page of the scrub.
pub(in crate::partition) struct RowCheck<'a> {
    fields: &'a Fields,
    /// The indexes that are built in this partition.
    indexes: Vec<index::Index>,
    suspects: Vec<IndexKey>,
    has_failed: bool,
}

impl Fields {
    pub(in crate::partition) fn begin_check(&self, partition: PartitionId) -> RowCheck<'_> {
        RowCheck {
            fields: self,
            indexes: self.indexes_built_in(partition),
            suspects: Vec::new(),
            has_failed: false,
        }
    }

    pub(super) fn indexes_built_in(&self, partition: PartitionId) -> Vec<index::Index> {
        let progress = self.built.lock();
        progress
            .values()
            .filter(|(_, partitions)| partitions.contains(partition))
            .map(|(index, _)| index.clone())
            .collect()
    }

    /// Whether the index has all rows of a stored object. A damaged object needs none.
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
            if self.has_failed || self.suspects.len() >= SUSPECTS_MAX {
                return;
            }

            match self.fields.has_rows(index, key, sealed) {
                Ok(true) => {}
                Ok(false) => self.suspects.push(key.clone()),
                Err(error) => {
                    self.fields.report_damage(&error);
                    self.has_failed = true;
                }
            }
        }
    }

    /// Returns whether the indexer has work now.
    pub fn finish(self) -> bool {
        let has_work = self.has_failed || !self.suspects.is_empty();
        self.fields.keys_to_recheck.lock().extend(self.suspects);
        has_work
    }
}
