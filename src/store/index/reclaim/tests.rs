//! Passes and rewrites on a real tree, compared with a map.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use lsm_tree::compaction::filter::Context;
use lsm_tree::compaction::{CompactionFilter, Factory, ItemAccessor, PullDown, Verdict};
use lsm_tree::{AbstractTree, AnyTree, Config, Guard as _, SeqNo, SequenceNumberCounter, Table};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Pass, measure};
use crate::index::guard::Guard;
use crate::index::levels::{CompactionOutcome, Levels, bytes_of};
use crate::index::view::Views;

const KEYS: u64 = 200;

struct Rig {
    tree: AnyTree,
    levels: Levels,
    model: BTreeMap<Vec<u8>, Vec<u8>>,
    written: u64,
}

impl Rig {
    fn open(dir: &Path) -> Self {
        let guard = Arc::new(Guard::new(dir));
        Self::with_filter(dir, guard.clone(), guard)
    }

    fn with_filter(dir: &Path, filter: Arc<dyn Factory>, guard: Arc<Guard>) -> Self {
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
            levels: Levels::new(Arc::new(Views::new(&tree)), guard),
            tree,
            model: BTreeMap::new(),
            written: 0,
        }
    }

    /// Stores `words` random words, or removes the key if that is 0.
    fn set(&mut self, key: u64, words: u64) {
        self.written += 1;
        let key = key.to_be_bytes().to_vec();
        if words == 0 {
            self.model.remove(&key);
            self.tree.remove(key, self.written);
        } else {
            let value: Vec<u8> = (0..words)
                .flat_map(|n| random(self.written, n).to_le_bytes())
                .collect();
            self.model.insert(key.clone(), value.clone());
            self.tree.insert(key, value, self.written);
        }
    }

    fn flush_to(&self, level: u8) {
        self.tree.rotate_memtable();
        self.levels.flush().unwrap();
        if level > 0 {
            self.tree
                .compact(Arc::new(PullDown(0, level)), SeqNo::MAX)
                .unwrap();
        }
    }

    fn check(&self) {
        let all = self
            .tree
            .iter(SeqNo::MAX, None)
            .map(|entry| entry.into_inner().unwrap());
        assert!(
            all.map(|(key, value)| (key.to_vec(), value.to_vec()))
                .eq(self.model.clone())
        );
        for key in (0..KEYS).map(u64::to_be_bytes) {
            assert_eq!(
                self.tree.get(key, SeqNo::MAX).unwrap().as_deref(),
                self.model.get(&key[..]).map(Vec::as_slice)
            );
        }
    }

    fn pass(&self, is_short: bool) -> CompactionOutcome {
        let mut pass = Pass::begin(&self.levels, is_short);
        (0..100)
            .find_map(|_| pass.step(&self.levels).unwrap())
            .unwrap()
    }

    fn rewrite_all(&self) {
        let ids = || {
            self.levels
                .tables()
                .iter()
                .map(Table::id)
                .collect::<Vec<_>>()
        };
        for id in ids() {
            self.levels.rewrite(id, 0).unwrap();
            self.check();
        }
        for id in ids() {
            let (table, newer) = self.levels.with_newer(id).unwrap();
            assert_eq!(measure(&table, &newer).unwrap().values, 0);
        }
    }
}

fn random(seed: u64, n: u64) -> u64 {
    xxh3_64_with_seed(&n.to_le_bytes(), seed)
}

#[test]
fn a_rewrite_on_any_level_drops_all_garbage_and_changes_no_read() {
    // The bits of the seed say which of the levels 2 to 5 are used.
    for seed in 1..16 {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = Rig::open(dir.path());
        for level in (2..=6)
            .rev()
            .filter(|level| (seed | 16) >> (level - 2) & 1 == 1)
        {
            for _ in 0..KEYS {
                let dice = random(seed, rig.written);
                rig.set(dice % KEYS, (dice >> 32) % 3 * 20);
            }
            rig.flush_to(level);
            if level == 6 {
                rig.tree.major_compact(4096, SeqNo::MAX).unwrap();
                assert!(rig.levels.level(6).len() > 1);
            }
        }
        rig.rewrite_all();
        let model = std::mem::take(&mut rig.model);
        drop(rig);
        Rig {
            model,
            ..Rig::open(dir.path())
        }
        .check();
    }
}

