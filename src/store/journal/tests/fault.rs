//! Tests the journal's writer on a failing disk: acked records are durable, refused records never
//! reappear, and no caller waits forever.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::journal::tests::memory_disk::{DiskState, Faults, MemoryDisk};
use crate::journal::tests::{Records, XorShift, commit, open};
use crate::journal::writer::RecordBytes;
use crate::journal::writer::{
    CommitError, CommitListener, IDLE_MARK_DELAY, Journal, Sequence, SubmitError,
};
use crate::journal::{JournalError, Position, SegmentSizes, format};
use ringfort_base::limits::RECORD_BYTES_MAX;
use ringfort_base::time;

const SIZES: SegmentSizes = SegmentSizes {
    first_segment_bytes: 2048,
    later_segment_bytes: 4096,
};

type AckReceiver = oneshot::Receiver<Result<(), CommitError>>;

/// The records that the journal has reported to its commit listener.
#[derive(Debug, Default)]
struct Notifications {
    committed: Records,
    refused: Records,
}

impl Notifications {
    fn assert_record_count(&self, last_sequence: Sequence) {
        let count = self.committed.len() + self.refused.len();
        assert_eq!(count, usize::try_from(last_sequence).unwrap());
    }
}

struct RecordingListener(Arc<Mutex<Notifications>>);

impl CommitListener for RecordingListener {
    fn on_commit(&mut self, records: Vec<RecordBytes>, last_sequence: Sequence, _: Position) {
        let mut notifications = self.0.lock();
        notifications
            .committed
            .extend(records.iter().map(|record| record.to_vec()));
        notifications.assert_record_count(last_sequence);
    }

    fn on_refusal(&mut self, records: &[RecordBytes], last_sequence: Sequence) {
        let mut notifications = self.0.lock();
        notifications
            .refused
            .extend(records.iter().map(|record| record.to_vec()));
        notifications.assert_record_count(last_sequence);
    }
}

/// A running journal on an in-memory disk.
struct Fixture {
    disk: MemoryDisk,
    journal: Journal<MemoryDisk>,
    notifications: Arc<Mutex<Notifications>>,
    poison_count: Arc<AtomicUsize>,
}

impl Fixture {
    fn new(sizes: SegmentSizes, faults: Faults) -> Self {
        let disk = MemoryDisk::default();
        let log = open(&disk, sizes).unwrap().log;
        disk.set_faults(faults);
        let notifications = Arc::<Mutex<Notifications>>::default();
        let poison_count = Arc::<AtomicUsize>::default();
        let shared_poison_count = Arc::clone(&poison_count);
        let on_poison = Box::new(move |_: &_| {
            shared_poison_count.fetch_add(1, Ordering::SeqCst);
        });
        let journal = Journal::spawn(
            "test",
            log,
            RecordingListener(Arc::clone(&notifications)),
            on_poison,
        )
        .unwrap();
        Self {
            disk,
            journal,
            notifications,
            poison_count,
        }
    }

    fn submit(&self, record: &[u8]) -> Result<AckReceiver, SubmitError> {
        let (ack, ack_receiver) = oneshot::channel();
        self.journal
            .submit(record.to_vec(), ack)
            .map(|_| ack_receiver)
    }

    /// Submits a record and waits for the outcome. `None` if the record was not queued, or the
    /// journal closed meanwhile.
    fn write(&self, record: &[u8]) -> Option<Result<(), CommitError>> {
        self.submit(record).ok()?.blocking_recv().ok()
    }

    /// The records that recovery would find after a power cut at this moment.
    fn durable_records(&self) -> Records {
        recover_records(self.disk.snapshot().after_power_cut())
    }

    fn poison_count(&self) -> usize {
        self.poison_count.load(Ordering::SeqCst)
    }
}

/// The records that recovery finds on a disk in this state.
fn recover_records(disk_state: DiskState) -> Records {
    open(&MemoryDisk::from_state(disk_state), SIZES)
        .unwrap()
        .records()
}

fn assert_contains_acked(recovered: &Records, acked: &Records) {
    // Both lists are in submission order.
    let mut remaining_records = recovered.iter();
    assert!(
        acked
            .iter()
            .all(|record| remaining_records.any(|candidate| candidate == record)),
        "an acked record is missing"
    );
}

