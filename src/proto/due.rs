//! Schedules work on stored rows. A row (a JSON value in a strongly consistent bucket) is *due* for
//! processing from the time in its field `due`. This file decides which time range a node searches
//! for due rows, and which of those rows the node handles. Each node searches its local index of
//! the field, which may be out of date, so a quorum must confirm each hit.

use std::ops::RangeInclusive;

use crate::kv::index::{Definition, Type};

/// The name of the field, and of its index.
pub const FIELD: &str = "due";
/// A row's owners are the nodes that replicate it, and the first live owner normally handles it.
/// The other owners take over once the row is overdue by this long, because the first owner may be
/// unresponsive or may have missed the write.
const TAKE_OVER_AFTER_MS: u64 = 5_000;
/// Searches overlap by this much, because a row reaches the index some time after its `due` was
/// chosen.
const OVERLAP_MS: u64 = 5_000;
/// How often a search starts from time zero, because repair, rebalancing and imports add rows that
/// were due long ago.
const FULL_SEARCH_EVERY_MS: u64 = 60_000;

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

/// Whether this node should handle a row now: the first owner handles a row as soon as it is due,
/// and the other owners after a delay.
pub fn should_handle(due_ms: u64, now_ms: u64, is_first_owner: bool) -> bool {
    now_ms
        .checked_sub(due_ms)
        .is_some_and(|late_ms| is_first_owner || late_ms >= TAKE_OVER_AFTER_MS)
}

/// Tracks where the next search starts. Most searches thereby avoid the start of the index, whose
/// tombstones are slow to skip.
#[derive(Debug, Default)]
pub struct Cursor {
    start_ms: u64,
    last_full_search_ms: u64,
    last_search_ms: u64,
    /// The times before and after the clock last jumped forward.
    last_jump_ms: Option<(u64, u64)>,
}

impl Cursor {
    /// Returns the time range for the next search, and moves the cursor forward.
    pub fn advance(&mut self, now_ms: u64) -> RangeInclusive<u64> {
        if now_ms.abs_diff(self.last_full_search_ms) >= FULL_SEARCH_EVERY_MS {
            (self.start_ms, self.last_full_search_ms) = (0, now_ms);
        }

        // After the clock jumps forward, a row that was written just before the jump is long
        // overdue when it reaches the index. So the searches of the next few seconds start before
        // the jump. The very first search is treated the same way, because it may follow a jump
        // too.
        let before_ms = std::mem::replace(&mut self.last_search_ms, now_ms);
        if now_ms >= before_ms + FULL_SEARCH_EVERY_MS {
            self.last_jump_ms = Some((before_ms, now_ms));
        }
        if let Some((before_ms, after_ms)) = self.last_jump_ms
            && now_ms.abs_diff(after_ms) < OVERLAP_MS
        {
            self.rewind_to(before_ms.saturating_sub(OVERLAP_MS));
        }

        let recent_ms = now_ms.saturating_sub(OVERLAP_MS);
        std::mem::replace(&mut self.start_ms, recent_ms).min(recent_ms)..=now_ms
    }

    /// Moves the cursor back, so that the next search covers `due_ms` again.
    pub fn rewind_to(&mut self, due_ms: u64) {
        self.start_ms = self.start_ms.min(due_ms);
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn searches_leave_no_gap_whatever_the_clock_does() {
        let mut cursor = super::Cursor::default();
        let starts = [100, 101, 130, 110, 160, 9_000, 161, 162]
            .map(|now| cursor.advance(now * 1000).start() / 1000);
        assert_eq!(starts, [0, 0, 96, 105, 0, 0, 0, 156]);
        cursor.rewind_to(7);
        assert_eq!(cursor.advance(163_000), 7..=163_000);
    }

    #[test]
    fn searches_just_after_a_clock_jump_also_cover_the_time_before_it() {
        let mut cursor = super::Cursor::default();
        let starts =
            [100, 9_000, 9_001, 9_004, 9_005].map(|now| cursor.advance(now * 1000).start() / 1000);
        assert_eq!(starts, [0, 0, 95, 95, 8_999]);
    }
}
