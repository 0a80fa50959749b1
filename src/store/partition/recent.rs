//! Caches recently read or written objects in encoded form, with their checksums. An entry always
//! equals the version in the index, the LSM tree that stores the objects. Newer versions are in the
//! overlay, which holds the writes that the index has not applied yet.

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
const TOTAL_CACHE_BYTES: usize = 16 * 1024 * 1024;

/// The capacity of a partition's cache during a purge, which removes tombstones page by page. It is
/// enough for one page of small objects.
const ENLARGED_CACHE_BYTES: u64 = 512 * 1024;
/// The smallest number of objects for which a purge enlarges the cache. Shrinking the cache
/// afterwards empties it. For a smaller purge, losing the cached objects would cost more than the
/// enlargement saves.
const ENLARGEMENT_OBJECTS_MIN: usize = 16;
/// How many partitions may have an enlarged cache at once. Several purges may run concurrently,
/// because each cluster member can lead one purge at a time.
const ENLARGED_PARTITIONS_MAX: usize = 8;

/// The memory that the cache and the allocator need for an entry, in addition to its key and
/// object.
const ENTRY_OVERHEAD_BYTES: usize = 160;

#[derive(Clone)]
struct EntryWeighter;

impl Weighter<IndexKey, RecordBytes> for EntryWeighter {
    fn weight(&self, key: &IndexKey, object: &RecordBytes) -> u64 {
        (key.as_bytes().len() + object.len() + ENTRY_OVERHEAD_BYTES) as u64
    }
}

/// The cache of one partition.
pub(super) struct ObjectCache(Cache<IndexKey, RecordBytes, EntryWeighter>);

impl Default for ObjectCache {
    fn default() -> Self {
        Self(Cache::with_weighter(
            cache_size::scaled_for_tests((TOTAL_CACHE_BYTES / PARTITIONS) as u64),
            EntryWeighter,
        ))
    }
}

impl ObjectCache {
    pub(super) fn get(&self, key: &IndexKey) -> Option<RecordBytes> {
        self.0.get(key).cloned()
    }

    /// Caches the object that the index holds for `key`. `None` removes the entry.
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
    /// Enlarges a partition's cache, so that a purge reads each object from the index only once. A
    /// second read would mark the object's block as hot in the index's block cache. That cache
    /// would then keep the blocks of purged objects and evict Bloom filter blocks.
    pub fn enlarge_cache_for_purge(&self, partition: PartitionId, object_count: usize) {
        if object_count < ENLARGEMENT_OBJECTS_MIN {
            return;
        }

        let mut enlarged_partitions = self.shared.enlarged_cache_partitions.lock();
        enlarged_partitions.retain(|enlarged_partition| *enlarged_partition != partition);
        enlarged_partitions.push(partition);
        if enlarged_partitions.len() > ENLARGED_PARTITIONS_MAX {
            self.shared.clear_cache(enlarged_partitions.remove(0));
        }

        self.shared
            .lock(partition)
            .cache
            .0
            .set_capacity(cache_size::scaled_for_tests(ENLARGED_CACHE_BYTES));
    }
}
