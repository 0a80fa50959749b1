//! Tests reclaim passes, which rewrite tables to free the space of removed and replaced values. The
//! tests use a real LSM tree, and compare its contents with an in-memory model.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use lsm_tree::compaction::filter::Context;
use lsm_tree::compaction::{CompactionFilter, Factory, ItemAccessor, PullDown, Verdict};
use lsm_tree::{AbstractTree, AnyTree, Config, Guard as _, SeqNo, SequenceNumberCounter, Table};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{ReclaimPass, measure_garbage};
use crate::index::guard::CompactionGuard;
use crate::index::levels::{CompactionOutcome, Levels, total_file_bytes};
use crate::index::view::ViewPublisher;

const KEY_COUNT: u64 = 200;

struct Fixture {
    tree: AnyTree,
    levels: Levels,
    model: BTreeMap<Vec<u8>, Vec<u8>>,
    write_count: u64,
}

impl Fixture {
    fn open(dir: &Path) -> Self {
        let guard = Arc::new(CompactionGuard::new(dir));
        Self::with_filter(dir, guard.clone(), guard)
    }

    fn with_filter(dir: &Path, filter: Arc<dyn Factory>, guard: Arc<CompactionGuard>) -> Self {
        let config = Config::new(
            dir,
            SequenceNumberCounter::default(),
            SequenceNumberCounter::default(),
        );
        let tree = config
            .with_compaction_filter_factory(Some(filter))
            .open()
            .unwrap();
        Self {
            levels: Levels::new(Arc::new(ViewPublisher::new(&tree)), guard),
            tree,
            model: BTreeMap::new(),
            write_count: 0,
        }
    }

    /// Stores a value of `word_count` random 8-byte words, or removes the key if `word_count` is 0.
    fn put_or_remove(&mut self, key: u64, word_count: u64) {
        self.write_count += 1;
        let key = key.to_be_bytes().to_vec();
        if word_count == 0 {
            self.model.remove(&key);
            self.tree.remove(key, self.write_count);
        } else {
            let value: Vec<u8> = (0..word_count)
                .flat_map(|n| random(self.write_count, n).to_le_bytes())
                .collect();
            self.model.insert(key.clone(), value.clone());
            self.tree.insert(key, value, self.write_count);
        }
    }

    fn flush_to_level(&self, level: u8) {
        self.tree.rotate_memtable();
        self.levels.flush().unwrap();
        if level > 0 {
            self.tree
                .compact(Arc::new(PullDown(0, level)), SeqNo::MAX)
                .unwrap();
        }
    }

    fn assert_matches_model(&self) {
        let entries = self
            .tree
            .iter(SeqNo::MAX, None)
            .map(|entry| entry.into_inner().unwrap());
        assert!(
            entries
                .map(|(key, value)| (key.to_vec(), value.to_vec()))
                .eq(self.model.clone())
        );
        for key in (0..KEY_COUNT).map(u64::to_be_bytes) {
            assert_eq!(
                self.tree.get(key, SeqNo::MAX).unwrap().as_deref(),
                self.model.get(&key[..]).map(Vec::as_slice)
            );
        }
    }

    fn run_pass(&self, is_short_of_space: bool) -> CompactionOutcome {
        let mut pass = ReclaimPass::begin(&self.levels, is_short_of_space);
        (0..100)
            .find_map(|_| pass.step(&self.levels).unwrap())
            .unwrap()
    }

    fn rewrite_all_and_check(&self) {
        let table_ids = || {
            self.levels
                .tables()
                .iter()
                .map(Table::id)
                .collect::<Vec<_>>()
        };
        for id in table_ids() {
            self.levels.rewrite_table(id, 0).unwrap();
            self.assert_matches_model();
        }
        for id in table_ids() {
            let (table, newer_tables) = self.levels.table_with_newer_tables(id).unwrap();
            assert_eq!(
                measure_garbage(&table, &newer_tables).unwrap().value_bytes,
                0
            );
        }
    }
}

fn random(seed: u64, n: u64) -> u64 {
    xxh3_64_with_seed(&n.to_le_bytes(), seed)
}

#[test]
fn a_rewrite_on_any_level_drops_all_garbage_and_changes_no_read() {
    // The four bits of the seed select which of the levels 2 to 5 are filled. Level 6 is always
    // filled.
    for seed in 1..16 {
        let dir = tempfile::tempdir().unwrap();
        let mut fixture = Fixture::open(dir.path());
        for level in (2..=6)
            .rev()
            .filter(|level| (seed | 16) >> (level - 2) & 1 == 1)
        {
            for _ in 0..KEY_COUNT {
                let random_bits = random(seed, fixture.write_count);
                fixture.put_or_remove(random_bits % KEY_COUNT, (random_bits >> 32) % 3 * 20);
            }
            fixture.flush_to_level(level);
            if level == 6 {
                fixture.tree.major_compact(4096, SeqNo::MAX).unwrap();
                assert!(fixture.levels.level_tables(6).len() > 1);
            }
        }
        fixture.rewrite_all_and_check();
        let model = std::mem::take(&mut fixture.model);
        drop(fixture);
        Fixture {
            model,
            ..Fixture::open(dir.path())
        }
        .assert_matches_model();
    }
}

