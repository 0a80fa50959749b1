//! Schedules the tombstone purges of one partition. The *due index* is a table with a row for each
//! object that may become purgeable, sorted by the time at which the purge is due. It has two
//! sections (lanes): deleted objects and expiring objects. A sweep walks once through those rows of
//! one lane that are due, page by page, so keys that cannot be purged do not block later keys. Each
//! purge costs every member three disk syncs, so a busy lane pauses longer and purges larger
//! batches.

use super::PurgeEligibility;
use crate::kv::key::IndexKey;
use ringfort_base::id::{BucketId, PartitionId};

/// Expiry times are rounded up to slots of this length. That batches purges, and a key whose expiry
/// is extended often does not need a new row each time.
const SLOT_SECONDS: u64 = 600;
/// The pause between two sweeps is half the time for which the lane has been busy, within these
/// bounds.
const PAUSE_MS_MIN: u64 = 10_000;
const PAUSE_MS_MAX: u64 = 600_000;
/// Rows that cannot be purged are read again by each sweep, so the longest pause grows by this much
/// for each such row. All 256 partitions together then reread about 2,560 rows a second.
const PAUSE_MS_PER_UNPURGED_ROW: u64 = 100;
const EXTENDED_PAUSE_MS_MAX: u64 = 6 * 3_600_000;
/// A lane that has had nothing due for this long is no longer busy.
const IDLE_MS: u64 = 300_000;

/// A section of the due index. The discriminants are stored, so they must not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PurgeLane {
    Deleted = 0,
    Expiring = 1,
}

impl PurgeLane {
    pub const ALL: [Self; 2] = [Self::Deleted, Self::Expiring];

    /// Returns the latest [`DueRow::due_second`] that is due at this wall time.
    pub fn last_due_second(self, wall_ms: u64) -> u64 {
        match self {
            Self::Deleted => u64::MAX,
            Self::Expiring => wall_ms / 1000,
        }
    }
}

/// An object's entry in the due index.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DueRow {
    pub lane: PurgeLane,
    /// The sort key: when the object was deleted or becomes purgeable, in seconds since 1970.
    pub due_second: u64,
    pub key: IndexKey,
}

impl DueRow {
    pub fn new(key: &IndexKey, due: PurgeEligibility) -> Self {
        // The slot boundaries are staggered by partition, which spreads the purges over time.
        let offset_s = u64::from(key.partition().0) * SLOT_SECONDS / 256;
        let (lane, due_second) = match due {
            PurgeEligibility::Deleted { written_ms } => (PurgeLane::Deleted, written_ms / 1000),
            PurgeEligibility::Expires { at_ms } => (
                PurgeLane::Expiring,
                (at_ms.div_ceil(1000) + offset_s).next_multiple_of(SLOT_SECONDS) - offset_s,
            ),
        };
        Self {
            lane,
            due_second,
            key: key.clone(),
        }
    }

    /// Returns the position before all rows of this second.
    pub fn start_of_second(partition: PartitionId, lane: PurgeLane, due_second: u64) -> Self {
        Self {
            lane,
            due_second,
            key: IndexKey::in_partition(partition, BucketId(0), &[]),
        }
    }
}

/// The sweeps of one lane of one partition. Times named `now_ms` are on the steady clock.
#[derive(Debug)]
pub struct Sweep {
    pub partition: PartitionId,
    pub lane: PurgeLane,
    /// The [`DueRow::due_second`] at which the next sweep begins. `None` if the lane is empty.
    from_second: Option<u64>,
    /// The row at which the current sweep continues.
    cursor: Option<DueRow>,
    unpurged_row_count: u64,
    busy_since_ms: Option<u64>,
    not_before_ms: u64,
}

impl Sweep {
    pub fn new(partition: PartitionId, lane: PurgeLane) -> Self {
        Self {
            partition,
            lane,
            from_second: Some(0),
            cursor: None,
            unpurged_row_count: 0,
            busy_since_ms: None,
            not_before_ms: 0,
        }
    }

    /// Makes the next sweep begin no later than this second.
    pub fn cover_from_second(&mut self, second: Option<u64>) {
        self.from_second = self.from_second.into_iter().chain(second).min();
    }

    pub fn is_due(&self, wall_ms: u64, now_ms: u64) -> bool {
        let has_due_rows = self
            .from_second
            .is_some_and(|second| second <= self.lane.last_due_second(wall_ms));
        now_ms >= self.not_before_ms && (self.cursor.is_some() || has_due_rows)
    }

