//! Tests reads, writes and merges of the store, with an in-memory index and a disk whose syncs can
//! be blocked.

use std::io;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::{Condvar, Mutex};
use ringfort_proto::kv::wire::EncodedObject;

use crate::disk::{Disk, DiskFile, FsDisk};
use crate::index::Index;
use crate::index::memory::MemoryIndex;
use crate::journal::SegmentSizes;
use crate::partition::open::{SEGMENT_SIZES, StoreOwner};
use crate::partition::{Decision, NextVersion, PendingCommit, Store, StoreError, open};
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, ClusterId, Incarnation, NodeId, PartitionId};
use ringfort_base::limits::{OPERATION_BUDGET, RECORD_BYTES_MAX, REPLICAS_MAX};
use ringfort_base::time;
use ringfort_proto::files::CHUNK_BYTES;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::{Actor, Dot};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::{Content, Object, Sibling, Stamp, merge};

mod purge;

/// Injects disk faults: `are_syncs_blocked` makes every sync wait, and `is_full` makes file
/// creation fail.
#[derive(Default)]
struct DiskFaults {
    are_syncs_blocked: Mutex<bool>,
    is_full: AtomicBool,
    syncs_blocked_changed: Condvar,
}

impl DiskFaults {
    fn set_syncs_blocked(&self, are_syncs_blocked: bool) {
        *self.are_syncs_blocked.lock() = are_syncs_blocked;
        self.syncs_blocked_changed.notify_all();
    }

    fn wait_until_unblocked(&self) {
        self.syncs_blocked_changed
            .wait_while(&mut self.are_syncs_blocked.lock(), |are_syncs_blocked| {
                *are_syncs_blocked
            });
    }
}

struct FaultyDisk(FsDisk, Arc<DiskFaults>);
struct FaultyFile(std::fs::File, Arc<DiskFaults>);

impl Disk for FaultyDisk {
    type File = FaultyFile;
    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }
    fn create(&self, name: &str) -> io::Result<FaultyFile> {
        if self.1.is_full.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(FaultyFile(self.0.create(name)?, Arc::clone(&self.1)))
    }
    fn open(&self, name: &str) -> io::Result<FaultyFile> {
        Ok(FaultyFile(self.0.open(name)?, Arc::clone(&self.1)))
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }
    fn sync_dir(&self) -> io::Result<()> {
        self.0.sync_dir()
    }
}

impl DiskFile for FaultyFile {
    fn size(&self) -> io::Result<u64> {
        DiskFile::size(&self.0)
    }
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        DiskFile::read_at(&self.0, bytes, offset)
    }
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        DiskFile::write_at(&self.0, bytes, offset)
    }
    fn sync_data(&self) -> io::Result<()> {
        self.1.wait_until_unblocked();
        DiskFile::sync_data(&self.0)
    }
}

type TestStore = Store<FaultyDisk, MemoryIndex>;

struct Fixture {
    dir: tempfile::TempDir,
    faults: Arc<DiskFaults>,
}

impl Fixture {
    fn new() -> Self {
        Self {
            dir: tempfile::tempdir().unwrap(),
            faults: Arc::default(),
        }
    }

    fn open(&self, index: MemoryIndex, is_first_start: bool) -> TestStore {
        self.open_sized(
            index,
            is_first_start,
            SegmentSizes {
                first_segment_bytes: 64 * 1024,
                later_segment_bytes: 64 * 1024,
            },
        )
    }

    fn open_sized(
        &self,
        index: MemoryIndex,
        is_first_start: bool,
        sizes: SegmentSizes,
    ) -> TestStore {
        let disk = Arc::new(FaultyDisk(
            FsDisk::new(self.dir.path().to_owned()),
            Arc::clone(&self.faults),
        ));
        let owner = StoreOwner {
            cluster: ClusterId(1),
            node: NodeId(1),
            is_first_start,
        };
        let on_poison = Box::new(|error: &_| panic!("{error}"));
        open::open(disk, sizes, index, owner, on_poison).unwrap().0
    }
}

fn index_key(key: &str) -> IndexKey {
    IndexKey::new(BucketId(1), &Key::new(key.as_bytes().to_vec()).unwrap())
}

fn add_value(object: &mut Object, dot: Dot, body: &[u8]) {
    let content = Content::Value {
        content_type: String::new(),
        body: Blob(body.to_vec().into()),
    };
    object.context.add_run(dot);
    object.siblings.push(Sibling {
        dot,
        stamp: Stamp(0),
        expires_ms: None,
        content,
    });
}

