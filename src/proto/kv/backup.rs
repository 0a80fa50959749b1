//! Schedules automatic backups. The nodes' start times are spread evenly over the backup interval,
//! to avoid overlap. No node waits for another node's backup.

use std::cmp::Reverse;
use std::path::PathBuf;
use std::time::Duration;

use ringfort_base::time::millis;

pub mod chain_files;

const FILE_NAME_SUFFIX: &str = ".backup.gz";
/// The suffix that is appended to a backup's file name if the backup is encrypted.
pub const ENCRYPTED_SUFFIX: &str = ".age";

/// How far in the future a backup may be dated and still count as the newest. Without this
/// tolerance, setting the clock back slightly would cause an extra backup.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(300);
/// A gap between backups that exceeds both this time and 2.5 backup intervals suggests that the
/// clock is far ahead. Such a clock makes values expire early, so the new backup may lack them. No
/// old backup is deleted in that case.
const PLAUSIBLE_GAP_MAX: Duration = Duration::from_secs(30 * 86_400);

/// A backup of this cluster that this node has written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SavedBackup {
    pub started_at_ms: u64,
    /// Whether the backup contains at least one stored value.
    pub has_values: bool,
}

/// When and where a node writes backups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule<Dir = PathBuf> {
    /// A local directory, or a folder in S3.
    pub dir: Dir,
    pub interval: Duration,
    /// How many of this node's backups are retained.
    pub retention_count: usize,
    /// How far back in time a restore must be possible. The backups needed for that are retained
    /// even beyond `retention_count`.
    pub retention_span: Duration,
}

impl<Dir> Schedule<Dir> {
    /// Whether this node's next backup is due. `newest_backup_ms` is the time of this node's last
    /// backup. `slot` is `(node index, node count)`, and sets this node's offset within the
    /// interval.
    pub fn is_due(&self, newest_backup_ms: u64, now_ms: u64, slot: (u64, u64)) -> bool {
        newest_backup_ms < self.last_scheduled_ms(now_ms, slot)
    }

    /// The time of this node's next backup, or `now_ms` if a backup is due.
    pub fn next_backup_ms(&self, newest_backup_ms: u64, now_ms: u64, slot: (u64, u64)) -> u64 {
        if self.is_due(newest_backup_ms, now_ms, slot) {
            now_ms
        } else {
            self.last_scheduled_ms(now_ms, slot) + millis(self.interval)
        }
    }

    /// The last time, up to `now_ms`, at which the node with `node_index` was scheduled to back up.
    pub fn last_scheduled_ms(&self, now_ms: u64, (node_index, node_count): (u64, u64)) -> u64 {
        let interval_ms = millis(self.interval).max(1);
        let offset_ms = node_index * interval_ms / node_count.max(1);
        now_ms.saturating_sub(offset_ms) / interval_ms * interval_ms + offset_ms
    }

    /// The time of the newest backup. Ignores backups dated more than a small tolerance in the
    /// future, because the clock was wrong then or is wrong now.
    pub fn newest_backup_ms(
        &self,
        backup_times_ms: impl Iterator<Item = u64>,
        now_ms: u64,
    ) -> Option<u64> {
        backup_times_ms
            .filter(|backup_ms| *backup_ms <= now_ms + millis(self.interval.min(CLOCK_TOLERANCE)))
            .max()
    }

