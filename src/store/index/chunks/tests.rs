//! Tests the index that stores large objects (chunks) in files outside the LSM tree. The tests
//! compare the index with an in-memory model across garbage collections, crashes and corruption.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::ControlFlow;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::ChunkedIndex;
use super::collect::{CollectionStep, DiskSpace, GarbageCollection};
use super::files::{FileId, Pointer};
use crate::index::{Index, SnapshotScan, directory};
use ringfort_base::codec::{self, Blob};
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::time;
use ringfort_proto::kv::key::IndexKey;

const BUCKET: BucketId = BucketId(3);
const AMPLE_SPACE: DiskSpace = DiskSpace {
    free_bytes: 1 << 40,
    reserve_bytes: 0,
};

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

fn key(key_number: u8) -> Vec<u8> {
    IndexKey::in_partition(PartitionId(key_number % 4 * 85), BUCKET, &[key_number])
        .as_bytes()
        .to_vec()
}

fn put(index: &ChunkedIndex, model: &mut Model, key_number: u8, fill_byte: u8) {
    let object = codec::encode_checked(1, &key(key_number), &Blob(vec![fill_byte; 60_000].into()));
    index.apply_one(&key(key_number), Some(&object)).unwrap();
    model.insert(key(key_number), object);
}

fn remove(index: &ChunkedIndex, model: &mut Model, key_number: u8) {
    index.apply_one(&key(key_number), None).unwrap();
    model.remove(&key(key_number));
}

fn scan_all(scan: &SnapshotScan) -> Model {
    let mut objects = Model::new();
    let scan_result = scan(&[], &[255; 9], &mut |key, object| {
        objects.insert(key.to_vec(), object.to_vec());
        ControlFlow::Continue(())
    });
    scan_result.unwrap();
    objects
}

fn checkpoint(index: &ChunkedIndex) {
    index
        .flush_all(time::mono() + Duration::from_secs(60))
        .unwrap();
}

fn start_collection(index: &ChunkedIndex) -> GarbageCollection {
    index.begin_collection(BUCKET, &BTreeSet::from([BUCKET]))
}

fn collect_garbage(index: &ChunkedIndex, space: DiskSpace) -> GarbageCollection {
    let mut collection = start_collection(index);
    while let CollectionStep::Moves(moves) = index.collect_page(&mut collection, space).unwrap() {
        index.relocate(&moves).unwrap();
    }
    checkpoint(index);
    collection
}

fn filled_index(dir: &tempfile::TempDir) -> (ChunkedIndex, Model) {
    let index = directory::create(dir.path()).unwrap().index;
    let mut model = Model::new();
    (0..50).for_each(|key_number| put(&index, &mut model, key_number, 0));
    checkpoint(&index);
    assert!(!dir.path().join("chunks").exists());
    (index, model)
}

#[test]
fn pointer_encoding_is_stable_and_bound_to_its_key() {
    let pointer = Pointer {
        file_id: FileId {
            bucket: BUCKET,
            number: 2,
        },
        offset: 300,
        len: 65_600,
    };
    assert_eq!(
        codec::hex(&pointer.encode(b"k")),
        "b10302ac02c080040cb67a29"
    );
    assert_eq!(Pointer::decode(b"k", &pointer.encode(b"k")), Some(pointer));
    assert_eq!(Pointer::decode(b"other", &pointer.encode(b"k")), None);
}