fn dot_of(node: u64, counter: u64) -> Dot {
    let actor = Actor {
        node: NodeId(node),
        incarnation: Incarnation(1),
    };
    Dot { actor, counter }
}

/// Overwrites the value of `key` with `text`.
fn put(store: &TestStore, key: &str, text: &str) -> PendingCommit {
    let decide = |old: Option<&Object>, next_version: NextVersion| {
        let dot = Dot {
            actor: store.actor(),
            counter: next_version.counter,
        };
        let mut object = Object {
            siblings: vec![],
            ..old.cloned().unwrap_or_default()
        };
        add_value(&mut object, dot, text.as_bytes());
        Decision::Store(Arc::new(object), ())
    };
    store.update(&index_key(key), decide).unwrap().0.unwrap()
}

/// Asserts that a change was written, and waits until it is durable.
#[track_caller]
fn assert_written(change: Result<Option<PendingCommit>, StoreError>) {
    change.unwrap().unwrap().wait_durable_blocking().unwrap();
}

fn remove(store: &TestStore, key: &IndexKey) {
    let (pending, ()) = store.update(key, |_, _| Decision::Remove(())).unwrap();
    pending.unwrap().wait_durable_blocking().unwrap();
}

fn renew_actor(store: &TestStore) {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.unwrap().block_on(store.renew_actor()).unwrap();
}

fn wait_for_index(store: &TestStore) {
    let deadline = time::mono() + OPERATION_BUDGET;
    let durable_sequence = store.journal().durable_sequence();
    store
        .index_progress()
        .wait_for(durable_sequence, deadline)
        .unwrap();
}

fn text_of(object: &Object) -> String {
    object
        .live_siblings(0)
        .map(|sibling| String::from_utf8(sibling.live_value(0).unwrap().1.0.to_vec()).unwrap())
        .collect()
}

fn read(store: &TestStore, key: &str) -> Option<String> {
    store
        .read(&index_key(key))
        .unwrap()
        .map(|object| text_of(&object))
}

#[test]
fn a_read_sees_the_durable_version_and_an_update_sees_the_newest() {
    let fixture = Fixture::new();
    let store = fixture.open(MemoryIndex::default(), true);
    put(&store, "a", "old").wait_durable_blocking().unwrap();
    fixture.faults.set_syncs_blocked(true);
    let pending_write = put(&store, "a", "new");
    assert_eq!(
        read(&store, "a").as_deref(),
        Some("old"),
        "the new value could still vanish in a power cut"
    );
    let seen_by_update = store
        .update(&index_key("a"), |old, _| Decision::Keep(old.map(text_of)))
        .unwrap()
        .1;
    assert_eq!(
        seen_by_update.as_deref(),
        Some("new"),
        "the journal keeps the order"
    );
    let (durability_barrier, ()) = store
        .update(&index_key("a"), |_, _| Decision::AwaitDurable(()))
        .unwrap();
    let mut durability_barrier = durability_barrier.expect("the new value is not durable yet");
    assert!(durability_barrier.record_ack.try_recv().is_err());
    fixture.faults.set_syncs_blocked(false);
    pending_write.wait_durable_blocking().unwrap();
    durability_barrier.wait_durable_blocking().unwrap();
    assert_eq!(read(&store, "a").as_deref(), Some("new"));
    assert!(
        store
            .update(&index_key("a"), |_, _| Decision::AwaitDurable(()))
            .unwrap()
            .0
            .is_none(),
        "nothing to wait for"
    );
    store.close();
}

#[test]
fn the_index_gets_the_newest_change_of_each_key_in_a_batch() {
    let fixture = Fixture::new();
    let store = fixture.open(MemoryIndex::default(), true);
    for round in 0..50 {
        ["c", "a", "b"]
            .into_iter()
            .for_each(|key| drop(put(&store, key, &round.to_string())));
    }
    remove(&store, &index_key("b"));
    wait_for_index(&store);
    let text_in_index = |key| {
        Some(text_of(
            &Object::decode(&key, &store.read_index(&key).unwrap()?).unwrap(),
        ))
    };
    let indexed_texts = ["a", "b", "c"].map(index_key).map(text_in_index);
    assert_eq!(
        indexed_texts,
        [Some("49".to_owned()), None, Some("49".to_owned())]
    );
    assert_eq!(store.overlay_bytes(), 0);
    store.close();
}