    /// Returns the start times of the backups that exceed `retention_count` now that `new_backup`
    /// exists, the newest first.
    ///
    /// Never returns:
    /// - a backup dated after `new_backup`;
    /// - a backup that `retention_span` needs;
    /// - a backup with values, if `new_backup` has none;
    /// - any backup, if the clock seems far ahead (see `PLAUSIBLE_GAP_MAX`).
    pub fn backups_to_delete(
        &self,
        mut backups: Vec<SavedBackup>,
        new_backup: SavedBackup,
    ) -> Vec<u64> {
        backups.retain(|old| old.started_at_ms < new_backup.started_at_ms);
        let previous_backup_ms = backups
            .iter()
            .map(|old| old.started_at_ms)
            .max()
            .unwrap_or(new_backup.started_at_ms);
        if new_backup.started_at_ms - previous_backup_ms > millis(PLAUSIBLE_GAP_MAX)
            && self.has_missed_backup(previous_backup_ms, new_backup.started_at_ms)
        {
            return Vec::new();
        }

        // A missed backup may mean that the clock has jumped ahead, which would move all old
        // backups out of `retention_span`. If `retention_count` retains none of them either,
        // measure the span back from the previous backup instead of the new one.
        let retains_only_by_span = self.retention_count == 1 && !self.retention_span.is_zero();
        let span_end_ms = if retains_only_by_span
            && self.has_missed_backup(previous_backup_ms, new_backup.started_at_ms)
        {
            previous_backup_ms
        } else {
            new_backup.started_at_ms
        };

        // Restoring to the start of `retention_span` needs the last backup before that start.
        let span_start_ms = span_end_ms.saturating_sub(millis(self.retention_span));
        let times = backups
            .iter()
            .map(|old| old.started_at_ms)
            .chain([new_backup.started_at_ms]);
        let oldest_needed_ms = times
            .filter(|at_ms| *at_ms <= span_start_ms)
            .max()
            .unwrap_or(0);

        // An empty backup expires only with age, because its increments may have values. It does
        // not count against a backup with values.
        backups.sort_by_key(|old| Reverse(old.started_at_ms));
        let mut expired_times = Vec::new();
        let mut newer_with_values_count = 0;
        for (newer_count, old) in backups.iter().enumerate() {
            let is_surplus = if old.has_values {
                new_backup.has_values && newer_with_values_count + 1 >= self.retention_count
            } else {
                newer_count + 1 >= self.retention_count
            };
            if is_surplus && old.started_at_ms < oldest_needed_ms {
                expired_times.push(old.started_at_ms);
            }
            newer_with_values_count += usize::from(old.has_values);
        }
        expired_times
    }

    /// Whether a backup has been missed since `last_success_ms`. A backup counts as missed after
    /// 2.5 intervals. The half interval allows for the time that writing a backup takes.
    pub fn has_missed_backup(&self, last_success_ms: u64, now_ms: u64) -> bool {
        now_ms.saturating_sub(last_success_ms)
            > 2 * millis(self.interval) + millis(self.interval) / 2
    }

    /// The number of backups that are retained if all are made on schedule.
    pub fn expected_backup_count(&self) -> usize {
        let intervals = millis(self.retention_span).div_ceil(millis(self.interval).max(1));
        let count = usize::try_from(intervals)
            .unwrap_or(usize::MAX)
            .saturating_add(1);
        count.max(self.retention_count)
    }
}

/// The file name of a backup, with its node and start time: `ringfort-n1-1766232000000.backup.gz`.
pub fn file_name(node: &str, started_at_ms: u64) -> String {
    format!("ringfort-{node}-{started_at_ms}{FILE_NAME_SUFFIX}")
}

pub fn without_encrypted_suffix(name: &str) -> &str {
    name.strip_suffix(ENCRYPTED_SUFFIX).unwrap_or(name)
}