#[test]
fn a_crash_at_any_step_leaves_the_last_checkpoint_and_snapshots_never_change() {
    for seed in 0..3 {
        let dir = tempfile::tempdir().unwrap();
        let (mut index, mut model) = filled_index(&dir);
        let mut durable_model = model.clone();
        let mut active_collection = None;
        let mut snapshot = None;

        for step in 0..600_u32 {
            let [action_selector, key_number, fill_byte, ..] =
                xxh3_64_with_seed(&step.to_le_bytes(), seed).to_le_bytes();
            match action_selector % 50 {
                0 => {
                    drop((active_collection.take(), snapshot.take(), index));
                    index = directory::open(dir.path(), None).unwrap().index;
                    model.clone_from(&durable_model);
                    assert!(
                        scan_all(&index.snapshot_with(Vec::new())) == model,
                        "seed {seed}, step {step}"
                    );
                }
                1..4 => {
                    checkpoint(&index);
                    durable_model.clone_from(&model);
                }
                4 => {
                    let previous_snapshot =
                        snapshot.replace((index.snapshot_with(Vec::new()), model.clone()));
                    assert!(
                        previous_snapshot
                            .is_none_or(|(scan, expected)| scan_all(&scan) == expected),
                        "seed {seed}, step {step}"
                    );
                }
                5..22 => put(&index, &mut model, key_number % 50, fill_byte),
                22..30 => remove(&index, &mut model, key_number % 50),
                // Move the chunks that the previous garbage collection step selected, then run the
                // next step. Writes can thus happen between selecting a chunk and moving it.
                _ => {
                    let (mut collection, moves) = active_collection
                        .take()
                        .unwrap_or_else(|| (start_collection(&index), Vec::new()));
                    index.relocate(&moves).unwrap();
                    if let CollectionStep::Moves(moves) =
                        index.collect_page(&mut collection, AMPLE_SPACE).unwrap()
                    {
                        active_collection = Some((collection, moves));
                    }
                }
            }
            assert!(
                index.get(&key(fill_byte % 50)).unwrap().as_ref()
                    == model.get(&key(fill_byte % 50)),
                "{seed}, {step}"
            );
        }

        drop(snapshot);
        (0..50).for_each(|key_number| remove(&index, &mut model, key_number));
        collect_garbage(&index, AMPLE_SPACE);
        assert_eq!(fs::read_dir(dir.path().join("chunks")).unwrap().count(), 0);
    }
}

#[test]
fn collection_does_not_use_the_disk_reserve() {
    let dir = tempfile::tempdir().unwrap();
    let (index, mut model) = filled_index(&dir);
    let live_bytes = |model: &Model| {
        model
            .values()
            .map(|object| object.len() as u64)
            .sum::<u64>()
    };
    let scarce_space = DiskSpace {
        free_bytes: 101 << 20,
        reserve_bytes: 100 << 20,
    };

    assert!(collect_garbage(&index, scarce_space).is_incomplete());
    assert!(index.chunk_bytes() == 0);
    assert!(!collect_garbage(&index, AMPLE_SPACE).is_incomplete());
    assert!(index.chunk_bytes() == live_bytes(&model));
    assert_eq!(index.set_chunk_buckets(&[BUCKET].into(), false), []);

    (0..25).for_each(|key_number| remove(&index, &mut model, key_number));
    assert_eq!(index.set_chunk_buckets(&[BUCKET].into(), false), [BUCKET]);
    assert!(collect_garbage(&index, scarce_space).is_incomplete());
    assert!(index.chunk_bytes() == 2 * live_bytes(&model));
    assert!(!collect_garbage(&index, AMPLE_SPACE).is_incomplete());
    assert!(index.chunk_bytes() == live_bytes(&model));
}

#[test]
fn disk_check_reports_only_the_chunk_with_a_flipped_bit() {
    let dir = tempfile::tempdir().unwrap();
    let (index, _) = filled_index(&dir);
    collect_garbage(&index, AMPLE_SPACE);
    let find_damaged_keys = || {
        let mut found_keys = Vec::new();
        index
            .disk_checks(PartitionId(0))
            .pop()
            .unwrap()
            .read_page(&mut found_keys)
            .unwrap();
        found_keys
    };
    assert!(find_damaged_keys().is_empty());

    let path = dir.path().join("chunks/3-1");
    let mut bytes = fs::read(&path).unwrap();
    bytes[100] ^= 1;
    fs::write(path, bytes).unwrap();
    assert_eq!(find_damaged_keys(), [key(0)]);
}

#[test]
fn damaged_chunk_blocks_the_collection_of_its_own_file_only() {
    let dir = tempfile::tempdir().unwrap();
    let (index, mut model) = filled_index(&dir);
    collect_garbage(&index, AMPLE_SPACE);
    index.writer.lock().appender.close_file(FileId {
        bucket: BUCKET,
        number: 1,
    });
    (1..50).for_each(|key_number| put(&index, &mut model, key_number, 7));
    (1..50).for_each(|key_number| remove(&index, &mut model, key_number));

    let [damaged_file, garbage_file] =
        ["chunks/3-1", "chunks/3-2"].map(|name| dir.path().join(name));
    let mut bytes = fs::read(&damaged_file).unwrap();
    bytes[100] ^= 1;
    fs::write(&damaged_file, bytes).unwrap();

    assert!(garbage_file.exists());
    assert!(
        collect_garbage(&index, AMPLE_SPACE)
            .check_not_damaged()
            .is_err()
    );
    assert!(damaged_file.exists());
    assert!(!garbage_file.exists());
}
