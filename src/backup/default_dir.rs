//! Manages the disk space of the default backups. These are the automatic backups that a node
//! stores in its data directory if no other destination is configured. All calls block.
//!
//! Three rules apply, in order of priority:
//! 1. Client writes come first. Backups are deleted before the node would refuse writes for lack of
//!    space.
//! 2. One backup, the preferred backup, is never deleted to make room for a new one, because the
//!    new backup may fail. It is normally the newest backup that contains stored values. Its
//!    incremental backups may be deleted, but only after all other backups.
//! 3. The total size, including the file being written, stays within the setting `backup_space`.
//!
//! Only Ringfort writes to the default backup directory, so the rules cover every backup in it.
//! That includes backups that were copied here as part of a data directory.

pub mod cleanup;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::room::{self, SpaceBudget};
use super::{Backups, files};
use crate::files::folder;
use ringfort_base::time::WallTime;
use ringfort_base::{sort, units};
use ringfort_config::disk_share::DiskShare;
use ringfort_config::shared::DEFAULT_BACKUP_DIR;
use ringfort_runtime::disk::DataDisk;
use ringfort_store::space;

/// The preferred backup is deleted too if deleting all other backups would leave less free space
/// than `Usage::write_reserve` plus this margin. At full speed, the node writes about this much
/// between two checks of the free space.
const CRITICAL_MARGIN_BYTES: u64 = 32 << 20;

#[derive(Clone)]
pub(super) struct DefaultDir {
    pub path: PathBuf,
    disk: Arc<DataDisk>,
    /// The size limit for the backups, from the setting `backup_space`.
    size_limit: DiskShare,
    /// The free space that backups must leave on the disk.
    backup_headroom: u64,
    folder_sizes: folder::FolderSizeCache,
    /// A folder of incremental backups that must not be deleted to make room. The full backup that
    /// they build on (their base) is spared too.
    pub spared_folder: Option<PathBuf>,
}

/// A measurement of the backup directory and its disk. All fields are in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Usage {
    pub used_bytes: u64,
    pub limit_bytes: u64,
    free_bytes: u64,
    /// The free space that backups must leave on the disk.
    backup_headroom: u64,
    /// The free space below which writes are refused.
    write_reserve: u64,
}

impl Usage {
    /// The number of bytes that must be freed to make room for `bytes` more.
    fn shortfall(self, bytes: u64) -> u64 {
        let over_limit = self
            .used_bytes
            .saturating_add(bytes)
            .saturating_sub(self.limit_bytes);
        over_limit.max(
            self.backup_headroom
                .saturating_add(bytes)
                .saturating_sub(self.free_bytes),
        )
    }

    /// Returns the room for a new file after deleting `freed_bytes`. The first value is the room
    /// under the `backup_space` limit, and the second is the room on the disk.
    fn room_after_freeing(self, freed_bytes: u64) -> (u64, u64) {
        (
            self.limit_bytes
                .saturating_add(freed_bytes)
                .saturating_sub(self.used_bytes),
            (self.free_bytes + freed_bytes).saturating_sub(self.backup_headroom),
        )
    }

    /// How many backups to delete, so that the rest stay within `backup_space` and leave room for
    /// writes. `sizes` begins with the least valuable backup and ends with the preferred backup.
    fn count_to_reclaim(self, sizes: &[u64]) -> usize {
        let Some((preferred_size, other_sizes)) = sizes.split_last() else {
            return 0;
        };
        let free_without_others = self.free_bytes + other_sizes.iter().sum::<u64>();

        // If other data has filled the disk, even deleting every backup would not let writes
        // resume. In that case, enforce only the `backup_space` limit.
        if free_without_others + preferred_size <= self.write_reserve {
            return count_backups_to_delete(
                other_sizes,
                self.used_bytes.saturating_sub(self.limit_bytes),
            );
        }
        if free_without_others < self.write_reserve.saturating_add(CRITICAL_MARGIN_BYTES) {
            return sizes.len();
        }
        count_backups_to_delete(other_sizes, self.shortfall(0))
    }
}

