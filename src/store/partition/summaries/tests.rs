//! Compares the kept summaries and the due index with a fresh scan, on a real journal and index.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::saved::Saved;
use super::scrub::{Pass, Scan, ScrubOutcome};
use crate::disk::FsDisk;
use crate::index::Index;
use crate::journal::recovery;
use crate::partition::open::{DiskStore, Owner, SIZES, open_dir};
use crate::partition::{Decision, Pending, record};
use crate::repair::journal::JournalRepair;
use ringfort_base::codec::{self, Blob};
use ringfort_base::id::{BucketId, ClusterId, Incarnation, NodeId, PartitionId};
use ringfort_base::time;
use ringfort_proto::cluster::purge::Due;
use ringfort_proto::cluster::purge::sweep::{DueRow, Lane};
use ringfort_proto::cluster::summary::{Footprint, Summary};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::{Actor, Dot};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::{Content, Object, Sibling, Stamp};

const PARTITION: PartitionId = PartitionId(7);
const OWNER: Owner = Owner {
    cluster: ClusterId(1),
    node: NodeId(1),
    is_first_start: false,
};
const TIMEOUT: Duration = Duration::from_secs(60);

/// Keys of ten buckets, which is more than keep their leaves.
fn keys() -> Vec<IndexKey> {
    let key = |n: u32| {
        IndexKey::new(
            BucketId(1 + n % 10),
            &Key::new(n.to_string().into()).unwrap(),
        )
    };
    (0..u32::MAX)
        .map(key)
        .filter(|key| key.partition() == PARTITION)
        .take(60)
        .collect()
}

/// A tombstone, a lasting value or one that expires. A few values fill a page of the scrub.
fn object(counter: u64, dice: u64) -> Object {
    let dot = Dot {
        actor: Actor {
            node: NodeId(2),
            incarnation: Incarnation(1),
        },
        counter,
    };
    let body = Blob(vec![7; (dice % 60_000) as usize].into());
    let value = Content::Value {
        content_type: String::new(),
        body,
    };
    let content = if dice % 4 == 1 {
        Content::Tombstone
    } else {
        value
    };
    let expires_ms = (dice % 3 == 1).then_some(dice % 10_000_000);

    let mut object = Object::default();
    object.context.add_run(dot);
    object.siblings.push(Sibling {
        dot,
        stamp: Stamp(counter << 24),
        expires_ms,
        content,
    });
    object
}

fn copy(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &to.join(entry.file_name()))?;
        } else if entry
            .path()
            .extension()
            .is_none_or(|it| it != "jnl" && it != "new")
        {
            fs::copy(entry.path(), to.join(entry.file_name()))?;
        }
    }
    Ok(())
}

struct Rig {
    store: DiskStore,
    dir: tempfile::TempDir,
}

impl Rig {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        ["journal", "index"]
            .iter()
            .for_each(|name| fs::create_dir(dir.path().join(name)).unwrap());
        let rig = Self::open(dir, true);
        assert_eq!(rig.scrub(), ScrubOutcome::Rebuilt);
        rig.store.save_summaries().unwrap();
        rig
    }

    fn open(dir: tempfile::TempDir, is_first_start: bool) -> Self {
        let owner = Owner {
            is_first_start,
            ..OWNER
        };
        let on_poison = Box::new(|error: &_| panic!("{error}"));
        let (store, _) = open_dir(
            &dir.path().join("journal"),
            &dir.path().join("index"),
            owner,
            on_poison,
        )
        .unwrap();
        Self { store, dir }
    }

    fn restart(self, meanwhile: impl FnOnce(&Path)) -> Self {
        let Self { store, dir } = self;
        store.close_and_wait();

        meanwhile(dir.path());
        Self::open(dir, false)
    }

    /// Loses the memtables, as a kill does.
    fn crash(self) -> Self {
        self.store.progress().suspend_checkpoints(true);
        self.restart(|_| ())
    }

    fn file(&self) -> PathBuf {
        self.dir.path().join("index/db/summaries")
    }

    fn change(&self, keys: &[IndexKey], counter: u64, dice: u64) -> Option<Pending> {
        let key = &keys[(dice >> 40) as usize % keys.len()];
        let object = object(counter, dice);
        let decide = |decision: Decision<()>| self.store.update(key, |_, _| decision).unwrap().0;
        match (dice >> 32) % 8 {
            0 => decide(Decision::Remove(())),
            1 => Some(self.store.remove_entry(key).unwrap()),
            2..5 => self.store.merge(key, &object, Kind::Lww, 0).unwrap(),
            _ => decide(Decision::Store(Arc::new(object), ())),
        }
    }

    fn write(&self, keys: &[IndexKey], seed: u64, counters: std::ops::Range<u64>) {
        let change = |counter: u64| {
            self.change(
                keys,
                counter + 1,
                xxh3_64_with_seed(&counter.to_le_bytes(), seed),
            )
        };
        let pending: Vec<_> = counters.filter_map(change).collect();
        pending
            .into_iter()
            .for_each(|it| it.durable_blocking().unwrap());
    }

    fn catch_up(&self) {
        self.store
            .progress()
            .wait_for(self.store.journal().durable(), time::mono() + TIMEOUT)
            .unwrap();
    }

    fn scrub_page(&self) -> ScrubOutcome {
        self.store.scrub_page(PARTITION, &|_| true).unwrap().0
    }

    fn scrub(&self) -> ScrubOutcome {
        std::iter::repeat_with(|| self.scrub_page())
            .find(|it| *it != ScrubOutcome::Unfinished)
            .unwrap()
    }

    /// `None` if there is no summary.
    fn matches_a_scan(&self) -> Option<bool> {
        self.catch_up();
        let mut scanned = Summary::default();
        let mut due = BTreeSet::new();
        let mut visit = |stored: &[u8], sealed: &[u8]| {
            let key = IndexKey::of_record(stored);
            let object = Object::decode(&key, sealed).unwrap();
            scanned.replace(key.bucket(), stored, None, Some(Footprint::of(&object)));
            due.extend(Due::of(&object).map(|due| DueRow::new(&key, due)));
            ControlFlow::Continue(())
        };
        self.store.scan_raw(PARTITION, &mut visit).unwrap();

        let rows = Lane::ALL.map(|lane| {
            self.store
                .due_rows(&DueRow::first(PARTITION, lane, 0), u64::MAX, 999)
                .unwrap()
        });
        self.store.summaries().read(PARTITION, |kept| {
            kept.agrees_with(&scanned, |_| true) && rows.iter().flatten().eq(&due)
        })
    }
}

