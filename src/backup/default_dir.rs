//! Manages the space of the default backups, which lie in the data directory. All calls block.
//!
//! Three rules hold, and an earlier one wins:
//! 1. Writes come first. Backups are deleted before the node would refuse writes for lack of space.
//! 2. The best backup is never deleted for the sake of a new one, which may fail.
//! 3. The files, with the one that is being written, stay within `backup_space`.
//!
//! Only Ringfort writes here, so the rules cover all backups in the directory, also those that came
//! with a copy of it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::room::{self, SpaceBudget};
use super::{Backups, files};
use ringfort_base::time::WallTime;
use ringfort_base::{sort, units};
use ringfort_config::disk_share::DiskShare;
use ringfort_config::shared::DEFAULT_BACKUPS;
use ringfort_runtime::disk::DataDisk;
use ringfort_store::space;

/// The best backup is deleted when the free space is this close to the reserve. At full speed, the
/// node writes about this much between two checks.
const LAST_MARGIN_BYTES: u64 = 32 << 20;

#[derive(Clone)]
pub(super) struct DefaultDir {
    pub path: PathBuf,
    disk: Arc<DataDisk>,
    share: DiskShare,
    /// The free space that backups leave on the disk.
    reserved_bytes: u64,
}

/// The space of the directory and its disk at one moment, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Usage {
    pub used: u64,
    pub limit: u64,
    free: u64,
    /// The free space that backups leave.
    reserved: u64,
    /// The free space below which writes are refused.
    reserve: u64,
}

impl Usage {
    /// What must be deleted before `bytes` more fit.
    fn shortfall(self, bytes: u64) -> u64 {
        let over_limit = self.used.saturating_add(bytes).saturating_sub(self.limit);
        over_limit.max(
            self.reserved
                .saturating_add(bytes)
                .saturating_sub(self.free),
        )
    }

    /// What a new file may take once `freed` bytes are deleted: by the share, and by the disk.
    fn room_after(self, freed: u64) -> (u64, u64) {
        (
            self.limit.saturating_add(freed).saturating_sub(self.used),
            (self.free + freed).saturating_sub(self.reserved),
        )
    }

    /// How many backups to delete, so that the others keep to the share and leave room for writes.
    /// `sizes` begins with the most dispensable one.
    fn count_to_reclaim(self, sizes: &[u64]) -> usize {
        let Some((best, others)) = sizes.split_last() else {
            return 0;
        };
        let free_without_others = self.free + others.iter().sum::<u64>();

        // If something else has filled the disk, losing the backups would not let a single write
        // through.
        if free_without_others + best <= self.reserve {
            return count_to_free(others, self.used.saturating_sub(self.limit));
        }
        if free_without_others < self.reserve.saturating_add(LAST_MARGIN_BYTES) {
            return sizes.len();
        }
        count_to_free(others, self.shortfall(0))
    }
}

/// How many of the first `sizes` add up to `bytes`; all if they do not.
fn count_to_free(sizes: &[u64], bytes: u64) -> usize {
    let mut freed = 0;
    let is_needed = |size: &&u64| {
        let was_short = freed < bytes;
        freed += **size;
        was_short
    };
    sizes.iter().take_while(is_needed).count()
}

impl Backups {
    pub(super) fn default_dir(&self) -> DefaultDir {
        DefaultDir {
            path: self.default_path(),
            disk: Arc::clone(&self.disk),
            share: self.configuration.now().backup_space,
            reserved_bytes: SpaceBudget::reserved_bytes(&self.disk, &self.store),
        }
    }

    pub(super) fn default_path(&self) -> PathBuf {
        self.disk.dir().join(DEFAULT_BACKUPS)
    }

    pub(super) fn is_default_dir(&self, dir: &Path) -> bool {
        dir == self.default_path()
    }
}

impl DefaultDir {
    /// Measures the directory, and reports its size to the disk's forecast.
    pub fn usage(&self) -> io::Result<Usage> {
        let used = files::total_bytes(&self.path)?;
        self.disk.set_reclaimable(used);

        let space = space::measure(self.disk.dir())?;
        Ok(Usage {
            used,
            limit: self.share.bytes(space.total),
            free: space.free,
            reserved: self.reserved_bytes,
            reserve: self.disk.reserve(),
        })
    }

    /// Whether the last measurement of the disk calls for [`Self::reclaim`]. This call does not
    /// block.
    pub fn is_disk_short(&self) -> bool {
        self.disk
            .space()
            .is_some_and(|space| space.free < self.reserved_bytes)
    }

