//! Damages the files of a real store, and compares what it serves afterwards with the versions that
//! were written.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::LostKeys;
use super::journal::{JournalRepair, finish_replacement};
use crate::disk::FsDisk;
use crate::index::Index;
use crate::index::chunks::check::DiskCheckId;
use crate::journal::{JournalError, recovery};
use crate::partition::open::{self, DiskStore, OpenError, SEGMENT_SIZES, StoreOwner};
use crate::partition::summaries::scrub::ScrubOutcome;
use crate::partition::{Decision, StoreError};
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, ClusterId, NodeId, PartitionId};
use ringfort_base::time;
use ringfort_proto::kv::index::{self, Definition, IndexResponse, SearchRequest, Selection, Type};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::{Content, Object, Sibling, Stamp};
use ringfort_proto::kv::rows::{Partitions, ScanOrder};
use ringfort_proto::kv::strong::cell::{self, Ballot};

const OWNER: StoreOwner = StoreOwner {
    cluster: ClusterId(1),
    node: NodeId(1),
    is_first_start: false,
};
const BUCKET: BucketId = BucketId(1);
const TIMEOUT: Duration = Duration::from_secs(60);
const TABLES_DIR: &str = "index/db/keyspaces/1/tables";

fn key(key_number: u32) -> IndexKey {
    IndexKey::new(
        BUCKET,
        &Key::new(format!("key-{key_number}").into()).unwrap(),
    )
}

