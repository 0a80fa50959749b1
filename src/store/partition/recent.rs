//! Caches recently read or written objects in their sealed form. An entry always equals what the
//! index holds; newer versions are in the overlay.

use quick_cache::Weighter;
use quick_cache::unsync::Cache;

use crate::cache_size;
use crate::disk::Disk;
use crate::index::Index;
use crate::journal::writer::RecordBytes;
use crate::partition::Store;
use ringfort_base::id::PartitionId;
use ringfort_base::limits::PARTITIONS;
use ringfort_proto::kv::key::IndexKey;

/// The size of the caches of all partitions together.
const RECENT_BYTES: usize = 16 * 1024 * 1024;

/// The cache of a partition during a purge. It holds a page of small objects.
const ENLARGED_BYTES: u64 = 512 * 1024;
/// A smaller purge evicts too little to be worth emptying the cache afterwards.
const ENLARGED_OBJECTS_MIN: usize = 16;
/// Each member leads one purge at a time.
const ENLARGED_PARTITIONS_MAX: usize = 8;

/// What the cache and the allocator need for an entry beside its bytes.
const ENTRY_BYTES: usize = 160;

#[derive(Clone)]
struct EntryWeighter;

impl Weighter<IndexKey, RecordBytes> for EntryWeighter {
    fn weight(&self, key: &IndexKey, object: &RecordBytes) -> u64 {
        (key.as_bytes().len() + object.len() + ENTRY_BYTES) as u64
    }
}

/// The cache of one partition.
pub(super) struct Recent(Cache<IndexKey, RecordBytes, EntryWeighter>);

impl Default for Recent {
    fn default() -> Self {
        Self(Cache::with_weighter(
            cache_size::scaled((RECENT_BYTES / PARTITIONS) as u64),
            EntryWeighter,
        ))
    }
}

impl Recent {
    pub(super) fn get(&self, key: &IndexKey) -> Option<RecordBytes> {
        self.0.get(key).cloned()
    }

    /// Records what the index holds for the key.
    pub(super) fn put(&mut self, key: &IndexKey, object: Option<RecordBytes>) {
        match object {
            Some(object) => self.0.insert(key.clone(), object),
            None => drop(self.0.remove(key)),
        }
    }

    pub(super) fn clear(&mut self) {
        // Replacing the cache also frees its hash table.
        *self = Self::default();
    }
}

impl<D: Disk, I: Index> Store<D, I> {
    /// Enlarges a partition's cache, so that a purge reads each object from the index once. The
    /// block cache treats a block that is read twice as hot, and would evict filters to keep it.
    pub fn enlarge_cache_for_purge(&self, partition: PartitionId, objects: usize) {
        if objects < ENLARGED_OBJECTS_MIN {
            return;
        }

        let mut enlarged = self.shared.enlarged_caches.lock();
        enlarged.retain(|other| *other != partition);
        enlarged.push(partition);
        if enlarged.len() > ENLARGED_PARTITIONS_MAX {
            self.shared.forget_recent(enlarged.remove(0));
        }

        self.shared
            .lock(partition)
            .recent
            .0
            .set_capacity(cache_size::scaled(ENLARGED_BYTES));
    }
}