#[test]
fn after_a_failed_sync_nothing_is_acked_and_no_caller_hangs() {
    for failing_sync_number in 1..=20 {
        let fixture = Fixture::new(SIZES, Faults::with_failing_sync(failing_sync_number));
        let mut random = XorShift(failing_sync_number);
        let mut acked = Records::new();
        let mut has_failed = false;
        for _ in 0..40 {
            let batch: Records = (0..3).map(|_| random.bytes(60)).collect();
            let acks: Vec<_> = batch.iter().map(|record| fixture.submit(record)).collect();
            for (record, ack) in batch.into_iter().zip(acks) {
                match ack.map(AckReceiver::blocking_recv) {
                    Ok(Ok(Ok(()))) if has_failed => {
                        panic!("an ack after the failed sync {failing_sync_number}")
                    }
                    Ok(Ok(Ok(()))) => acked.push(record),
                    Ok(Ok(Err(_)) | Err(_)) | Err(_) => has_failed = true,
                }
            }
        }
        fixture.journal.close();
        assert!(has_failed);
        assert_eq!(fixture.poison_count(), 1, "sync {failing_sync_number}");
        assert_eq!(fixture.submit(b"late").unwrap_err(), SubmitError::Closed);
        assert_eq!(fixture.notifications.lock().committed, acked);
        assert_contains_acked(&fixture.durable_records(), &acked);

        // Restart without a power cut, so the page cache still holds data that never reached the
        // disk. Every replayed record must be durable afterwards. A power cut during recovery must
        // not lose acked records.
        let disk = MemoryDisk::from_state(fixture.disk.snapshot());
        disk.start_recording();
        let replayed = open(&disk, SIZES).unwrap().records();
        assert_contains_acked(&replayed, &acked);
        assert_eq!(
            recover_records(disk.snapshot().after_power_cut()),
            replayed,
            "sync {failing_sync_number}"
        );
        for disk_state in disk.take_history() {
            disk_state.for_each_crash_image(&mut |image| {
                assert_contains_acked(&recover_records(image), &acked)
            });
        }
    }
}

#[test]
fn pending_writes_fail_when_the_journal_is_poisoned() {
    let sizes = SegmentSizes {
        first_segment_bytes: 8 << 20,
        later_segment_bytes: 8 << 20,
    };
    let fixture = Fixture::new(sizes, Faults::with_failing_sync(1));
    // Each record fills a commit group (the batch that shares one sync), so the later records are
    // still queued when the first sync fails.
    let acks: Vec<_> = (0..4)
        .map_while(|_| fixture.submit(&vec![1; RECORD_BYTES_MAX]).ok())
        .collect();
    assert!(!acks.is_empty());
    assert!(
        acks.into_iter()
            .all(|ack| !matches!(ack.blocking_recv(), Ok(Ok(()))))
    );
    fixture.journal.close();
    assert_eq!(fixture.poison_count(), 1);
}

#[test]
fn short_writes_lose_nothing() {
    for write_bytes_max in [7, 100, 513] {
        let fixture = Fixture::new(
            SIZES,
            Faults {
                write_bytes_max: Some(write_bytes_max),
                ..Faults::default()
            },
        );
        let mut random = XorShift(1);
        let records: Records = (0..40).map(|_| random.bytes(150)).collect();
        for record in &records {
            assert_eq!(fixture.write(record), Some(Ok(())));
        }
        fixture.journal.close();
        assert_eq!(fixture.poison_count(), 0);
        assert_eq!(fixture.durable_records(), records);
    }
}

#[test]
fn writes_are_refused_on_a_full_disk_until_there_is_room_again() {
    let fixture = Fixture::new(SIZES, Faults::default());
    let mut random = XorShift(2);
    let mut acked = Records::new();
    for round in 0..4 {
        fixture.disk.set_faults(Faults::disk_full());
        let mut refused_count = 0;
        // The next segment may be preallocated already, so write enough to fill two segments.
        for _ in 0..60 {
            let batch: Records = (0..3).map(|_| random.bytes(100)).collect();
            let acks: Vec<_> = batch
                .iter()
                .map(|record| fixture.submit(record).unwrap())
                .collect();
            for (record, ack) in batch.into_iter().zip(acks) {
                match ack.blocking_recv().unwrap() {
                    Ok(()) => acked.push(record),
                    Err(error) => {
                        assert_eq!(error, CommitError::NoSpace);
                        refused_count += 1;
                    }
                }
            }
        }
        assert!(refused_count > 0, "round {round}");
        fixture.disk.set_faults(Faults::default());
        let record = random.bytes(100);
        assert_eq!(
            fixture.write(&record),
            Some(Ok(())),
            "round {round}: there is room again"
        );
        acked.push(record);
        let notifications = fixture.notifications.lock();
        assert_eq!(notifications.committed, acked);
        assert!(notifications.refused.len() >= refused_count);
        assert!(
            notifications
                .refused
                .iter()
                .all(|record| !acked.contains(record))
        );
    }
    fixture.journal.close();
    assert_eq!(fixture.poison_count(), 0);
    assert_eq!(fixture.durable_records(), acked);
}