/// The start time in a file name; `None` if the file is not a backup.
pub fn parse_start_ms(name: &str) -> Option<u64> {
    without_encrypted_suffix(name)
        .strip_prefix("ringfort-")?
        .strip_suffix(FILE_NAME_SUFFIX)?
        .rsplit('-')
        .next()?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{SavedBackup, Schedule, file_name, parse_start_ms};

    #[test]
    fn a_clock_that_jumps_ahead_does_not_empty_the_retention_span() {
        const DAY_MS: u64 = 86_400_000;
        let schedule = Schedule {
            dir: "/b",
            interval: Duration::from_hours(24),
            retention_count: 1,
            retention_span: Duration::from_hours(3 * 24),
        };
        let backup_on_day = |day| SavedBackup {
            started_at_ms: day * DAY_MS,
            has_values: true,
        };

        let deleted =
            schedule.backups_to_delete((10..=14).map(backup_on_day).collect(), backup_on_day(34));

        assert_eq!(deleted, [10 * DAY_MS]);
    }

    #[test]
    fn backups_are_staggered_and_each_node_makes_one_per_interval() {
        const MINUTE_MS: u64 = 60_000;
        let schedule = Schedule {
            dir: "/b",
            interval: Duration::from_secs(3600),
            retention_count: 2,
            retention_span: Duration::ZERO,
        };
        let start_ms = 600_007 * MINUTE_MS;
        let mut newest_backup_ms = [0, start_ms, start_ms];
        let mut backup_minutes = Vec::new();
        for now_ms in (0..600).map(|minute| start_ms + minute * MINUTE_MS) {
            for (node_index, newest_backup_ms) in newest_backup_ms.iter_mut().enumerate() {
                if schedule.is_due(*newest_backup_ms, now_ms, (node_index as u64, 3)) {
                    *newest_backup_ms = now_ms;
                    backup_minutes.push(now_ms / MINUTE_MS);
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
            |minutes| schedule.has_missed_backup(start_ms, start_ms + minutes * MINUTE_MS);
        assert!(!is_too_old(149));
        assert!(is_too_old(151));
    }

    #[test]
    fn an_empty_backup_within_the_retention_span_stays_for_its_increments() {
        const DAY_MS: u64 = 86_400_000;
        let schedule = Schedule {
            dir: "/b",
            interval: Duration::from_millis(DAY_MS),
            retention_count: 1,
            retention_span: Duration::from_millis(2 * DAY_MS),
        };
        let backup = |day, has_values| SavedBackup {
            started_at_ms: day * DAY_MS,
            has_values,
        };

        let old_backups = Vec::from_iter((10..14).map(|day| backup(day, false)));
        assert_eq!(
            schedule.backups_to_delete(old_backups, backup(14, true)),
            [11 * DAY_MS, 10 * DAY_MS]
        );
    }

    #[test]
    fn neither_an_empty_nor_a_misdated_backup_displaces_a_good_backup() {
        const DAY_MS: u64 = 86_400_000;
        let schedule = Schedule {
            dir: "/b",
            interval: Duration::from_millis(DAY_MS),
            retention_count: 2,
            retention_span: Duration::ZERO,
        };
        let backup_with_values = |day| SavedBackup {
            started_at_ms: day * DAY_MS,
            has_values: true,
        };
        let empty_backup = |day| SavedBackup {
            started_at_ms: day * DAY_MS,
            has_values: false,
        };
        assert_eq!(
            schedule.backups_to_delete(
                vec![
                    backup_with_values(10),
                    backup_with_values(11),
                    backup_with_values(400)
                ],
                backup_with_values(12)
            ),
            [10 * DAY_MS]
        );
        assert_eq!(
            schedule.backups_to_delete(
                vec![
                    backup_with_values(10),
                    backup_with_values(11),
                    empty_backup(12),
                    empty_backup(13)
                ],
                empty_backup(14)
            ),
            [12 * DAY_MS]
        );
        assert_eq!(
            schedule.backups_to_delete(
                vec![backup_with_values(10), empty_backup(11), empty_backup(12)],
                backup_with_values(13)
            ),
            [11 * DAY_MS]
        );
        for misdated_backup in [backup_with_values(1), backup_with_values(400)] {
            assert!(
                schedule
                    .backups_to_delete(
                        vec![backup_with_values(10), backup_with_values(11)],
                        misdated_backup
                    )
                    .is_empty()
            );
        }
        assert_eq!(
            schedule.newest_backup_ms([10 * DAY_MS, 400 * DAY_MS].into_iter(), 12 * DAY_MS),
            Some(10 * DAY_MS)
        );
        assert_eq!(
            schedule.newest_backup_ms([12 * DAY_MS + 900].into_iter(), 12 * DAY_MS),
            Some(12 * DAY_MS + 900)
        );
    }

    #[test]
    fn only_a_complete_backup_file_name_yields_a_start_time() {
        assert_eq!(parse_start_ms(&file_name("a-b.c", 17)), Some(17));
        assert!(
            [
                "ringfort-a-17.backup.gz.part",
                "../x",
                "ringfort-a.backup.gz"
            ]
            .into_iter()
            .all(|name| parse_start_ms(name).is_none())
        );
    }
}
