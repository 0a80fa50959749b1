//! Caches the Paxos [`Promise`] of each strong (linearizable) key that this node has recently
//! written. The promise lets the key's next proposal skip the prepare round. If the promise was
//! evicted, that proposal needs both the prepare and the accept round.
//!
//! An *owner* is a replica of the key, and acts as a Paxos acceptor.

use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;

use ringfort_base::id::NodeId;
use ringfort_base::time::MonotonicTime;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::quorum::Owners;
use ringfort_proto::paxos::promise::Promise;
use ringfort_store::cache_size;

/// The cache's capacity: enough for about 70,000 entries that hold no copy of the key's Paxos
/// state.
const CACHE_BYTES: u64 = 16 << 20;
/// The bytes that the cache needs for an entry, in addition to its key and its Paxos state.
const ENTRY_OVERHEAD_BYTES: usize = 200;

pub(super) struct CachedPromise {
    pub(super) promise: Promise,
    /// An encoded copy of the key's cell (its Paxos state), and the copy's expiry time. `None` if
    /// this node is an owner of the key. The local store then has fresher state, which includes
    /// other nodes' proposals.
    pub(super) cell: Option<(Vec<u8>, MonotonicTime)>,
}

enum PromiseEntry {
    Available(CachedPromise),
    /// A proposal is using the promise. The entry is not removed, so that the cache's eviction
    /// policy keeps the key's usage history.
    Taken,
    /// The promise is invalid. The key's next proposal needs a prepare round, even if the proposal
    /// in flight is chosen.
    Revoked,
}

#[derive(Clone)]
struct EntryWeighter;

impl Weighter<IndexKey, PromiseEntry> for EntryWeighter {
    fn weight(&self, key: &IndexKey, entry: &PromiseEntry) -> u64 {
        let state_bytes = match entry {
            PromiseEntry::Available(cached) => cached
                .cell
                .as_ref()
                .map_or(0, |(state, _)| state.capacity()),
            PromiseEntry::Taken | PromiseEntry::Revoked => 0,
        };
        (ENTRY_OVERHEAD_BYTES + key.as_bytes().len() + state_bytes) as u64
    }
}

pub(super) struct PromiseCache {
    cache: Mutex<Cache<IndexKey, PromiseEntry, EntryWeighter>>,
    failing_owners: Mutex<Owners>,
}

impl PromiseCache {
    pub(super) fn new() -> Self {
        let cache = Cache::with_weighter(cache_size::scaled_for_tests(CACHE_BYTES), EntryWeighter);
        Self {
            cache: Mutex::new(cache),
            failing_owners: Mutex::default(),
        }
    }

    /// Takes the key's promise for one proposal. This also clears a revocation.
    pub(super) fn take(&self, key: &IndexKey) -> Option<CachedPromise> {
        match std::mem::replace(&mut *self.cache.lock().get_mut(key)?, PromiseEntry::Taken) {
            PromiseEntry::Available(cached) => Some(cached),
            PromiseEntry::Taken | PromiseEntry::Revoked => None,
        }
    }

    /// Caches a promise, unless the key's promise was revoked since it was last taken.
    pub(super) fn insert(&self, key: &IndexKey, cached: CachedPromise) {
        let mut cache = self.cache.lock();
        if !matches!(cache.peek(key), Some(PromiseEntry::Revoked)) {
            cache.insert(key.clone(), PromiseEntry::Available(cached));
        }
    }

    /// Forces a prepare round, and so a higher ballot, for the key's next proposal. Call this when
    /// an acceptor has promised a higher ballot than the cached one. Otherwise this node's writes
    /// would keep succeeding on the other acceptors, while that one rejects them all.
    pub(super) fn revoke(&self, key: IndexKey) {
        self.cache.lock().insert(key, PromiseEntry::Revoked);
    }

    /// Whether the key's promise was taken or revoked, and no new promise has been cached since.
    pub(super) fn is_taken_or_revoked(&self, key: &IndexKey) -> bool {
        matches!(
            self.cache.lock().peek(key),
            Some(PromiseEntry::Taken | PromiseEntry::Revoked)
        )
    }

    pub(super) fn remove(&self, key: &IndexKey) {
        self.cache.lock().remove(key);
    }

    /// Records whether an owner voted on (accepted or rejected) any request in a batch of Paxos
    /// requests. An owner that voted on none is marked as failing.
    pub(super) fn record_owner_response(&self, owner: NodeId, has_voted: bool) {
        let mut failing_owners = self.failing_owners.lock();
        failing_owners.retain(|other| *other != owner);
        if !has_voted {
            failing_owners.push(owner);
        }
    }

    /// Returns the owners that cast no vote for the last message sent to them. A proposal should
    /// not rely on these owners.
    pub(super) fn failing_owners(&self) -> Owners {
        self.failing_owners.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringfort_base::id::{BucketId, PartitionId};
    use ringfort_proto::kv::strong::cell::Ballot;

    #[test]
    fn a_promise_is_taken_once_and_a_revocation_outlasts_the_proposal_in_flight() {
        let promises = PromiseCache::new();
        let key = IndexKey::in_partition(PartitionId(0), BucketId(1), b"k");
        let promise = Promise {
            ballot: Ballot::ZERO,
            epoch: 0,
            purge_floor: 0,
        };
        let insert_promise = || {
            promises.insert(
                &key,
                CachedPromise {
                    promise: promise.clone(),
                    cell: None,
                },
            )
        };

        insert_promise();
        assert!(!promises.is_taken_or_revoked(&key));
        assert!(promises.take(&key).is_some());
        assert!(promises.is_taken_or_revoked(&key));
        assert!(promises.take(&key).is_none());

        promises.revoke(key.clone());
        insert_promise();
        assert!(promises.take(&key).is_none());

        insert_promise();
        assert!(promises.take(&key).is_some());
    }
}
