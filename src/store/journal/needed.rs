//! Tracks the range of segment files that the journal needs in order to reopen. The journal's
//! writer thread updates the range. Another thread reads it to check for missing files.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};

/// The first and last segment numbers. Both only increase.
#[derive(Debug)]
pub struct NeededSegments([AtomicU64; 2]);

impl NeededSegments {
    pub fn new(segments: &RangeInclusive<u64>) -> Self {
        Self([
            AtomicU64::new(*segments.start()),
            AtomicU64::new(*segments.end()),
        ])
    }

    /// Updates the range. Call this before acking a record in the last segment, and before removing
    /// an old segment.
    pub fn update(&self, segments: &RangeInclusive<u64>) {
        let [first, last] = &self.0;
        last.store(*segments.end(), Ordering::Release);
        first.store(*segments.start(), Ordering::Release);
    }

    /// Returns the needed segment numbers. The journal may remove a segment right after this call.
    /// So a missing file counts as lost only if a second call still includes its number.
    pub fn segments(&self) -> RangeInclusive<u64> {
        let [first, last] = &self.0;
        first.load(Ordering::Acquire)..=last.load(Ordering::Acquire)
    }
}
