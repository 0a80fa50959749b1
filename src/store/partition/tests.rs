//! The partitions' rules, with the index's twin in memory and a disk whose syncs wait for a word.

use std::io;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::{Condvar, Mutex};
use ringfort_proto::kv::wire::Sealed;

use crate::disk::{Disk, DiskFile, FsDisk};
use crate::index::Index;
use crate::index::memory::MemoryIndex;
use crate::journal::Sizes;
use crate::partition::open::{Owner, SIZES};
use crate::partition::{Decision, Next, Pending, Store, StoreError, open};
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

/// Open at first; closed, every sync waits; full, no new file finds room.
#[derive(Default)]
struct Gate {
    closed: Mutex<bool>,
    full: AtomicBool,
    changed: Condvar,
}

impl Gate {
    fn set(&self, closed: bool) {
        *self.closed.lock() = closed;
        self.changed.notify_all();
    }

    fn pass(&self) {
        self.changed
            .wait_while(&mut self.closed.lock(), |closed| *closed);
    }
}

struct GatedDisk(FsDisk, Arc<Gate>);
struct GatedFile(std::fs::File, Arc<Gate>);

impl Disk for GatedDisk {
    type File = GatedFile;
    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }
    fn create(&self, name: &str) -> io::Result<GatedFile> {
        if self.1.full.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(GatedFile(self.0.create(name)?, Arc::clone(&self.1)))
    }
    fn open(&self, name: &str) -> io::Result<GatedFile> {
        Ok(GatedFile(self.0.open(name)?, Arc::clone(&self.1)))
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

impl DiskFile for GatedFile {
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
        self.1.pass();
        DiskFile::sync_data(&self.0)
    }
}

type GatedStore = Store<GatedDisk, MemoryIndex>;

struct Rig {
    dir: tempfile::TempDir,
    gate: Arc<Gate>,
}

impl Rig {
    fn new() -> Self {
        Self {
            dir: tempfile::tempdir().unwrap(),
            gate: Arc::default(),
        }
    }

    fn open(&self, index: MemoryIndex, is_first_start: bool) -> GatedStore {
        self.open_sized(
            index,
            is_first_start,
            Sizes {
                first_segment: 64 * 1024,
                segment: 64 * 1024,
            },
        )
    }

    fn open_sized(&self, index: MemoryIndex, is_first_start: bool, sizes: Sizes) -> GatedStore {
        let disk = Arc::new(GatedDisk(
            FsDisk::new(self.dir.path().to_owned()),
            Arc::clone(&self.gate),
        ));
        let owner = Owner {
            cluster: ClusterId(1),
            node: NodeId(1),
            is_first_start,
        };
        let on_poison = Box::new(|error: &_| panic!("{error}"));
        open::open(disk, sizes, index, owner, on_poison).unwrap().0
    }
}