/// How many backups must be deleted to free `bytes`, taking them in the order of `sizes`. Returns
/// `sizes.len()` if all of them together are too small.
fn count_backups_to_delete(sizes: &[u64], bytes: u64) -> usize {
    let mut freed_bytes = 0;
    let must_delete = |size: &&u64| {
        let was_below_target = freed_bytes < bytes;
        freed_bytes += **size;
        was_below_target
    };
    sizes.iter().take_while(must_delete).count()
}

/// Deletes a backup, or a folder of increments.
fn remove(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        folder::remove(path)
    } else {
        files::remove(path)
    }
}

impl Backups {
    pub(super) fn default_dir(&self) -> DefaultDir {
        DefaultDir {
            path: self.default_path(),
            disk: Arc::clone(&self.disk),
            size_limit: self.configuration.current().backup_space_limit,
            backup_headroom: SpaceBudget::backup_headroom(&self.disk, &self.store),
            folder_sizes: self.chains.folder_sizes.clone(),
            spared_folder: None,
        }
    }

    pub(super) fn default_path(&self) -> PathBuf {
        self.disk.dir().join(DEFAULT_BACKUP_DIR)
    }

    pub(super) fn is_default_dir(&self, dir: &Path) -> bool {
        dir == self.default_path()
    }
}

impl DefaultDir {
    /// Measures the directory. Also records its size as reclaimable space, for the forecast of when
    /// the disk will be full.
    pub fn usage(&self) -> io::Result<Usage> {
        let used_bytes = files::total_bytes(&self.path)?
            + self.folder_sizes.measure(&self.path)?.values().sum::<u64>();
        self.disk.set_reclaimable_bytes(used_bytes);

        let space = space::measure(self.disk.dir())?;
        Ok(Usage {
            used_bytes,
            limit_bytes: self.size_limit.limit_bytes(space.total_bytes),
            free_bytes: space.free_bytes,
            backup_headroom: self.backup_headroom,
            write_reserve: self.disk.reserve_bytes(),
        })
    }

    /// Whether the disk was so full at its last measurement that [`Self::reclaim`] should run. This
    /// call does not block.
    pub fn is_disk_space_low(&self) -> bool {
        self.disk
            .space()
            .is_some_and(|space| space.free_bytes < self.backup_headroom)
    }

    /// The number of bytes available to a new backup if all old backups except the preferred backup
    /// are deleted.
    pub fn obtainable_bytes(&self) -> io::Result<u64> {
        let (room_in_limit, room_on_disk) = self
            .usage()?
            .room_after_freeing(self.backups_except_preferred()?.1.iter().sum());
        Ok(room_in_limit.min(room_on_disk))
    }

    /// Deletes old backups until there is room for `bytes` more. If that is impossible, deletes
    /// nothing and returns false.
    pub fn make_room(&self, bytes: u64) -> io::Result<bool> {
        let shortfall = self.usage()?.shortfall(bytes);
        if shortfall == 0 {
            return Ok(true);
        }

        let (paths, sizes) = self.backups_except_preferred()?;
        if sizes.iter().sum::<u64>() < shortfall {
            return Ok(false);
        }
        paths
            .iter()
            .take(count_backups_to_delete(&sizes, shortfall))
            .try_for_each(|path| remove(path))?;
        Ok(true)
    }

    /// Deletes backups that exceed `backup_space`, or that take up space needed for writes. Returns
    /// the number deleted.
    pub fn reclaim(&self) -> io::Result<usize> {
        let usage = self.usage()?;
        if usage.shortfall(0) == 0 {
            return Ok(0);
        }

        let (paths, sizes) = self.ranked_backups()?;
        let delete_count = usage.count_to_reclaim(&sizes);
        for path in paths.iter().take(delete_count) {
            remove(path)?;
            tracing::warn!(path = %path.display(), usage.free = usage.free_bytes, usage.limit = usage.limit_bytes, "a backup was deleted for lack of space");
        }
        self.usage().map(|_| delete_count)
    }

    /// Deletes the backups that began before `cutoff_ms`.
    pub fn remove_older_than(&self, cutoff_ms: u64) -> io::Result<()> {
        let old_backups = files::list(&self.path)?
            .into_iter()
            .filter(|(created_ms, _)| *created_ms < cutoff_ms);
        old_backups
            .map(|(_, file)| self.path.join(file.name))
            .try_for_each(|path| files::remove(&path))
    }

