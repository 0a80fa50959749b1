//! Schedules the tombstone purges of one partition.
//!
//! The *due index* is a table with one row for each object that may become purgeable, sorted by the
//! time at which its purge is due. The index has two sections: deleted objects and expiring
//! objects.
//!
//! A *sweep* is one pass, page by page, over the due rows of one section. It skips keys that cannot
//! be purged, so they do not block later keys. Each purge costs every member three disk syncs. To
//! save syncs, the pause between sweeps grows while a section stays *busy*, that is, keeps having
//! due rows. A longer pause gives larger batches.

use super::PurgeEligibility;
use crate::kv::key::IndexKey;
use ringfort_base::id::{BucketId, PartitionId};

/// Expiry times are rounded up to slots of this length, so that purges are batched. Also, extending
/// an expiry within its slot needs no new row.
const SLOT_SECONDS: u64 = 600;
/// The minimum pause between two sweeps. The pause is half the time for which the section has been
/// busy, clamped between this minimum and the maximum pause.
const PAUSE_MS_MIN: u64 = 10_000;
/// The maximum pause between two sweeps, unless `PAUSE_MS_PER_UNPURGED_ROW` raises it.
const PAUSE_MS_MAX: u64 = 600_000;
/// This time is multiplied by the number of rows that could not be purged. If the product exceeds
/// `PAUSE_MS_MAX`, it becomes the maximum pause. Every sweep rereads those rows, and that pause
/// limits the rereads to about 10 a second.
const PAUSE_MS_PER_UNPURGED_ROW: u64 = 100;
/// `PAUSE_MS_PER_UNPURGED_ROW` never raises the maximum pause above this limit.
const EXTENDED_PAUSE_MS_MAX: u64 = 6 * 3_600_000;
/// A section no longer counts as busy once it has had no due rows for this long after a pause.
const IDLE_AFTER_MS: u64 = 300_000;

/// A section of the due index. The discriminants are stored, so they must not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DueSection {
    Deleted = 0,
    Expiring = 1,
}

impl DueSection {
    pub const ALL: [Self; 2] = [Self::Deleted, Self::Expiring];

    /// Returns the latest [`DueRow::due_second`] that is due at this wall time. Deleted objects are
    /// always due.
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
    pub section: DueSection,
    /// The sort key, in Unix seconds: the deletion time of a deleted object, or the time at which
    /// an expiring object becomes purgeable.
    pub due_second: u64,
    pub key: IndexKey,
}

impl DueRow {
    pub fn new(key: &IndexKey, eligibility: PurgeEligibility) -> Self {
        // The slot boundaries are staggered by partition, which spreads the purges over time.
        let offset_s = u64::from(key.partition().0) * SLOT_SECONDS / 256;
        let (section, due_second) = match eligibility {
            PurgeEligibility::Deleted { written_ms } => (DueSection::Deleted, written_ms / 1000),
            PurgeEligibility::EligibleFrom { at_ms } => (
                DueSection::Expiring,
                (at_ms.div_ceil(1000) + offset_s).next_multiple_of(SLOT_SECONDS) - offset_s,
            ),
        };
        Self {
            section,
            due_second,
            key: key.clone(),
        }
    }

    /// Returns a placeholder row that sorts before all rows with this `due_second`.
    pub fn start_of_second(partition: PartitionId, section: DueSection, due_second: u64) -> Self {
        Self {
            section,
            due_second,
            key: IndexKey::in_partition(partition, BucketId(0), &[]),
        }
    }
}

/// The sweep schedule for one section of one partition. The `now_ms` parameters and the `_ms`
/// fields use the monotonic clock.
#[derive(Debug)]
pub struct Sweep {
    pub partition: PartitionId,
    pub section: DueSection,
    /// The [`DueRow::due_second`] at which the next sweep begins. `None` if the section is empty.
    next_start_second: Option<u64>,
    /// The row at which the current sweep continues.
    cursor: Option<DueRow>,
    unpurged_row_count: u64,
    busy_since_ms: Option<u64>,
    paused_until_ms: u64,
}

impl Sweep {
    pub fn new(partition: PartitionId, section: DueSection) -> Self {
        Self {
            partition,
            section,
            next_start_second: Some(0),
            cursor: None,
            unpurged_row_count: 0,
            busy_since_ms: None,
            paused_until_ms: 0,
        }
    }

    /// Ensures that the next sweep includes the rows from `second` on. `None` changes nothing.
    pub fn include_rows_from(&mut self, second: Option<u64>) {
        self.next_start_second = self.next_start_second.into_iter().chain(second).min();
    }