fn place(key: &str) -> IndexKey {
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

/// Replaces what is there by a text.
fn put(store: &GatedStore, key: &str, text: &str) -> Pending {
    let decide = |old: Option<&Object>, next: Next| {
        let dot = Dot {
            actor: store.actor(),
            counter: next.counter,
        };
        let mut object = Object {
            siblings: vec![],
            ..old.cloned().unwrap_or_default()
        };
        add_value(&mut object, dot, text.as_bytes());
        Decision::Store(Arc::new(object), ())
    };
    store.update(&place(key), decide).unwrap().0.unwrap()
}

/// Requires that a change was written, and waits until it is durable.
#[track_caller]
fn assert_written(change: Result<Option<Pending>, StoreError>) {
    change.unwrap().unwrap().durable_blocking().unwrap();
}

fn remove(store: &GatedStore, key: &IndexKey) {
    let (pending, ()) = store.update(key, |_, _| Decision::Remove(())).unwrap();
    pending.unwrap().durable_blocking().unwrap();
}

fn renew(store: &GatedStore) {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.unwrap().block_on(store.renew()).unwrap();
}

fn wait_for_index(store: &GatedStore) {
    let deadline = time::mono() + OPERATION_BUDGET;
    let durable = store.journal().durable();
    store.progress().wait_for(durable, deadline).unwrap();
}

fn text_of(object: &Object) -> String {
    object
        .live(0)
        .map(|one| String::from_utf8(one.live(0).unwrap().1.0.to_vec()).unwrap())
        .collect()
}

fn read(store: &GatedStore, key: &str) -> Option<String> {
    store
        .read(&place(key))
        .unwrap()
        .map(|object| text_of(&object))
}

#[test]
fn a_read_sees_only_what_is_durable_and_a_write_builds_on_what_is_newest() {
    let rig = Rig::new();
    let store = rig.open(MemoryIndex::default(), true);
    put(&store, "a", "old").durable_blocking().unwrap();
    rig.gate.set(true);
    let first = put(&store, "a", "new");
    assert_eq!(
        read(&store, "a").as_deref(),
        Some("old"),
        "the new value could still vanish in a power cut"
    );
    let seen = store
        .update(&place("a"), |old, _| Decision::Leave(old.map(text_of)))
        .unwrap()
        .1;
    assert_eq!(seen.as_deref(), Some("new"), "the journal keeps the order");
    let (confirmed, ()) = store
        .update(&place("a"), |_, _| Decision::Confirm(()))
        .unwrap();
    let mut confirmed = confirmed.expect("the new value is not durable yet");
    assert!(confirmed.record_ack.try_recv().is_err());
    rig.gate.set(false);
    first.durable_blocking().unwrap();
    confirmed.durable_blocking().unwrap();
    assert_eq!(read(&store, "a").as_deref(), Some("new"));
    assert!(
        store
            .update(&place("a"), |_, _| Decision::Confirm(()))
            .unwrap()
            .0
            .is_none(),
        "nothing to wait for"
    );
    store.close();
}

#[test]
fn the_index_gets_the_newest_change_of_each_key_in_a_batch() {
    let rig = Rig::new();
    let store = rig.open(MemoryIndex::default(), true);
    for round in 0..50 {
        ["c", "a", "b"]
            .into_iter()
            .for_each(|key| drop(put(&store, key, &round.to_string())));
    }
    remove(&store, &place("b"));
    wait_for_index(&store);
    let text_in_index = |key| {
        Some(text_of(
            &Object::decode(&key, &store.read_index(&key).unwrap()?).unwrap(),
        ))
    };
    let indexed = ["a", "b", "c"].map(place).map(text_in_index);
    assert_eq!(
        indexed,
        [Some("49".to_owned()), None, Some("49".to_owned())]
    );
    assert_eq!(store.overlay_bytes(), 0);
    store.close();
}

#[test]
fn a_place_holds_what_is_durable_there_and_the_newest() {
    let rig = Rig::new();
    let store = rig.open(MemoryIndex::default(), true);
    put(&store, "k", "old").durable_blocking().unwrap();
    let old = store.read(&place("k")).unwrap().unwrap().fingerprint();
    assert!(store.holds(&place("k"), old));
    assert!(!store.holds(&place("other"), old));
    rig.gate.set(true);
    let pending = put(&store, "k", "new");
    let new = store.newest(&place("k")).unwrap().unwrap().fingerprint();
    assert!(!store.holds(&place("k"), old), "it is being replaced");
    assert!(!store.holds(&place("k"), new), "it is not durable");
    rig.gate.set(false);
    pending.durable_blocking().unwrap();
    assert!(store.holds(&place("k"), new));
    store.close();
}

#[test]
fn what_was_acked_is_replayed_into_an_index_that_has_nothing() {
    let rig = Rig::new();
    let store = rig.open(MemoryIndex::default(), true);
    let actor = store.actor();
    for i in 0..300 {
        put(&store, &format!("k{}", i % 100), &i.to_string())
            .durable_blocking()
            .unwrap();
    }
    // The journal alone: nothing is proven, and the memory index loses everything.
    store.journal().close();
    drop(store);
    let store = rig.open(MemoryIndex::default(), false);
    assert_ne!(store.actor(), actor, "every life mints its own dots");
    for i in 200..300 {
        assert_eq!(read(&store, &format!("k{}", i % 100)), Some(i.to_string()));
    }
    store.close();
}

#[test]
fn proofs_that_are_held_back_cost_nothing_but_a_replay() {
    // The memory index loses everything: what was proven is gone then.
    let after_a_start = |held| {
        let rig = Rig::new();
        let store = rig.open(MemoryIndex::default(), true);
        put(&store, "a", "x").durable_blocking().unwrap();
        store.progress().suspend_checkpoints(held);
        store.progress().settle();
        store.close();
        drop(store);
        let store = rig.open(MemoryIndex::default(), false);
        let read = read(&store, "a");
        store.close();
        read
    };
    assert_eq!(
        (after_a_start(true).as_deref(), after_a_start(false)),
        (Some("x"), None)
    );
}

#[test]
fn a_place_that_was_given_up_is_empty_before_and_after_a_start() {
    let rig = Rig::new();
    let store = rig.open(MemoryIndex::default(), true);
    for key in ["a", "b"] {
        put(&store, key, "old").durable_blocking().unwrap();
    }
    let actor = store.actor();
    rig.gate.set(true);
    let gone = store
        .update(&place("a"), |old, _| Decision::Remove(old.is_some()))
        .unwrap();
    assert_eq!(
        (read(&store, "a").as_deref(), gone.1),
        (Some("old"), true),
        "not durable yet"
    );
    let seen = store
        .update(&place("a"), |old, _| Decision::Leave(old.is_some()))
        .unwrap()
        .1;
    assert!(!seen, "the next one builds on nothing");
    rig.gate.set(false);
    gone.0.unwrap().durable_blocking().unwrap();
    assert_eq!(
        (read(&store, "a"), read(&store, "b").as_deref()),
        (None, Some("old"))
    );
    renew(&store);
    assert_ne!(store.actor(), actor);
    put(&store, "b", "new").durable_blocking().unwrap();
    store.journal().close();
    drop(store);
    let store = rig.open(MemoryIndex::default(), false);
    assert_eq!(
        (read(&store, "a"), read(&store, "b").as_deref()),
        (None, Some("new"))
    );
    store.close();
}

/// An object of an owner's own, with values that together have so many bytes.
fn large(owner: u64, bytes: usize) -> Object {
    let mut object = Object::default();
    for counter in 1..=3 {
        add_value(&mut object, dot_of(owner, counter), &vec![7; bytes / 3]);
    }
    object
}

#[test]
fn what_each_owner_took_for_itself_is_merged_where_a_write_would_be_too_large() {
    let rig = Rig::new();
    let largest = RECORD_BYTES_MAX - 1024;
    let open = |is_first_start| rig.open_sized(MemoryIndex::default(), is_first_start, SIZES);
    let store = open(true);
    let key = place("a");
    let owners = u64::from(REPLICAS_MAX);
    let put = |object: Object| {
        let updated = store.update(&key, |_, _| Decision::Store(Arc::new(object), ()));
        updated.map(|(pending, ())| pending)
    };
    assert_written(put(large(1, largest)));
    let theirs = (2..=owners).map(|owner| large(owner, largest));
    let theirs = theirs
        .reduce(|one, other| merge::merge(&one, &other, Kind::Siblings))
        .unwrap();
    assert_written(store.merge(&key, &theirs, Kind::Siblings, 0));
    let merged = store.read(&key).unwrap().unwrap();
    assert_eq!(merged.siblings.len(), 3 * usize::from(REPLICAS_MAX));
    let refused = put(merged.as_ref().clone());
    assert!(
        matches!(refused, Err(StoreError::TooLarge { .. })),
        "{:?}",
        refused.err()
    );
    assert_written(put(large(1, largest)));
    assert_written(store.merge(&key, &merged, Kind::Siblings, 0));
    store.journal().close();
    drop(store);
    let store = open(false);
    assert_eq!(store.read(&key).unwrap().unwrap().siblings, merged.siblings);
    store.close();
}

#[test]
fn after_a_write_that_the_disk_refused_another_actor_mints() {
    let rig = Rig::new();
    let store = rig.open(MemoryIndex::default(), true);
    put(&store, "a", "first").durable_blocking().unwrap();
    rig.gate.full.store(true, Ordering::Relaxed);
    // What the segments that are there have room for is taken.
    let refused = (0..20).find_map(|_| {
        put(&store, "b", &"x".repeat(20_000))
            .durable_blocking()
            .err()
    });
    std::assert_matches!(refused, Some(StoreError::NoSpace), "{refused:?}");
    rig.gate.full.store(false, Ordering::Relaxed);
    assert!(store.is_actor_blocked());
    // Its next dot would claim the one that is not here, though another owner may have it.
    let next = store.update(&place("a"), |old, _| {
        Decision::Store(Arc::new(old.unwrap().clone()), ())
    });
    std::assert_matches!(next, Err(StoreError::NoSpace));
    // What others minted is taken, what is there is read, and what is to go goes.
    let other = Object::default();
    assert!(store.merge(&place("c"), &other, Kind::Siblings, 0).is_ok());
    assert_eq!(read(&store, "a").as_deref(), Some("first"));
    let blocked_actor = store.actor();
    renew(&store);
    assert!(store.actor() != blocked_actor);
    assert!(!store.is_actor_blocked());
    put(&store, "a", "second").durable_blocking().unwrap();
    store.close();
}

#[test]
fn a_damaged_object_is_neither_served_nor_replaced() {
    let rig = Rig::new();
    let index = MemoryIndex::default();
    let key = place("a");
    index
        .apply_one(key.as_bytes(), Some(b"not an object"))
        .unwrap();
    let store = rig.open(index, true);
    std::assert_matches!(store.read(&key), Err(StoreError::Corrupt { .. }));
    let replaced = store.update(&key, |_, _| -> Decision<()> {
        panic!("nothing to decide on")
    });
    std::assert_matches!(replaced, Err(StoreError::Corrupt { .. }));
    let scanned = store.scan(
        key.partition(),
        BucketId(1),
        Bound::Unbounded,
        &mut |_, _| ControlFlow::Continue(()),
    );
    std::assert_matches!(
        scanned,
        Err(StoreError::Corrupt { .. }),
        "never silently a part"
    );
    let met = store.damage().summary();
    assert!(met.times >= 2, "somebody is told");
    assert!(
        met.last
            .is_some_and(|(partition, _)| partition == key.partition()),
        "somebody is told"
    );
    store.close();
}

fn remove_buckets(store: &GatedStore, ids: &[u32]) {
    wait_for_index(store);
    for partition in PartitionId::all() {
        let mut cursor = None;
        while let Some(next) = store
            .remove_buckets_page(partition, cursor, &|id| ids.contains(&id.0))
            .unwrap()
        {
            cursor = Some(next);
        }
    }
}

#[test]
fn the_data_of_a_removed_bucket_goes() {
    let rig = Rig::new();
    let store = rig.open(MemoryIndex::default(), true);
    for i in 0..50 {
        put(&store, &i.to_string(), "x").durable_blocking().unwrap();
    }
    remove_buckets(&store, &[1]);
    store.close();
    let mut left = 0;
    for partition in PartitionId::all() {
        let mut count = |_: &IndexKey, _: Object| {
            left += 1;
            ControlFlow::Continue(())
        };
        store
            .scan(partition, BucketId(1), Bound::Unbounded, &mut count)
            .unwrap();
    }
    assert_eq!(left, 0);
}

#[test]
fn the_data_of_buckets_that_are_not_there_goes_and_that_of_others_stays() {
    let rig = Rig::new();
    let index = MemoryIndex::default();
    let keys = |bucket| {
        (0..50).map(move |i: u32| IndexKey::new(bucket, &Key::new(i.to_string().into()).unwrap()))
    };
    for bucket in [1, 2, 3, 70_000, 70_001].map(BucketId) {
        for key in keys(bucket) {
            index.apply_one(key.as_bytes(), Some(b"x")).unwrap();
        }
    }
    let store = rig.open(index, true);
    remove_buckets(&store, &[1, 3]);
    store.close();
    let left = |bucket| {
        keys(BucketId(bucket))
            .filter(|key| store.read(key).is_err())
            .count()
    };
    assert_eq!([1, 2, 3, 70_000, 70_001].map(left), [0, 50, 0, 50, 50]);
}

/// Readers beside a writer: whatever is in the overlay, among the recent ones or in the index, what
/// was confirmed is not unread.
#[test]
fn a_read_never_returns_less_than_what_was_confirmed_before() {
    let rig = Rig::new();
    let store = rig.open(MemoryIndex::default(), true);
    let confirmed = AtomicUsize::new(0);
    put(&store, "k", "0").durable_blocking().unwrap();
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while confirmed.load(Ordering::Acquire) < 1000 {
                    let least = confirmed.load(Ordering::Acquire);
                    for found in [store.read(&place("k")), store.newest(&place("k"))] {
                        let found: usize = text_of(&found.unwrap().unwrap()).parse().unwrap();
                        assert!(found >= least, "{found} after {least}");
                    }
                }
            });
        }
        for number in 1..=1000 {
            put(&store, "k", &number.to_string())
                .durable_blocking()
                .unwrap();
            confirmed.store(number, Ordering::Release);
            if number % 100 == 0 {
                store.progress().settle();
            }
        }
    });
    store.close();
}

