//! Free bytes and inodes on the data directory's file system.

use std::io;
use std::path::Path;

/// Writes are refused below this many free inodes, or a tenth of the total if that is less. The
/// reserve is needed because a node creates some hundreds of files itself: journal segments,
/// compaction tables, log segments and crash reports.
const INODE_RESERVE: u64 = 512;
/// The storage index (an LSM tree) stops checkpointing below this many free inodes, because a
/// checkpoint creates some tables and a table list. This is lower than `INODE_RESERVE`, because a
/// checkpoint also frees old journal segments.
const CHECKPOINT_INODES_MIN: u64 = 32;

/// Space of a file system, in bytes.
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
    /// Whether free bytes are below `reserve_bytes`, or inodes are short.
    pub fn is_short(&self, reserve_bytes: u64) -> bool {
        self.free_bytes < reserve_bytes || self.free_inodes_if_short().is_some()
    }

    /// The number of free inodes, if it is too low.
    pub fn free_inodes_if_short(&self) -> Option<u64> {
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
    let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
    // A file system that allocates inodes on demand, such as btrfs, reports 0 of 0.
    let inodes = (stat.f_files > 0).then_some(Inodes {
        free: stat.f_favail,
        total: stat.f_files,
    });
    Ok(Space {
        free_bytes: bytes(stat.f_bavail),
        total_bytes: bytes(stat.f_blocks),
        inodes,
    })
}

#[cfg(test)]
mod tests {
    use super::{CHECKPOINT_INODES_MIN, INODE_RESERVE, Inodes, Space};

    #[test]
    fn space_is_short_if_bytes_or_inodes_are_below_their_reserve() {
        let space = |free_bytes, files: Option<(u64, u64)>| Space {
            free_bytes,
            total_bytes: 1 << 40,
            inodes: files.map(|(free_bytes, total)| Inodes {
                free: free_bytes,
                total,
            }),
        };
        let total_inodes = 1 << 20;
        assert!(!space(9, None).is_short(9));
        assert!(space(8, None).is_short(9));
        assert!(!space(9, Some((INODE_RESERVE, total_inodes))).is_short(9));
        assert_eq!(
            space(9, Some((INODE_RESERVE - 1, total_inodes))).free_inodes_if_short(),
            Some(INODE_RESERVE - 1)
        );
        assert!(
            !space(9, Some((20, 100))).is_short(9),
            "a small file system has fewer from the start"
        );
        assert!(space(9, Some((9, 100))).is_short(9));
        assert!(
            !space(9, Some((CHECKPOINT_INODES_MIN - 1, total_inodes))).has_inodes_for_checkpoint()
        );
        assert!(space(9, Some((CHECKPOINT_INODES_MIN, total_inodes))).has_inodes_for_checkpoint());
        assert!(space(9, None).has_inodes_for_checkpoint());
    }
}
