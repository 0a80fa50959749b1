//! Schedules automatic backups. Nodes start at evenly spaced times to avoid overlap, but none waits
//! for another.

use std::cmp::Reverse;
use std::path::PathBuf;
use std::time::Duration;

use ringfort_base::time::millis;

const NAME_SUFFIX: &str = ".backup.gz";
/// The suffix that is appended to a backup's file name if the backup is encrypted.
pub const ENCRYPTED_SUFFIX: &str = ".age";

/// A backup may be dated this far in the future and still count, so that a small correction of the
/// clock causes no extra backup.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(300);
/// If the last backup seems older than this, the clock may be far ahead. The new backup would then
/// lack the values that wrongly seem expired, so no old backup is deleted.
const SUSPECT_GAP: Duration = Duration::from_secs(30 * 86_400);

/// A backup that this node made of this cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SavedBackup {
    pub at_ms: u64,
    /// Whether the backup contains any values of buckets.
    pub has_values: bool,
}

/// When and where a node makes backups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule<Dir = PathBuf> {
    /// A local directory, or a folder in S3.
    pub dir: Dir,
    pub interval: Duration,
    /// How many of this node's own backups are kept.
    pub keep_count: usize,
}

impl<Dir> Schedule<Dir> {
    /// Whether this node's next backup is due. `slot` is (this node's position among the nodes, the
    /// number of nodes). `newest_ms` is the time of this node's last backup.
    pub fn is_due(&self, newest_ms: u64, now_ms: u64, slot: (u64, u64)) -> bool {
        newest_ms < self.last_slot_ms(now_ms, slot)
    }

    /// The time of the node's next backup; `now_ms` if one is due.
    pub fn next_ms(&self, newest_ms: u64, now_ms: u64, slot: (u64, u64)) -> u64 {
        if self.is_due(newest_ms, now_ms, slot) {
            now_ms
        } else {
            self.last_slot_ms(now_ms, slot) + millis(self.interval)
        }
    }

    fn last_slot_ms(&self, now_ms: u64, (position, node_count): (u64, u64)) -> u64 {
        let every_ms = millis(self.interval).max(1);
        let offset_ms = position * every_ms / node_count.max(1);
        now_ms.saturating_sub(offset_ms) / every_ms * every_ms + offset_ms
    }

    /// The time of the newest backup. Backups dated in the future are ignored: the clock was wrong
    /// then, or is wrong now.
    pub fn newest_backup_ms(&self, times: impl Iterator<Item = u64>, now_ms: u64) -> Option<u64> {
        times
            .filter(|at_ms| *at_ms <= now_ms + millis(self.interval.min(CLOCK_TOLERANCE)))
            .max()
    }

    /// The times of the old backups to delete now that `new` exists. A backup later than `new` is
    /// never deleted. If `new` has no values, only backups without values are deleted.
    pub fn backups_to_delete(&self, mut backups: Vec<SavedBackup>, new: SavedBackup) -> Vec<u64> {
        backups.retain(|old| old.at_ms < new.at_ms);
        let last_ms = backups
            .iter()
            .map(|old| old.at_ms)
            .max()
            .unwrap_or(new.at_ms);
        if new.at_ms - last_ms > millis(SUSPECT_GAP) && self.has_missed_backup(last_ms, new.at_ms) {
            return Vec::new();
        }
        backups.retain(|old| new.has_values || !old.has_values);
        backups.sort_by_key(|old| Reverse((old.has_values, old.at_ms)));
        backups
            .iter()
            .skip(self.keep_count.saturating_sub(1))
            .map(|old| old.at_ms)
            .collect()
    }

    /// Whether a backup was missed since the last successful backup at `last_success_ms`. Half an
    /// interval is allowed for making a backup.
    pub fn has_missed_backup(&self, last_success_ms: u64, now_ms: u64) -> bool {
        now_ms.saturating_sub(last_success_ms)
            > 2 * millis(self.interval) + millis(self.interval) / 2
    }
}

