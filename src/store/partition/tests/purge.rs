//! Tests that a delayed copy of an object cannot bring back values whose tombstone was purged. Each
//! purge (removal of tombstones) raises a counter of the partition, its purge floor. A copy carries
//! the floor that its sender had when reading it, and a node with a higher floor rejects the copy.

use super::*;

#[test]
fn a_late_copy_does_not_restore_purged_siblings_next_to_a_new_write() {
    let fixture = Fixture::new();
    let mut store = fixture.open(MemoryIndex::default(), true);
    let key = index_key("a");
    let late_copy = large_object(2, 9);
    let tombstone = Object {
        siblings: vec![],
        ..late_copy.clone()
    };
    assert_written(store.merge(&key, &tombstone, Kind::Siblings, 0));
    assert!(store.agree_to_purge_floor(key.partition(), 1));
    remove(&store, &key);
    put(&store, "a", "new").durable_blocking().unwrap();
    for is_restarted in [false, true] {
        if is_restarted {
            store.close();
            store = fixture.open(MemoryIndex::default(), false);
            store.raise_purge_floor(key.partition(), 1);
            put(&store, "a", "new").durable_blocking().unwrap();
        }
        let merge_result = store.merge(&key, &late_copy, Kind::Siblings, 0);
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
    put(&store, "a", "here").durable_blocking().unwrap();
    assert!(store.agree_to_purge_floor(partition, 3));
    assert!(!store.raise_purge_floor(partition, 2));
    assert!(store.purge_floor(partition) == 3);
    let other_key = (0..)
        .map(|n: u32| index_key(&n.to_string()))
        .find(|key| key.partition() == partition)
        .unwrap();
    let merge =
        |key: &IndexKey, floor| store.merge(key, &large_object(2, 9), Kind::Siblings, floor);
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
    put(&store, "b", "new").durable_blocking().unwrap();
    remove(&store, &other_key);
    assert_eq!(store.read(&other_key).unwrap(), None);
    std::assert_matches!(merge(&other_key, 0), Err(StoreError::BelowPurgeFloor));
    store.close();
}
