//! Damages the files of a real store, and compares what it serves afterwards with a model.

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
use crate::index::chunks::check::CheckId;
use crate::journal::{JournalError, recovery};
use crate::partition::open::{self, DiskStore, OpenError, Owner, SIZES};
use crate::partition::summaries::scrub::ScrubOutcome;
use crate::partition::{Decision, StoreError};
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, ClusterId, NodeId, PartitionId};
use ringfort_base::time;
use ringfort_proto::kv::index::{self, Definition, IndexResponse, Search, Selection, Type};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::{Content, Object, Sibling, Stamp};
use ringfort_proto::kv::rows::{Partitions, Way};
use ringfort_proto::kv::strong::cell::{self, Ballot};

const OWNER: Owner = Owner {
    cluster: ClusterId(1),
    node: NodeId(1),
    is_first_start: false,
};
const BUCKET: BucketId = BucketId(1);
const TIMEOUT: Duration = Duration::from_secs(60);
const TABLES: &str = "index/db/keyspaces/1/tables";

fn key(number: u32) -> IndexKey {
    IndexKey::new(BUCKET, &Key::new(format!("key-{number}").into()).unwrap())
}

fn object(number: u32, version: u64) -> Object {
    let filler = format!("{:x}", xxh3_64_with_seed(&number.to_le_bytes(), version)).repeat(12);
    let body = Blob(
        format!(r#"{{"town":"Ulm","mark":"{number}/{version}|","filler":"{filler}"}}"#)
            .into_bytes()
            .into(),
    );
    let content = Content::Value {
        content_type: String::new(),
        body,
    };
    cell::plain(Sibling {
        dot: Ballot::ZERO.dot,
        stamp: Stamp(version << 24),
        expires_ms: None,
        content,
    })
}

/// A data directory, and the last version of each key that was written to it.
struct Site {
    dir: tempfile::TempDir,
    versions: BTreeMap<u32, u64>,
}

impl Site {
    fn new() -> Self {
        let site = Self {
            dir: tempfile::tempdir().unwrap(),
            versions: BTreeMap::new(),
        };
        ["journal", "index"]
            .iter()
            .for_each(|name| fs::create_dir(site.path(name)).unwrap());

        let store = site
            .open_as(Owner {
                is_first_start: true,
                ..OWNER
            })
            .unwrap();
        scrub(&store);
        store.close_and_wait();
        site
    }

    /// Two tables with 600 keys, of which the newer has overwritten 100 and added 5. The journal
    /// has none of them.
    fn with_two_tables() -> Self {
        let mut site = Self::new();
        site.run(|site, store| site.write(store, 0..595, 1));
        site.run(|site, store| site.write(store, (0..100).chain(595..600), 2));
        site.forget_journal();
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn open_as(&self, owner: Owner) -> Result<DiskStore, OpenError> {
        let on_poison = Box::new(|error: &_| panic!("{error}"));
        Ok(open::open_dir(&self.path("journal"), &self.path("index"), owner, on_poison)?.0)
    }

    fn open(&self) -> DiskStore {
        self.open_as(OWNER).unwrap()
    }

    fn run<T>(&mut self, work: impl FnOnce(&mut Self, &DiskStore) -> T) -> T {
        let store = self.open();
        let result = work(self, &store);
        store.close_and_wait();
        result
    }

    /// Ends without a checkpoint, as a kill does.
    fn run_and_crash(&mut self, work: impl FnOnce(&mut Self, &DiskStore)) {
        self.run(|site, store| {
            store.progress().suspend_checkpoints(true);
            work(site, store);
        });
    }

    /// Writes the keys in one journal group.
    fn write(&mut self, store: &DiskStore, numbers: impl IntoIterator<Item = u32>, version: u64) {
        let submit = |number| {
            self.versions.insert(number, version);
            let decide =
                |_: Option<&Object>, _| Decision::Store(Arc::new(object(number, version)), ());
            store.update(&key(number), decide).unwrap().0.unwrap()
        };
        let pending: Vec<_> = store
            .journal()
            .together(|| numbers.into_iter().map(submit).collect());
        pending
            .into_iter()
            .for_each(|pending| pending.durable_blocking().unwrap());
    }

    /// Leaves only the groups after the checkpoint, as on a site that has written much since.
    fn forget_journal(&self) {
        let disk = Arc::new(FsDisk::new(self.path("journal")));
        let old = recovery::read_superblock(&*disk).unwrap().unwrap();
        fs::remove_dir_all(self.path("journal")).unwrap();
        fs::create_dir(self.path("journal")).unwrap();

        let journal_identity = recovery::JournalIdentity {
            cluster: old.cluster,
            node: old.node,
            generation: 1,
            tag: old.tag,
        };
        recovery::create_at(disk, SIZES, journal_identity, old.proven.group)
            .unwrap()
            .close()
            .unwrap();
    }

    /// The oldest first.
    fn tables(&self) -> Vec<PathBuf> {
        let mut tables: Vec<_> = fs::read_dir(self.path(TABLES))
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

    /// The keys that answer `corrupt`. All others must have their last version.
    fn corrupt_keys(&self, store: &DiskStore) -> BTreeSet<u32> {
        let is_corrupt = |(number, version): &(&u32, &u64)| match store.read(&key(**number)) {
            Err(StoreError::Corrupt { .. }) => true,
            read => {
                assert_eq!(
                    read.unwrap().as_deref(),
                    Some(&object(**number, **version)),
                    "key {number}"
                );
                false
            }
        };
        self.versions
            .iter()
            .filter(is_corrupt)
            .map(|(number, _)| *number)
            .collect()
    }

    /// The keys that are absent, and those that have an older version.
    fn absent_and_outdated(&self, store: &DiskStore) -> (BTreeSet<u32>, BTreeSet<u32>) {
        let read = |number: &u32| store.read(&key(*number)).unwrap();
        let absent = self.versions.keys().filter(|number| read(number).is_none());
        let is_outdated = |(number, version): &(&u32, &u64)| {
            read(number).is_some_and(|it| *it != object(**number, **version))
        };
        (
            absent.copied().collect(),
            self.versions
                .iter()
                .filter(is_outdated)
                .map(|(number, _)| *number)
                .collect(),
        )
    }

    fn repair_journal(&self) -> JournalRepair {
        assert!(matches!(
            self.open_as(OWNER),
            Err(OpenError::Journal(JournalError::Corrupt { .. }))
        ));
        let plan = || JournalRepair::plan(&self.path("journal"), &self.path("index")).unwrap();

        let (repair, unchanged) = (plan().unwrap(), plan().unwrap());
        repair
            .install(&self.path("journal"), &self.path("index"), OWNER)
            .unwrap();
        assert!(plan().is_none());
        unchanged
    }

    fn segment(&self) -> PathBuf {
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

fn flip_at(path: &Path, offset: usize) {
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

fn cut(path: &Path, len: u64) {
    fs::File::options()
        .write(true)
        .open(path)
        .unwrap()
        .set_len(len)
        .unwrap();
}

/// Does what the scrubber does when it finds damaged tables.
fn salvage(store: &DiskStore) {
    let mut damaged = BTreeSet::new();
    for check in PartitionId::all()
        .step_by(64)
        .flat_map(|partition| store.disk_checks(partition))
    {
        let CheckId::Table(id) = check.id() else {
            continue;
        };
        let mut rest = Some(check);
        while let Some(check) = rest.take() {
            match store.check_page(check) {
                Ok((_, next)) => rest = next,
                Err(_) => _ = damaged.insert(id),
            }
        }
    }

    store.salvage_tables(&damaged).unwrap();
    scrub(store);
}

fn wait_until(what: &str, is_true: impl Fn() -> bool) {
    let deadline = time::mono() + TIMEOUT;
    while !is_true() {
        assert!(time::mono() < deadline, "{what}");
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

/// The rows of the field index, once it is built.
fn rows(store: &DiskStore) -> usize {
    store.keep_indexes(vec![town_index()]);
    wait_until("the index", || {
        store.fields().built(&town_index()) == Partitions::ALL
    });
    store
        .progress()
        .wait_for(store.journal().durable(), time::mono() + TIMEOUT)
        .unwrap();

    let span = Selection::default().span(Way::Forward);
    let search = Search {
        index: town_index(),
        partitions: Partitions::ALL,
        span,
        prefix: Blob::default(),
        limit: 10_000,
    };
    let IndexResponse::Found(found) = store.search(&search) else {
        panic!("the index is not usable")
    };
    found.positions.len()
}

#[test]
fn a_table_that_lost_its_last_byte_costs_no_key() {
    let mut site = Site::with_two_tables();
    for table in site.tables() {
        cut(&table, fs::metadata(&table).unwrap().len() - 1);
    }

    for _start in 0..2 {
        site.run(|site, store| {
            assert!(site.corrupt_keys(store).is_empty() && store.gaps().is_empty())
        });
    }
}

#[test]
fn a_deleted_table_costs_its_own_keys_and_their_older_values_come_back_only_on_request() {
    let mut site = Site::with_two_tables();
    fs::remove_file(site.tables().pop().unwrap()).unwrap();
    let in_table: BTreeSet<u32> = (0..100).chain(595..600).collect();

    for _start in 0..2 {
        let corrupt = site.run(|site, store| site.corrupt_keys(store));
        assert!(corrupt.is_superset(&in_table), "{corrupt:?}");
        assert!(corrupt.len() < 110, "{corrupt:?}");
    }

    let lost = LostKeys::find(&site.path("journal"), &site.path("index"), OWNER).unwrap();
    for number in &in_table {
        assert!(
            lost.gaps
                .iter()
                .any(|gap| gap.hides_newer && gap.contains(key(*number).as_bytes()))
        );
    }
    lost.accept(&site.path("index")).unwrap();
    let expected = ((595..600).collect(), (0..100).collect());
    site.run(|site, store| assert_eq!(site.absent_and_outdated(store), expected));
}

#[test]
fn the_journal_gives_back_what_it_still_has_of_a_deleted_table() {
    let mut site = Site::with_two_tables();
    site.run(|site, store| site.write(store, 50..150, 3));
    fs::remove_file(site.tables().pop().unwrap()).unwrap();

    site.run(|site, store| assert!(site.corrupt_keys(store).is_empty() && store.gaps().is_empty()));
}

#[test]
fn a_lost_list_of_tables_costs_no_key() {
    let whole = Site::with_two_tables();
    for name in ["keyspaces/1/current", "keyspaces/0", "version", "lock"] {
        let mut site = whole.copy();
        let path = site.path("index/db").join(name);
        if path.is_dir() {
            fs::remove_dir_all(path)
        } else {
            fs::remove_file(path)
        }
        .unwrap();

        site.run(|site, store| {
            assert!(
                site.corrupt_keys(store).is_empty() && store.gaps().is_empty(),
                "{name}"
            )
        });
        site.run(|site, store| site.write(store, 0..3, 3));
        site.run(|site, store| assert!(site.corrupt_keys(store).is_empty(), "{name}"));
    }
}

#[test]
fn an_older_list_of_tables_does_not_cost_the_newer_tables() {
    let mut site = Site::with_two_tables();
    let older = site.copy();
    site.run(|site, store| site.write(store, 50..150, 3));
    site.forget_journal();
    copy_files(
        &older.path("index/db/keyspaces/1"),
        &site.path("index/db/keyspaces/1"),
    );

    site.run(|site, store| assert!(site.corrupt_keys(store).is_empty() && store.gaps().is_empty()));
}

#[test]
fn an_older_index_is_caught_up_from_the_journal_or_else_serves_nothing_outdated() {
    let mut site = Site::new();
    site.run(|site, store| site.write(store, 0..600, 1));
    let older = site.copy();
    site.run(|site, store| site.write(store, 50..150, 3));
    fs::remove_dir_all(site.path("index")).unwrap();
    copy_files(&older.path("index"), &site.path("index"));

    let mut without_journal = site.copy();
    without_journal.forget_journal();
    site.run(|site, store| assert!(site.corrupt_keys(store).is_empty()));
    for _start in 0..2 {
        without_journal.run(|site, store| {
            assert_eq!(
                (site.corrupt_keys(store).len(), store.gaps().all().len()),
                (600, 256)
            )
        });
    }
}

#[test]
fn a_flipped_bit_costs_the_keys_of_its_block_and_uncovers_no_older_value() {
    let whole = Site::with_two_tables();
    for round in 0..ringfort_test_deps::rounds(8, 200) {
        let mut site = whole.copy();
        let table = site.tables().remove(usize::try_from(round % 2).unwrap());
        let len = fs::metadata(&table).unwrap().len();
        flip_at(
            &table,
            usize::try_from(xxh3_64_with_seed(b"offset", round) % len).unwrap(),
        );

        let corrupt = site.run(|site, store| {
            salvage(store);

            // A new key can share a Merkle leaf with a lost one.
            let writable: Vec<_> = (1000..1020)
                .filter(|number| !store.is_lost(&key(*number)))
                .collect();
            assert!(writable.len() >= 18, "round {round}");
            site.write(store, writable, 1);
            site.corrupt_keys(store)
        });
        assert!(corrupt.len() < 25, "round {round}: {corrupt:?}");

        LostKeys::find(&site.path("journal"), &site.path("index"), OWNER)
            .unwrap()
            .accept(&site.path("index"))
            .unwrap();
        site.run(|site, store| {
            assert_eq!(
                site.absent_and_outdated(store),
                (corrupt, BTreeSet::new()),
                "round {round}"
            )
        });
    }
}

#[test]
fn a_merge_that_meets_a_damaged_table_waits_for_the_salvage_while_writes_go_on() {
    let mut site = Site::with_two_tables();
    let table = site.tables().remove(0);
    flip_at(&table, offset_of(&table, "\"300/1|"));

    site.run(|site, store| {
        let mut next = 1000;
        let mut flush = |site: &mut Site| {
            let before = site.tables().pop();
            let fresh: Vec<_> = (next..next + 50)
                .filter(|number| !store.is_lost(&key(*number)))
                .collect();
            next += 50;
            site.write(store, fresh, 1);
            store.progress().settle();
            wait_until("a flush", || site.tables().pop() != before);
        };

        assert!(store.read(&key(300)).is_err());
        (0..25).for_each(|_| flush(site));
        assert!(store.are_merges_suspended());
        assert!(store.progress().failure().is_none());

        salvage(store);
        wait_until("a merge", || site.tables().len() < 5);
        let corrupt = site.corrupt_keys(store);
        assert!(corrupt.contains(&300), "{corrupt:?}");
        assert!(corrupt.len() < 25, "{corrupt:?}");
    });
}

#[test]
fn a_cut_before_the_checkpoint_loses_nothing_and_puts_no_older_value_back() {
    let mut site = Site::new();
    site.run(|site, store| {
        site.write(store, 0..20, 1);
        site.write(store, 0..20, 2);
    });
    cut(&site.segment(), offset_of(&site.segment(), "\"0/2|") as u64);

    let repair = site.repair_journal();
    assert!(repair.lost_writes.is_empty());
    assert!(repair.lost_keys.is_empty());
    for _start in 0..2 {
        site.run(|site, store| assert!(site.corrupt_keys(store).is_empty()));
    }
}

#[test]
fn a_damaged_record_costs_only_its_key_and_the_field_index_has_the_others() {
    let mut site = Site::new();
    site.run(|_, store| assert_eq!(rows(store), 0));
    site.run_and_crash(|site, store| {
        [0..10, 10..20, 20..30]
            .into_iter()
            .for_each(|keys| site.write(store, keys, 1))
    });
    flip_at(&site.segment(), offset_of(&site.segment(), "\"15/1|"));

    let repair = site.repair_journal();
    assert_eq!(repair.lost_keys, [key(15)].into());
    assert_eq!(repair.lost_writes.len(), 1);
    site.run(|site, store| {
        assert_eq!(
            site.absent_and_outdated(store),
            ([15].into(), BTreeSet::new())
        );
        assert_eq!(rows(store), 29);
    });
}

#[test]
fn an_older_journal_is_refused_and_its_repair_keeps_the_newer_values() {
    let mut site = Site::new();
    site.run_and_crash(|site, store| site.write(store, 0..20, 1));
    let older = site.copy();
    site.run(|site, store| site.write(store, 0..20, 2));
    copy_files(&older.path("journal"), &site.path("journal"));

    assert_eq!(
        site.repair_journal().lost_writes.len(),
        1,
        "what followed the last flush is unknown"
    );
    site.run(|site, store| assert!(site.corrupt_keys(store).is_empty()));
}

#[test]
fn neither_the_cache_nor_a_frozen_scan_hides_a_lost_key() {
    let mut site = Site::with_two_tables();
    site.forget_journal();
    site.run(|site, store| {
        assert!(site.corrupt_keys(store).is_empty());
        let table = site.tables().pop().unwrap();
        flip_at(&table, 100);
        store.salvage_tables(&[table_id(&table)].into()).unwrap();

        // The refill skips a key that is not lost.
        let lost = site
            .versions
            .keys()
            .map(|number| key(*number))
            .find(|key| store.is_lost(key))
            .unwrap();

        let frozen = store.freeze();
        store.gaps().clear().unwrap();
        let visit = &mut |_: &IndexKey, _| ControlFlow::Continue(());
        let scanned = store.scan_at(
            Some(&frozen),
            lost.partition(),
            lost.bucket(),
            Bound::Unbounded,
            visit,
        );
        std::assert_matches!(scanned, Err(StoreError::Corrupt { .. }));
    });
}

#[test]
fn no_salvage_takes_records_from_dropped_groups() {
    let mut site = Site::new();
    site.run(|site, store| site.write(store, 0..20, 1));
    site.run(|site, store| site.write(store, 20..40, 1));
    let end = || {
        recovery::examine(&FsDisk::new(site.path("journal")), &mut |_, _| Ok(()))
            .unwrap()
            .1
            .last
    };
    let before = end();
    JournalRepair::drop_applied_groups(&site.path("journal"), &site.path("index"), OWNER).unwrap();
    assert!(end() + 1 >= before, "peers would see the journal go back");

    site.run(|site, store| assert!(site.corrupt_keys(store).is_empty()));
    fs::remove_file(site.tables().remove(0)).unwrap();
    site.run(|site, store| assert!(!site.corrupt_keys(store).is_empty()));
}

#[test]
fn a_lost_superblock_costs_no_key_after_runs_without_a_write() {
    let mut site = Site::with_two_tables();
    site.forget_journal();
    for _start in 0..3 {
        site.run(|_, _| ());
    }
    fs::remove_file(site.path("journal/superblock")).unwrap();

    assert!(site.repair_journal().lost_keys.is_empty());
    site.run(|site, store| assert!(site.corrupt_keys(store).is_empty()));
}

#[test]
fn a_replacement_of_the_journal_goes_on_after_an_interruption() {
    for is_set_aside in [false, true] {
        let mut site = Site::with_two_tables();
        fs::rename(site.path("journal"), site.path("journal.fresh")).unwrap();
        fs::create_dir(site.path("journal")).unwrap();
        if !is_set_aside {
            fs::write(site.path("journal/superblock"), "damaged").unwrap();
        }

        assert_eq!(
            finish_replacement(&site.path("journal")).unwrap().is_none(),
            is_set_aside
        );
        site.run(|site, store| assert!(site.corrupt_keys(store).is_empty()));
    }
}

#[test]
fn an_older_field_index_is_built_again_at_the_start_or_by_the_scrub() {
    let mut site = Site::new();
    site.run(|_, store| assert_eq!(rows(store), 0));
    let older = site.copy();
    site.run(|site, store| site.write(store, 0..20, 1));
    let put_back = |site: &Site| {
        fs::remove_dir_all(site.path("index/fields")).unwrap();
        copy_files(&older.path("index/fields"), &site.path("index/fields"));
    };

    let mut at_start = site.copy();
    put_back(&at_start);
    at_start.run(|_, store| assert_eq!(rows(store), 20));

    // As an index of 0.5.0, which records no position.
    let tree = crate::index::fjall::FjallIndex::open(&site.path("index/db")).unwrap();
    tree.apply_one(key(99).as_bytes(), None).unwrap();
    tree.settle(time::mono() + TIMEOUT).unwrap();
    drop(tree);
    put_back(&site);
    site.run(|_, store| {
        assert_eq!(rows(store), 0);
        scrub(store);
        wait_until("a mismatch", || store.fields().mismatches() > 0);
        assert_eq!(rows(store), 20);
    });
}