    /// What a new backup may take, if all but the best one are deleted for it.
    pub fn obtainable(&self) -> io::Result<u64> {
        let (by_share, by_disk) = self.usage()?.room_after(self.dispensable()?.1.iter().sum());
        Ok(by_share.min(by_disk))
    }

    /// Deletes old backups until `bytes` more fit. If they cannot fit, it deletes nothing and
    /// returns false.
    pub fn make_room(&self, bytes: u64) -> io::Result<bool> {
        let shortfall = self.usage()?.shortfall(bytes);
        if shortfall == 0 {
            return Ok(true);
        }

        let (paths, sizes) = self.dispensable()?;
        if sizes.iter().sum::<u64>() < shortfall {
            return Ok(false);
        }
        paths
            .iter()
            .take(count_to_free(&sizes, shortfall))
            .try_for_each(|path| files::remove(path))?;
        Ok(true)
    }

    /// Deletes the backups that exceed the share, or whose space writes need. Returns how many.
    pub fn reclaim(&self) -> io::Result<usize> {
        let usage = self.usage()?;
        if usage.shortfall(0) == 0 {
            return Ok(0);
        }

        let (paths, sizes) = self.ranked()?;
        let count = usage.count_to_reclaim(&sizes);
        for path in paths.iter().take(count) {
            files::remove(path)?;
            tracing::warn!(path = %path.display(), usage.free, usage.limit, "a backup was deleted for lack of space");
        }
        self.usage().map(|_| count)
    }

    /// Deletes the backups that began before `at_ms`.
    pub fn remove_older_than(&self, at_ms: u64) -> io::Result<()> {
        let old = files::list(&self.path)?
            .into_iter()
            .filter(|(made_ms, _)| *made_ms < at_ms);
        old.map(|(_, file)| self.path.join(file.name))
            .try_for_each(|path| files::remove(&path))
    }

    /// The error for a backup of `needed` bytes, when there is room for only `available`.
    pub fn out_of_space(&self, needed: u64, available: u64) -> io::Result<io::Error> {
        let usage = self.usage()?;
        let (by_share, by_disk) = usage.room_after(self.dispensable()?.1.iter().sum());
        if by_disk < by_share {
            let advice = "free some space, leave buckets out with `backup_without`, or set `backup_dir` or S3";
            return Ok(room::no_room(
                needed,
                available,
                "the disk can spare",
                advice,
            ));
        }

        let subject = format!(
            "beside the newest backup, `backup_space` ({}) leaves",
            units::size(usage.limit)
        );
        let advice = "raise it, leave buckets out with `backup_without`, or set `backup_dir` or S3";
        Ok(room::no_room(needed, available, &subject, advice))
    }

    /// Like [`Self::ranked`], without the best backup.
    fn dispensable(&self) -> io::Result<(Vec<PathBuf>, Vec<u64>)> {
        let (mut paths, mut sizes) = self.ranked()?;
        paths.pop();
        sizes.pop();
        Ok((paths, sizes))
    }

    /// The paths and sizes of the backups, the most dispensable first. The last one is the best:
    /// the newest that has values and is not dated in the future.
    fn ranked(&self) -> io::Result<(Vec<PathBuf>, Vec<u64>)> {
        let now_ms = WallTime::now().as_millis();
        let mut all = Vec::new();
        for (at_ms, file) in files::list(&self.path)? {
            let path = self.path.join(file.name);
            all.push((
                (files::has_values(&path), at_ms <= now_ms, at_ms),
                path,
                file.bytes,
            ));
        }

        sort::by_key(&mut all, |(rank, ..)| *rank);
        Ok(all
            .into_iter()
            .map(|(_, path, bytes)| (path, bytes))
            .unzip())
    }
}

#[cfg(test)]
mod tests {
    use super::Usage;

    const MIB: u64 = 1 << 20;

    #[test]
    fn writes_win_over_the_best_backup_and_that_wins_over_the_share() {
        let count = |free, limit| {
            let usage = Usage {
                used: 30 * MIB,
                limit: limit * MIB,
                free: free * MIB,
                reserved: 320 * MIB,
                reserve: 256 * MIB,
            };
            usage.count_to_reclaim(&[10 * MIB; 3])
        };

        assert_eq!(
            [30, 29, 19, 1].map(|limit| count(1000, limit)),
            [0, 1, 2, 2]
        );
        assert_eq!(
            [320, 319, 305, 268, 267, 230].map(|free| count(free, 100)),
            [0, 1, 2, 2, 3, 3]
        );
        assert_eq!(
            count(200, 100),
            0,
            "deleting them all would not get the disk above its reserve"
        );
    }
}