#[test]
fn small_flushes_are_merged_with_each_other_and_leave_a_large_table_alone() {
    let dir = tempfile::tempdir().unwrap();
    let mut rig = Rig::open(dir.path());
    (0..KEYS).for_each(|key| rig.set(key, 1000));
    rig.flush_to(6);
    let large = rig.levels.level(6)[0].id();

    for round in 0..12 {
        rig.set(round, round % 2);
        rig.set(KEYS - 1, 1);
        rig.flush_to(0);
        while rig.levels.compact().unwrap() == CompactionOutcome::Done {}
        assert!(rig.levels.level(0).len() < 4);
        rig.check();
    }
    assert_eq!(rig.levels.level(6)[0].id(), large);
}

#[test]
fn rewrites_go_on_when_interrupted_ones_have_used_up_the_levels() {
    let dir = tempfile::tempdir().unwrap();
    let mut rig = Rig::open(dir.path());
    (0..KEYS).for_each(|key| rig.set(key, 20));
    rig.flush_to(6);
    for level in (1..=5).rev() {
        rig.set(level.into(), 0);
        rig.flush_to(level);
    }
    rig.rewrite_all();
}

#[test]
fn a_small_share_of_garbage_is_reclaimed_only_when_space_is_short() {
    let dir = tempfile::tempdir().unwrap();
    let mut rig = Rig::open(dir.path());
    (0..KEYS).for_each(|key| rig.set(key, 10_000));
    rig.flush_to(6);
    (0..15).for_each(|key| rig.set(key, 0));
    rig.flush_to(0);
    let before = bytes_of(&rig.levels.tables());
    assert_eq!(rig.pass(false), CompactionOutcome::NothingToDo);
    assert_eq!(rig.pass(true), CompactionOutcome::Done);
    assert!(bytes_of(&rig.levels.tables()) <= before - 14 * 80_000);
    assert_eq!(rig.pass(true), CompactionOutcome::NothingToDo);
    rig.check();
}

#[test]
fn a_pass_reports_a_table_that_cannot_be_read() {
    let dir = tempfile::tempdir().unwrap();
    let mut rig = Rig::open(dir.path());
    for (level, words) in [(6, 100), (5, 2000), (0, 0)] {
        (0..KEYS).for_each(|key| rig.set(key, words));
        rig.flush_to(level);
    }
    let path = dir
        .path()
        .join(format!("tables/{}", rig.levels.level(6)[0].id()));
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[50_000] ^= 1;
    std::fs::write(&path, bytes).unwrap();

    let mut pass = Pass::begin(&rig.levels, false);
    assert!((0..3).any(|_| pass.step(&rig.levels).is_err()));
}

/// Holds a merge at its first value.
#[derive(Clone, Default)]
struct Gate {
    reached: Arc<OnceLock<()>>,
    opened: Arc<OnceLock<()>>,
}

impl Factory for Gate {
    fn name(&self) -> &str {
        "gate"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(self.clone())
    }
}

impl CompactionFilter for Gate {
    fn filter_item(&mut self, _: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        self.reached.get_or_init(|| ());
        self.opened.wait();
        Ok(Verdict::Keep)
    }
}

#[test]
fn a_flush_does_not_wait_for_a_long_merge() {
    let merges: [fn(&Levels) -> _; 3] = [
        Levels::compact,
        |it| it.empty_level_0(0),
        |it| it.merge_all(0),
    ];
    for merge in merges {
        let dir = tempfile::tempdir().unwrap();
        let gate = Gate::default();
        let guard = Arc::new(Guard::new(dir.path()));
        let mut rig = Rig::with_filter(dir.path(), Arc::new(gate.clone()), guard.clone());
        for _ in 0..4 {
            (0..KEYS).for_each(|key| rig.set(key, 1));
            rig.flush_to(0);
        }

        let levels = Levels::new(Arc::new(Views::new(&rig.tree)), guard);
        let merging = thread::Builder::new()
            .spawn(move || merge(&levels).unwrap())
            .unwrap();
        gate.reached.wait();
        (0..KEYS / 2).for_each(|key| rig.set(key, key % 2));
        rig.tree.rotate_memtable();
        let is_flushed = (0..3000).any(|_| {
            thread::park_timeout(Duration::from_millis(10));
            rig.tree.sealed_memtable_count() == 0
        });

        gate.opened.set(()).unwrap();
        assert_eq!(merging.join().unwrap(), CompactionOutcome::Done);
        assert!(is_flushed);
        rig.check();
    }
}
