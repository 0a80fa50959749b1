//! Caches recently read or written objects. An entry always equals what the index holds; newer versions are in the
//! overlay.

use std::sync::Arc;

use quick_cache::Weighter;
use quick_cache::unsync::Cache;

use crate::cache_size;
use ringfort_base::limits::PARTITIONS;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;

/// The total for all partitions.
const RECENT_BYTES: usize = 16 * 1024 * 1024;

#[derive(Clone)]
struct Size;

impl Weighter<IndexKey, Arc<Object>> for Size {
    fn weight(&self, key: &IndexKey, object: &Arc<Object>) -> u64 {
        (key.as_bytes().len() + object.bytes_about()) as u64
    }
}

/// The cache of one partition.
pub(super) struct Recent(Cache<IndexKey, Arc<Object>, Size>);

impl Default for Recent {
    fn default() -> Self {
        Self(Cache::with_weighter(8, cache_size::scaled((RECENT_BYTES / PARTITIONS) as u64), Size))
    }
}

impl Recent {
    pub(super) fn get(&self, key: &IndexKey) -> Option<Arc<Object>> {
        self.0.get(key).cloned()
    }

    /// Records what the index holds for the key.
    pub(super) fn put(&mut self, key: &IndexKey, object: Option<Arc<Object>>) {
        match object {
            Some(object) => self.0.insert(key.clone(), object),
            None => drop(self.0.remove(key)),
        }
    }

    pub(super) fn clear(&mut self) {
        // Also frees the hash table.
        *self = Self::default();
    }
}