#[test]
fn a_context_and_a_sealed_object_show_only_what_is_durable() {
    let rig = Rig::new();
    let store = rig.open(MemoryIndex::default(), true);
    let key = place("a");
    put(&store, "a", "old").durable_blocking().unwrap();
    let old = store.read(&key).unwrap().unwrap();
    rig.gate.set(true);
    let mut pending = put(&store, "a", "new");
    assert_eq!(
        text_of(&pending.take_sealed().unwrap().open(&key).unwrap()),
        "new"
    );
    assert_eq!(store.read_context(&key).unwrap().unwrap(), old.context);
    assert_eq!(
        store.read_sealed(&key).unwrap(),
        Some(Sealed::of(&key, &old))
    );
    rig.gate.set(false);
    pending.durable_blocking().unwrap();
    assert_ne!(store.read_context(&key).unwrap().unwrap(), old.context);
}

#[test]
fn sealed_bytes_do_not_replace_what_only_this_node_holds() {
    let rigs = [Rig::new(), Rig::new()];
    let [here, there] = rigs
        .each_ref()
        .map(|rig| rig.open(MemoryIndex::default(), true));
    put(&here, "both", "1").durable_blocking().unwrap();
    for (name, values) in [("both", 2), ("theirs", 1)] {
        let key = place(name);
        let sealed = put(&there, name, "2").take_sealed().unwrap();
        let merging = here
            .merge_sealed(
                &key,
                &sealed.open(&key).unwrap(),
                Some(&sealed),
                Kind::Siblings,
                0,
            )
            .unwrap();
        merging.pending.unwrap().durable_blocking().unwrap();
        let stored = here.read(&key).unwrap().unwrap();
        assert_eq!((stored.siblings.len(), stored.top()), (values, merging.top));
    }
}

