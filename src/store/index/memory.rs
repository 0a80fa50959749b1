//! The index's twin in memory.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::PathBuf;
use std::time::Instant;

use parking_lot::RwLock;

use crate::index::{Change, Index, IndexError, Visit};

/// A sorted map in memory.
#[derive(Debug, Default)]
pub struct MemoryIndex {
    map: RwLock<BTreeMap<Vec<u8>, Vec<u8>>>,
}

impl Index for MemoryIndex {
    fn get(&self, place: &[u8]) -> Result<Option<Vec<u8>>, IndexError> {
        Ok(self.map.read().get(place).cloned())
    }

    fn apply(&self, changes: &[Change<'_>]) -> Result<(), IndexError> {
        let mut map = self.map.write();
        for change in changes {
            match change.object {
                Some(object) => map.insert(change.place.to_vec(), object.to_vec()),
                None => map.remove(change.place),
            };
        }
        Ok(())
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> Result<(), IndexError> {
        let map = self.map.read();
        for (place, object) in map.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to))) {
            if visit(place, object).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn scan_back(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> Result<(), IndexError> {
        let map = self.map.read();
        for (place, object) in map.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to))).rev() {
            if visit(place, object).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn settle(&self, _deadline: Instant) -> Result<(), IndexError> {
        Ok(())
    }

    fn set_short_of_space(&self, _has_no_disk: bool) {}

    fn bytes(&self) -> u64 {
        let map = self.map.read();
        map.iter().map(|(place, object)| (place.len() + object.len()) as u64).sum()
    }

    fn files(&self) -> Vec<PathBuf> {
        Vec::new()
    }
}
