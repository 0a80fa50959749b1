//! Tests the storage index's assumptions about its engine: the LSM tree libraries fjall and
//! lsm-tree.

use std::ops::ControlFlow;
use std::time::Duration;

use fjall::AbstractTree;

use super::{FjallIndex, INDEX_MEMTABLE_BYTES};
use crate::index::{Index, IndexChange, manifest};
use ringfort_base::time;

fn create_index() -> (tempfile::TempDir, FjallIndex) {
    let temp_dir = tempfile::tempdir().unwrap();
    let index = FjallIndex::create(&temp_dir.path().join("db")).unwrap();
    (temp_dir, index)
}

fn flush(index: &FjallIndex) {
    let deadline = time::mono() + Duration::from_secs(60);
    index.flush_all(deadline).unwrap();
}

fn scan_all(index: &FjallIndex) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut entries = Vec::new();
    index
        .scan(&[], &[255; 9], &mut |key, object| {
            entries.push((key.to_vec(), object.to_vec()));
            ControlFlow::Continue(())
        })
        .unwrap();
    entries
}

/// The index seals (rotates) full memtables itself. fjall's own rotation can stall, and lets a
/// memtable grow for as long as fjall's worker is busy.
#[test]
fn a_memtable_stays_within_its_limit_however_busy_the_worker_is() {
    const WRITE_COUNT: u32 = 400_000;
    let (_temp_dir, index) = create_index();
    let mut peak_memtable_bytes = 0;
    for n in 0..WRITE_COUNT {
        // Write the keys out of order, so that tables overlap and need compactions.
        let key = format!("{:032}", u64::from(n) * 7_919_101 % 1_000_003);
        index.apply_one(key.as_bytes(), Some(&[7; 100])).unwrap();
        peak_memtable_bytes = peak_memtable_bytes.max(index.views.current().active_memtable.size());
    }
    assert!(
        peak_memtable_bytes < INDEX_MEMTABLE_BYTES + 1024,
        "{peak_memtable_bytes}"
    );
}

#[test]
fn bulk_reads_use_the_newest_table_and_bypass_the_main_cache() {
    let (_temp_dir, index) = create_index();
    assert!(
        index
            .views
            .current()
            .tree
            .tree_config()
            .descriptor_table
            .is_some()
    );
    for object in [Some(vec![1; 70_000]), Some(vec![2; 70_000]), None] {
        index.apply_one(b"k", object.as_deref()).unwrap();
        assert!(index.get_bulk(b"k").unwrap().is_none());
        flush(&index);
        assert!(index.get_bulk(b"k").unwrap().as_deref() == object.as_deref());
        assert!(object.is_none() || index.views.current().tree.tree_config().cache.size() < 70_000);
    }
}

#[test]
fn a_snapshot_is_unaffected_by_later_writes_and_compactions() {
    let (_temp_dir, index) = create_index();
    let put = |keys: &[u8], value: u8| {
        for key in keys.chunks(1) {
            index.apply_one(key, Some(&[value])).unwrap();
        }
    };
    put(b"abcd", b'1');
    flush(&index);
    put(b"b", b'2');
    let scan_snapshot = index.snapshot_with(vec![
        (b"c".into(), Some(b"3".to_vec().into())),
        (b"d".into(), None),
    ]);

    for _ in 0..10 {
        put(b"abcde", b'9');
        flush(&index);
    }

    let mut scanned_bytes = Vec::new();
    let scan_result = scan_snapshot(b"a", b"z", &mut |key, object| {
        scanned_bytes.extend([key, object].concat());
        ControlFlow::Continue(())
    });
    scan_result.unwrap();
    assert_eq!(scanned_bytes, b"a1b2c3");
}

#[test]
fn reads_and_writes_continue_while_the_engine_holds_its_lock() {
    let (_temp_dir, index) = create_index();
    index.apply_one(b"a", Some(b"1")).unwrap();
    flush(&index);

    let tree = index.views.current().tree.clone();
    let _engine_lock = tree.get_version_history_lock();
    index.apply_one(b"b", Some(b"2")).unwrap();

    assert_eq!(index.get(b"a").unwrap().unwrap(), b"1");
    assert_eq!(index.get_bulk(b"a").unwrap().as_deref(), Some(&b"1"[..]));
    assert_eq!(scan_all(&index).len(), 2);
    assert!(index.disk_bytes() > 0);
    assert!(!index.needs_flush());
    assert!(index.last_seqno().is_some());
    drop(index.snapshot_with(Vec::new()));
}