    /// The error for a backup of `needed_bytes`, when there is room for only `available_bytes`.
    pub fn out_of_space_error(
        &self,
        needed_bytes: u64,
        available_bytes: u64,
    ) -> io::Result<io::Error> {
        let usage = self.usage()?;
        let (room_in_limit, room_on_disk) =
            usage.room_after_freeing(self.backups_except_preferred()?.1.iter().sum());
        if room_on_disk < room_in_limit {
            let advice = "free some space, leave buckets out with `backup_without`, or set `backup_dir` or S3";
            return Ok(room::no_room_error(
                needed_bytes,
                available_bytes,
                "the disk can spare",
                advice,
            ));
        }

        let limit_description = format!(
            "beside the newest backup, `backup_space` ({}) leaves",
            units::size(usage.limit_bytes)
        );
        let advice = "raise it, leave buckets out with `backup_without`, or set `backup_dir` or S3";
        Ok(room::no_room_error(
            needed_bytes,
            available_bytes,
            &limit_description,
            advice,
        ))
    }

    /// Like [`Self::ranked_backups`], without the preferred backup.
    fn backups_except_preferred(&self) -> io::Result<(Vec<PathBuf>, Vec<u64>)> {
        let (mut paths, mut sizes) = self.ranked_backups()?;
        paths.pop();
        sizes.pop();
        Ok((paths, sizes))
    }

    /// The paths and sizes of the backups in the order of deletion. Each backup is preceded by the
    /// folder of its increments.
    ///
    /// The last entry is the preferred backup: normally the newest one that contains stored values
    /// and is not dated in the future.
    fn ranked_backups(&self) -> io::Result<(Vec<PathBuf>, Vec<u64>)> {
        let now_ms = WallTime::now().as_millis();
        let mut backups = Vec::new();
        for (at_ms, file) in files::list(&self.path)? {
            let path = self.path.join(file.name);
            backups.push((
                (files::has_values(&path), at_ms <= now_ms, at_ms),
                path,
                file.bytes,
            ));
        }

        sort::by_key(&mut backups, |(rank, ..)| *rank);

        let mut folders = self.folder_sizes.measure(&self.path)?;
        folders.retain(|path, _| path.is_dir() && Some(path) != self.spared_folder.as_ref());
        let mut ranked = Vec::new();
        for (_, path, bytes) in backups {
            let folder = folder::of_base(&path);
            if Some(&folder) != self.spared_folder.as_ref() {
                ranked.extend(folders.remove_entry(&folder));
                ranked.push((path, bytes));
            }
        }

        // The remaining `folders` are orphans whose full backup is gone, so they are deleted first.
        // A spared folder goes last, with size 0, so that it counts as the preferred backup.
        let spared_entry = self.spared_folder.clone().map(|folder| (folder, 0));
        Ok(folders
            .into_iter()
            .chain(ranked)
            .chain(spared_entry)
            .unzip())
    }
}

#[cfg(test)]
mod tests {
    use super::Usage;

    const MIB: u64 = 1 << 20;

    #[test]
    fn preferred_backup_is_deleted_to_allow_writes_but_not_to_meet_the_size_limit() {
        let deleted_count = |free_mib, limit_mib| {
            let usage = Usage {
                used_bytes: 30 * MIB,
                limit_bytes: limit_mib * MIB,
                free_bytes: free_mib * MIB,
                backup_headroom: 320 * MIB,
                write_reserve: 256 * MIB,
            };
            usage.count_to_reclaim(&[10 * MIB; 3])
        };

        assert_eq!(
            [30, 29, 19, 1].map(|limit_mib| deleted_count(1000, limit_mib)),
            [0, 1, 2, 2]
        );
        assert_eq!(
            [320, 319, 305, 268, 267, 230].map(|free_mib| deleted_count(free_mib, 100)),
            [0, 1, 2, 2, 3, 3]
        );
        assert_eq!(
            deleted_count(200, 100),
            0,
            "deleting them all would not get the disk above its reserve"
        );
    }
}
