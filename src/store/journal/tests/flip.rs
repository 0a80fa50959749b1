//! Tests damage that a power cut cannot cause: flipped bits, and missing, truncated or swapped
//! files. Recovery must refuse such a journal or report the damage, and must replay only what was
//! written.

use std::sync::Arc;

use crate::disk::Disk;
use crate::journal::tests::memory_disk::{DiskState, MemoryDisk};
use crate::journal::tests::{Records, XorShift, commit, journal_identity, open};
use crate::journal::{JournalError, SegmentSizes, format, log, recovery, salvage, superblock};
use ringfort_test_deps::rounds;

const SIZES: SegmentSizes = SegmentSizes {
    first_segment_bytes: 4096,
    later_segment_bytes: 8192,
};

/// A journal that was not closed cleanly: its files, and the commit groups (batches of records) in
/// them.
struct TestJournal {
    disk_state: DiskState,
    groups: Vec<Records>,
    /// The number of used bytes in each segment, starting with segment 1. Excludes the spare
    /// segment, which is preallocated and still empty.
    used_bytes: Vec<usize>,
    /// Whether the journal ends with an idle mark (an empty group).
    ends_with_idle_mark: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum RecoveryOutcome {
    Refused,
    RepairReported,
    /// Recovery truncated the last group.
    LastGroupTruncated,
}

impl TestJournal {
    /// Builds four segments of groups with idle marks in between, and a fifth, spare segment.
    fn new(ends_with_idle_mark: bool) -> Self {
        let disk = MemoryDisk::default();
        let mut random = XorShift(0xf11b);
        let mut journal = Self {
            disk_state: DiskState::default(),
            groups: Vec::new(),
            used_bytes: Vec::new(),
            ends_with_idle_mark,
        };
        let mut log = open(&disk, SIZES).unwrap().log;
        while log.position().segment_number < 4 || log.position().offset < 5000 {
            let previous_position = log.position();
            let records: Records = (0..1 + random.below(4))
                .map(|index| random.bytes(5 + 100 * index))
                .collect();
            commit(&mut log, &records);
            journal.groups.push(records);
            if log.position().segment_number > previous_position.segment_number {
                journal
                    .used_bytes
                    .push(usize::try_from(previous_position.offset).unwrap());
            }
            // The offset limit ensures that this idle mark neither starts a segment nor ends the
            // journal.
            if random.below(4) == 0 && log.position().offset < 3000 {
                log.append_idle_mark().unwrap();
                journal.groups.push(Records::new());
            }
        }
        if ends_with_idle_mark {
            log.append_idle_mark().unwrap();
            journal.groups.push(Records::new());
        }
        journal
            .used_bytes
            .push(usize::try_from(log.position().offset).unwrap());
        let (_, journal_id, number, size) = log.next_segment_to_prepare().unwrap();
        log::prepare_segment(&disk, journal_id, number, size).unwrap();
        journal.disk_state = disk.snapshot();
        assert_eq!(journal.used_bytes.len(), 4);
        journal
    }

    fn disk(&self) -> MemoryDisk {
        MemoryDisk::from_state(self.disk_state.clone())
    }

    /// Flips the bits of `mask` in one byte of a file, and returns the outcome of recovery.
    fn flip(&self, file_name: &str, offset: usize, mask: u8) -> RecoveryOutcome {
        let disk = self.disk();
        let mut bytes = disk.read_file(file_name);
        bytes[offset] ^= mask;
        disk.replace_file(file_name, bytes.clone());
        let outcome = self.check_recovery(&disk);
        if outcome == RecoveryOutcome::Refused {
            assert_eq!(
                disk.read_file(file_name),
                bytes,
                "a refusal changes nothing"
            );
        }
        outcome
    }

    /// Truncates a file to `len` bytes, and returns the outcome of recovery.
    fn truncate(&self, file_name: &str, len: usize) -> RecoveryOutcome {
        let disk = self.disk();
        disk.replace_file(file_name, disk.read_file(file_name)[..len].to_vec());
        self.check_recovery(&disk)
    }

    fn check_recovery(&self, disk: &MemoryDisk) -> RecoveryOutcome {
        let opened = match open(disk, SIZES) {
            Ok(opened) => opened,
            Err(JournalError::Corrupt { .. }) => return RecoveryOutcome::Refused,
            Err(error) => panic!("{error}"),
        };
        let report = opened.report;
        assert!(
            report.truncated_group.is_some() || !report.repairs.is_empty(),
            "silent"
        );
        assert!(
            self.groups.starts_with(&opened.groups),
            "a replayed record is not what was written"
        );
        match self.groups.len() - opened.groups.len() {
            0 => RecoveryOutcome::RepairReported,
            1 => {
                let truncated_group = report.truncated_group.expect("a missing group is reported");
                assert_eq!(
                    usize::try_from(truncated_group.group_number).unwrap(),
                    self.groups.len()
                );
                RecoveryOutcome::LastGroupTruncated
            }
            missing_count => panic!("{missing_count} groups are missing"),
        }
    }