/// Asserts that recovery finds exactly these records, after a process kill and after any power cut
/// at this moment.
fn assert_recovers_exactly(disk: &MemoryDisk, acked: &Records) {
    assert_eq!(recover_records(disk.snapshot()), *acked);
    disk.snapshot()
        .for_each_crash_image(&mut |image| assert_eq!(recover_records(image), *acked));
}

#[test]
fn partially_written_group_is_refused_and_never_recovered() {
    // The record ends in zeros, and the preallocated segment is zero-filled too. So a write that
    // stops within the record's trailing zeros could look complete.
    let record_ending_in_zeros = [[7; 100].as_slice(), &[0; 700]].concat();
    let mut refusal_count = 0;
    for free_bytes in 0.. {
        let disk = MemoryDisk::default();
        let mut log = open(&disk, SIZES).unwrap().log;
        let mut acked = vec![vec![1; 50]];
        commit(&mut log, &acked);
        disk.set_faults(Faults::with_free_bytes(free_bytes));
        match log.append([record_ending_in_zeros.as_slice()]) {
            Err(JournalError::NoSpace { .. }) => refusal_count += 1,
            result => {
                result.unwrap();
                break;
            }
        }
        assert_recovers_exactly(&disk, &acked);
        std::assert_matches!(
            log.append([b"x".as_slice()]),
            Err(JournalError::NoSpace { .. }),
            "there is still no room"
        );
        assert_recovers_exactly(&disk, &acked);
        disk.set_faults(Faults::default());
        // The 3000-byte record does not fit into the current segment, and is written to the next
        // segment.
        for record in [vec![2; 10], vec![3; 3000]] {
            commit(&mut log, std::slice::from_ref(&record));
            acked.push(record);
            assert_recovers_exactly(&disk, &acked);
        }
        let report = open(&disk, SIZES).unwrap().report;
        assert!(report.truncated_group.is_none(), "{report:?}");
        assert!(report.repairs.is_empty(), "{report:?}");
    }
    assert!(refusal_count > 100, "{refusal_count}");
}

#[test]
fn recovery_on_a_full_disk_replays_everything_and_writes_once_space_is_free() {
    let first_record = vec![1; 50];
    let second_record = vec![2; 50];
    let mut read_only_start_count = 0;
    for free_bytes in (0..).step_by(100) {
        let disk = MemoryDisk::default();
        let mut log = open(&disk, SIZES).unwrap().log;
        commit(&mut log, std::slice::from_ref(&first_record));
        // Simulate a crash in the middle of a write.
        disk.set_faults(Faults::with_free_bytes(80));
        log.append([[9; 200].as_slice()]).unwrap_err();
        drop(log);
        disk.set_faults(Faults::with_free_bytes(free_bytes));
        let opened = open(&disk, SIZES).unwrap();
        assert_eq!(opened.records(), std::slice::from_ref(&first_record));
        assert_recovers_exactly(&disk, &vec![first_record.clone()]);
        let mut log = opened.log;
        if log.append([second_record.as_slice()]).is_ok() {
            break;
        }
        read_only_start_count += 1;
        disk.set_faults(Faults::default());
        commit(&mut log, std::slice::from_ref(&second_record));
        assert_recovers_exactly(&disk, &vec![first_record.clone(), second_record.clone()]);
    }
    assert!(read_only_start_count > 100, "{read_only_start_count}");
}