/// An object whose only value another node wrote.
fn foreign_object(text: &str) -> Object {
    let mut object = Object::default();
    add_value(&mut object, dot_of(2, 1), text.as_bytes());
    object
}

#[test]
fn a_replacement_drops_a_sibling_that_a_merge_would_keep() {
    let rig = Rig::new();
    let store = rig.open(MemoryIndex::default(), true);
    put(&store, "k", "purged ").durable_blocking().unwrap();

    assert_written(store.merge(&place("k"), &foreign_object("new"), Kind::Siblings, 0));
    assert_eq!(read(&store, "k").as_deref(), Some("purged new"));

    let replaced = store.replace(&place("k"), Some(foreign_object("new")), Kind::Siblings, 0);
    assert_written(replaced);
    assert_eq!(read(&store, "k").as_deref(), Some("new"));
    store.close();
}

#[test]
fn a_large_replacement_stays_out_of_the_disk_reserve() {
    let rig = Rig::new();
    let store = rig.open_sized(MemoryIndex::default(), true, SIZES);
    put(&store, "k", "old").durable_blocking().unwrap();
    store.set_short_of_space(true);

    let replace = |text: &str| store.replace(&place("k"), Some(foreign_object(text)), Kind::Lww, 0);
    std::assert_matches!(replace(&"v".repeat(CHUNK_BYTES)), Err(StoreError::NoSpace));
    assert_eq!(read(&store, "k").as_deref(), Some("old"));

    assert_written(replace("small"));
    assert_eq!(read(&store, "k").as_deref(), Some("small"));
    store.close();
}

#[test]
fn a_page_of_a_purge_stays_cached_until_other_partitions_are_purged() {
    let rig = Rig::new();
    let store = rig.open_sized(MemoryIndex::default(), true, SIZES);
    let partition = PartitionId(0);
    let keys: Vec<_> = (0..500_u32)
        .map(|n| IndexKey::in_partition(partition, BucketId(1), &n.to_be_bytes()))
        .collect();
    for key in &keys {
        let sealed = foreign_object("expired").encode(key);
        store
            .shared
            .index
            .apply_one(key.as_bytes(), Some(&sealed))
            .unwrap();
    }
    let cached_after_reads = || {
        keys.iter()
            .for_each(|key| assert!(store.read(key).unwrap().is_some()));
        keys.iter()
            .filter(|key| store.shared.lock(partition).recent.get(key).is_some())
            .count()
    };

    store.enlarge_cache_for_purge(partition, keys.len());
    assert_eq!(cached_after_reads(), keys.len());

    PartitionId::all().for_each(|other| store.enlarge_cache_for_purge(other, keys.len()));
    assert!(cached_after_reads() < keys.len());
    store.close();
}