    pub fn is_due(&self, wall_ms: u64, now_ms: u64) -> bool {
        let has_due_rows = self
            .next_start_second
            .is_some_and(|second| second <= self.section.last_due_second(wall_ms));
        now_ms >= self.paused_until_ms && (self.cursor.is_some() || has_due_rows)
    }

    /// Returns the position at which the next page begins. Report the page's outcome with
    /// [`Self::page_done`] or [`Self::page_failed`].
    pub fn begin_page(&mut self, now_ms: u64) -> DueRow {
        if self.cursor.is_none() && now_ms >= self.paused_until_ms + IDLE_AFTER_MS {
            self.busy_since_ms = None;
        }

        let start_of_sweep = || {
            DueRow::start_of_second(
                self.partition,
                self.section,
                self.next_start_second.take().unwrap_or(0),
            )
        };
        self.cursor.get_or_insert_with(start_of_sweep).clone()
    }

    /// Records a finished page of `row_count` rows. `unpurged_rows` holds those that were not
    /// purged, and `next_row` is the first row after the page.
    pub fn page_done(
        &mut self,
        row_count: usize,
        unpurged_rows: &[DueRow],
        next_row: Option<DueRow>,
        wall_ms: u64,
        now_ms: u64,
    ) {
        self.include_rows_from(unpurged_rows.first().map(|row| row.due_second));
        self.unpurged_row_count += unpurged_rows.len() as u64;

        self.cursor = next_row;
        let first_row_not_due = self
            .cursor
            .take_if(|next_row| next_row.due_second > self.section.last_due_second(wall_ms));
        self.include_rows_from(first_row_not_due.map(|row| row.due_second));

        if self.cursor.is_none() && (row_count > 0 || self.unpurged_row_count > 0) {
            let busy_ms = now_ms - *self.busy_since_ms.get_or_insert(now_ms);
            let extended_pause_ms =
                std::mem::take(&mut self.unpurged_row_count) * PAUSE_MS_PER_UNPURGED_ROW;
            let pause_ms_max = extended_pause_ms.clamp(PAUSE_MS_MAX, EXTENDED_PAUSE_MS_MAX);
            self.paused_until_ms = now_ms + (busy_ms / 2).clamp(PAUSE_MS_MIN, pause_ms_max);
        }
    }

    /// Shortens the current pause to the minimum. Used when the disk is full.
    pub fn shorten_pause(&mut self, now_ms: u64) {
        self.paused_until_ms = self.paused_until_ms.min(now_ms + PAUSE_MS_MIN);
    }

    /// Schedules a retry of the current page. Used when a member was not ready for the purge.
    pub fn page_failed(&mut self, now_ms: u64) {
        self.paused_until_ms = now_ms + PAUSE_MS_MIN;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITION: PartitionId = PartitionId(7);

    fn row(second: u64) -> DueRow {
        DueRow::start_of_second(PARTITION, DueSection::Expiring, second)
    }

    #[test]
    fn unpurged_rows_do_not_block_later_rows_and_are_retried() {
        let mut sweep = Sweep::new(PARTITION, DueSection::Expiring);
        assert_eq!(sweep.begin_page(0), row(0));
        sweep.page_done(1, &[row(1)], Some(row(2)), 5_000, 0);
        assert!(sweep.is_due(5_000, 0));
        assert_eq!(sweep.begin_page(0), row(2));
        sweep.page_done(1, &[], Some(row(9)), 5_000, 0);

        assert!(!sweep.is_due(5_000, PAUSE_MS_MIN - 1));
        assert!(sweep.is_due(5_000, PAUSE_MS_MIN));
        assert_eq!(sweep.begin_page(PAUSE_MS_MIN), row(1));
        sweep.page_done(1, &[], Some(row(9)), 5_000, PAUSE_MS_MIN);
        assert!(!sweep.is_due(8_999, IDLE_AFTER_MS));
        assert!(sweep.is_due(9_000, IDLE_AFTER_MS));
    }

    #[test]
    fn continuous_deletes_are_purged_every_ten_minutes() {
        let mut sweep = Sweep::new(PARTITION, DueSection::Deleted);
        let mut sweeps_in_second_hour = 0;
        for second in 0..7200 {
            sweep.include_rows_from(Some(second).filter(|second| second % 50 == 0));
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
            let delay_s = DueRow::new(&row(0).key, PurgeEligibility::EligibleFrom { at_ms })
                .due_second
                - at_ms.div_ceil(1000);
            assert!(delay_s < SLOT_SECONDS);
        }
    }
}
