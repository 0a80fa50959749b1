//! Schedules work on stored rows. A row is a JSON value in a strongly consistent bucket. Its field
//! `due` holds the time at which the row should be processed.
//!
//! This file decides which time range a node searches for due rows, and which of those rows the
//! node handles. Each node searches its local index of the field. That index may be stale, so a
//! quorum read must confirm each result.

use std::ops::RangeInclusive;

use crate::kv::index::{Definition, Type};

/// The name of the field that holds the due time. Its index has the same name.
pub const FIELD: &str = "due";
/// For this long after a row is due, only its primary (its first live replica) handles it. Then the
/// other replicas handle it too, because the primary may be unresponsive or may lack the row.
const TAKE_OVER_AFTER_MS: u64 = 5_000;
/// Consecutive searches overlap by this much, because a row may reach the index only after a search
/// has passed its due time.
const OVERLAP_MS: u64 = 5_000;
/// The interval between full searches, which start from time zero. Repair, rebalancing and imports
/// can add rows that are long overdue, and only a full search finds those.
const FULL_SEARCH_INTERVAL_MS: u64 = 60_000;

pub fn due_index() -> Definition {
    time_index(FIELD)
}

/// The definition of an index on a field that holds a time.
pub fn time_index(field: &str) -> Definition {
    Definition {
        field: format!("/{field}"),
        of_type: Type::Number,
    }
}

/// Whether this node should handle a row now. The row's primary handles it as soon as it is due,
/// and the other replicas after `TAKE_OVER_AFTER_MS`.
pub fn should_handle(due_ms: u64, now_ms: u64, is_primary: bool) -> bool {
    now_ms
        .checked_sub(due_ms)
        .is_some_and(|overdue_ms| is_primary || overdue_ms >= TAKE_OVER_AFTER_MS)
}

/// The lower bound of the next search's range of due times. It lets most searches skip the earlier
/// index entries, which are mostly tombstones and slow to scan.
#[derive(Debug, Default)]
pub struct Cursor {
    start_ms: u64,
    last_full_search_ms: u64,
    last_search_ms: u64,
    /// The last forward jump of the clock, as the times of the searches before and after it.
    last_jump_ms: Option<(u64, u64)>,
}

impl Cursor {
    /// Returns the time range for the next search, and moves the cursor forward.
    pub fn advance(&mut self, now_ms: u64) -> RangeInclusive<u64> {
        if now_ms.abs_diff(self.last_full_search_ms) >= FULL_SEARCH_INTERVAL_MS {
            (self.start_ms, self.last_full_search_ms) = (0, now_ms);
        }

        // A long gap between searches counts as a forward jump of the clock. So does the first
        // search, because `last_search_ms` starts at 0.
        let previous_search_ms = std::mem::replace(&mut self.last_search_ms, now_ms);
        if now_ms >= previous_search_ms + FULL_SEARCH_INTERVAL_MS {
            self.last_jump_ms = Some((previous_search_ms, now_ms));
        }
        // A row written just before a jump may be indexed just after it, far behind the cursor. To
        // find it, searches within `OVERLAP_MS` after the jump start from the time before the jump.
        if let Some((before_jump_ms, after_jump_ms)) = self.last_jump_ms
            && now_ms.abs_diff(after_jump_ms) < OVERLAP_MS
        {
            self.rewind_to(before_jump_ms.saturating_sub(OVERLAP_MS));
        }

        let overlap_start_ms = now_ms.saturating_sub(OVERLAP_MS);
        std::mem::replace(&mut self.start_ms, overlap_start_ms).min(overlap_start_ms)..=now_ms
    }

    /// Moves the cursor back, so that the next search covers `due_ms` again.
    pub fn rewind_to(&mut self, due_ms: u64) {
        self.start_ms = self.start_ms.min(due_ms);
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn searches_leave_no_gap_when_the_clock_jumps_in_either_direction() {
        let mut cursor = super::Cursor::default();
        let starts_s = [100, 101, 130, 110, 160, 9_000, 161, 162]
            .map(|now_s| cursor.advance(now_s * 1000).start() / 1000);
        assert_eq!(starts_s, [0, 0, 96, 105, 0, 0, 0, 156]);
        cursor.rewind_to(7);
        assert_eq!(cursor.advance(163_000), 7..=163_000);
    }

    #[test]
    fn searches_just_after_a_clock_jump_also_cover_the_time_before_it() {
        let mut cursor = super::Cursor::default();
        let starts_s = [100, 9_000, 9_001, 9_004, 9_005]
            .map(|now_s| cursor.advance(now_s * 1000).start() / 1000);
        assert_eq!(starts_s, [0, 0, 95, 95, 8_999]);
    }
}
