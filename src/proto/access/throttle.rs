//! Slows down the guessing of secrets. The first few failures are free: they cause no wait. After
//! those, the wait doubles with each failure, up to a cap, so there is no permanent lockout. A
//! period without failures resets the count.
//!
//! Each attempt is counted as a failure in advance, before it runs. Otherwise an attacker could
//! start many attempts in parallel before the first failure is counted. If the attempt succeeds or
//! never runs, the caller takes the failure back with `refund_attempt`.
//!
//! Attempts are counted per [`ThrottleKey`]. Times are in milliseconds on a monotonic clock that
//! the caller chooses.

use std::collections::BTreeMap;

#[cfg(test)]
mod tests;

/// Identifies whose attempts are counted. It is a keyed hash whose secret only this process knows.
/// An attacker therefore cannot craft a collision with somebody else's `ThrottleKey`.
pub type ThrottleKey = [u8; 16];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ThrottleRule {
    /// The number of failures that cause no wait.
    pub free_failure_count: u32,
    /// The wait after the first failure that is not free.
    pub first_wait_ms: u64,
    pub wait_ms_max: u64,
}

impl ThrottleRule {
    fn wait_ms(self, failure_count: u32) -> u64 {
        match failure_count.checked_sub(self.free_failure_count.saturating_add(1)) {
            None => 0,
            Some(doublings) => {
                let factor = 1_u64.checked_shl(doublings).unwrap_or(u64::MAX);
                self.first_wait_ms
                    .saturating_mul(factor)
                    .min(self.wait_ms_max)
            }
        }
    }
}

/// The error for an attempt that comes before the wait has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MustWait {
    /// The milliseconds until the next attempt is allowed.
    pub wait_ms: u64,
}

#[derive(Debug, Clone, Copy)]
struct FailureRecord {
    failure_count: u32,
    blocked_until_ms: u64,
    /// The sequence number of this record's last update, which is its key in `keys_by_age`.
    update_number: u64,
    last_failure_ms: u64,
}

#[derive(Debug)]
pub struct Throttle {
    records: BTreeMap<ThrottleKey, FailureRecord>,
    /// The keys by the sequence number of their last update, oldest first, for eviction.
    keys_by_age: BTreeMap<u64, ThrottleKey>,
    update_count: u64,
    records_max: usize,
    failure_expiry_ms: u64,
}

impl Throttle {
    /// Tracks at most `records_max` keys. A key's failures expire after `failure_expiry_ms` without
    /// a new failure.
    pub fn new(records_max: usize, failure_expiry_ms: u64) -> Self {
        Self {
            records: BTreeMap::new(),
            keys_by_age: BTreeMap::new(),
            update_count: 0,
            records_max,
            failure_expiry_ms,
        }
    }

    /// Counts an attempt as failed under all of these keys. If any key must wait, counts nothing
    /// and returns the longest wait.
    pub fn begin_attempt(
        &mut self,
        keys: &[(ThrottleKey, ThrottleRule)],
        now_ms: u64,
    ) -> Result<(), MustWait> {
        let wait_end_ms_of = |(key, _): &(ThrottleKey, ThrottleRule)| {
            self.unexpired_record(key, now_ms)
                .map(|record| record.blocked_until_ms)
        };
        let blocked_until_ms = keys.iter().filter_map(wait_end_ms_of).max().unwrap_or(0);
        if blocked_until_ms > now_ms {
            return Err(MustWait {
                wait_ms: blocked_until_ms - now_ms,
            });
        }

        for (key, rule) in keys {
            let failure_count = self
                .unexpired_record(key, now_ms)
                .map_or(0, |record| record.failure_count)
                .saturating_add(1);
            let blocked_until_ms = now_ms.saturating_add(rule.wait_ms(failure_count));
            self.update_record(
                *key,
                FailureRecord {
                    failure_count,
                    blocked_until_ms,
                    update_number: 0,
                    last_failure_ms: now_ms,
                },
            );
        }
        Ok(())
    }

    /// Takes back the failure that [`Self::begin_attempt`] counted, and ends the wait. Call this if
    /// the attempt succeeded or never ran.
    pub fn refund_attempt(&mut self, key: &ThrottleKey) {
        if let Some(record) = self.records.get_mut(key) {
            record.failure_count = record.failure_count.saturating_sub(1);
            record.blocked_until_ms = 0;
        }
    }

    /// Clears a key's failures, after its owner has presented the correct secret.
    pub fn clear_failures(&mut self, key: &ThrottleKey) {
        if let Some(record) = self.records.remove(key) {
            self.keys_by_age.remove(&record.update_number);
        }
    }

    fn unexpired_record(&self, key: &ThrottleKey, now_ms: u64) -> Option<FailureRecord> {
        let is_unexpired = |record: &&FailureRecord| {
            now_ms.saturating_sub(record.last_failure_ms) < self.failure_expiry_ms
        };
        self.records.get(key).filter(is_unexpired).copied()
    }

    fn update_record(&mut self, key: ThrottleKey, record: FailureRecord) {
        self.update_count += 1;
        let record = FailureRecord {
            update_number: self.update_count,
            ..record
        };
        if let Some(previous) = self.records.insert(key, record) {
            self.keys_by_age.remove(&previous.update_number);
        }
        self.keys_by_age.insert(self.update_count, key);

        while self.records.len() > self.records_max {
            let Some((_, oldest_key)) = self.keys_by_age.pop_first() else {
                return;
            };
            self.records.remove(&oldest_key);
        }
    }
}
