//! Tests that two incrementally maintained structures match a fresh scan of a store on a real disk:
//!
//! - the summaries, which hold each partition's totals and Merkle trees;
//! - the due index, which lists the tombstones and expiring objects.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::saved::SavedSummaries;
use super::scrub::{PartitionScan, ScrubOutcome, ScrubPass};
use crate::disk::FsDisk;
use crate::index::Index;
use crate::journal::recovery;
use crate::partition::open::{DiskStore, SEGMENT_SIZES, StoreOwner, open_dir};
use crate::partition::{Decision, PendingCommit, record};
use crate::repair::journal::JournalRepair;
use ringfort_base::codec::{self, Blob};
use ringfort_base::id::{BucketId, ClusterId, Incarnation, NodeId, PartitionId};
use ringfort_base::time;
use ringfort_proto::cluster::purge::PurgeEligibility;
use ringfort_proto::cluster::purge::sweep::{DueRow, DueSection};
use ringfort_proto::cluster::summary::{Footprint, PartitionSummary};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::{Actor, Dot};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::{Content, Object, Sibling, Stamp};

const PARTITION: PartitionId = PartitionId(7);
const OWNER: StoreOwner = StoreOwner {
    cluster: ClusterId(1),
    node: NodeId(1),
    is_first_start: false,
};
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns 60 keys of one partition, spread over ten buckets. A summary stores Merkle leaves for
/// only a limited number of buckets. Ten is above that limit, so the tests cover buckets with and
/// without leaves.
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

/// Builds a tombstone, a permanent value or an expiring value, depending on `random`. Values are
/// large, so that the scrub (the integrity check that rebuilds summaries) reads only a few per
/// page.
fn random_object(counter: u64, random: u64) -> Object {
    let dot = Dot {
        actor: Actor {
            node: NodeId(2),
            incarnation: Incarnation(1),
        },
        counter,
    };
    let body = Blob(vec![7; (random % 60_000) as usize].into());
    let value = Content::Value {
        content_type: String::new(),
        body,
    };
    let content = if random % 4 == 1 {
        Content::Tombstone
    } else {
        value
    };
    let expires_ms = (random % 3 == 1).then_some(random % 10_000_000);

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

fn copy_without_segments(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            copy_without_segments(&entry.path(), &to.join(entry.file_name()))?;
        } else if entry
            .path()
            .extension()
            .is_none_or(|extension| extension != "jnl" && extension != "new")
        {
            fs::copy(entry.path(), to.join(entry.file_name()))?;
        }
    }
    Ok(())
}