#[test]
fn flushed_memtable_is_freed() {
    let (_temp_dir, index) = create_index();
    index.apply_one(b"a", Some(b"1")).unwrap();
    let memtable = std::sync::Arc::downgrade(&index.views.current().active_memtable);
    let deadline = time::mono() + Duration::from_secs(10);
    index.flush_all(deadline).unwrap();
    // The compactor still holds the memtable for a moment after the flush.
    while memtable.strong_count() > 0 {
        assert!(time::mono() < deadline, "the memtable is still held");
        std::thread::yield_now();
    }
    assert_eq!(scan_all(&index), [(b"a".to_vec(), b"1".to_vec())]);
}

/// The engine does not verify the checksum of its manifest (the list of tables). Without our own
/// check, a flipped bit there can hide keys while the index opens without an error.
#[test]
fn a_manifest_with_any_bit_flipped_is_refused() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("db");
    let index = FjallIndex::create(&dir).unwrap();
    index.apply_one(b"a", Some(b"1")).unwrap();
    flush(&index);
    drop(index);
    let keyspace_dir = dir.join(super::KEYSPACE_DIR);
    let is_refused_when_flipped = |name: &str, byte_index: usize, bit: u8| {
        let original_bytes = std::fs::read(keyspace_dir.join(name)).unwrap();
        let mut flipped_bytes = original_bytes.clone();
        *flipped_bytes.get_mut(byte_index).unwrap() ^= 1 << bit;
        std::fs::write(keyspace_dir.join(name), &flipped_bytes).unwrap();
        let is_refused = manifest::read_verified_bytes(&keyspace_dir).is_err();
        std::fs::write(keyspace_dir.join(name), original_bytes).unwrap();
        is_refused
    };
    let manifest_pointer_bytes = std::fs::read(keyspace_dir.join("current")).unwrap();
    let manifest_name = format!(
        "v{}",
        u64::from_le_bytes(*manifest_pointer_bytes.first_chunk().unwrap())
    );
    for byte_index in 0..std::fs::read(keyspace_dir.join(&manifest_name))
        .unwrap()
        .len()
    {
        assert!(
            (0..8).all(|bit| is_refused_when_flipped(&manifest_name, byte_index, bit)),
            "{manifest_name} byte {byte_index}"
        );
    }
    for byte_index in 0..manifest_pointer_bytes.len() {
        // Bytes 8 to 23 of the file `current` are the manifest's checksum. One flipped bit there is
        // tolerated. Damage to the manifest itself would change many bits of its hash, so a one-bit
        // mismatch shows that only the stored checksum is damaged.
        let is_checksum_byte = (8..24).contains(&byte_index);
        assert!(
            (0..8)
                .all(|bit| is_refused_when_flipped("current", byte_index, bit) != is_checksum_byte),
            "current byte {byte_index}"
        );
    }
    manifest::read_verified_bytes(&keyspace_dir).unwrap();
}

#[test]
fn flush_wait_ends_even_if_a_compaction_drops_the_newest_removal() {
    let (_temp_dir, index) = create_index();
    // Every fourth table triggers a compaction. That compaction drops the tombstone (the newest
    // change) long before `poll_for_flush` polls again. The wait must still end.
    for _ in 0..5 {
        let changes = [Some(&b"1"[..]), None].map(|object| IndexChange { key: b"a", object });
        index.apply(&changes).unwrap();
        index.seal();
        index
            .poll_for_flush(
                Duration::from_millis(100),
                time::mono() + Duration::from_secs(10),
            )
            .unwrap();
    }
}

#[test]
fn failed_table_write_is_reported_at_once_with_its_cause() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("db");
    let index = FjallIndex::create(&dir).unwrap();
    std::fs::remove_dir_all(dir.join(super::KEYSPACE_DIR).join("tables")).unwrap();
    index.apply_one(b"a", Some(b"1")).unwrap();
    let error = index
        .flush_all(time::mono() + Duration::from_secs(10))
        .unwrap_err()
        .to_string();
    assert!(error.contains("No such file"), "{error}");
}

#[test]
fn empty_index_uses_almost_no_disk_space() {
    let (_temp_dir, index) = create_index();
    assert!(index.disk_bytes() < 64 * 1024, "{}", index.disk_bytes());
}

#[test]
fn flushed_changes_survive_reopening_and_later_writes_win() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("db");
    drop(FjallIndex::create(&dir).unwrap());
    for round in 0..4_u8 {
        let index = FjallIndex::open(&dir).unwrap();
        let entries_at_open = scan_all(&index);
        assert_eq!(
            entries_at_open.len(),
            if round == 0 { 0 } else { 2 },
            "round {round}: {entries_at_open:?}"
        );
        assert_eq!(
            index.get(b"a").unwrap(),
            (round > 0).then(|| vec![round - 1])
        );
        index.apply_one(b"a", Some(&[round])).unwrap();
        index.apply_one(b"b", Some(&[round])).unwrap();
        assert_eq!(index.get(b"a").unwrap(), Some(vec![round]));
        flush(&index);
        index.apply_one(b"lost", Some(b"never settled")).unwrap();
    }
}
