//! Caches the [`Promise`] of each key that this node has recently written. An evicted key costs one more round.

use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;

use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::strong::promise::Promise;
use ringfort_store::cache_size;

/// Enough for about 70,000 keys that this node owns.
const CACHE_BYTES: u64 = 16 << 20;
/// What the cache needs for an entry beside its key and its cell.
const ENTRY_BYTES: usize = 200;
/// The cache sizes its history of evicted keys by this number.
const EXPECTED_ENTRIES: usize = 64 << 10;

pub(super) struct CachedPromise {
    pub(super) promise: Promise,
    /// The encoded cell, if this node is no owner. An owner reads its replica, which also shows most rivals.
    pub(super) cell: Option<Vec<u8>>,
}

#[derive(Clone)]
struct Size;

impl Weighter<IndexKey, Option<CachedPromise>> for Size {
    fn weight(&self, key: &IndexKey, cached: &Option<CachedPromise>) -> u64 {
        let cell_bytes = cached.as_ref().and_then(|it| it.cell.as_ref()).map_or(0, Vec::capacity);
        (ENTRY_BYTES + key.as_bytes().len() + cell_bytes) as u64
    }
}

/// A taken promise leaves an empty entry, so that the cache still knows which keys are used often.
pub(super) struct Promises(Mutex<Cache<IndexKey, Option<CachedPromise>, Size>>);

impl Promises {
    pub(super) fn new() -> Self {
        Self(Mutex::new(Cache::with_weighter(EXPECTED_ENTRIES, cache_size::scaled(CACHE_BYTES), Size)))
    }

    pub(super) fn take(&self, key: &IndexKey) -> Option<CachedPromise> {
        self.0.lock().get_mut(key)?.take()
    }

    pub(super) fn insert(&self, key: &IndexKey, cached: CachedPromise) {
        self.0.lock().insert(key.clone(), Some(cached));
    }

    pub(super) fn remove(&self, key: &IndexKey) {
        self.0.lock().remove(key);
    }
}
