//! The running writer on a disk that fails: what was acked is durable, what is refused never comes
//! back, nobody waits for ever.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::journal::tests::memory_disk::{Faults, MemoryDisk, Platter};
use crate::journal::tests::{Records, XorShift, commit, open};
use crate::journal::writer::RecordBytes;
use crate::journal::writer::{
    Follower, JOURNAL_MARK_IDLE, Journal, NotCommitted, NotSubmitted, Sequence,
};
use crate::journal::{JournalError, Position, Sizes, format};
use ringfort_base::limits::RECORD_BYTES_MAX;
use ringfort_base::time;

const SIZES: Sizes = Sizes {
    first_segment: 2048,
    segment: 4096,
};

type Ack = oneshot::Receiver<Result<(), NotCommitted>>;

/// What the follower was told.
#[derive(Debug, Default)]
struct Notifications {
    committed: Records,
    refused: Records,
}

impl Notifications {
    fn assert_count(&self, last: Sequence) {
        let count = self.committed.len() + self.refused.len();
        assert_eq!(count, usize::try_from(last).unwrap());
    }
}

struct Notes(Arc<Mutex<Notifications>>);

impl Follower for Notes {
    fn committed(&mut self, records: Vec<RecordBytes>, last: Sequence, _: Position) {
        let mut notifications = self.0.lock();
        notifications
            .committed
            .extend(records.iter().map(|record| record.to_vec()));
        notifications.assert_count(last);
    }

    fn refused(&mut self, records: &[RecordBytes], last: Sequence) {
        let mut notifications = self.0.lock();
        notifications
            .refused
            .extend(records.iter().map(|record| record.to_vec()));
        notifications.assert_count(last);
    }
}

/// A running journal.
struct Rig {
    disk: MemoryDisk,
    journal: Journal<MemoryDisk>,
    notifications: Arc<Mutex<Notifications>>,
    poisoned: Arc<AtomicUsize>,
}

impl Rig {
    fn new(sizes: Sizes, faults: Faults) -> Self {
        let disk = MemoryDisk::default();
        let log = open(&disk, sizes).unwrap().log;
        disk.plan(faults);
        let notifications = Arc::<Mutex<Notifications>>::default();
        let poisoned = Arc::<AtomicUsize>::default();
        let count = Arc::clone(&poisoned);
        let on_poison = Box::new(move |_: &_| {
            count.fetch_add(1, Ordering::SeqCst);
        });
        let journal =
            Journal::spawn("test", log, Notes(Arc::clone(&notifications)), on_poison).unwrap();
        Self {
            disk,
            journal,
            notifications,
            poisoned,
        }
    }

    fn submit(&self, record: &[u8]) -> Result<Ack, NotSubmitted> {
        let (ack, acked) = oneshot::channel();
        self.journal.submit(record.to_vec(), ack).map(|_| acked)
    }

    /// Submits and waits; `None` where the journal ended meanwhile.
    fn write(&self, record: &[u8]) -> Option<Result<(), NotCommitted>> {
        self.submit(record).ok()?.blocking_recv().ok()
    }

    /// What a start finds after a power cut now.
    fn durable_records(&self) -> Records {
        records_on(self.disk.platter().after_cut())
    }

    fn poisoned(&self) -> usize {
        self.poisoned.load(Ordering::SeqCst)
    }
}

/// What a start finds on such a disk.
fn records_on(platter: Platter) -> Records {
    open(&MemoryDisk::holding(platter), SIZES)
        .unwrap()
        .records()
}

fn assert_holds(found: &Records, acked: &Records) {
    // Both are in the order of submission.
    let mut rest = found.iter();
    assert!(
        acked.iter().all(|record| rest.any(|known| known == record)),
        "an acked record is missing"
    );
}

