//! Free bytes and inodes on the data directory's file system.

use std::io;
use std::path::Path;

/// Writes are refused when fewer inodes than this are free. The reserve is for the hundreds of
/// files that a node creates itself: journal segments, compaction tables, log segments and crash
/// reports. On a small file system, the reserve is capped at a tenth of all inodes.
const INODE_RESERVE: u64 = 512;
/// The storage index (an LSM tree) stops checkpointing below this many free inodes, because a
/// checkpoint creates several files. The threshold is below `INODE_RESERVE` so that checkpoints can
/// still free old journal segments while writes are refused.
const CHECKPOINT_INODES_MIN: u64 = 32;

/// The free and total space of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// The bytes that this process may still use.
    pub free_bytes: u64,
    pub total_bytes: u64,
    /// `None` if the file system has no inode limit.
    pub inodes: Option<Inodes>,
}

/// Inode counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Inodes {
    pub free: u64,
    pub total: u64,
}

impl Space {
    /// Whether the free bytes are below `reserve_bytes`, or the free inodes are below their
    /// reserve.
    pub fn is_low(&self, reserve_bytes: u64) -> bool {
        self.free_bytes < reserve_bytes || self.free_inodes_if_low().is_some()
    }

    /// The number of free inodes, if it is below the inode reserve.
    pub fn free_inodes_if_low(&self) -> Option<u64> {
        self.inodes
            .filter(|inodes| inodes.free < INODE_RESERVE.min(inodes.total / 10))
            .map(|inodes| inodes.free)
    }

    /// Whether there are enough inodes for an index checkpoint.
    pub fn has_inodes_for_checkpoint(&self) -> bool {
        self.inodes
            .is_none_or(|inodes| inodes.free >= CHECKPOINT_INODES_MIN)
    }
}

pub fn measure(path: &Path) -> io::Result<Space> {
    let stat = rustix::fs::statvfs(path)?;
    let blocks_to_bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
    // A file system that allocates inodes on demand, such as btrfs, reports a total of 0.
    let inodes = (stat.f_files > 0).then_some(Inodes {
        free: stat.f_favail,
        total: stat.f_files,
    });
    Ok(Space {
        free_bytes: blocks_to_bytes(stat.f_bavail),
        total_bytes: blocks_to_bytes(stat.f_blocks),
        inodes,
    })
}

#[cfg(test)]
mod tests {
    use super::{CHECKPOINT_INODES_MIN, INODE_RESERVE, Inodes, Space};

    #[test]
    fn space_is_low_if_bytes_or_inodes_are_below_their_reserve() {
        let space = |free_bytes, inodes: Option<(u64, u64)>| Space {
            free_bytes,
            total_bytes: 1 << 40,
            inodes: inodes.map(|(free, total)| Inodes { free, total }),
        };
        let total_inodes = 1 << 20;
        assert!(!space(9, None).is_low(9));
        assert!(space(8, None).is_low(9));
        assert!(!space(9, Some((INODE_RESERVE, total_inodes))).is_low(9));
        assert_eq!(
            space(9, Some((INODE_RESERVE - 1, total_inodes))).free_inodes_if_low(),
            Some(INODE_RESERVE - 1)
        );
        assert!(
            !space(9, Some((20, 100))).is_low(9),
            "a small file system has fewer from the start"
        );
        assert!(space(9, Some((9, 100))).is_low(9));
        assert!(
            !space(9, Some((CHECKPOINT_INODES_MIN - 1, total_inodes))).has_inodes_for_checkpoint()
        );
        assert!(space(9, Some((CHECKPOINT_INODES_MIN, total_inodes))).has_inodes_for_checkpoint());
        assert!(space(9, None).has_inodes_for_checkpoint());
    }
}