#[test]
fn checkpoint_on_a_full_disk_leaves_the_journal_intact() {
    let records: Records = (1..=20).map(|n| vec![n; 400]).collect();
    let mut refusal_count = 0;
    for free_bytes in (0..).step_by(500) {
        let disk = MemoryDisk::default();
        let mut log = open(&disk, SIZES).unwrap().log;
        for record in &records {
            commit(&mut log, std::slice::from_ref(record));
        }
        let checkpoint = log.position();
        disk.set_faults(Faults::with_free_bytes(free_bytes));
        match log.checkpoint(checkpoint) {
            Err(JournalError::NoSpace { .. }) => refusal_count += 1,
            result => {
                result.unwrap();
                break;
            }
        }
        let assert_all_or_none = |recovered: Records| {
            assert!(
                recovered == records || recovered.is_empty(),
                "{}",
                recovered.len()
            )
        };
        disk.snapshot()
            .for_each_crash_image(&mut |image| assert_all_or_none(recover_records(image)));
        disk.set_faults(Faults::default());
        disk.start_recording();
        log.checkpoint(checkpoint).unwrap();
        for disk_state in disk.take_history() {
            disk_state
                .for_each_crash_image(&mut |image| assert_all_or_none(recover_records(image)));
        }
        assert_recovers_exactly(&disk, &Records::new());
    }
    assert!(refusal_count > 10, "{refusal_count}");
}

#[test]
fn full_copy_on_write_disk_refuses_writes_without_poisoning_the_journal() {
    let fixture = Fixture::new(SIZES, Faults::default());
    assert_eq!(fixture.write(b"before"), Some(Ok(())));
    fixture.disk.set_faults(Faults::with_free_bytes(0));
    assert_eq!(fixture.journal.reserve(10).blocking_recv(), Ok(false));
    assert_eq!(fixture.write(b"refused"), Some(Err(CommitError::NoSpace)));
    fixture.disk.set_faults(Faults::default());
    assert_eq!(fixture.journal.reserve(10).blocking_recv(), Ok(true));
    assert_eq!(fixture.write(b"after"), Some(Ok(())));
    fixture.disk.set_faults(Faults::with_free_bytes(0));
    fixture.journal.close();
    assert_eq!(fixture.poison_count(), 0);
    assert_eq!(
        fixture.durable_records(),
        [b"before".to_vec(), b"after".to_vec()]
    );
}

#[test]
fn reserved_space_is_usable_after_the_disk_fills() {
    let fixture = Fixture::new(SIZES, Faults::disk_full());
    let record = [7; 100];
    while fixture.write(&record) != Some(Err(CommitError::NoSpace)) {}
    let reserve = |len| fixture.journal.reserve(len).blocking_recv();
    assert_eq!(reserve(record.len()), Ok(false));
    fixture.disk.set_faults(Faults::default());
    assert_eq!(reserve(record.len()), Ok(true));
    fixture.disk.set_faults(Faults::disk_full());
    assert_eq!(fixture.write(&record), Some(Ok(())));
    fixture.journal.close();
    assert!(
        reserve(record.len()).is_err(),
        "nothing is promised of a journal that ended"
    );
}

#[test]
fn writes_with_pauses_cause_at_most_one_idle_mark_a_second() {
    let fixture = Fixture::new(
        SegmentSizes {
            first_segment_bytes: 64 * 1024,
            ..SIZES
        },
        Faults::default(),
    );
    let start = time::mono();
    let first_group = fixture.journal.durable_group();
    for _ in 0..20 {
        assert_eq!(fixture.write(&[6; 60]), Some(Ok(())));
        thread::park_timeout(3 * IDLE_MARK_DELAY);
    }

    let idle_mark_count = fixture.journal.durable_group() - first_group - 20;
    assert!(
        idle_mark_count <= 3 + start.elapsed().as_secs(),
        "{idle_mark_count}"
    );
    fixture.journal.close();
}