#[test]
fn after_a_failed_sync_nothing_is_acked_and_nobody_waits() {
    for sync in 1..=20 {
        let rig = Rig::new(SIZES, Faults::sync_fails(sync));
        let mut random = XorShift(sync);
        let mut acked = Records::new();
        let mut failed = false;
        for _ in 0..40 {
            let batch: Records = (0..3).map(|_| random.bytes(60)).collect();
            let acks: Vec<_> = batch.iter().map(|record| rig.submit(record)).collect();
            for (record, ack) in batch.into_iter().zip(acks) {
                match ack.map(Ack::blocking_recv) {
                    Ok(Ok(Ok(()))) if failed => panic!("an ack after the failed sync {sync}"),
                    Ok(Ok(Ok(()))) => acked.push(record),
                    Ok(Ok(Err(_)) | Err(_)) | Err(_) => failed = true,
                }
            }
        }
        rig.journal.close();
        assert!(failed);
        assert_eq!(rig.poisoned(), 1, "sync {sync}");
        assert_eq!(rig.submit(b"late").unwrap_err(), NotSubmitted::Closed);
        assert_eq!(rig.notifications.lock().committed, acked);
        assert_holds(&rig.durable_records(), &acked);

        // The machine stays up: the cache shows what the disk never got. What a start replays must
        // be there for good, and until it has ended what was acked.
        let disk = MemoryDisk::holding(rig.disk.platter());
        disk.record();
        let replayed = open(&disk, SIZES).unwrap().records();
        assert_holds(&replayed, &acked);
        assert_eq!(
            records_on(disk.platter().after_cut()),
            replayed,
            "sync {sync}"
        );
        for platter in disk.take_history() {
            platter.for_each_image(&mut |image| assert_holds(&records_on(image), &acked));
        }
    }
}

#[test]
fn pending_writes_fail_when_the_journal_is_poisoned() {
    let sizes = Sizes {
        first_segment: 8 << 20,
        segment: 8 << 20,
    };
    let rig = Rig::new(sizes, Faults::sync_fails(1));
    // Two of these make two groups: those behind the failing one are still in the queue.
    let acks: Vec<_> = (0..4)
        .map_while(|_| rig.submit(&vec![1; RECORD_BYTES_MAX]).ok())
        .collect();
    assert!(!acks.is_empty());
    assert!(
        acks.into_iter()
            .all(|ack| !matches!(ack.blocking_recv(), Ok(Ok(()))))
    );
    rig.journal.close();
    assert_eq!(rig.poisoned(), 1);
}

#[test]
fn short_writes_lose_nothing() {
    for most in [7, 100, 513] {
        let rig = Rig::new(
            SIZES,
            Faults {
                write_bytes_max: Some(most),
                ..Faults::default()
            },
        );
        let mut random = XorShift(1);
        let records: Records = (0..40).map(|_| random.bytes(150)).collect();
        for record in &records {
            assert_eq!(rig.write(record), Some(Ok(())));
        }
        rig.journal.close();
        assert_eq!(rig.poisoned(), 0);
        assert_eq!(rig.durable_records(), records);
    }
}

#[test]
fn a_full_disk_refuses_until_there_is_room_again() {
    let rig = Rig::new(SIZES, Faults::default());
    let mut random = XorShift(2);
    let mut acked = Records::new();
    for round in 0..4 {
        rig.disk.plan(Faults::disk_full());
        let mut refused = 0;
        // A spare segment may be there already: two of them fill up.
        for _ in 0..60 {
            let batch: Records = (0..3).map(|_| random.bytes(100)).collect();
            let acks: Vec<_> = batch
                .iter()
                .map(|record| rig.submit(record).unwrap())
                .collect();
            for (record, ack) in batch.into_iter().zip(acks) {
                match ack.blocking_recv().unwrap() {
                    Ok(()) => acked.push(record),
                    Err(error) => {
                        assert_eq!(error, NotCommitted::NoSpace);
                        refused += 1;
                    }
                }
            }
        }
        assert!(refused > 0, "round {round}");
        rig.disk.plan(Faults::default());
        let record = random.bytes(100);
        assert_eq!(
            rig.write(&record),
            Some(Ok(())),
            "round {round}: there is room again"
        );
        acked.push(record);
        let notifications = rig.notifications.lock();
        assert_eq!(notifications.committed, acked);
        assert!(notifications.refused.len() >= refused);
        assert!(
            notifications
                .refused
                .iter()
                .all(|record| !acked.contains(record))
        );
    }
    rig.journal.close();
    assert_eq!(rig.poisoned(), 0);
    assert_eq!(rig.durable_records(), acked);
}

/// Every state that a kill or a power cut may leave now holds these records and no others, and
/// needs no mending.
fn assert_keeps(disk: &MemoryDisk, acked: &Records) {
    assert_eq!(records_on(disk.platter()), *acked);
    disk.platter()
        .for_each_image(&mut |image| assert_eq!(records_on(image), *acked));
}