#[test]
fn small_flushes_are_merged_with_each_other_without_rewriting_a_large_table() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::open(dir.path());
    (0..KEY_COUNT).for_each(|key| fixture.put_or_remove(key, 1000));
    fixture.flush_to_level(6);
    let large_table_id = fixture.levels.level_tables(6)[0].id();

    for round in 0..12 {
        fixture.put_or_remove(round, round % 2);
        fixture.put_or_remove(KEY_COUNT - 1, 1);
        fixture.flush_to_level(0);
        while fixture.levels.compact().unwrap() == CompactionOutcome::Done {}
        assert!(fixture.levels.level_tables(0).len() < 4);
        fixture.assert_matches_model();
    }
    assert_eq!(fixture.levels.level_tables(6)[0].id(), large_table_id);
}

#[test]
fn rewrite_succeeds_when_interrupted_rewrites_left_no_level_free() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::open(dir.path());
    (0..KEY_COUNT).for_each(|key| fixture.put_or_remove(key, 20));
    fixture.flush_to_level(6);
    for level in (1..=5).rev() {
        fixture.put_or_remove(level.into(), 0);
        fixture.flush_to_level(level);
    }
    fixture.rewrite_all_and_check();
}

#[test]
fn a_small_share_of_garbage_is_reclaimed_only_when_space_is_short() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::open(dir.path());
    (0..KEY_COUNT).for_each(|key| fixture.put_or_remove(key, 10_000));
    fixture.flush_to_level(6);
    (0..15).for_each(|key| fixture.put_or_remove(key, 0));
    fixture.flush_to_level(0);
    let bytes_before = total_file_bytes(&fixture.levels.tables());
    assert_eq!(fixture.run_pass(false), CompactionOutcome::NothingToDo);
    assert_eq!(fixture.run_pass(true), CompactionOutcome::Done);
    assert!(total_file_bytes(&fixture.levels.tables()) <= bytes_before - 14 * 80_000);
    assert_eq!(fixture.run_pass(true), CompactionOutcome::NothingToDo);
    fixture.assert_matches_model();
}

#[test]
fn a_pass_reports_a_table_that_cannot_be_read() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::open(dir.path());
    for (level, word_count) in [(6, 100), (5, 2000), (0, 0)] {
        (0..KEY_COUNT).for_each(|key| fixture.put_or_remove(key, word_count));
        fixture.flush_to_level(level);
    }
    let path = dir
        .path()
        .join(format!("tables/{}", fixture.levels.level_tables(6)[0].id()));
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[50_000] ^= 1;
    std::fs::write(&path, bytes).unwrap();

    let mut pass = ReclaimPass::begin(&fixture.levels, false);
    assert!((0..3).any(|_| pass.step(&fixture.levels).is_err()));
}

/// A compaction filter that blocks a merge at its first value until `merge_may_continue` is set.
#[derive(Clone, Default)]
struct BlockingFilter {
    merge_started: Arc<OnceLock<()>>,
    merge_may_continue: Arc<OnceLock<()>>,
}

impl Factory for BlockingFilter {
    fn name(&self) -> &str {
        "gate"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(self.clone())
    }
}

impl CompactionFilter for BlockingFilter {
    fn filter_item(&mut self, _: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        self.merge_started.get_or_init(|| ());
        self.merge_may_continue.wait();
        Ok(Verdict::Keep)
    }
}

#[test]
fn a_flush_does_not_wait_for_a_long_merge() {
    let merges: [fn(&Levels) -> _; 3] = [
        Levels::compact,
        |levels| levels.drain_level_0(0),
        |levels| levels.merge_all(0),
    ];
    for merge in merges {
        let dir = tempfile::tempdir().unwrap();
        let blocking_filter = BlockingFilter::default();
        let guard = Arc::new(CompactionGuard::new(dir.path()));
        let mut fixture =
            Fixture::with_filter(dir.path(), Arc::new(blocking_filter.clone()), guard.clone());
        for _ in 0..4 {
            (0..KEY_COUNT).for_each(|key| fixture.put_or_remove(key, 1));
            fixture.flush_to_level(0);
        }

        let levels = Levels::new(Arc::new(ViewPublisher::new(&fixture.tree)), guard);
        let merge_thread = thread::Builder::new()
            .spawn(move || merge(&levels).unwrap())
            .unwrap();
        blocking_filter.merge_started.wait();
        (0..KEY_COUNT / 2).for_each(|key| fixture.put_or_remove(key, key % 2));
        fixture.tree.rotate_memtable();
        let is_flushed = (0..3000).any(|_| {
            thread::park_timeout(Duration::from_millis(10));
            fixture.tree.sealed_memtable_count() == 0
        });

        blocking_filter.merge_may_continue.set(()).unwrap();
        assert_eq!(merge_thread.join().unwrap(), CompactionOutcome::Done);
        assert!(is_flushed);
        fixture.assert_matches_model();
    }
}