#[test]
fn has_durable_fingerprint_is_true_only_for_the_newest_version_once_durable() {
    let fixture = Fixture::new();
    let store = fixture.open(MemoryIndex::default(), true);
    put(&store, "k", "old").wait_durable_blocking().unwrap();
    let old_fingerprint = store.read(&index_key("k")).unwrap().unwrap().fingerprint();
    assert!(store.has_durable_fingerprint(&index_key("k"), old_fingerprint));
    assert!(!store.has_durable_fingerprint(&index_key("other"), old_fingerprint));
    fixture.faults.set_syncs_blocked(true);
    let pending = put(&store, "k", "new");
    let new_fingerprint = store
        .read_newest(&index_key("k"))
        .unwrap()
        .unwrap()
        .fingerprint();
    assert!(
        !store.has_durable_fingerprint(&index_key("k"), old_fingerprint),
        "it is being replaced"
    );
    assert!(
        !store.has_durable_fingerprint(&index_key("k"), new_fingerprint),
        "it is not durable"
    );
    fixture.faults.set_syncs_blocked(false);
    pending.wait_durable_blocking().unwrap();
    assert!(store.has_durable_fingerprint(&index_key("k"), new_fingerprint));
    store.close();
}

#[test]
fn acknowledged_writes_are_replayed_into_an_empty_index() {
    let fixture = Fixture::new();
    let store = fixture.open(MemoryIndex::default(), true);
    let actor = store.actor();
    for i in 0..300 {
        put(&store, &format!("k{}", i % 100), &i.to_string())
            .wait_durable_blocking()
            .unwrap();
    }
    // Close only the journal. No checkpoint is written, so the restart replays every write.
    store.journal().close();
    drop(store);
    let store = fixture.open(MemoryIndex::default(), false);
    assert_ne!(store.actor(), actor, "every life mints its own dots");
    for i in 200..300 {
        assert_eq!(read(&store, &format!("k{}", i % 100)), Some(i.to_string()));
    }
    store.close();
}

#[test]
fn writes_are_replayed_after_a_restart_if_checkpoints_were_suspended() {
    // The in-memory index is empty after a restart, and checkpointed writes are not replayed. So
    // the value survives only if no checkpoint was written.
    let read_after_restart = |are_checkpoints_suspended| {
        let fixture = Fixture::new();
        let store = fixture.open(MemoryIndex::default(), true);
        put(&store, "a", "x").wait_durable_blocking().unwrap();
        store
            .index_progress()
            .set_checkpoints_suspended(are_checkpoints_suspended);
        store.index_progress().request_checkpoint();
        store.close();
        drop(store);
        let store = fixture.open(MemoryIndex::default(), false);
        let value = read(&store, "a");
        store.close();
        value
    };
    assert_eq!(
        (
            read_after_restart(true).as_deref(),
            read_after_restart(false)
        ),
        (Some("x"), None)
    );
}

#[test]
fn a_removed_key_stays_absent_after_a_restart() {
    let fixture = Fixture::new();
    let store = fixture.open(MemoryIndex::default(), true);
    for key in ["a", "b"] {
        put(&store, key, "old").wait_durable_blocking().unwrap();
    }
    let actor = store.actor();
    fixture.faults.set_syncs_blocked(true);
    let removal_result = store
        .update(&index_key("a"), |old, _| Decision::Remove(old.is_some()))
        .unwrap();
    assert_eq!(
        (read(&store, "a").as_deref(), removal_result.1),
        (Some("old"), true),
        "not durable yet"
    );
    let update_sees_key = store
        .update(&index_key("a"), |old, _| Decision::Keep(old.is_some()))
        .unwrap()
        .1;
    assert!(!update_sees_key, "the next one builds on nothing");
    fixture.faults.set_syncs_blocked(false);
    removal_result.0.unwrap().wait_durable_blocking().unwrap();
    assert_eq!(
        (read(&store, "a"), read(&store, "b").as_deref()),
        (None, Some("old"))
    );
    renew_actor(&store);
    assert_ne!(store.actor(), actor);
    put(&store, "b", "new").wait_durable_blocking().unwrap();
    store.journal().close();
    drop(store);
    let store = fixture.open(MemoryIndex::default(), false);
    assert_eq!(
        (read(&store, "a"), read(&store, "b").as_deref()),
        (None, Some("new"))
    );
    store.close();
}