#[test]
fn a_group_that_finds_room_for_a_part_of_it_is_refused_and_never_comes_back() {
    // Zeros at its end are in the segment already: without care, half of it would be all of it.
    let half_zeros = [[7; 100].as_slice(), &[0; 700]].concat();
    let mut refused = 0;
    for room in 0.. {
        let disk = MemoryDisk::default();
        let mut log = open(&disk, SIZES).unwrap().log;
        let mut acked = vec![vec![1; 50]];
        commit(&mut log, &acked);
        disk.plan(Faults::room_for(room));
        match log.append([half_zeros.as_slice()]) {
            Err(JournalError::NoSpace { .. }) => refused += 1,
            written => {
                written.unwrap();
                break;
            }
        }
        assert_keeps(&disk, &acked);
        std::assert_matches!(
            log.append([b"x".as_slice()]),
            Err(JournalError::NoSpace { .. }),
            "there is still no room"
        );
        assert_keeps(&disk, &acked);
        disk.plan(Faults::default());
        // The second one goes into the next segment.
        for record in [vec![2; 10], vec![3; 3000]] {
            commit(&mut log, std::slice::from_ref(&record));
            acked.push(record);
            assert_keeps(&disk, &acked);
        }
        let report = open(&disk, SIZES).unwrap().report;
        assert!(report.cut.is_none(), "{report:?}");
        assert!(report.repairs.is_empty(), "{report:?}");
    }
    assert!(refused > 100, "{refused}");
}

#[test]
fn a_start_without_room_reads_everything_and_writes_as_soon_as_there_is_some() {
    let first = vec![1; 50];
    let second = vec![2; 50];
    let mut started = 0;
    for room in (0..).step_by(100) {
        let disk = MemoryDisk::default();
        let mut log = open(&disk, SIZES).unwrap().log;
        commit(&mut log, std::slice::from_ref(&first));
        // The process ends in the middle of a write.
        disk.plan(Faults::room_for(80));
        log.append([[9; 200].as_slice()]).unwrap_err();
        drop(log);
        disk.plan(Faults::room_for(room));
        let opened = open(&disk, SIZES).unwrap();
        assert_eq!(opened.records(), std::slice::from_ref(&first));
        assert_keeps(&disk, &vec![first.clone()]);
        let mut log = opened.log;
        if log.append([second.as_slice()]).is_ok() {
            break;
        }
        started += 1;
        disk.plan(Faults::default());
        commit(&mut log, std::slice::from_ref(&second));
        assert_keeps(&disk, &vec![first.clone(), second.clone()]);
    }
    assert!(started > 100, "{started}");
}

#[test]
fn a_superblock_that_finds_no_room_leaves_the_journal_whole() {
    let records: Records = (1..=20).map(|n| vec![n; 400]).collect();
    let mut refused = 0;
    for room in (0..).step_by(500) {
        let disk = MemoryDisk::default();
        let mut log = open(&disk, SIZES).unwrap().log;
        for record in &records {
            commit(&mut log, std::slice::from_ref(record));
        }
        let proven = log.position();
        disk.plan(Faults::room_for(room));
        match log.prove(proven) {
            Err(JournalError::NoSpace { .. }) => refused += 1,
            noted => {
                noted.unwrap();
                break;
            }
        }
        let all_or_proven =
            |found: Records| assert!(found == records || found.is_empty(), "{}", found.len());
        disk.platter()
            .for_each_image(&mut |image| all_or_proven(records_on(image)));
        disk.plan(Faults::default());
        disk.record();
        log.prove(proven).unwrap();
        for platter in disk.take_history() {
            platter.for_each_image(&mut |image| all_or_proven(records_on(image)));
        }
        assert_keeps(&disk, &Records::new());
    }
    assert!(refused > 10, "{refused}");
}

#[test]
fn a_copy_on_write_disk_without_room_refuses_writes_and_the_journal_goes_on() {
    let rig = Rig::new(SIZES, Faults::default());
    assert_eq!(rig.write(b"before"), Some(Ok(())));
    rig.disk.plan(Faults::room_for(0));
    assert_eq!(rig.journal.reserve(10).blocking_recv(), Ok(false));
    assert_eq!(rig.write(b"refused"), Some(Err(NotCommitted::NoSpace)));
    rig.disk.plan(Faults::default());
    assert_eq!(rig.journal.reserve(10).blocking_recv(), Ok(true));
    assert_eq!(rig.write(b"after"), Some(Ok(())));
    rig.disk.plan(Faults::room_for(0));
    rig.journal.close();
    assert_eq!(rig.poisoned(), 0);
    assert_eq!(
        rig.durable_records(),
        [b"before".to_vec(), b"after".to_vec()]
    );
}

#[test]
fn room_that_was_made_is_still_there_when_the_disk_is_full() {
    let rig = Rig::new(SIZES, Faults::disk_full());
    let record = [7; 100];
    while rig.write(&record) != Some(Err(NotCommitted::NoSpace)) {}
    let room = |len| rig.journal.reserve(len).blocking_recv();
    assert_eq!(room(record.len()), Ok(false));
    rig.disk.plan(Faults::default());
    assert_eq!(room(record.len()), Ok(true));
    rig.disk.plan(Faults::disk_full());
    assert_eq!(rig.write(&record), Some(Ok(())));
    rig.journal.close();
    assert!(
        room(record.len()).is_err(),
        "nothing is promised of a journal that ended"
    );
}

