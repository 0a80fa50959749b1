//! Tests that a delayed copy of an object cannot resurrect deleted values after a purge (removal of
//! tombstones). Each purge raises a per-partition counter, the purge floor. A copy carries the
//! floor that its sender had when it read the object, and a receiver with a higher floor rejects
//! it. There is one exception: until the purge has removed a tombstone on the receiver, the
//! receiver accepts the previous floor for keys that it holds.

use super::*;

#[test]
fn a_delayed_copy_does_not_resurrect_purged_values_of_a_rewritten_key() {
    let fixture = Fixture::new();
    let mut store = fixture.open(MemoryIndex::default(), true);
    let key = index_key("a");
    let delayed_copy = large_object(2, 9);
    let tombstone = Object {
        siblings: vec![],
        ..delayed_copy.clone()
    };
    assert_written(store.merge(&key, &tombstone, Kind::Siblings, 0));
    assert!(store.raise_purge_floor_tentatively(key.partition(), 1));
    remove(&store, &key);
    put(&store, "a", "new").wait_durable_blocking().unwrap();
    for should_restart in [false, true] {
        if should_restart {
            store.close();
            store = fixture.open(MemoryIndex::default(), false);
            store.raise_purge_floor(key.partition(), 1);
            put(&store, "a", "new").wait_durable_blocking().unwrap();
        }
        let merge_result = store.merge(&key, &delayed_copy, Kind::Siblings, 0);
        assert_eq!(text_of(&store.read_newest(&key).unwrap().unwrap()), "new");
        std::assert_matches!(
            merge_result,
            Err(StoreError::BelowPurgeFloor),
            "the sender must not count this copy"
        );
    }
    assert_written(store.merge(&key, &large_object(3, 9), Kind::Siblings, 1));
    assert_eq!(
        store.read(&key).unwrap().unwrap().siblings.len(),
        4,
        "a write that was read again is stored"
    );
    store.close();
}

#[test]
fn a_copy_read_below_the_purge_floor_is_rejected_for_an_absent_key() {
    let fixture = Fixture::new();
    let store = fixture.open(MemoryIndex::default(), true);
    let partition = index_key("a").partition();
    put(&store, "a", "here").wait_durable_blocking().unwrap();
    assert!(store.raise_purge_floor_tentatively(partition, 3));
    assert!(!store.raise_purge_floor(partition, 2));
    assert!(store.purge_floor(partition) == 3);
    let other_key = (0..)
        .map(|n: u32| index_key(&n.to_string()))
        .find(|key| key.partition() == partition)
        .unwrap();
    let merge = |key: &IndexKey, sender_purge_floor| {
        store.merge(key, &large_object(2, 9), Kind::Siblings, sender_purge_floor)
    };
    std::assert_matches!(merge(&other_key, 2), Err(StoreError::BelowPurgeFloor));
    assert_eq!(store.read_newest(&other_key).unwrap(), None);
    assert_written(merge(&index_key("a"), 2));
    assert_eq!(
        store.read(&index_key("a")).unwrap().unwrap().siblings.len(),
        4,
        "merged with what is there"
    );
    assert_written(merge(&other_key, 3));
    // The purge floor does not restrict local writes.
    put(&store, "b", "new").wait_durable_blocking().unwrap();
    remove(&store, &other_key);
    assert_eq!(store.read(&other_key).unwrap(), None);
    std::assert_matches!(merge(&other_key, 0), Err(StoreError::BelowPurgeFloor));
    store.close();
}