#[test]
fn summaries_match_a_scan_through_writes_merges_purges_and_crashes() {
    let keys = keys();
    for seed in 0..3 {
        let mut rig = Rig::new();
        for step in 0..40_u64 {
            rig.write(&keys, seed, step * 20..(step + 1) * 20);

            let shared = &rig.store.shared;
            match xxh3_64_with_seed(&step.to_be_bytes(), seed) % 8 {
                0 | 1 => rig = rig.crash(),
                2 => rig = rig.restart(|_| ()),
                // The tables get ahead of the journal's checkpoint.
                3 => shared
                    .summaries
                    .seal(&shared.index, 0)
                    .and_then(|()| shared.index.wait_for_flush(time::mono() + TIMEOUT))
                    .unwrap(),
                // The file gets ahead of the tables, or the due index ahead of the file.
                4 => rig.store.save_summaries().unwrap(),
                5 => shared
                    .summaries
                    .due
                    .tree()
                    .iter()
                    .for_each(|it| it.settle(time::mono() + TIMEOUT).unwrap()),
                _ => assert_ne!(rig.scrub_page(), ScrubOutcome::Mismatch),
            }
            assert_eq!(rig.matches_a_scan(), Some(true), "seed {seed}, step {step}");
        }
        rig.store.close();
    }
}

#[test]
fn writes_during_a_rebuild_or_a_check_are_counted_once() {
    let keys = keys();
    let rig = Rig::new();
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            for step in 0..200 {
                rig.write(&keys, 0, step * 3..(step + 1) * 3);
                rig.catch_up();
            }
            is_done.store(true, Ordering::Relaxed);
        });

        while !is_done.load(Ordering::Relaxed) {
            let summaries = rig.store.summaries();
            summaries.invalidate(&mut summaries.writer.lock(), PARTITION);
            assert_eq!(
                [rig.scrub(), rig.scrub()],
                [ScrubOutcome::Rebuilt, ScrubOutcome::Verified]
            );
        }
    });
    assert_eq!(rig.matches_a_scan(), Some(true));
    rig.store.close();
}

#[test]
fn the_mutant_that_forgets_an_update_is_caught_and_the_scrub_corrects_it() {
    let keys = keys();
    let rig = Rig::new();
    rig.write(&keys[1..], 0, 0..50);
    rig.catch_up();

    let uncounted = object(99, 1).encode(&keys[0]);
    rig.store
        .shared
        .index
        .apply_one(keys[0].as_bytes(), Some(&uncounted))
        .unwrap();
    assert_eq!(rig.matches_a_scan(), Some(false));

    assert_eq!(
        [rig.scrub(), rig.scrub()],
        [ScrubOutcome::Mismatch, ScrubOutcome::Rebuilt]
    );
    assert_eq!(rig.matches_a_scan(), Some(true));
    assert_eq!(rig.store.summaries().pass().mismatch.unwrap().0, PARTITION);
    rig.store.close();
}

