//! An in-memory index for tests.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::PathBuf;
use std::time::Instant;

use parking_lot::RwLock;

use crate::index::position::IndexPosition;
use crate::index::{Index, IndexChange, IndexError, ScanVisitor, SnapshotScan};
use crate::journal::writer::RecordBytes;

#[derive(Debug, Default)]
pub struct MemoryIndex {
    map: RwLock<BTreeMap<Vec<u8>, Vec<u8>>>,
}

impl Index for MemoryIndex {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, IndexError> {
        Ok(self.map.read().get(key).cloned())
    }

    fn apply(&self, changes: &[IndexChange<'_>]) -> Result<(), IndexError> {
        let mut map = self.map.write();
        for change in changes {
            match change.object {
                Some(object) => map.insert(change.key.to_vec(), object.to_vec()),
                None => map.remove(change.key),
            };
        }
        Ok(())
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut ScanVisitor<'_>) -> Result<(), IndexError> {
        let map = self.map.read();
        for (key, object) in map.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to))) {
            if visit(key, object).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn scan_back(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut ScanVisitor<'_>,
    ) -> Result<(), IndexError> {
        let map = self.map.read();
        for (key, object) in map
            .range::<[u8], _>((Bound::Included(from), Bound::Excluded(to)))
            .rev()
        {
            if visit(key, object).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn snapshot_with(&self, pending: Vec<(Vec<u8>, Option<RecordBytes>)>) -> SnapshotScan {
        let mut map = self.map.read().clone();
        for (key, object) in pending {
            match object {
                Some(object) => map.insert(key, object.to_vec()),
                None => map.remove(&key),
            };
        }

        let snapshot = Self {
            map: RwLock::new(map),
        };
        Box::new(move |from, to, visit| snapshot.scan(from, to, visit))
    }

    fn needs_flush(&self) -> bool {
        false
    }

    fn has_unsealed_changes(&self) -> bool {
        false
    }

    fn record_position(&self, _position: IndexPosition) {}

    fn position(&self) -> Result<Option<IndexPosition>, IndexError> {
        Ok(None)
    }

    fn seal(&self) {}

    fn last_seqno(&self) -> Option<u64> {
        None
    }

    fn add_garbage(&self, _bytes: u64) {}

    fn garbage_bytes(&self) -> u64 {
        0
    }

    fn restore_garbage(&self, _bytes: u64) {}

    fn wait_for_flush(&self, _deadline: Instant) -> Result<(), IndexError> {
        Ok(())
    }

    fn set_short_of_space(&self, _is_short: bool) {}

    fn disk_bytes(&self) -> u64 {
        let map = self.map.read();
        map.iter()
            .map(|(key, object)| (key.len() + object.len()) as u64)
            .sum()
    }

    fn files(&self) -> Vec<PathBuf> {
        Vec::new()
    }
}