#[test]
fn writes_with_pauses_get_at_most_one_mark_a_second() {
    let rig = Rig::new(
        Sizes {
            first_segment: 64 * 1024,
            ..SIZES
        },
        Faults::default(),
    );
    let began = time::mono();
    let first = rig.journal.durable_group();
    for _ in 0..20 {
        assert_eq!(rig.write(&[6; 60]), Some(Ok(())));
        thread::park_timeout(3 * JOURNAL_MARK_IDLE);
    }

    let marks = rig.journal.durable_group() - first - 20;
    assert!(marks <= 3 + began.elapsed().as_secs(), "{marks}");
    rig.journal.close();
}

#[test]
fn an_idle_journal_on_a_full_disk_tries_its_mark_once() {
    let record = [6; 60];
    // Exactly one group: neither another nor its mark fits behind it.
    let group = format::group_bytes(format::record_bytes(record.len()));
    let first_segment = u64::try_from(format::SEGMENT_HEADER_BYTES + group).unwrap();
    let rig = Rig::new(
        Sizes {
            first_segment,
            ..SIZES
        },
        Faults::disk_full(),
    );
    assert_eq!(rig.write(&record), Some(Ok(())));
    let tries = |count, within| {
        let until = time::mono() + within;
        while rig.disk.refusals() < count && time::mono() < until {
            thread::yield_now();
        }
        rig.disk.refusals() >= count
    };
    // One for the spare segment, one for the mark.
    assert!(tries(2, Duration::from_secs(10)));
    assert!(
        !tries(3, 5 * JOURNAL_MARK_IDLE),
        "the mark is tried again and again"
    );
    assert_eq!(rig.write(&record), Some(Err(NotCommitted::NoSpace)));
    rig.disk.plan(Faults::default());
    assert_eq!(rig.write(&record), Some(Ok(())));
    rig.journal.close();
    assert_eq!(rig.durable_records(), [record, record]);
}

#[test]
fn a_mark_that_hangs_is_timed_like_a_write() {
    let comes_true = |condition: &dyn Fn() -> bool| {
        let until = time::mono() + Duration::from_secs(10);
        while !condition() && time::mono() < until {
            thread::yield_now();
        }
        condition()
    };
    let rig = Rig::new(SIZES, Faults::default());
    let stats = rig.journal.stats();
    // The writer waits for its follower, so the disk freezes between the group and its mark.
    let follower = rig.notifications.lock();
    let ack = rig.submit(b"record").unwrap();
    assert!(comes_true(&|| stats.groups.load(Ordering::Relaxed) == 1));
    let frozen = rig.disk.freeze();
    drop(follower);
    assert_eq!(ack.blocking_recv(), Ok(Ok(())));
    assert!(
        comes_true(&|| stats.began_ms.load(Ordering::Relaxed) > 0),
        "the journal passes for idle"
    );
    drop(frozen);
    assert!(
        comes_true(&|| stats.began_ms.load(Ordering::Relaxed) == 0),
        "the journal passes for busy"
    );
}

#[test]
fn a_segment_that_cannot_be_synced_is_not_used() {
    let rig = Rig::new(
        SIZES,
        Faults {
            failing_new: true,
            ..Faults::default()
        },
    );
    let mut random = XorShift(3);
    let mut acked = Records::new();
    for _ in 0..60 {
        let record = random.bytes(100);
        if rig.write(&record) == Some(Ok(())) {
            acked.push(record);
        }
    }
    assert!(acked.len() < 60);
    rig.journal.close();
    assert_eq!(rig.poisoned(), 0);
    assert_eq!(rig.durable_records(), acked);
}

#[test]
fn rotating_faster_than_segments_are_prepared_loses_nothing() {
    let mut random = XorShift(4);
    for _ in 0..20 {
        let rig = Rig::new(SIZES, Faults::default());
        let records: Records = (0..60).map(|_| random.bytes(1500)).collect();
        for record in &records {
            assert_eq!(rig.write(record), Some(Ok(())));
            assert!(rig.disk.keeps(record), "acked and not durable");
        }
        rig.journal.close();
        assert_eq!(rig.durable_records(), records);
    }
}