#[test]
fn idle_mark_is_attempted_only_once_on_a_full_disk() {
    let record = [6; 60];
    // The first segment holds exactly one group. That leaves no room for a second group, or for an
    // idle mark (the empty group that an idle journal appends).
    let group_bytes = format::group_bytes(format::record_bytes(record.len()));
    let first_segment_bytes = u64::try_from(format::SEGMENT_HEADER_BYTES + group_bytes).unwrap();
    let fixture = Fixture::new(
        SegmentSizes {
            first_segment_bytes,
            ..SIZES
        },
        Faults::disk_full(),
    );
    assert_eq!(fixture.write(&record), Some(Ok(())));
    let wait_for_failed_creations = |min_count, timeout| {
        let deadline = time::mono() + timeout;
        while fixture.disk.failed_creation_count() < min_count && time::mono() < deadline {
            thread::yield_now();
        }
        fixture.disk.failed_creation_count() >= min_count
    };
    // Two segment creations fail: one to preallocate the next segment, and one to make room for the
    // idle mark.
    assert!(wait_for_failed_creations(2, Duration::from_secs(10)));
    assert!(
        !wait_for_failed_creations(3, 5 * IDLE_MARK_DELAY),
        "the mark is tried again and again"
    );
    assert_eq!(fixture.write(&record), Some(Err(CommitError::NoSpace)));
    fixture.disk.set_faults(Faults::default());
    assert_eq!(fixture.write(&record), Some(Ok(())));
    fixture.journal.close();
    assert_eq!(fixture.durable_records(), [record, record]);
}

#[test]
fn hanging_idle_mark_counts_as_busy_time() {
    let eventually = |condition: &dyn Fn() -> bool| {
        let deadline = time::mono() + Duration::from_secs(10);
        while !condition() && time::mono() < deadline {
            thread::yield_now();
        }
        condition()
    };
    let fixture = Fixture::new(SIZES, Faults::default());
    let stats = fixture.journal.stats();
    // While this lock is held, the writer blocks in the commit listener after its first group. That
    // lets the test freeze the disk before the idle mark is written.
    let listener_lock = fixture.notifications.lock();
    let ack = fixture.submit(b"record").unwrap();
    assert!(eventually(&|| stats.groups.load(Ordering::Relaxed) == 1));
    let freeze_guard = fixture.disk.freeze();
    drop(listener_lock);
    assert_eq!(ack.blocking_recv(), Ok(Ok(())));
    assert!(
        eventually(&|| stats.busy_since_ms.load(Ordering::Relaxed) > 0),
        "the journal passes for idle"
    );
    drop(freeze_guard);
    assert!(
        eventually(&|| stats.busy_since_ms.load(Ordering::Relaxed) == 0),
        "the journal passes for busy"
    );
}

#[test]
fn a_segment_that_cannot_be_synced_is_not_used() {
    let fixture = Fixture::new(
        SIZES,
        Faults {
            fails_temporary_syncs: true,
            ..Faults::default()
        },
    );
    let mut random = XorShift(3);
    let mut acked = Records::new();
    for _ in 0..60 {
        let record = random.bytes(100);
        if fixture.write(&record) == Some(Ok(())) {
            acked.push(record);
        }
    }
    assert!(acked.len() < 60);
    fixture.journal.close();
    assert_eq!(fixture.poison_count(), 0);
    assert_eq!(fixture.durable_records(), acked);
}

#[test]
fn no_record_is_lost_when_rotation_outpaces_segment_preallocation() {
    let mut random = XorShift(4);
    for _ in 0..20 {
        let fixture = Fixture::new(SIZES, Faults::default());
        let records: Records = (0..60).map(|_| random.bytes(1500)).collect();
        for record in &records {
            assert_eq!(fixture.write(record), Some(Ok(())));
            assert!(
                fixture.disk.contains_durably(record),
                "acked and not durable"
            );
        }
        fixture.journal.close();
        assert_eq!(fixture.durable_records(), records);
    }
}

#[test]
fn oversized_record_is_refused_and_the_largest_that_fits_is_written() {
    let fixture = Fixture::new(SIZES, Faults::default());
    let segment_bytes = usize::try_from(SIZES.later_segment_bytes).unwrap();
    let largest_len = (0..segment_bytes)
        .rev()
        .find(|len| fixture.write(&vec![7; *len]) == Some(Ok(())))
        .unwrap();
    assert!(largest_len > segment_bytes - 256, "{largest_len}");
    assert_eq!(fixture.write(b"next"), Some(Ok(())));
    fixture.journal.close();
    assert_eq!(fixture.poison_count(), 0);
}

struct PanickingListener;

impl CommitListener for PanickingListener {
    fn on_commit(&mut self, _: Vec<RecordBytes>, _: Sequence, _: Position) {
        panic!("a bug of ours");
    }

    fn on_refusal(&mut self, _: &[RecordBytes], _: Sequence) {}
}