/// An object with three siblings (concurrent values) written by node `writer_id`. Their sizes add
/// up to about `total_bytes`.
fn large_object(writer_id: u64, total_bytes: usize) -> Object {
    let mut object = Object::default();
    for counter in 1..=3 {
        add_value(
            &mut object,
            dot_of(writer_id, counter),
            &vec![7; total_bytes / 3],
        );
    }
    object
}

#[test]
fn a_merge_may_exceed_the_size_limit_of_a_write() {
    let fixture = Fixture::new();
    let largest_write_bytes = RECORD_BYTES_MAX - 1024;
    let open =
        |is_first_start| fixture.open_sized(MemoryIndex::default(), is_first_start, SEGMENT_SIZES);
    let store = open(true);
    let key = index_key("a");
    let replica_count = u64::from(REPLICAS_MAX);
    let overwrite = |object: Object| {
        let update_result = store.update(&key, |_, _| Decision::Store(Arc::new(object), ()));
        update_result.map(|(pending, ())| pending)
    };
    assert_written(overwrite(large_object(1, largest_write_bytes)));
    let remote_objects =
        (2..=replica_count).map(|writer_id| large_object(writer_id, largest_write_bytes));
    let merged_remote_object = remote_objects
        .reduce(|left, right| merge::merge(&left, &right, Kind::Siblings))
        .unwrap();
    assert_written(store.merge(&key, &merged_remote_object, Kind::Siblings, 0));
    let merged = store.read(&key).unwrap().unwrap();
    assert_eq!(merged.siblings.len(), 3 * usize::from(REPLICAS_MAX));
    let oversized_write = overwrite(merged.as_ref().clone());
    assert!(
        matches!(oversized_write, Err(StoreError::TooLarge { .. })),
        "{:?}",
        oversized_write.err()
    );
    assert_written(overwrite(large_object(1, largest_write_bytes)));
    assert_written(store.merge(&key, &merged, Kind::Siblings, 0));
    store.journal().close();
    drop(store);
    let store = open(false);
    assert_eq!(store.read(&key).unwrap().unwrap().siblings, merged.siblings);
    store.close();
}

#[test]
fn a_write_that_the_disk_refused_requires_a_new_actor() {
    let fixture = Fixture::new();
    let store = fixture.open(MemoryIndex::default(), true);
    put(&store, "a", "first").wait_durable_blocking().unwrap();
    fixture.faults.is_full.store(true, Ordering::Relaxed);
    // Writes succeed until the existing journal segments are full.
    let write_error = (0..20).find_map(|_| {
        put(&store, "b", &"x".repeat(20_000))
            .wait_durable_blocking()
            .err()
    });
    std::assert_matches!(write_error, Some(StoreError::NoSpace), "{write_error:?}");
    fixture.faults.is_full.store(false, Ordering::Relaxed);
    assert!(store.is_actor_blocked());
    // Local writes fail until the node has a new actor (writer id). Another replica may hold the
    // failed write, and the old actor's next write would wrongly supersede it.
    let next_write = store.update(&index_key("a"), |old, _| {
        Decision::Store(Arc::new(old.unwrap().clone()), ())
    });
    std::assert_matches!(next_write, Err(StoreError::NoSpace));
    // Merges from other replicas and reads still work.
    let remote_object = Object::default();
    assert!(
        store
            .merge(&index_key("c"), &remote_object, Kind::Siblings, 0)
            .is_ok()
    );
    assert_eq!(read(&store, "a").as_deref(), Some("first"));
    let blocked_actor = store.actor();
    renew_actor(&store);
    assert!(store.actor() != blocked_actor);
    assert!(!store.is_actor_blocked());
    put(&store, "a", "second").wait_durable_blocking().unwrap();
    store.close();
}

#[test]
fn a_damaged_object_is_neither_served_nor_replaced() {
    let fixture = Fixture::new();
    let index = MemoryIndex::default();
    let key = index_key("a");
    index
        .apply_one(key.as_bytes(), Some(b"not an object"))
        .unwrap();
    let store = fixture.open(index, true);
    std::assert_matches!(store.read(&key), Err(StoreError::Corrupt { .. }));
    let update_result = store.update(&key, |_, _| -> Decision<()> {
        panic!("nothing to decide on")
    });
    std::assert_matches!(update_result, Err(StoreError::Corrupt { .. }));
    let scan_result = store.scan(
        key.partition(),
        BucketId(1),
        Bound::Unbounded,
        &mut |_, _| ControlFlow::Continue(()),
    );
    std::assert_matches!(
        scan_result,
        Err(StoreError::Corrupt { .. }),
        "never silently a part"
    );
    let damage = store.damage().summary();
    assert!(damage.occurrence_count >= 2, "somebody is told");
    assert!(
        damage
            .latest_damage
            .is_some_and(|(partition, _)| partition == key.partition()),
        "somebody is told"
    );
    store.close();
}

