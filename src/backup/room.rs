//! Checks whether a scheduled backup fits into its directory. A backup on the data disk must stop well before the node
//! would refuse writes for lack of space.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use ringfort_base::units;
use ringfort_runtime::disk::DataDisk;
use ringfort_store::partition::open::DiskStore;
use ringfort_store::space;

/// Space for two journal segments. A backup leaves this free, in addition to the disk's reserve.
const JOURNAL_HEADROOM_BYTES: u64 = 64 << 20;
/// The most space that a backup leaves free for one compaction of the index.
const COMPACTION_BYTES_MAX: u64 = 512 << 20;

#[derive(Clone)]
pub(super) struct SpaceBudget {
    dir: PathBuf,
    data_dir: PathBuf,
    /// The free space that a backup must leave on the data disk.
    reserved_bytes: u64,
}

impl SpaceBudget {
    pub fn new(dir: &Path, disk: &DataDisk, store: &DiskStore) -> Self {
        let reserved_bytes =
            disk.reserve().saturating_add(JOURNAL_HEADROOM_BYTES + store.index_bytes().min(COMPACTION_BYTES_MAX));
        Self { dir: dir.to_owned(), data_dir: disk.dir().to_owned(), reserved_bytes }
    }

    /// Bytes that a backup may still write. Blocks.
    pub fn available(&self) -> io::Result<u64> {
        let backup_space = space::look(&self.dir)?;
        // Some network file systems report no sizes.
        if backup_space.total == 0 {
            return Ok(u64::MAX);
        }

        let data_space = space::look(&self.data_dir)?;

        // Subvolumes of btrfs and datasets of ZFS are devices of their own, but report the free space of their pool.
        let is_shared = self.dir.metadata()?.dev() == self.data_dir.metadata()?.dev()
            || backup_space.free.abs_diff(data_space.free) < JOURNAL_HEADROOM_BYTES;
        Ok(if is_shared { backup_space.free.saturating_sub(self.reserved_bytes) } else { backup_space.free })
    }
}

pub(super) fn out_of_space(needed: u64, available: u64) -> io::Error {
    let needs = if needed > available {
        format!("it needs about {} or more, and ", units::size(needed))
    } else {
        String::new()
    };
    let text = format!(
        "there is no room: {needs}the disk can spare {}; lower `backup_keep`, leave buckets out with \
         `backup_without`, or use another disk or S3",
        units::size(available)
    );
    io::Error::new(io::ErrorKind::StorageFull, text)
}
