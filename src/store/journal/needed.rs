//! Publishes which segments the next open needs, from the thread that owns the log to the code that
//! watches the files.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};

/// The first and last segment numbers. Both only increase.
#[derive(Debug)]
pub struct Needed([AtomicU64; 2]);

impl Needed {
    pub fn new(needed: &RangeInclusive<u64>) -> Self {
        Self([
            AtomicU64::new(*needed.start()),
            AtomicU64::new(*needed.end()),
        ])
    }

    /// Call this before acking anything in the last segment, and before removing an old one.
    pub fn note(&self, needed: &RangeInclusive<u64>) {
        let [first, last] = &self.0;
        last.store(*needed.end(), Ordering::Release);
        first.store(*needed.start(), Ordering::Release);
    }

    /// Returns the needed segments. If one is missing and a later call still includes it, something
    /// other than the journal removed it.
    pub fn segments(&self) -> RangeInclusive<u64> {
        let [first, last] = &self.0;
        first.load(Ordering::Acquire)..=last.load(Ordering::Acquire)
    }
}