fn object(key_number: u32, version: u64) -> Object {
    let filler = format!(
        "{:x}",
        xxh3_64_with_seed(&key_number.to_le_bytes(), version)
    )
    .repeat(12);
    let body = Blob(
        format!(r#"{{"town":"Ulm","mark":"{key_number}/{version}|","filler":"{filler}"}}"#)
            .into_bytes()
            .into(),
    );
    let content = Content::Value {
        content_type: String::new(),
        body,
    };
    cell::value_to_object(Sibling {
        dot: Ballot::ZERO.dot,
        stamp: Stamp(version << 24),
        expires_ms: None,
        content,
    })
}

/// A data directory, and the last version of each key that was written to it.
struct DataDir {
    dir: tempfile::TempDir,
    versions: BTreeMap<u32, u64>,
}

impl DataDir {
    fn new() -> Self {
        let data_dir = Self {
            dir: tempfile::tempdir().unwrap(),
            versions: BTreeMap::new(),
        };
        ["journal", "index"]
            .iter()
            .for_each(|name| fs::create_dir(data_dir.path(name)).unwrap());

        let store = data_dir
            .open_as(StoreOwner {
                is_first_start: true,
                ..OWNER
            })
            .unwrap();
        scrub(&store);
        store.close_and_wait();
        data_dir
    }

    /// A store with 600 keys in two LSM tables. The newer table overwrites 100 keys and adds 5. The
    /// journal (write-ahead log) no longer has any of these writes.
    fn with_two_tables() -> Self {
        let mut data_dir = Self::new();
        data_dir.with_store(|data_dir, store| data_dir.write(store, 0..595, 1));
        data_dir.with_store(|data_dir, store| data_dir.write(store, (0..100).chain(595..600), 2));
        data_dir.drop_checkpointed_groups();
        data_dir
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn open_as(&self, owner: StoreOwner) -> Result<DiskStore, OpenError> {
        let on_poison = Box::new(|error: &_| panic!("{error}"));
        Ok(open::open_dir(&self.path("journal"), &self.path("index"), owner, on_poison)?.0)
    }

    fn open(&self) -> DiskStore {
        self.open_as(OWNER).unwrap()
    }

    fn with_store<T>(&mut self, action: impl FnOnce(&mut Self, &DiskStore) -> T) -> T {
        let store = self.open();
        let result = action(self, &store);
        store.close_and_wait();
        result
    }

    /// Opens the store and runs `action`. Then stops without a checkpoint, as in a crash.
    fn with_store_then_crash(&mut self, action: impl FnOnce(&mut Self, &DiskStore)) {
        self.with_store(|data_dir, store| {
            store.index_progress().set_checkpoints_suspended(true);
            action(data_dir, store);
        });
    }

    /// Writes the keys in one journal group (batch of records).
    fn write(
        &mut self,
        store: &DiskStore,
        key_numbers: impl IntoIterator<Item = u32>,
        version: u64,
    ) {
        let submit = |key_number| {
            self.versions.insert(key_number, version);
            let decide =
                |_: Option<&Object>, _| Decision::Store(Arc::new(object(key_number, version)), ());
            store.update(&key(key_number), decide).unwrap().0.unwrap()
        };
        let pending: Vec<_> = store
            .journal()
            .batch_submissions(|| key_numbers.into_iter().map(submit).collect());
        pending
            .into_iter()
            .for_each(|pending| pending.wait_durable_blocking().unwrap());
    }

    /// Drops the journal groups before the checkpoint, as a node does after many further writes.
    fn drop_checkpointed_groups(&self) {
        let disk = Arc::new(FsDisk::new(self.path("journal")));
        let superblock = recovery::read_superblock(&*disk).unwrap().unwrap();
        fs::remove_dir_all(self.path("journal")).unwrap();
        fs::create_dir(self.path("journal")).unwrap();

        let journal_identity = recovery::JournalIdentity {
            cluster: superblock.cluster,
            node: superblock.node,
            generation: 1,
            journal_id: superblock.tag,
        };
        recovery::create_with_first_group(
            disk,
            SEGMENT_SIZES,
            journal_identity,
            superblock.checkpoint.group_number,
        )
        .unwrap()
        .close()
        .unwrap();
    }

    /// The paths of the index's tables, oldest first.
    fn tables(&self) -> Vec<PathBuf> {
        let mut tables: Vec<_> = fs::read_dir(self.path(TABLES_DIR))
            .unwrap()
            .map(|file| file.unwrap().path())
            .collect();
        tables.sort_by_key(|path| table_id(path));
        tables
    }

    fn copy(&self) -> Self {
        let copy = Self {
            dir: tempfile::tempdir().unwrap(),
            versions: self.versions.clone(),
        };
        copy_files(&self.path("."), &copy.path("."));
        copy
    }

    /// The numbers of the keys whose read fails with `Corrupt`. Asserts that all other keys have
    /// their last version.
    fn corrupt_keys(&self, store: &DiskStore) -> BTreeSet<u32> {
        let is_corrupt = |(key_number, version): &(&u32, &u64)| match store.read(&key(**key_number))
        {
            Err(StoreError::Corrupt { .. }) => true,
            read_result => {
                assert_eq!(
                    read_result.unwrap().as_deref(),
                    Some(&object(**key_number, **version)),
                    "key {key_number}"
                );
                false
            }
        };
        self.versions
            .iter()
            .filter(is_corrupt)
            .map(|(key_number, _)| *key_number)
            .collect()
    }

    /// The numbers of the absent keys, and the numbers of the keys that have an older version.
    fn absent_and_outdated_keys(&self, store: &DiskStore) -> (BTreeSet<u32>, BTreeSet<u32>) {
        let read = |key_number: &u32| store.read(&key(*key_number)).unwrap();
        let absent = self
            .versions
            .keys()
            .filter(|key_number| read(key_number).is_none());
        let is_outdated = |(key_number, version): &(&u32, &u64)| {
            read(key_number).is_some_and(|stored| *stored != object(**key_number, **version))
        };
        (
            absent.copied().collect(),
            self.versions
                .iter()
                .filter(is_outdated)
                .map(|(key_number, _)| *key_number)
                .collect(),
        )
    }

    fn repair_journal(&self) -> JournalRepair {
        assert!(matches!(
            self.open_as(OWNER),
            Err(OpenError::Journal(JournalError::Corrupt { .. }))
        ));
        let plan = || JournalRepair::plan(&self.path("journal"), &self.path("index")).unwrap();

        let (repair, repair_copy) = (plan().unwrap(), plan().unwrap());
        repair
            .install(&self.path("journal"), &self.path("index"), OWNER)
            .unwrap();
        assert!(plan().is_none());
        repair_copy
    }

    fn first_segment_path(&self) -> PathBuf {
        self.path("journal/000000000001.seg")
    }
}

fn table_id(table: &Path) -> u64 {
    let name = table.file_name().unwrap().to_str().unwrap();
    name.parse().unwrap()
}

fn copy_files(from: &Path, to: &Path) {
    assert!(
        Command::new("cp")
            .args(["-rT", "--sparse=always"])
            .args([from, to])
            .status()
            .unwrap()
            .success()
    );
}

fn scrub(store: &DiskStore) {
    for partition in PartitionId::all() {
        while store.scrub_page(partition, &|_| true).unwrap().0 == ScrubOutcome::Unfinished {}
    }
}

fn flip_bit_at(path: &Path, offset: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[offset] ^= 1;
    fs::write(path, bytes).unwrap();
}

fn offset_of(path: &Path, text: &str) -> usize {
    fs::read(path)
        .unwrap()
        .windows(text.len())
        .position(|window| window == text.as_bytes())
        .unwrap()
}

fn truncate(path: &Path, len: u64) {
    fs::File::options()
        .write(true)
        .open(path)
        .unwrap()
        .set_len(len)
        .unwrap();
}

/// Checks the tables and salvages the readable data of the damaged ones, as the node's scrub
/// (background integrity check) does.
fn salvage_damaged_tables(store: &DiskStore) {
    let mut damaged_table_ids = BTreeSet::new();
    for check in PartitionId::all()
        .step_by(64)
        .flat_map(|partition| store.disk_checks(partition))
    {
        let DiskCheckId::Table(id) = check.id() else {
            continue;
        };
        let mut remaining_check = Some(check);
        while let Some(check) = remaining_check.take() {
            match store.check_page(check) {
                Ok((_, next)) => remaining_check = next,
                Err(_) => _ = damaged_table_ids.insert(id),
            }
        }
    }

    store.salvage_tables(&damaged_table_ids).unwrap();
    scrub(store);
}

fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let deadline = time::mono() + TIMEOUT;
    while !condition() {
        assert!(time::mono() < deadline, "{description}");
        std::thread::park_timeout(Duration::from_millis(2));
    }
}

fn town_index() -> index::Index {
    index::Index::new(
        BUCKET,
        &Definition {
            field: "/town".to_owned(),
            of_type: Type::Text,
        },
    )
}

/// Waits until the secondary index of the field `town` is built, and counts its rows.
fn count_index_rows(store: &DiskStore) -> usize {
    store.set_field_indexes(vec![town_index()]);
    wait_until("the index", || {
        store.field_indexes().built_partitions(&town_index()) == Partitions::ALL
    });
    store
        .index_progress()
        .wait_for(store.journal().durable_sequence(), time::mono() + TIMEOUT)
        .unwrap();

    let range = Selection::default().position_range(ScanOrder::Forward);
    let search = SearchRequest {
        index: town_index(),
        partitions: Partitions::ALL,
        range,
        key_prefix: Blob::default(),
        limit: 10_000,
    };
    let IndexResponse::Found(found) = store.search_field_index(&search) else {
        panic!("the index is not usable")
    };
    found.positions.len()
}

#[test]
fn truncating_the_last_byte_of_a_table_loses_no_key() {
    let mut data_dir = DataDir::with_two_tables();
    for table in data_dir.tables() {
        truncate(&table, fs::metadata(&table).unwrap().len() - 1);
    }

    for _restart in 0..2 {
        data_dir.with_store(|data_dir, store| {
            assert!(data_dir.corrupt_keys(store).is_empty() && store.gaps().is_empty())
        });
    }
}

#[test]
fn keys_of_a_deleted_table_read_as_corrupt_until_the_loss_is_accepted() {
    let mut data_dir = DataDir::with_two_tables();
    fs::remove_file(data_dir.tables().pop().unwrap()).unwrap();
    let keys_in_deleted_table: BTreeSet<u32> = (0..100).chain(595..600).collect();

    for _restart in 0..2 {
        let corrupt_keys = data_dir.with_store(|data_dir, store| data_dir.corrupt_keys(store));
        assert!(
            corrupt_keys.is_superset(&keys_in_deleted_table),
            "{corrupt_keys:?}"
        );
        assert!(corrupt_keys.len() < 110, "{corrupt_keys:?}");
    }

    let lost_keys =
        LostKeys::find(&data_dir.path("journal"), &data_dir.path("index"), OWNER).unwrap();
    for key_number in &keys_in_deleted_table {
        assert!(
            lost_keys
                .gaps
                .iter()
                .any(|gap| gap.may_be_outdated && gap.contains(key(*key_number).as_bytes()))
        );
    }
    lost_keys.accept(&data_dir.path("index")).unwrap();
    let expected = ((595..600).collect(), (0..100).collect());
    data_dir.with_store(|data_dir, store| {
        assert_eq!(data_dir.absent_and_outdated_keys(store), expected)
    });
}

#[test]
fn the_keys_of_a_deleted_table_are_restored_from_the_journal() {
    let mut data_dir = DataDir::with_two_tables();
    data_dir.with_store(|data_dir, store| data_dir.write(store, 50..150, 3));
    fs::remove_file(data_dir.tables().pop().unwrap()).unwrap();

    data_dir.with_store(|data_dir, store| {
        assert!(data_dir.corrupt_keys(store).is_empty() && store.gaps().is_empty())
    });
}

#[test]
fn losing_the_index_metadata_loses_no_key() {
    let undamaged = DataDir::with_two_tables();
    for name in ["keyspaces/1/current", "keyspaces/0", "version", "lock"] {
        let mut data_dir = undamaged.copy();
        let path = data_dir.path("index/db").join(name);
        if path.is_dir() {
            fs::remove_dir_all(path)
        } else {
            fs::remove_file(path)
        }
        .unwrap();

        data_dir.with_store(|data_dir, store| {
            assert!(
                data_dir.corrupt_keys(store).is_empty() && store.gaps().is_empty(),
                "{name}"
            )
        });
        data_dir.with_store(|data_dir, store| data_dir.write(store, 0..3, 3));
        data_dir.with_store(|data_dir, store| {
            assert!(data_dir.corrupt_keys(store).is_empty(), "{name}")
        });
    }
}

#[test]
fn restoring_an_older_table_list_does_not_lose_newer_tables() {
    let mut data_dir = DataDir::with_two_tables();
    let older_copy = data_dir.copy();
    data_dir.with_store(|data_dir, store| data_dir.write(store, 50..150, 3));
    data_dir.drop_checkpointed_groups();
    copy_files(
        &older_copy.path("index/db/keyspaces/1"),
        &data_dir.path("index/db/keyspaces/1"),
    );

    data_dir.with_store(|data_dir, store| {
        assert!(data_dir.corrupt_keys(store).is_empty() && store.gaps().is_empty())
    });
}

#[test]
fn an_older_index_catches_up_from_the_journal_or_reports_every_key_as_corrupt() {
    let mut data_dir = DataDir::new();
    data_dir.with_store(|data_dir, store| data_dir.write(store, 0..600, 1));
    let older_copy = data_dir.copy();
    data_dir.with_store(|data_dir, store| data_dir.write(store, 50..150, 3));
    fs::remove_dir_all(data_dir.path("index")).unwrap();
    copy_files(&older_copy.path("index"), &data_dir.path("index"));

    let mut trimmed_journal_copy = data_dir.copy();
    trimmed_journal_copy.drop_checkpointed_groups();
    data_dir.with_store(|data_dir, store| assert!(data_dir.corrupt_keys(store).is_empty()));
    for _restart in 0..2 {
        trimmed_journal_copy.with_store(|data_dir, store| {
            assert_eq!(
                (data_dir.corrupt_keys(store).len(), store.gaps().all().len()),
                (600, 256)
            )
        });
    }
}

#[test]
fn a_flipped_bit_loses_only_its_block_and_exposes_no_older_value() {
    let undamaged = DataDir::with_two_tables();
    for round in 0..ringfort_test_deps::rounds(8, 200) {
        let mut data_dir = undamaged.copy();
        let table = data_dir
            .tables()
            .remove(usize::try_from(round % 2).unwrap());
        let len = fs::metadata(&table).unwrap().len();
        flip_bit_at(
            &table,
            usize::try_from(xxh3_64_with_seed(b"offset", round) % len).unwrap(),
        );

        let corrupt_keys = data_dir.with_store(|data_dir, store| {
            salvage_damaged_tables(store);

            // Skip new keys that share a Merkle leaf with a lost key. The store narrows a loss only
            // down to a leaf, so it treats those keys as lost too.
            let writable_keys: Vec<_> = (1000..1020)
                .filter(|key_number| !store.is_lost(&key(*key_number)))
                .collect();
            assert!(writable_keys.len() >= 18, "round {round}");
            data_dir.write(store, writable_keys, 1);
            data_dir.corrupt_keys(store)
        });
        assert!(corrupt_keys.len() < 25, "round {round}: {corrupt_keys:?}");

        LostKeys::find(&data_dir.path("journal"), &data_dir.path("index"), OWNER)
            .unwrap()
            .accept(&data_dir.path("index"))
            .unwrap();
        data_dir.with_store(|data_dir, store| {
            assert_eq!(
                data_dir.absent_and_outdated_keys(store),
                (corrupt_keys, BTreeSet::new()),
                "round {round}"
            )
        });
    }
}

#[test]
fn a_damaged_table_suspends_compaction_until_salvaged_while_writes_continue() {
    let mut data_dir = DataDir::with_two_tables();
    let table = data_dir.tables().remove(0);
    flip_bit_at(&table, offset_of(&table, "\"300/1|"));

    data_dir.with_store(|data_dir, store| {
        let mut next_key_number = 1000;
        let mut write_and_flush = |data_dir: &mut DataDir| {
            let newest_table = data_dir.tables().pop();
            let new_keys: Vec<_> = (next_key_number..next_key_number + 50)
                .filter(|key_number| !store.is_lost(&key(*key_number)))
                .collect();
            next_key_number += 50;
            data_dir.write(store, new_keys, 1);
            store.index_progress().request_checkpoint();
            wait_until("a flush", || data_dir.tables().pop() != newest_table);
        };

        assert!(store.read(&key(300)).is_err());
        (0..25).for_each(|_| write_and_flush(data_dir));
        assert!(store.are_merges_suspended());
        assert!(store.index_progress().failure().is_none());

        salvage_damaged_tables(store);
        wait_until("a merge", || data_dir.tables().len() < 5);
        let corrupt_keys = data_dir.corrupt_keys(store);
        assert!(corrupt_keys.contains(&300), "{corrupt_keys:?}");
        assert!(corrupt_keys.len() < 25, "{corrupt_keys:?}");
    });
}

#[test]
fn truncating_the_journal_before_its_checkpoint_loses_nothing() {
    let mut data_dir = DataDir::new();
    data_dir.with_store(|data_dir, store| {
        data_dir.write(store, 0..20, 1);
        data_dir.write(store, 0..20, 2);
    });
    truncate(
        &data_dir.first_segment_path(),
        offset_of(&data_dir.first_segment_path(), "\"0/2|") as u64,
    );

    let repair = data_dir.repair_journal();
    assert!(repair.loss_intervals.is_empty());
    assert!(repair.lost_keys.is_empty());
    for _restart in 0..2 {
        data_dir.with_store(|data_dir, store| assert!(data_dir.corrupt_keys(store).is_empty()));
    }
}

#[test]
fn a_damaged_record_loses_only_its_key_and_the_field_index_has_the_other_keys() {
    let mut data_dir = DataDir::new();
    data_dir.with_store(|_, store| assert_eq!(count_index_rows(store), 0));
    data_dir.with_store_then_crash(|data_dir, store| {
        [0..10, 10..20, 20..30]
            .into_iter()
            .for_each(|keys| data_dir.write(store, keys, 1))
    });
    flip_bit_at(
        &data_dir.first_segment_path(),
        offset_of(&data_dir.first_segment_path(), "\"15/1|"),
    );

    let repair = data_dir.repair_journal();
    assert_eq!(repair.lost_keys, [key(15)].into());
    assert_eq!(repair.loss_intervals.len(), 1);
    data_dir.with_store(|data_dir, store| {
        assert_eq!(
            data_dir.absent_and_outdated_keys(store),
            ([15].into(), BTreeSet::new())
        );
        assert_eq!(count_index_rows(store), 29);
    });
}

#[test]
fn an_older_journal_is_refused_and_its_repair_keeps_the_newer_values() {
    let mut data_dir = DataDir::new();
    data_dir.with_store_then_crash(|data_dir, store| data_dir.write(store, 0..20, 1));
    let older_copy = data_dir.copy();
    data_dir.with_store(|data_dir, store| data_dir.write(store, 0..20, 2));
    copy_files(&older_copy.path("journal"), &data_dir.path("journal"));

    assert_eq!(
        data_dir.repair_journal().loss_intervals.len(),
        1,
        "what followed the last flush is unknown"
    );
    data_dir.with_store(|data_dir, store| assert!(data_dir.corrupt_keys(store).is_empty()));
}

#[test]
fn neither_the_cache_nor_a_snapshot_hides_a_lost_key() {
    let mut data_dir = DataDir::with_two_tables();
    data_dir.drop_checkpointed_groups();
    data_dir.with_store(|data_dir, store| {
        assert!(data_dir.corrupt_keys(store).is_empty());
        let table = data_dir.tables().pop().unwrap();
        flip_bit_at(&table, 100);
        store.salvage_tables(&[table_id(&table)].into()).unwrap();

        // The cache must not hide the loss. A key that appears intact would never be restored from
        // the other replicas.
        let lost_key = data_dir
            .versions
            .keys()
            .map(|key_number| key(*key_number))
            .find(|key| store.is_lost(key))
            .unwrap();

        let snapshot = store.take_snapshot();
        store.gaps().clear().unwrap();
        let visit = &mut |_: &IndexKey, _| ControlFlow::Continue(());
        let scan_result = store.scan_snapshot_or_live(
            Some(&snapshot.scan),
            lost_key.partition(),
            lost_key.bucket(),
            Bound::Unbounded,
            visit,
        );
        std::assert_matches!(scan_result, Err(StoreError::Corrupt { .. }));
    });
}

#[test]
fn a_salvage_does_not_restore_records_from_dropped_groups() {
    let mut data_dir = DataDir::new();
    data_dir.with_store(|data_dir, store| data_dir.write(store, 0..20, 1));
    data_dir.with_store(|data_dir, store| data_dir.write(store, 20..40, 1));
    let last_group = || {
        recovery::replay_read_only(&FsDisk::new(data_dir.path("journal")), &mut |_, _| Ok(()))
            .unwrap()
            .1
            .last_group
    };
    let last_group_before = last_group();
    JournalRepair::drop_applied_groups(&data_dir.path("journal"), &data_dir.path("index"), OWNER)
        .unwrap();
    assert!(
        last_group() + 1 >= last_group_before,
        "peers would see the journal go back"
    );

    data_dir.with_store(|data_dir, store| assert!(data_dir.corrupt_keys(store).is_empty()));
    fs::remove_file(data_dir.tables().remove(0)).unwrap();
    data_dir.with_store(|data_dir, store| assert!(!data_dir.corrupt_keys(store).is_empty()));
}

#[test]
fn a_lost_superblock_loses_no_key_after_restarts_without_writes() {
    let mut data_dir = DataDir::with_two_tables();
    data_dir.drop_checkpointed_groups();
    for _restart in 0..3 {
        data_dir.with_store(|_, _| ());
    }
    fs::remove_file(data_dir.path("journal/superblock")).unwrap();

    assert!(data_dir.repair_journal().lost_keys.is_empty());
    data_dir.with_store(|data_dir, store| assert!(data_dir.corrupt_keys(store).is_empty()));
}

#[test]
fn an_interrupted_journal_replacement_resumes() {
    for is_old_journal_moved in [false, true] {
        let mut data_dir = DataDir::with_two_tables();
        fs::rename(data_dir.path("journal"), data_dir.path("journal.fresh")).unwrap();
        fs::create_dir(data_dir.path("journal")).unwrap();
        if !is_old_journal_moved {
            fs::write(data_dir.path("journal/superblock"), "damaged").unwrap();
        }

        assert_eq!(
            finish_replacement(&data_dir.path("journal"))
                .unwrap()
                .is_none(),
            is_old_journal_moved
        );
        data_dir.with_store(|data_dir, store| assert!(data_dir.corrupt_keys(store).is_empty()));
    }
}

#[test]
fn an_older_field_index_is_rebuilt_at_startup_or_by_the_scrub() {
    let mut data_dir = DataDir::new();
    data_dir.with_store(|_, store| assert_eq!(count_index_rows(store), 0));
    let older_copy = data_dir.copy();
    data_dir.with_store(|data_dir, store| data_dir.write(store, 0..20, 1));
    let restore_older_field_index = |data_dir: &DataDir| {
        fs::remove_dir_all(data_dir.path("index/fields")).unwrap();
        copy_files(
            &older_copy.path("index/fields"),
            &data_dir.path("index/fields"),
        );
    };

    let mut data_dir_copy = data_dir.copy();
    restore_older_field_index(&data_dir_copy);
    data_dir_copy.with_store(|_, store| assert_eq!(count_index_rows(store), 20));

    // Simulate a main index written by release 0.5.0, which records no journal position.
    let main_index = crate::index::fjall::FjallIndex::open(&data_dir.path("index/db")).unwrap();
    main_index.apply_one(key(99).as_bytes(), None).unwrap();
    main_index.flush_all(time::mono() + TIMEOUT).unwrap();
    drop(main_index);
    restore_older_field_index(&data_dir);
    data_dir.with_store(|_, store| {
        assert_eq!(count_index_rows(store), 0);
        scrub(store);
        wait_until("a mismatch", || {
            store.field_indexes().missing_row_rebuilds() > 0
        });
        assert_eq!(count_index_rows(store), 20);
    });
}
