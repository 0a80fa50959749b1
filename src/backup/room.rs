//! Decides whether a scheduled backup fits into its directory. On the data's own disk it must stop well before the node
//! would refuse writes.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use ringfort_base::units;
use ringfort_runtime::disk::DataDisk;
use ringfort_store::partition::open::DiskStore;
use ringfort_store::space;

/// Above the reserve, the data needs room for two segments of the journal and one compaction.
const JOURNAL_BYTES: u64 = 64 << 20;
const COMPACTION_BYTES_MAX: u64 = 512 << 20;

#[derive(Clone)]
pub(super) struct Room {
    dir: PathBuf,
    data_dir: PathBuf,
    data_needs: u64,
}

impl Room {
    pub fn new(dir: &Path, disk: &DataDisk, store: &DiskStore) -> Self {
        let data_needs = disk.reserve().saturating_add(JOURNAL_BYTES + store.index_bytes().min(COMPACTION_BYTES_MAX));
        Self { dir: dir.to_owned(), data_dir: disk.dir().to_owned(), data_needs }
    }

    /// Bytes that a backup may still write. Blocks.
    pub fn available(&self) -> io::Result<u64> {
        let own = space::look(&self.dir)?;
        // Some network file systems report no sizes.
        if own.total == 0 {
            return Ok(u64::MAX);
        }

        let of_data = space::look(&self.data_dir)?;

        // Subvolumes of btrfs and datasets of ZFS are devices of their own, but report the free space of their pool.
        let is_shared = self.dir.metadata()?.dev() == self.data_dir.metadata()?.dev()
            || own.free.abs_diff(of_data.free) < JOURNAL_BYTES;
        Ok(if is_shared { own.free.saturating_sub(self.data_needs) } else { own.free })
    }
}

pub(super) fn lacking(needed: u64, available: u64) -> io::Error {
    let needs = if needed > available {
        format!("it needs about {} or more, and ", units::size(needed))
    } else {
        String::new()
    };
    let text = format!(
        "there is no room: {needs}the disk can spare {}; lower `backup_keep`, leave buckets out with `backup_without`, or \
         use another disk or S3",
        units::size(available)
    );
    io::Error::new(io::ErrorKind::StorageFull, text)
}