#[test]
fn writer_panic_poisons_the_journal_and_wakes_its_callers() {
    let disk = MemoryDisk::default();
    let log = open(&disk, SIZES).unwrap().log;
    let poison_count = Arc::<AtomicUsize>::default();
    let shared_poison_count = Arc::clone(&poison_count);
    let on_poison = Box::new(move |_: &_| {
        shared_poison_count.fetch_add(1, Ordering::SeqCst);
    });
    let journal = Journal::spawn("test", log, PanickingListener, on_poison).unwrap();
    let (ack, ack_receiver) = oneshot::channel();
    journal.submit(vec![1], ack).unwrap();
    assert!(ack_receiver.blocking_recv().is_err());
    journal.close();
    assert_eq!(poison_count.load(Ordering::SeqCst), 1);
    let (ack, _ack_receiver) = oneshot::channel();
    assert_eq!(journal.submit(vec![2], ack), Err(SubmitError::Closed));
}

#[test]
fn batched_submissions_are_written_even_if_the_batch_panics() {
    let fixture = Fixture::new(SIZES, Faults::default());
    let mut acks = fixture
        .journal
        .batch_submissions(|| vec![fixture.submit(b"a").unwrap(), fixture.submit(b"b").unwrap()]);
    let submit_and_panic = || {
        fixture.journal.batch_submissions(|| {
            acks.push(fixture.submit(b"c").unwrap());
            panic!("in the middle of a message")
        })
    };
    assert!(std::panic::catch_unwind(std::panic::AssertUnwindSafe(submit_and_panic)).is_err());
    assert!(
        acks.into_iter()
            .all(|ack| ack.blocking_recv() == Ok(Ok(())))
    );
    assert_eq!(fixture.write(b"d"), Some(Ok(())));
    assert_eq!(fixture.durable_records(), [b"a", b"b", b"c", b"d"]);
}

#[test]
fn close_writes_the_queued_records() {
    let fixture = Fixture::new(SIZES, Faults::default());
    let mut random = XorShift(5);
    let records: Records = (0..30).map(|_| random.bytes(50)).collect();
    let acks: Vec<_> = records
        .iter()
        .map(|record| fixture.submit(record).unwrap())
        .collect();
    fixture.journal.close();
    assert!(
        acks.into_iter()
            .all(|ack| ack.blocking_recv() == Ok(Ok(())))
    );
    assert_eq!(fixture.durable_records(), records);
    assert_eq!(fixture.poison_count(), 0);
}

#[test]
fn with_many_writers_an_ack_comes_after_the_sync_that_covers_it() {
    const WRITER_COUNT: u64 = 64;
    const RECORDS_PER_WRITER: usize = 10;
    let fixture = Fixture::new(
        SegmentSizes {
            first_segment_bytes: 4096,
            later_segment_bytes: 16384,
        },
        Faults::default(),
    );
    let mut acked: Records = thread::scope(|scope| {
        let writers = (1..=WRITER_COUNT).map(|seed| {
            scope.spawn({
                let fixture = &fixture;
                move || write_and_check_durable(fixture, XorShift(seed), RECORDS_PER_WRITER)
            })
        });
        let writers: Vec<_> = writers.collect();
        writers
            .into_iter()
            .flat_map(|writer| writer.join().unwrap())
            .collect()
    });
    fixture.journal.close();
    let mut recovered = fixture.durable_records();
    assert_eq!(fixture.notifications.lock().committed, recovered);
    recovered.sort();
    acked.sort();
    assert_eq!(recovered, acked);
    let stats = fixture.journal.stats();
    assert_eq!(
        stats.records.load(Ordering::Relaxed),
        WRITER_COUNT * u64::try_from(RECORDS_PER_WRITER).unwrap()
    );
    assert!(
        stats.groups.load(Ordering::Relaxed) < stats.records.load(Ordering::Relaxed),
        "no two shared a sync"
    );
}

fn write_and_check_durable(
    fixture: &Fixture,
    mut random: XorShift,
    record_count: usize,
) -> Records {
    let records: Records = (0..record_count).map(|_| random.bytes(32)).collect();
    for record in &records {
        assert_eq!(fixture.write(record), Some(Ok(())));
        assert!(
            fixture.disk.contains_durably(record),
            "acked and not durable"
        );
    }
    records
}