    /// Returns the position at which the next page begins. Report the page's outcome with
    /// [`Self::page_done`] or [`Self::page_failed`].
    pub fn begin_page(&mut self, now_ms: u64) -> DueRow {
        if self.cursor.is_none() && now_ms >= self.not_before_ms + IDLE_MS {
            self.busy_since_ms = None;
        }

        let start_of_sweep = || {
            DueRow::start_of_second(
                self.partition,
                self.lane,
                self.from_second.take().unwrap_or(0),
            )
        };
        self.cursor.get_or_insert_with(start_of_sweep).clone()
    }

    /// Records a finished page. `unpurged` holds its rows that were not purged, and `next_row` is
    /// the first row after the page.
    pub fn page_done(
        &mut self,
        row_count: usize,
        unpurged: &[DueRow],
        next_row: Option<DueRow>,
        wall_ms: u64,
        now_ms: u64,
    ) {
        self.cover_from_second(unpurged.first().map(|row| row.due_second));
        self.unpurged_row_count += unpurged.len() as u64;

        self.cursor = next_row;
        let first_row_not_due = self
            .cursor
            .take_if(|next_row| next_row.due_second > self.lane.last_due_second(wall_ms));
        self.cover_from_second(first_row_not_due.map(|row| row.due_second));

        if self.cursor.is_none() && (row_count > 0 || self.unpurged_row_count > 0) {
            let busy_ms = now_ms - *self.busy_since_ms.get_or_insert(now_ms);
            let extended_ms =
                std::mem::take(&mut self.unpurged_row_count) * PAUSE_MS_PER_UNPURGED_ROW;
            let pause_ms_max = extended_ms.clamp(PAUSE_MS_MAX, EXTENDED_PAUSE_MS_MAX);
            self.not_before_ms = now_ms + (busy_ms / 2).clamp(PAUSE_MS_MIN, pause_ms_max);
        }
    }

    /// Shortens the pause, because the disk is full.
    pub fn shorten_pause(&mut self, now_ms: u64) {
        self.not_before_ms = self.not_before_ms.min(now_ms + PAUSE_MS_MIN);
    }

    /// Schedules the same page again, because a member was not ready.
    pub fn page_failed(&mut self, now_ms: u64) {
        self.not_before_ms = now_ms + PAUSE_MS_MIN;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITION: PartitionId = PartitionId(7);

    fn row(second: u64) -> DueRow {
        DueRow::start_of_second(PARTITION, PurgeLane::Expiring, second)
    }

    #[test]
    fn unpurged_rows_do_not_block_later_rows_and_are_retried() {
        let mut sweep = Sweep::new(PARTITION, PurgeLane::Expiring);
        assert_eq!(sweep.begin_page(0), row(0));
        sweep.page_done(1, &[row(1)], Some(row(2)), 5_000, 0);
        assert!(sweep.is_due(5_000, 0));
        assert_eq!(sweep.begin_page(0), row(2));
        sweep.page_done(1, &[], Some(row(9)), 5_000, 0);

        assert!(!sweep.is_due(5_000, PAUSE_MS_MIN - 1));
        assert!(sweep.is_due(5_000, PAUSE_MS_MIN));
        assert_eq!(sweep.begin_page(PAUSE_MS_MIN), row(1));
        sweep.page_done(1, &[], Some(row(9)), 5_000, PAUSE_MS_MIN);
        assert!(!sweep.is_due(8_999, IDLE_MS));
        assert!(sweep.is_due(9_000, IDLE_MS));
    }

    #[test]
    fn steady_deletes_are_purged_every_ten_minutes() {
        let mut sweep = Sweep::new(PARTITION, PurgeLane::Deleted);
        let mut sweeps_in_second_hour = 0;
        for second in 0..7200 {
            sweep.cover_from_second(Some(second).filter(|second| second % 50 == 0));
            if sweep.is_due(0, second * 1000) {
                sweep.begin_page(second * 1000);
                sweep.page_done(1, &[], None, 0, second * 1000);
                sweeps_in_second_hour += second / 3600;
            }
        }
        assert_eq!(sweeps_in_second_hour, 6);
    }

    #[test]
    fn an_expiring_row_is_never_early_and_at_most_one_slot_late() {
        for at_ms in (0..2_000_000).step_by(999).chain([u64::MAX]) {
            let late_s = DueRow::new(&row(0).key, PurgeEligibility::Expires { at_ms }).due_second
                - at_ms.div_ceil(1000);
            assert!(late_s < SLOT_SECONDS);
        }
    }
}
