//! The journal under power cuts, flipped bits, full disks and failing syncs, on a disk that lives
//! in memory and lies exactly as much as a real one may.

mod crash;
mod fault;
mod flip;
mod memory_disk;

use std::sync::Arc;

use crate::journal::log::Log;
use crate::journal::recovery::JournalIdentity;
use crate::journal::tests::memory_disk::MemoryDisk;
use crate::journal::{JournalError, Report, Sizes, format, recovery, writer};
use ringfort_base::id::{ClusterId, NodeId};

/// The tag of every journal here unless a test wants another.
const TAG: u64 = 0x7461_6773;

/// The records of one group.
type Records = Vec<Vec<u8>>;

/// An opened journal and all it told while opening.
struct Opened {
    log: Log<MemoryDisk>,
    report: Report,
    /// Replayed groups in order, marks included (they have no records).
    groups: Vec<Records>,
}

impl Opened {
    /// All replayed records, one after another.
    fn records(&self) -> Records {
        self.groups.concat()
    }
}

fn journal_identity(tag: u64) -> JournalIdentity {
    JournalIdentity {
        cluster: ClusterId(7),
        node: NodeId(9),
        generation: 0,
        tag,
    }
}

/// Opens what is there; makes a journal where nothing is.
fn open(disk: &MemoryDisk, sizes: Sizes) -> Result<Opened, JournalError> {
    let mut groups = Vec::new();
    let replay = &mut |records: &[&[u8]], _| {
        groups.push(records.iter().map(|record| record.to_vec()).collect());
        Ok(())
    };
    let (log, report) = recovery::open(
        Arc::new(disk.clone()),
        sizes,
        Some(journal_identity(TAG)),
        replay,
    )?;
    Ok(Opened {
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

/// Numbers without a pattern, the same in every run (Marsaglia 2003).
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

    /// Bytes that occur nowhere else.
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
fn after_a_storm_a_lone_writer_soon_waits_for_nobody() {
    let mut writers = 64;
    let mut groups = 0;
    while writers > 1 {
        writers = writer::threads::estimate_writers(writers, 1);
        groups += 1;
        assert!(groups < 100, "it waits for {writers} for ever");
    }
    assert_eq!(writer::threads::estimate_writers(8, 64), 64);
}

#[test]
fn the_written_length_ends_at_the_last_nonzero_byte() {
    for len in [0, 1, 511, 512, 513, 1024, 1500] {
        assert_eq!(format::written_len(&vec![0; len]), 0);

        for last in 0..len {
            let mut bytes = vec![0; len];
            bytes[last] = 1;
            assert_eq!(format::written_len(&bytes), last + 1, "of {len} bytes");
        }
    }
}
