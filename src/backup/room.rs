//! Checks whether a scheduled backup fits into its directory. A backup on the data disk must stop
//! well before the node would refuse writes for lack of space.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::default_dir::DefaultDir;
use super::{Backups, files};
use crate::files::folder;
use ringfort_base::units;
use ringfort_runtime::cluster::NodeIdentity;
use ringfort_runtime::disk::DataDisk;
use ringfort_store::partition::open::DiskStore;
use ringfort_store::space;

/// The node refuses writes when its free space falls below a reserve. A backup leaves this much
/// free on top of that reserve: enough for two segments of the store's journal (write-ahead log).
const JOURNAL_HEADROOM_BYTES: u64 = 64 << 20;
/// A backup also leaves room for one compaction of the storage index. That room is the size of the
/// index, capped at this value.
const COMPACTION_HEADROOM_MAX: u64 = 512 << 20;

/// Measures how much a backup may write into a directory.
#[derive(Clone)]
pub(super) struct SpaceBudget {
    dir: PathBuf,
    data_dir: PathBuf,
    /// The free space that a backup must leave on the data disk.
    backup_headroom: u64,
}

impl SpaceBudget {
    pub fn new(dir: &Path, disk: &DataDisk, store: &DiskStore) -> Self {
        Self {
            dir: dir.to_owned(),
            data_dir: disk.dir().to_owned(),
            backup_headroom: Self::backup_headroom(disk, store),
        }
    }

    pub fn backup_headroom(disk: &DataDisk, store: &DiskStore) -> u64 {
        disk.reserve_bytes().saturating_add(
            JOURNAL_HEADROOM_BYTES + store.index_bytes().min(COMPACTION_HEADROOM_MAX),
        )
    }

    /// The number of bytes that a backup may still write. Does blocking I/O.
    pub fn available_bytes(&self) -> io::Result<u64> {
        let backup_disk_space = space::measure(&self.dir)?;
        // Some network file systems report no sizes.
        if backup_disk_space.total_bytes == 0 {
            return Ok(u64::MAX);
        }

        let data_disk_space = space::measure(&self.data_dir)?;

        // The two directories share a disk if their device ids are equal, or if their free space is
        // nearly equal. The second test detects Btrfs subvolumes and ZFS datasets. Those have
        // separate device ids, but report the free space of their common pool.
        let is_on_data_disk = self.dir.metadata()?.dev() == self.data_dir.metadata()?.dev()
            || backup_disk_space
                .free_bytes
                .abs_diff(data_disk_space.free_bytes)
                < JOURNAL_HEADROOM_BYTES;
        Ok(if is_on_data_disk {
            backup_disk_space
                .free_bytes
                .saturating_sub(self.backup_headroom)
        } else {
            backup_disk_space.free_bytes
        })
    }
}

/// The space for a new backup in a schedule's directory. The methods that measure or free space do
/// blocking I/O.
#[derive(Clone)]
pub(super) enum DestinationSpace {
    /// A directory that an admin has configured. Only incremental backups are deleted to make room,
    /// the oldest first. Full backups stay, because the admin has chosen how many to retain
    /// (`backup_keep`).
    Configured(SpaceBudget, OwnIncrements),
    /// The default backup directory, inside the data directory. It is used if no other destination
    /// is configured. Old backups there are deleted to make room.
    Default(DefaultDir),
}

/// This machine's increments (incremental backups) in a configured directory. Each folder holds the
/// increments that build on one full backup, their *base*.
#[derive(Clone)]
pub(super) struct OwnIncrements {
    dir: PathBuf,
    identity: NodeIdentity,
    folder_sizes: folder::FolderSizeCache,
    /// A folder that must not be deleted to make room.
    spared_folder: Option<PathBuf>,
}

impl OwnIncrements {
    /// The folders that may be deleted, the oldest first, with their sizes.
    fn deletable_folders(&self) -> io::Result<Vec<(PathBuf, u64)>> {
        let mut folders = self.folder_sizes.measure(&self.dir)?;
        folders.retain(|path, _| Some(path) != self.spared_folder.as_ref());
        let bases = files::list_local_backups(&self.dir, &self.identity)?;
        Ok(bases
            .iter()
            .rev()
            .filter_map(|(_, base)| folders.remove_entry(&folder::of_base(base)))
            .collect())
    }