#[test]
fn due_rows_are_durable_with_and_without_a_flush_of_their_tree() {
    let long = |n: u32| IndexKey::new(BucketId(1), &Key::new(format!("{n:01000}").into()).unwrap());
    let keys: Vec<_> = (0..u32::MAX)
        .map(long)
        .filter(|key| key.partition() == PARTITION)
        .take(20)
        .collect();
    let mut rig = Rig::new();
    for round in 1..=20 {
        for key in &keys {
            let tombstone = Arc::new(object(round * 10, 1));
            rig.store
                .update(key, |_, _| Decision::Store(tombstone, ()))
                .unwrap()
                .0
                .unwrap()
                .durable_blocking()
                .unwrap();
        }
        rig.catch_up();
        rig.store.save_summaries().unwrap();

        rig = rig.crash();
        assert_eq!(rig.matches_a_scan(), Some(true), "round {round}");
        assert!(
            round > 1 || rig.store.summaries().due().bytes() == 0,
            "a save has waited for a flush"
        );
    }
    assert!(rig.store.summaries().due().bytes() > 0);
    rig.store.close();
}

#[test]
fn the_scrub_resumes_at_its_cursor_after_a_restart() {
    let rig = Rig::new();
    rig.write(&keys(), 0, 0..300);
    rig.catch_up();
    let pages = |rig: &Rig| {
        (1..99)
            .find(|_| rig.scrub_page() == ScrubOutcome::Verified)
            .unwrap()
    };
    let all = pages(&rig);

    assert_eq!(rig.scrub_page(), ScrubOutcome::Unfinished);
    let rig = rig.restart(|_| ());
    assert_eq!(pages(&rig), all - 1);
    rig.store.close();
}

#[test]
fn summaries_that_may_not_describe_the_index_are_rebuilt() {
    let keys = keys();
    let mut rig = Rig::new();
    for fault in 0..5 {
        let file = rig.file();
        let outdated = fs::read(&file).unwrap();
        rig = rig.restart(|dir| copy(&dir.join("journal"), &dir.join("earlier")).unwrap());
        rig.write(&keys, fault, fault * 9..(fault + 1) * 9);

        rig = rig.restart(|dir| match fault {
            0 => {
                fs::remove_dir_all(dir.join("journal")).unwrap();
                fs::rename(dir.join("earlier"), dir.join("journal")).unwrap();

                let (journal, index) = (dir.join("journal"), dir.join("index"));
                JournalRepair::plan(&journal, &index)
                    .unwrap()
                    .unwrap()
                    .install(&journal, &index, OWNER)
                    .unwrap();
            }
            1 => fs::write(&file, outdated).unwrap(),
            2 => fs::write(&file, "damaged").unwrap(),
            3 => fs::remove_dir_all(dir.join("index/db/due")).unwrap(),
            _ => {
                // A release without summaries starts, and is killed before its first checkpoint.
                let disk = Arc::new(FsDisk::new(dir.join("journal")));
                let (mut log, _) = recovery::open(disk, SIZES, None, &mut |_, _| Ok(())).unwrap();
                log.append([record::encode_incarnation(Incarnation(1)).as_slice()])
                    .unwrap();
                log.sync().unwrap();
            }
        });

        assert_eq!(
            (rig.matches_a_scan(), rig.scrub()),
            (None, ScrubOutcome::Rebuilt),
            "fault {fault}"
        );
        assert_eq!(rig.matches_a_scan(), Some(true), "fault {fault}");
        rig.store.save_summaries().unwrap();
    }
    rig.store.close();
}

#[test]
fn the_file_and_the_due_rows_keep_their_format() {
    let key = IndexKey::in_partition(PARTITION, BucketId(1), b"key");
    let mut summary = Summary::default();
    summary.replace(
        key.bucket(),
        key.as_bytes(),
        None,
        Some(Footprint::of(&object(1, 4))),
    );
    let saved = Saved {
        next_group: 1,
        last_change: Some(2),
        garbage_bytes: 3,
        due_garbage_bytes: Some(4),
        due_unflushed: Blob(vec![1, 9, 1].into()),
        pass: Pass {
            began_ms: 5,
            completed_ms: Some(6),
            mismatch: Some((PARTITION, 8)),
            ..Pass::default()
        },
        scan: Some(Scan::new(PARTITION)),
        summaries: std::borrow::Cow::Owned([(PARTITION, summary)].into()),
    };

    let row = |dice| super::due::encode(&DueRow::new(&key, Due::of(&object(99, dice)).unwrap()));
    let lines = [saved.encode(), row(1), row(4)].map(|bytes| codec::hex(&bytes) + "\n");
    assert_eq!(lines.concat(), include_str!("golden_v1.hex"));
}
