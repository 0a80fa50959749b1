//! Free bytes and inodes on the data directory's file system.

use std::io;
use std::path::Path;

/// Writes are refused below this many free inodes, or a tenth of the total if that is less. A node
/// creates some hundreds of files itself: journal segments, compaction tables, log segments and
/// crash reports.
const INODE_RESERVE: u64 = 512;
/// The index stops checkpointing below this many free inodes, because a checkpoint creates some
/// tables and a table list. This is lower than `INODE_RESERVE`, because a checkpoint also frees old
/// journal segments.
const CHECKPOINT_INODES_MIN: u64 = 32;

/// Space of a file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// The bytes that this process may still use.
    pub free: u64,
    pub total: u64,
    /// `None` if the file system has no inode limit.
    pub files: Option<Inodes>,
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
        self.free < reserve_bytes || self.free_inodes_if_short().is_some()
    }

    /// The number of free inodes, if it is too low.
    pub fn free_inodes_if_short(&self) -> Option<u64> {
        self.files
            .filter(|files| files.free < INODE_RESERVE.min(files.total / 10))
            .map(|files| files.free)
    }

    /// Whether there are enough inodes for an index checkpoint.
    pub fn has_inodes_for_checkpoint(&self) -> bool {
        self.files
            .is_none_or(|files| files.free >= CHECKPOINT_INODES_MIN)
    }
}

pub fn measure(path: &Path) -> io::Result<Space> {
    let stat = rustix::fs::statvfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
    // A file system that allocates inodes on demand, such as btrfs, reports 0 of 0.
    let files = (stat.f_files > 0).then_some(Inodes {
        free: stat.f_favail,
        total: stat.f_files,
    });
    Ok(Space {
        free: bytes(stat.f_bavail),
        total: bytes(stat.f_blocks),
        files,
    })
}

#[cfg(test)]
mod tests {
    use super::{CHECKPOINT_INODES_MIN, INODE_RESERVE, Inodes, Space};

    #[test]
    fn space_is_short_if_bytes_or_inodes_are_below_their_reserve() {
        let space = |free, files: Option<(u64, u64)>| Space {
            free,
            total: 1 << 40,
            files: files.map(|(free, total)| Inodes { free, total }),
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