    /// Names and lengths of all files.
    fn files(&self) -> Vec<(String, usize)> {
        let disk = self.disk();
        disk.list()
            .unwrap()
            .into_iter()
            .map(|name| (name.clone(), disk.read_file(&name).len()))
            .collect()
    }

    /// The end of a file's used part: 0 for the spare segment, and `usize::MAX` for the superblock.
    fn used_bytes(&self, file_name: &str) -> usize {
        let Some(segment_number) = format::parse_segment_name(file_name) else {
            return usize::MAX;
        };
        self.used_bytes
            .get(usize::try_from(segment_number).unwrap() - 1)
            .copied()
            .unwrap_or(0)
    }

    fn flip_every_byte(&self) {
        let last_segment = format::segment_name(4);
        // The offset of the last group. That group may be an idle mark, which takes 64 bytes.
        let last_group_offset = self.used_bytes(&last_segment)
            - format::group_bytes(body_bytes(self.groups.last().unwrap()));
        for (name, len) in self.files() {
            // A short test run checks only every 23rd byte. Because 23 is odd and headers are
            // 8-byte aligned, it still hits every header field in some group.
            for offset in (0..len).step_by(rounds(23, 1)) {
                let bit_indexes = if offset % 16 == 0 {
                    0..8
                } else {
                    offset % 8..offset % 8 + 1
                };
                for outcome in bit_indexes.map(|bit| self.flip(&name, offset, 1 << bit)) {
                    let expected =
                        if offset >= self.used_bytes(&name) || name == superblock::FILE_NAME {
                            RecoveryOutcome::RepairReported
                        } else if name == last_segment && offset >= last_group_offset {
                            RecoveryOutcome::LastGroupTruncated
                        } else {
                            RecoveryOutcome::Refused
                        };
                    assert_eq!(
                        outcome, expected,
                        "{name} byte {offset}, marked: {}",
                        self.ends_with_idle_mark
                    );
                }
            }
        }
    }
}

fn body_bytes(records: &Records) -> usize {
    records
        .iter()
        .map(|record| format::record_bytes(record.len()))
        .sum()
}

#[test]
fn any_flipped_bit_is_refused_or_reported_after_an_idle_mark() {
    TestJournal::new(true).flip_every_byte();
}

#[test]
fn without_an_idle_mark_a_flip_in_the_last_group_truncates_it() {
    TestJournal::new(false).flip_every_byte();
}

#[test]
fn random_flips_in_a_full_segment_are_always_detected() {
    let sizes = SegmentSizes {
        first_segment_bytes: 256 * 1024,
        later_segment_bytes: 8192,
    };
    let disk = MemoryDisk::default();
    let mut random = XorShift(0x5eed);
    let mut log = open(&disk, sizes).unwrap().log;
    let mut groups: Vec<Records> = Vec::new();
    while log.position().offset < 250 * 1024 {
        let records = vec![random.bytes(700), random.bytes(900)];
        commit(&mut log, &records);
        groups.push(records);
    }
    log.append_idle_mark().unwrap();
    groups.push(Records::new());
    let used_bytes = vec![usize::try_from(log.position().offset).unwrap()];
    let journal = TestJournal {
        disk_state: disk.snapshot(),
        groups,
        used_bytes,
        ends_with_idle_mark: true,
    };
    let name = format::segment_name(1);
    for _ in 0..rounds(300, 10_000) {
        let offset = random.below(256 * 1024);
        let bit = random.below(8);
        let outcome = journal.flip(&name, offset, 1 << bit);
        let expected = if offset >= journal.used_bytes[0] {
            RecoveryOutcome::RepairReported
        } else if offset >= journal.used_bytes[0] - format::GROUP_HEADER_BYTES {
            RecoveryOutcome::LastGroupTruncated
        } else {
            RecoveryOutcome::Refused
        };
        assert_eq!(outcome, expected, "byte {offset} bit {bit}");
    }
}

#[test]
fn a_segment_that_is_missing_or_short_is_refused() {
    let journal = TestJournal::new(true);
    for number in 1..=4 {
        let name = format::segment_name(number);
        let disk = journal.disk();
        disk.remove(&name).unwrap();
        assert_eq!(
            journal.check_recovery(&disk),
            RecoveryOutcome::Refused,
            "{name} removed"
        );
        let intact_bytes = journal.disk().read_file(&name);
        for len in [0, 10, 64, 1000, intact_bytes.len() - 1] {
            let outcome = journal.truncate(&name, len);
            assert_eq!(outcome, RecoveryOutcome::Refused, "{name} with {len} bytes");
        }
    }
}

#[test]
fn truncated_spare_segment_is_recreated() {
    let journal = TestJournal::new(true);
    let name = format::segment_name(5);
    for len in [0, 10, 64, 8191] {
        assert_eq!(
            journal.truncate(&name, len),
            RecoveryOutcome::RepairReported,
            "{len} bytes"
        );
    }
}

#[test]
fn a_superblock_that_is_missing_or_short_is_refused() {
    let journal = TestJournal::new(true);
    let disk = journal.disk();
    disk.remove(superblock::FILE_NAME).unwrap();
    assert_eq!(journal.check_recovery(&disk), RecoveryOutcome::Refused);
    for len in [0, 100, 4096, 8191] {
        let outcome = journal.truncate(superblock::FILE_NAME, len);
        assert_eq!(outcome, RecoveryOutcome::Refused, "{len} bytes");
    }
}

#[test]
fn swapped_segments_are_refused() {
    let journal = TestJournal::new(true);
    for (first_segment, second_segment) in [(1, 2), (2, 3), (3, 4), (4, 5), (2, 5)] {
        let first_segment = format::segment_name(first_segment);
        let second_segment = format::segment_name(second_segment);
        let disk = journal.disk();
        let first_bytes = disk.read_file(&first_segment);
        let second_bytes = disk.read_file(&second_segment);
        disk.replace_file(&first_segment, second_bytes);
        disk.replace_file(&second_segment, first_bytes);
        assert_eq!(
            journal.check_recovery(&disk),
            RecoveryOutcome::Refused,
            "{first_segment} and {second_segment}"
        );
    }
}

#[test]
fn a_segment_or_superblock_of_another_journal_is_refused() {
    let journal = TestJournal::new(true);
    let other_disk = MemoryDisk::default();
    let (mut log, _) = recovery::open(
        Arc::new(other_disk.clone()),
        SIZES,
        Some(journal_identity(0x07e4)),
        &mut |_, _| Ok(()),
    )
    .unwrap();
    for group in &journal.groups {
        commit(&mut log, group);
    }
    for name in [
        format::segment_name(1),
        format::segment_name(3),
        superblock::FILE_NAME.to_owned(),
    ] {
        let disk = journal.disk();
        disk.replace_file(&name, other_disk.read_file(&name));
        assert_eq!(
            journal.check_recovery(&disk),
            RecoveryOutcome::Refused,
            "{name}"
        );
    }
}

#[test]
fn salvage_reads_the_intact_groups_and_reports_the_damaged_one() {
    let journal = TestJournal::new(true);
    let damaged_index = journal
        .groups
        .iter()
        .position(|records| records.len() == 4)
        .unwrap();
    let disk = journal.disk();
    let name = disk
        .list()
        .unwrap()
        .into_iter()
        .find(|name| contains(&disk.read_file(name), &journal.groups[damaged_index][2]))
        .unwrap();
    let mut bytes = disk.read_file(&name);
    let record_offset = bytes
        .windows(50)
        .position(|window| window == &journal.groups[damaged_index][2][..50])
        .unwrap();
    bytes[record_offset] ^= 1;
    disk.replace_file(&name, bytes);
    assert_eq!(journal.check_recovery(&disk), RecoveryOutcome::Refused);

    let salvage = salvage::read(&Arc::new(disk)).unwrap();
    let damaged_group = u64::try_from(damaged_index).unwrap() + 1;
    assert_eq!(salvage.missing_groups, [damaged_group]);
    assert_eq!(salvage.groups.len(), journal.groups.len() - 1);
    for (group, records) in salvage.groups {
        assert_eq!(records, journal.groups[usize::try_from(group).unwrap() - 1]);
    }
}

#[test]
fn salvage_works_without_a_superblock() {
    let journal = TestJournal::new(true);
    let disk = journal.disk();
    disk.remove(superblock::FILE_NAME).unwrap();
    let salvage = salvage::read(&Arc::new(disk)).unwrap();
    assert!(salvage.superblock.is_none());
    assert!(salvage.missing_groups.is_empty());
    assert_eq!(
        salvage.groups.into_values().collect::<Vec<_>>(),
        journal.groups
    );
}

fn contains(bytes: &[u8], needle: &[u8]) -> bool {
    bytes.windows(needle.len()).any(|window| window == needle)
}

#[test]
fn a_stale_copy_of_a_segment_that_ends_before_the_checkpoint_is_refused() {
    let disk = MemoryDisk::default();
    let name = format::segment_name(1);
    let mut log = open(&disk, SIZES).unwrap().log;
    commit(&mut log, &[b"first".to_vec()]);
    let older_copy = disk.read_file(&name);

    commit(&mut log, &[b"second".to_vec()]);
    log.checkpoint(log.position()).unwrap();
    commit(&mut log, &[b"acknowledged".to_vec()]);
    drop(log);

    disk.replace_file(&name, older_copy);
    assert!(matches!(
        open(&disk, SIZES),
        Err(JournalError::Corrupt { .. })
    ));
}