/// The file name of a backup, with its node and start time: `ringfort-n1-1766232000000.backup.gz`.
pub fn file_name(node: &str, at_ms: u64) -> String {
    format!("ringfort-{node}-{at_ms}{NAME_SUFFIX}")
}

pub fn without_encrypted_suffix(name: &str) -> &str {
    name.strip_suffix(ENCRYPTED_SUFFIX).unwrap_or(name)
}

/// The start time in a file name; `None` if the file is not a backup.
pub fn start_ms_of_file(name: &str) -> Option<u64> {
    without_encrypted_suffix(name)
        .strip_prefix("ringfort-")?
        .strip_suffix(NAME_SUFFIX)?
        .rsplit('-')
        .next()?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{SavedBackup, Schedule, file_name, start_ms_of_file};

    #[test]
    fn backups_are_staggered_and_each_node_makes_one_per_interval() {
        const MINUTE: u64 = 60_000;
        let schedule = Schedule {
            dir: "/b",
            interval: Duration::from_secs(3600),
            keep_count: 2,
        };
        let start_ms = 600_007 * MINUTE;
        let mut newest = [0, start_ms, start_ms];
        let mut backup_minutes = Vec::new();
        for now_ms in (0..600).map(|minute| start_ms + minute * MINUTE) {
            for (position, newest) in newest.iter_mut().enumerate() {
                if schedule.is_due(*newest, now_ms, (position as u64, 3)) {
                    *newest = now_ms;
                    backup_minutes.push(now_ms / MINUTE);
                }
            }
        }
        assert!(
            (30..=32).contains(&backup_minutes.len()),
            "{backup_minutes:?}"
        );
        assert!(
            backup_minutes
                .windows(2)
                .all(|pair| pair[1] - pair[0] >= 13),
            "{backup_minutes:?}"
        );
        let is_too_old =
            |minutes| schedule.has_missed_backup(start_ms, start_ms + minutes * MINUTE);
        assert!(!is_too_old(149));
        assert!(is_too_old(151));
    }

    #[test]
    fn neither_an_empty_nor_a_misdated_backup_displaces_a_good_backup() {
        const DAY: u64 = 86_400_000;
        let schedule = Schedule {
            dir: "/b",
            interval: Duration::from_millis(DAY),
            keep_count: 2,
        };
        let with_values = |day| SavedBackup {
            at_ms: day * DAY,
            has_values: true,
        };
        let empty = |day| SavedBackup {
            at_ms: day * DAY,
            has_values: false,
        };
        assert_eq!(
            schedule.backups_to_delete(
                vec![with_values(10), with_values(11), with_values(400)],
                with_values(12)
            ),
            [10 * DAY]
        );
        assert_eq!(
            schedule.backups_to_delete(
                vec![with_values(10), with_values(11), empty(12), empty(13)],
                empty(14)
            ),
            [12 * DAY]
        );
        assert_eq!(
            schedule.backups_to_delete(vec![with_values(11), empty(12)], with_values(13)),
            [12 * DAY]
        );
        for misdated in [with_values(1), with_values(400)] {
            assert!(
                schedule
                    .backups_to_delete(vec![with_values(10), with_values(11)], misdated)
                    .is_empty()
            );
        }
        assert_eq!(
            schedule.newest_backup_ms([10 * DAY, 400 * DAY].into_iter(), 12 * DAY),
            Some(10 * DAY)
        );
        assert_eq!(
            schedule.newest_backup_ms([12 * DAY + 900].into_iter(), 12 * DAY),
            Some(12 * DAY + 900)
        );
    }

    #[test]
    fn only_a_name_with_a_time_is_a_backup() {
        assert_eq!(start_ms_of_file(&file_name("a-b.c", 17)), Some(17));
        assert!(
            [
                "ringfort-a-17.backup.gz.part",
                "../x",
                "ringfort-a.backup.gz"
            ]
            .into_iter()
            .all(|name| start_ms_of_file(name).is_none())
        );
    }
}
