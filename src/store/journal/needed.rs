//! Shares, between threads, the range of segment files that the journal needs to be opened again.
//! The thread that owns the log updates the range, and the check for missing files reads it.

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

    /// Returns the needed segments. If one is missing and a later call still includes it, something
    /// other than the journal removed it.
    pub fn segments(&self) -> RangeInclusive<u64> {
        let [first, last] = &self.0;
        first.load(Ordering::Acquire)..=last.load(Ordering::Acquire)
    }
}