fn remove_buckets(store: &TestStore, bucket_ids: &[u32]) {
    wait_for_index(store);
    for partition in PartitionId::all() {
        let mut cursor = None;
        while let Some(next_cursor) = store
            .remove_buckets_page(partition, cursor, &|id| bucket_ids.contains(&id.0))
            .unwrap()
        {
            cursor = Some(next_cursor);
        }
    }
}

#[test]
fn removing_a_bucket_deletes_its_data() {
    let fixture = Fixture::new();
    let store = fixture.open(MemoryIndex::default(), true);
    for i in 0..50 {
        put(&store, &i.to_string(), "x")
            .wait_durable_blocking()
            .unwrap();
    }
    remove_buckets(&store, &[1]);
    store.close();
    let mut remaining_key_count = 0;
    for partition in PartitionId::all() {
        let mut count_key = |_: &IndexKey, _: Object| {
            remaining_key_count += 1;
            ControlFlow::Continue(())
        };
        store
            .scan(partition, BucketId(1), Bound::Unbounded, &mut count_key)
            .unwrap();
    }
    assert_eq!(remaining_key_count, 0);
}

#[test]
fn removing_buckets_deletes_only_their_data() {
    let fixture = Fixture::new();
    let index = MemoryIndex::default();
    let keys = |bucket| {
        (0..50).map(move |i: u32| IndexKey::new(bucket, &Key::new(i.to_string().into()).unwrap()))
    };
    for bucket in [1, 2, 3, 70_000, 70_001].map(BucketId) {
        for key in keys(bucket) {
            index.apply_one(key.as_bytes(), Some(b"x")).unwrap();
        }
    }
    let store = fixture.open(index, true);
    remove_buckets(&store, &[1, 3]);
    store.close();
    // The value `x` is not a valid object, so reading a key that still exists fails.
    let remaining_key_count = |bucket| {
        keys(BucketId(bucket))
            .filter(|key| store.read(key).is_err())
            .count()
    };
    assert_eq!(
        [1, 2, 3, 70_000, 70_001].map(remaining_key_count),
        [0, 50, 0, 50, 50]
    );
}

/// An acknowledged write may be in the index, the cache or the overlay (the writes that the index
/// has not applied yet). Concurrent reads must see it in each case.
#[test]
fn a_read_never_returns_a_version_older_than_an_acknowledged_write() {
    let fixture = Fixture::new();
    let store = fixture.open(MemoryIndex::default(), true);
    let last_acknowledged = AtomicUsize::new(0);
    put(&store, "k", "0").wait_durable_blocking().unwrap();
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while last_acknowledged.load(Ordering::Acquire) < 1000 {
                    let acknowledged_before_read = last_acknowledged.load(Ordering::Acquire);
                    for read_result in [
                        store.read(&index_key("k")),
                        store.read_newest(&index_key("k")),
                    ] {
                        let version: usize =
                            text_of(&read_result.unwrap().unwrap()).parse().unwrap();
                        assert!(
                            version >= acknowledged_before_read,
                            "{version} after {acknowledged_before_read}"
                        );
                    }
                }
            });
        }
        for version in 1..=1000 {
            put(&store, "k", &version.to_string())
                .wait_durable_blocking()
                .unwrap();
            last_acknowledged.store(version, Ordering::Release);
            if version % 100 == 0 {
                store.index_progress().request_checkpoint();
            }
        }
    });
    store.close();
}

#[test]
fn reading_a_context_or_an_encoded_object_returns_only_the_durable_version() {
    let fixture = Fixture::new();
    let store = fixture.open(MemoryIndex::default(), true);
    let key = index_key("a");
    put(&store, "a", "old").wait_durable_blocking().unwrap();
    let old = store.read(&key).unwrap().unwrap();
    fixture.faults.set_syncs_blocked(true);
    let mut pending = put(&store, "a", "new");
    assert_eq!(
        text_of(&pending.take_encoded().unwrap().decode(&key).unwrap()),
        "new"
    );
    assert_eq!(store.read_context(&key).unwrap().unwrap(), old.context);
    assert_eq!(
        store.read_encoded(&key).unwrap(),
        Some(EncodedObject::encode(&key, &old))
    );
    fixture.faults.set_syncs_blocked(false);
    pending.wait_durable_blocking().unwrap();
    assert_ne!(store.read_context(&key).unwrap().unwrap(), old.context);
}