    /// Deletes folders to free `bytes`. If that is impossible, deletes nothing and returns false.
    fn delete_to_free(&self, mut bytes: u64) -> io::Result<bool> {
        let folders = self.deletable_folders()?;
        if folders.iter().map(|(_, size)| size).sum::<u64>() < bytes {
            return Ok(false);
        }

        for (path, size) in folders {
            if bytes == 0 {
                break;
            }
            folder::remove(&path)?;
            tracing::warn!(path = %path.display(), "increments were deleted for lack of space");
            bytes = bytes.saturating_sub(size);
        }
        Ok(true)
    }
}

impl Backups {
    pub(super) fn destination_space(&self, dir: &Path) -> DestinationSpace {
        if self.is_default_dir(dir) {
            DestinationSpace::Default(self.default_dir())
        } else {
            let increments = OwnIncrements {
                dir: dir.to_owned(),
                identity: self.cluster.identity.clone(),
                folder_sizes: self.chains.folder_sizes.clone(),
                spared_folder: None,
            };
            DestinationSpace::Configured(SpaceBudget::new(dir, &self.disk, &self.store), increments)
        }
    }
}

impl DestinationSpace {
    /// Prevents the deletion of this folder of increments, and of the full backup that they build
    /// on, when room is made.
    pub fn with_spared_folder(mut self, folder: PathBuf) -> Self {
        match &mut self {
            Self::Configured(_, increments) => increments.spared_folder = Some(folder),
            Self::Default(dir) => dir.spared_folder = Some(folder),
        }
        self
    }

    /// The size of the largest backup that fits, counting the space that [`Self::make_room`] can
    /// free.
    pub fn obtainable_bytes(&self) -> io::Result<u64> {
        match self {
            Self::Configured(budget, increments) => {
                let deletable_bytes = increments
                    .deletable_folders()?
                    .iter()
                    .map(|(_, size)| size)
                    .sum();
                Ok(budget.available_bytes()?.saturating_add(deletable_bytes))
            }
            Self::Default(dir) => dir.obtainable_bytes(),
        }
    }

    /// Returns whether `bytes` more may be written now. First deletes old increments if
    /// necessary, and in the default directory also old backups.
    pub fn make_room(&self, bytes: u64) -> io::Result<bool> {
        match self {
            Self::Configured(budget, increments) => {
                match bytes.saturating_sub(budget.available_bytes()?) {
                    0 => Ok(true),
                    shortfall => increments.delete_to_free(shortfall),
                }
            }
            Self::Default(dir) => dir.make_room(bytes),
        }
    }

    /// The error for a backup of `needed_bytes`, when there is room for only `available_bytes`.
    pub fn out_of_space_error(&self, needed_bytes: u64, available_bytes: u64) -> io::Error {
        match self {
            Self::Configured(..) => {
                let advice = "lower `backup_keep`, leave buckets out with `backup_without`, or use another disk or S3";
                no_room_error(needed_bytes, available_bytes, "the disk can spare", advice)
            }
            Self::Default(dir) => dir
                .out_of_space_error(needed_bytes, available_bytes)
                .unwrap_or_else(|io_error| io_error),
        }
    }
}

/// Builds the error for a backup that does not fit. In the message, `limit_phrase` precedes the
/// available size, as in "the disk can spare 2 GiB".
pub(super) fn no_room_error(
    needed_bytes: u64,
    available_bytes: u64,
    limit_phrase: &str,
    advice: &str,
) -> io::Error {
    let needed_phrase = if needed_bytes > available_bytes {
        format!("it needs about {} or more, and ", units::size(needed_bytes))
    } else {
        String::new()
    };
    let text = format!(
        "there is no room: {needed_phrase}{limit_phrase} {}; {advice}",
        units::size(available_bytes)
    );
    io::Error::new(io::ErrorKind::StorageFull, text)
}
