//! A late copy does not bring back what was purged.

use super::*;

#[test]
fn a_late_copy_brings_no_purged_sibling_back_beside_a_new_write() {
    let rig = Rig::new();
    let mut store = rig.open(MemoryIndex::default(), true);
    let key = place("a");
    let late = large(2, 9);
    let tombstone = Object {
        siblings: vec![],
        ..late.clone()
    };
    assert_written(store.merge(&key, &tombstone, Kind::Siblings, 0));
    assert!(store.agree_to_floor(key.partition(), 1));
    remove(&store, &key);
    put(&store, "a", "new").durable_blocking().unwrap();
    for is_restarted in [false, true] {
        if is_restarted {
            store.close();
            store = rig.open(MemoryIndex::default(), false);
            store.raise_floor(key.partition(), 1);
            put(&store, "a", "new").durable_blocking().unwrap();
        }
        let merged = store.merge(&key, &late, Kind::Siblings, 0);
        assert_eq!(text_of(&store.newest(&key).unwrap().unwrap()), "new");
        std::assert_matches!(
            merged,
            Err(StoreError::BelowFloor),
            "the sender must not count this copy"
        );
    }
    assert_written(store.merge(&key, &large(3, 9), Kind::Siblings, 1));
    assert_eq!(
        store.read(&key).unwrap().unwrap().siblings.len(),
        4,
        "a write that was read again is stored"
    );
    store.close();
}

#[test]
fn what_was_read_below_the_floor_is_not_stored_where_nothing_is_held() {
    let rig = Rig::new();
    let store = rig.open(MemoryIndex::default(), true);
    let slot = place("a").partition();
    put(&store, "a", "here").durable_blocking().unwrap();
    assert!(store.agree_to_floor(slot, 3));
    assert!(!store.raise_floor(slot, 2));
    assert!(store.floor(slot) == 3);
    let elsewhere = (0..)
        .map(|n: u32| place(&n.to_string()))
        .find(|key| key.partition() == slot)
        .unwrap();
    let merge = |key: &IndexKey, floor| store.merge(key, &large(2, 9), Kind::Siblings, floor);
    std::assert_matches!(merge(&elsewhere, 2), Err(StoreError::BelowFloor));
    assert_eq!(store.newest(&elsewhere).unwrap(), None);
    assert_written(merge(&place("a"), 2));
    assert_eq!(
        store.read(&place("a")).unwrap().unwrap().siblings.len(),
        4,
        "merged with what is there"
    );
    assert_written(merge(&elsewhere, 3));
    // What is minted here is read here.
    put(&store, "b", "new").durable_blocking().unwrap();
    remove(&store, &elsewhere);
    assert_eq!(store.read(&elsewhere).unwrap(), None);
    std::assert_matches!(merge(&elsewhere, 0), Err(StoreError::BelowFloor));
    store.close();
}