#[test]
fn merging_an_encoded_object_keeps_local_siblings() {
    let fixtures = [Fixture::new(), Fixture::new()];
    let [local, remote] = fixtures
        .each_ref()
        .map(|fixture| fixture.open(MemoryIndex::default(), true));
    put(&local, "both", "1").wait_durable_blocking().unwrap();
    for (name, sibling_count) in [("both", 2), ("theirs", 1)] {
        let key = index_key(name);
        let encoded_object = put(&remote, name, "2").take_encoded().unwrap();
        let merge_result = local
            .merge_encoded(
                &key,
                &encoded_object.decode(&key).unwrap(),
                Some(&encoded_object),
                Kind::Siblings,
                0,
            )
            .unwrap();
        merge_result
            .pending
            .unwrap()
            .wait_durable_blocking()
            .unwrap();
        let stored = local.read(&key).unwrap().unwrap();
        assert_eq!(
            (stored.siblings.len(), stored.highest_version()),
            (sibling_count, merge_result.highest_version)
        );
    }
}

/// An object with one value, written by another node.
fn remote_object_with(text: &str) -> Object {
    let mut object = Object::default();
    add_value(&mut object, dot_of(2, 1), text.as_bytes());
    object
}

#[test]
fn a_replacement_drops_a_sibling_that_a_merge_would_keep() {
    let fixture = Fixture::new();
    let store = fixture.open(MemoryIndex::default(), true);
    put(&store, "k", "purged ").wait_durable_blocking().unwrap();

    assert_written(store.merge(
        &index_key("k"),
        &remote_object_with("new"),
        Kind::Siblings,
        0,
    ));
    assert_eq!(read(&store, "k").as_deref(), Some("purged new"));

    let replace_result = store.replace(
        &index_key("k"),
        Some(remote_object_with("new")),
        Kind::Siblings,
        0,
    );
    assert_written(replace_result);
    assert_eq!(read(&store, "k").as_deref(), Some("new"));
    store.close();
}

#[test]
fn a_large_replacement_is_refused_when_disk_space_is_short() {
    let fixture = Fixture::new();
    let store = fixture.open_sized(MemoryIndex::default(), true, SEGMENT_SIZES);
    put(&store, "k", "old").wait_durable_blocking().unwrap();
    store.set_short_of_space(true);

    let replace = |text: &str| {
        store.replace(
            &index_key("k"),
            Some(remote_object_with(text)),
            Kind::Lww,
            0,
        )
    };
    std::assert_matches!(replace(&"v".repeat(CHUNK_BYTES)), Err(StoreError::NoSpace));
    assert_eq!(read(&store, "k").as_deref(), Some("old"));

    assert_written(replace("small"));
    assert_eq!(read(&store, "k").as_deref(), Some("small"));
    store.close();
}

#[test]
fn a_cache_enlarged_for_a_purge_shrinks_when_other_partitions_are_purged() {
    let fixture = Fixture::new();
    let store = fixture.open_sized(MemoryIndex::default(), true, SEGMENT_SIZES);
    let partition = PartitionId(0);
    let keys: Vec<_> = (0..500_u32)
        .map(|n| IndexKey::in_partition(partition, BucketId(1), &n.to_be_bytes()))
        .collect();
    for key in &keys {
        let encoded_object = remote_object_with("expired").encode(key);
        store
            .shared
            .index
            .apply_one(key.as_bytes(), Some(&encoded_object))
            .unwrap();
    }
    let read_all_and_count_cached = || {
        keys.iter()
            .for_each(|key| assert!(store.read(key).unwrap().is_some()));
        keys.iter()
            .filter(|key| store.shared.lock(partition).cache.get(key).is_some())
            .count()
    };

    store.enlarge_cache_for_purge(partition, keys.len());
    assert_eq!(read_all_and_count_cached(), keys.len());

    PartitionId::all()
        .for_each(|other_partition| store.enlarge_cache_for_purge(other_partition, keys.len()));
    assert!(read_all_and_count_cached() < keys.len());
    store.close();
}