struct Fixture {
    store: DiskStore,
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        ["journal", "index"]
            .iter()
            .for_each(|name| fs::create_dir(dir.path().join(name)).unwrap());
        let fixture = Self::open(dir, true);
        assert_eq!(fixture.scrub(), ScrubOutcome::Rebuilt);
        fixture.store.save_summaries().unwrap();
        fixture
    }

    fn open(dir: tempfile::TempDir, is_first_start: bool) -> Self {
        let owner = StoreOwner {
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

    fn restart(self, while_stopped: impl FnOnce(&Path)) -> Self {
        let Self { store, dir } = self;
        store.close_and_wait();

        while_stopped(dir.path());
        Self::open(dir, false)
    }

    /// Restarts without a checkpoint, so that the memtables are lost as in a crash.
    fn crash(self) -> Self {
        self.store.index_progress().set_checkpoints_suspended(true);
        self.restart(|_| ())
    }

    fn summaries_path(&self) -> PathBuf {
        self.dir.path().join("index/db/summaries")
    }

    fn submit_random_change(
        &self,
        keys: &[IndexKey],
        counter: u64,
        random: u64,
    ) -> Option<PendingCommit> {
        let key = &keys[(random >> 40) as usize % keys.len()];
        let object = random_object(counter, random);
        let submit_decision =
            |decision: Decision<()>| self.store.update(key, |_, _| decision).unwrap().0;
        match (random >> 32) % 8 {
            0 => submit_decision(Decision::Remove(())),
            1 => Some(self.store.remove_without_read(key).unwrap()),
            2..5 => self.store.merge(key, &object, Kind::Lww, 0).unwrap(),
            _ => submit_decision(Decision::Store(Arc::new(object), ())),
        }
    }

    fn write_random_changes(&self, keys: &[IndexKey], seed: u64, counters: std::ops::Range<u64>) {
        let submit_change = |counter: u64| {
            self.submit_random_change(
                keys,
                counter + 1,
                xxh3_64_with_seed(&counter.to_le_bytes(), seed),
            )
        };
        let pending: Vec<_> = counters.filter_map(submit_change).collect();
        pending
            .into_iter()
            .for_each(|pending| pending.wait_durable_blocking().unwrap());
    }

    fn wait_for_index(&self) {
        self.store
            .index_progress()
            .wait_for(
                self.store.journal().durable_sequence(),
                time::mono() + TIMEOUT,
            )
            .unwrap();
    }

    fn scrub_page(&self) -> ScrubOutcome {
        self.store.scrub_page(PARTITION, &|_| true).unwrap().0
    }

    fn scrub(&self) -> ScrubOutcome {
        std::iter::repeat_with(|| self.scrub_page())
            .find(|outcome| *outcome != ScrubOutcome::Unfinished)
            .unwrap()
    }

    /// Whether the summary and the due index match a fresh scan. `None` if there is no summary.
    fn derived_data_matches_scan(&self) -> Option<bool> {
        self.wait_for_index();
        let mut scanned_summary = PartitionSummary::default();
        let mut expected_due_rows = BTreeSet::new();
        let mut visit = |key_bytes: &[u8], encoded_object: &[u8]| {
            let key = IndexKey::from_validated(key_bytes);
            let object = Object::decode(&key, encoded_object).unwrap();
            scanned_summary.record_change(
                key.bucket(),
                key_bytes,
                None,
                Some(Footprint::of(&object)),
            );
            expected_due_rows.extend(
                PurgeEligibility::of(&object).map(|eligibility| DueRow::new(&key, eligibility)),
            );
            ControlFlow::Continue(())
        };
        self.store
            .scan_partition_raw(PARTITION, &mut visit)
            .unwrap();

        let due_rows_by_section = DueSection::ALL.map(|section| {
            self.store
                .due_rows(
                    &DueRow::start_of_second(PARTITION, section, 0),
                    u64::MAX,
                    999,
                )
                .unwrap()
        });
        self.store
            .summaries()
            .read(PARTITION, |maintained_summary| {
                maintained_summary.agrees_with(&scanned_summary, |_| true)
                    && due_rows_by_section.iter().flatten().eq(&expected_due_rows)
            })
    }
}

#[test]
fn summaries_match_a_scan_through_writes_merges_purges_and_crashes() {
    let keys = keys();
    for seed in 0..3 {
        let mut fixture = Fixture::new();
        for step in 0..40_u64 {
            fixture.write_random_changes(&keys, seed, step * 20..(step + 1) * 20);

            let shared = &fixture.store.shared;
            match xxh3_64_with_seed(&step.to_be_bytes(), seed) % 8 {
                0 | 1 => fixture = fixture.crash(),
                2 => fixture = fixture.restart(|_| ()),
                // Flush the index, so that its tables are ahead of the journal's checkpoint.
                3 => shared
                    .summaries
                    .start_checkpoint(&shared.index, 0)
                    .and_then(|()| shared.index.wait_for_flush(time::mono() + TIMEOUT))
                    .unwrap(),
                // Make the summaries file newer than the index's tables.
                4 => fixture.store.save_summaries().unwrap(),
                // Make the due index newer than the summaries file.
                5 => shared
                    .summaries
                    .due_index
                    .tree()
                    .iter()
                    .for_each(|tree| tree.flush_all(time::mono() + TIMEOUT).unwrap()),
                _ => assert_ne!(fixture.scrub_page(), ScrubOutcome::Mismatch),
            }
            assert_eq!(
                fixture.derived_data_matches_scan(),
                Some(true),
                "seed {seed}, step {step}"
            );
        }
        fixture.store.close();
    }
}

#[test]
fn writes_during_a_scrub_are_counted_once() {
    let keys = keys();
    let fixture = Fixture::new();
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            for step in 0..200 {
                fixture.write_random_changes(&keys, 0, step * 3..(step + 1) * 3);
                fixture.wait_for_index();
            }
            is_done.store(true, Ordering::Relaxed);
        });

        while !is_done.load(Ordering::Relaxed) {
            let summaries = fixture.store.summaries();
            summaries.invalidate(&mut summaries.writer.lock(), PARTITION);
            assert_eq!(
                [fixture.scrub(), fixture.scrub()],
                [ScrubOutcome::Rebuilt, ScrubOutcome::Verified]
            );
        }
    });
    assert_eq!(fixture.derived_data_matches_scan(), Some(true));
    fixture.store.close();
}

#[test]
fn the_scrub_detects_and_corrects_a_write_that_bypassed_the_summary() {
    let keys = keys();
    let fixture = Fixture::new();
    fixture.write_random_changes(&keys[1..], 0, 0..50);
    fixture.wait_for_index();

    let bypassing_object = random_object(99, 1).encode(&keys[0]);
    fixture
        .store
        .shared
        .index
        .apply_one(keys[0].as_bytes(), Some(&bypassing_object))
        .unwrap();
    assert_eq!(fixture.derived_data_matches_scan(), Some(false));

    assert_eq!(
        [fixture.scrub(), fixture.scrub()],
        [ScrubOutcome::Mismatch, ScrubOutcome::Rebuilt]
    );
    assert_eq!(fixture.derived_data_matches_scan(), Some(true));
    assert_eq!(
        fixture
            .store
            .summaries()
            .scrub_pass()
            .last_mismatch
            .unwrap()
            .0,
        PARTITION
    );
    fixture.store.close();
}