#[test]
fn a_record_that_no_segment_holds_is_refused_and_the_largest_that_fits_is_written() {
    let rig = Rig::new(SIZES, Faults::default());
    let segment = usize::try_from(SIZES.segment).unwrap();
    let largest = (0..segment)
        .rev()
        .find(|len| rig.write(&vec![7; *len]) == Some(Ok(())))
        .unwrap();
    assert!(largest > segment - 256, "{largest}");
    assert_eq!(rig.write(b"next"), Some(Ok(())));
    rig.journal.close();
    assert_eq!(rig.poisoned(), 0);
}

struct Panics;

impl Follower for Panics {
    fn committed(&mut self, _: Vec<RecordBytes>, _: Sequence, _: Position) {
        panic!("a bug of ours");
    }

    fn refused(&mut self, _: &[RecordBytes], _: Sequence) {}
}

#[test]
fn a_panic_in_the_writer_ends_the_process_and_nobody_waits() {
    let disk = MemoryDisk::default();
    let log = open(&disk, SIZES).unwrap().log;
    let poisoned = Arc::<AtomicUsize>::default();
    let count = Arc::clone(&poisoned);
    let on_poison = Box::new(move |_: &_| {
        count.fetch_add(1, Ordering::SeqCst);
    });
    let journal = Journal::spawn("test", log, Panics, on_poison).unwrap();
    let (ack, acked) = oneshot::channel();
    journal.submit(vec![1], ack).unwrap();
    assert!(acked.blocking_recv().is_err());
    journal.close();
    assert_eq!(poisoned.load(Ordering::SeqCst), 1);
    let (ack, _acked) = oneshot::channel();
    assert_eq!(journal.submit(vec![2], ack), Err(NotSubmitted::Closed));
}

#[test]
fn records_that_are_queued_together_are_written_even_after_a_panic() {
    let rig = Rig::new(SIZES, Faults::default());
    let mut acks = rig
        .journal
        .together(|| vec![rig.submit(b"a").unwrap(), rig.submit(b"b").unwrap()]);
    let fails = || {
        rig.journal.together(|| {
            acks.push(rig.submit(b"c").unwrap());
            panic!("in the middle of a message")
        })
    };
    assert!(std::panic::catch_unwind(std::panic::AssertUnwindSafe(fails)).is_err());
    assert!(
        acks.into_iter()
            .all(|ack| ack.blocking_recv() == Ok(Ok(())))
    );
    assert_eq!(rig.write(b"d"), Some(Ok(())));
    assert_eq!(rig.durable_records(), [b"a", b"b", b"c", b"d"]);
}

#[test]
fn closing_writes_what_waits() {
    let rig = Rig::new(SIZES, Faults::default());
    let mut random = XorShift(5);
    let records: Records = (0..30).map(|_| random.bytes(50)).collect();
    let acks: Vec<_> = records
        .iter()
        .map(|record| rig.submit(record).unwrap())
        .collect();
    rig.journal.close();
    assert!(
        acks.into_iter()
            .all(|ack| ack.blocking_recv() == Ok(Ok(())))
    );
    assert_eq!(rig.durable_records(), records);
    assert_eq!(rig.poisoned(), 0);
}

#[test]
fn with_many_writers_an_ack_comes_after_the_sync_that_covers_it() {
    const WRITERS: u64 = 64;
    const EACH: usize = 10;
    let rig = Rig::new(
        Sizes {
            first_segment: 4096,
            segment: 16384,
        },
        Faults::default(),
    );
    let mut acked: Records = thread::scope(|scope| {
        let writers = (1..=WRITERS).map(|seed| {
            scope.spawn({
                let rig = &rig;
                move || write_and_read(rig, XorShift(seed), EACH)
            })
        });
        let writers: Vec<_> = writers.collect();
        writers
            .into_iter()
            .flat_map(|writer| writer.join().unwrap())
            .collect()
    });
    rig.journal.close();
    let mut found = rig.durable_records();
    assert_eq!(rig.notifications.lock().committed, found);
    found.sort();
    acked.sort();
    assert_eq!(found, acked);
    let stats = rig.journal.stats();
    assert_eq!(
        stats.records.load(Ordering::Relaxed),
        WRITERS * u64::try_from(EACH).unwrap()
    );
    assert!(
        stats.groups.load(Ordering::Relaxed) < stats.records.load(Ordering::Relaxed),
        "no two shared a sync"
    );
}

fn write_and_read(rig: &Rig, mut random: XorShift, count: usize) -> Records {
    let records: Records = (0..count).map(|_| random.bytes(32)).collect();
    for record in &records {
        assert_eq!(rig.write(record), Some(Ok(())));
        assert!(rig.disk.keeps(record), "acked and not durable");
    }
    records
}
