//! Tests the journal under power cuts, flipped bits, full disks and failing syncs. The in-memory
//! disk can lose or tear unsynced writes, as a real disk may.

mod crash;
mod fault;
mod flip;
mod memory_disk;

use std::sync::Arc;

use crate::journal::log::Log;
use crate::journal::recovery::JournalIdentity;
use crate::journal::tests::memory_disk::MemoryDisk;
use crate::journal::{JournalError, RecoveryReport, SegmentSizes, format, recovery, writer};
use ringfort_base::id::{ClusterId, NodeId};

/// The journal id that these tests use by default. In production it is random.
const JOURNAL_ID: u64 = 0x7461_6773;

/// The records of one commit group: a batch that is written and synced together.
type Records = Vec<Vec<u8>>;

/// An opened journal, with its recovery report and the groups that it replayed.
struct OpenedJournal {
    log: Log<MemoryDisk>,
    report: RecoveryReport,
    /// The replayed groups in order, including idle marks (empty groups that an idle journal
    /// appends).
    groups: Vec<Records>,
}

impl OpenedJournal {
    /// All replayed records, one after another.
    fn records(&self) -> Records {
        self.groups.concat()
    }
}

fn journal_identity(journal_id: u64) -> JournalIdentity {
    JournalIdentity {
        cluster: ClusterId(7),
        node: NodeId(9),
        generation: 0,
        journal_id,
    }
}

/// Opens the journal on `disk`, or creates one if there is none.
fn open(disk: &MemoryDisk, sizes: SegmentSizes) -> Result<OpenedJournal, JournalError> {
    let mut groups = Vec::new();
    let replay = &mut |records: &[&[u8]], _| {
        groups.push(records.iter().map(|record| record.to_vec()).collect());
        Ok(())
    };
    let (log, report) = recovery::open(
        Arc::new(disk.clone()),
        sizes,
        Some(journal_identity(JOURNAL_ID)),
        replay,
    )?;
    Ok(OpenedJournal {
        log,
        report,
        groups,
    })
}

/// Appends and syncs one group.
fn commit(log: &mut Log<MemoryDisk>, records: &[Vec<u8>]) {
    log.append(records.iter().map(Vec::as_slice)).unwrap();
    log.sync().unwrap();
}

/// A deterministic pseudorandom generator (Marsaglia 2003).
struct XorShift(u64);

impl XorShift {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    /// A number below `bound`.
    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.next() % u64::try_from(bound).unwrap()).unwrap()
    }

    /// Random bytes, so that each record is unique.
    fn bytes(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(len + 8);
        while bytes.len() < len {
            bytes.extend_from_slice(&self.next().to_le_bytes());
        }
        bytes.truncate(len);
        bytes
    }
}

#[test]
fn concurrent_caller_estimate_decays_to_one_after_a_burst() {
    let mut estimated_callers = 64;
    let mut group_count = 0;
    while estimated_callers > 1 {
        estimated_callers = writer::threads::estimate_callers(estimated_callers, 1);
        group_count += 1;
        assert!(
            group_count < 100,
            "it waits for {estimated_callers} for ever"
        );
    }
    assert_eq!(writer::threads::estimate_callers(8, 64), 64);
}

#[test]
fn the_written_length_ends_at_the_last_nonzero_byte() {
    for len in [0, 1, 511, 512, 513, 1024, 1500] {
        assert_eq!(format::len_without_trailing_zeros(&vec![0; len]), 0);

        for nonzero_index in 0..len {
            let mut bytes = vec![0; len];
            bytes[nonzero_index] = 1;
            assert_eq!(
                format::len_without_trailing_zeros(&bytes),
                nonzero_index + 1,
                "of {len} bytes"
            );
        }
    }
}