#[test]
fn due_rows_survive_a_crash_with_and_without_a_due_index_flush() {
    let long_key =
        |n: u32| IndexKey::new(BucketId(1), &Key::new(format!("{n:01000}").into()).unwrap());
    let keys: Vec<_> = (0..u32::MAX)
        .map(long_key)
        .filter(|key| key.partition() == PARTITION)
        .take(20)
        .collect();
    let mut fixture = Fixture::new();
    for round in 1..=20 {
        for key in &keys {
            let tombstone = Arc::new(random_object(round * 10, 1));
            fixture
                .store
                .update(key, |_, _| Decision::Store(tombstone, ()))
                .unwrap()
                .0
                .unwrap()
                .wait_durable_blocking()
                .unwrap();
        }
        fixture.wait_for_index();
        fixture.store.save_summaries().unwrap();

        fixture = fixture.crash();
        assert_eq!(
            fixture.derived_data_matches_scan(),
            Some(true),
            "round {round}"
        );
        assert!(
            round > 1 || fixture.store.summaries().due_index().disk_bytes() == 0,
            "a save has waited for a flush"
        );
    }
    assert!(fixture.store.summaries().due_index().disk_bytes() > 0);
    fixture.store.close();
}

#[test]
fn the_scrub_resumes_at_its_cursor_after_a_restart() {
    let fixture = Fixture::new();
    fixture.write_random_changes(&keys(), 0, 0..300);
    fixture.wait_for_index();
    let pages_until_verified = |fixture: &Fixture| {
        (1..99)
            .find(|_| fixture.scrub_page() == ScrubOutcome::Verified)
            .unwrap()
    };
    let total_pages = pages_until_verified(&fixture);

    assert_eq!(fixture.scrub_page(), ScrubOutcome::Unfinished);
    let fixture = fixture.restart(|_| ());
    assert_eq!(pages_until_verified(&fixture), total_pages - 1);
    fixture.store.close();
}

#[test]
fn possibly_stale_or_damaged_summaries_are_rebuilt() {
    let keys = keys();
    let mut fixture = Fixture::new();
    for fault in 0..5 {
        let summaries_path = fixture.summaries_path();
        let outdated_file = fs::read(&summaries_path).unwrap();
        fixture = fixture.restart(|dir| {
            copy_without_segments(&dir.join("journal"), &dir.join("earlier")).unwrap()
        });
        fixture.write_random_changes(&keys, fault, fault * 9..(fault + 1) * 9);

        fixture = fixture.restart(|dir| match fault {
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
            1 => fs::write(&summaries_path, outdated_file).unwrap(),
            2 => fs::write(&summaries_path, "damaged").unwrap(),
            3 => fs::remove_dir_all(dir.join("index/db/due")).unwrap(),
            _ => {
                // Simulate a run of an old release that does not maintain summaries. That release
                // writes its startup record, and is killed before its first checkpoint.
                let disk = Arc::new(FsDisk::new(dir.join("journal")));
                let (mut log, _) =
                    recovery::open(disk, SEGMENT_SIZES, None, &mut |_, _| Ok(())).unwrap();
                log.append([record::encode_incarnation(Incarnation(1)).as_slice()])
                    .unwrap();
                log.sync().unwrap();
            }
        });

        assert_eq!(
            (fixture.derived_data_matches_scan(), fixture.scrub()),
            (None, ScrubOutcome::Rebuilt),
            "fault {fault}"
        );
        assert_eq!(
            fixture.derived_data_matches_scan(),
            Some(true),
            "fault {fault}"
        );
        fixture.store.save_summaries().unwrap();
    }
    fixture.store.close();
}

#[test]
fn the_summaries_file_and_due_rows_match_the_golden_file() {
    let key = IndexKey::in_partition(PARTITION, BucketId(1), b"key");
    let mut summary = PartitionSummary::default();
    summary.record_change(
        key.bucket(),
        key.as_bytes(),
        None,
        Some(Footprint::of(&random_object(1, 4))),
    );
    let saved = SavedSummaries {
        next_journal_group: 1,
        last_change_sequence: Some(2),
        main_index_garbage_bytes: 3,
        due_index_garbage_bytes: Some(4),
        unflushed_due_index_changes: Blob(vec![1, 9, 1].into()),
        scrub_pass: ScrubPass {
            started_at_ms: 5,
            completed_at_ms: Some(6),
            last_mismatch: Some((PARTITION, 8)),
            ..ScrubPass::default()
        },
        scrub_scan: Some(PartitionScan::new(PARTITION)),
        summaries: std::borrow::Cow::Owned([(PARTITION, summary)].into()),
    };

    let encoded_due_row = |random| {
        super::due::encode(&DueRow::new(
            &key,
            PurgeEligibility::of(&random_object(99, random)).unwrap(),
        ))
    };
    let lines = [saved.encode(), encoded_due_row(1), encoded_due_row(4)]
        .map(|bytes| codec::hex(&bytes) + "\n");
    assert_eq!(lines.concat(), include_str!("golden_v1.hex"));
}
