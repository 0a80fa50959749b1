//! The throttle slows down guessing. After a few free failures, each failure costs a wait that
//! doubles up to a cap. No lockout outlasts the cap, and a quiet period clears the record.
//!
//! An attempt counts as a failure before it runs, so parallel attempts cost as much as serial ones.
//! The throttle takes it back if it succeeds or never runs.
//!
//! Keys are hashes, so their size is fixed. Time is in milliseconds of any steady clock.

use std::collections::BTreeMap;

#[cfg(test)]
mod tests;

/// A hash under a secret of the process, so that an outsider cannot target a record.
pub type Key = [u8; 16];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rule {
    /// The number of failures that cost no wait.
    pub free: u32,
    /// The wait after the first failure that is not free.
    pub first_ms: u64,
    pub max_ms: u64,
}

impl Rule {
    fn wait_ms(self, failures: u32) -> u64 {
        match failures.checked_sub(self.free.saturating_add(1)) {
            None => 0,
            Some(doublings) => {
                let factor = 1_u64.checked_shl(doublings).unwrap_or(u64::MAX);
                self.first_ms.saturating_mul(factor).min(self.max_ms)
            }
        }
    }
}

/// The free failures are used up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wait {
    /// The milliseconds until the next attempt is allowed.
    pub ms: u64,
}

#[derive(Debug, Clone, Copy)]
struct ThrottleRecord {
    failures: u32,
    free_at_ms: u64,
    touched: u64,
    last_ms: u64,
}

#[derive(Debug)]
pub struct Throttle {
    records: BTreeMap<Key, ThrottleRecord>,
    /// The keys by the number of their last update, oldest first.
    order: BTreeMap<u64, Key>,
    touches: u64,
    records_max: usize,
    forget_ms: u64,
}

impl Throttle {
    /// Keeps at most `records_max` keys, each until `forget_ms` without a failure.
    pub fn new(records_max: usize, forget_ms: u64) -> Self {
        Self {
            records: BTreeMap::new(),
            order: BTreeMap::new(),
            touches: 0,
            records_max,
            forget_ms,
        }
    }

    /// Counts an attempt as failed under all of these keys. If any must wait, counts nothing and
    /// returns the longest wait.
    pub fn begin(&mut self, keys: &[(Key, Rule)], now_ms: u64) -> Result<(), Wait> {
        let wait =
            |(key, _): &(Key, Rule)| self.record(key, now_ms).map(|record| record.free_at_ms);
        let free_at_ms = keys.iter().filter_map(wait).max().unwrap_or(0);
        if free_at_ms > now_ms {
            return Err(Wait {
                ms: free_at_ms - now_ms,
            });
        }

        for (key, rule) in keys {
            let failures = self
                .record(key, now_ms)
                .map_or(0, |record| record.failures)
                .saturating_add(1);
            let free_at_ms = now_ms.saturating_add(rule.wait_ms(failures));
            self.touch(
                *key,
                ThrottleRecord {
                    failures,
                    free_at_ms,
                    touched: 0,
                    last_ms: now_ms,
                },
            );
        }
        Ok(())
    }

    /// Stops counting one attempt, because it succeeded or was not carried out.
    pub fn take_back(&mut self, key: &Key) {
        if let Some(record) = self.records.get_mut(key) {
            record.failures = record.failures.saturating_sub(1);
            record.free_at_ms = 0;
        }
    }

    /// Clears a key's failures after it has proved the secret.
    pub fn forget(&mut self, key: &Key) {
        if let Some(record) = self.records.remove(key) {
            self.order.remove(&record.touched);
        }
    }

    fn record(&self, key: &Key, now_ms: u64) -> Option<ThrottleRecord> {
        let fresh =
            |record: &&ThrottleRecord| now_ms.saturating_sub(record.last_ms) < self.forget_ms;
        self.records.get(key).filter(fresh).copied()
    }

    fn touch(&mut self, key: Key, record: ThrottleRecord) {
        self.touches += 1;
        let record = ThrottleRecord {
            touched: self.touches,
            ..record
        };
        if let Some(before) = self.records.insert(key, record) {
            self.order.remove(&before.touched);
        }
        self.order.insert(self.touches, key);

        while self.records.len() > self.records_max {
            let Some((_, oldest)) = self.order.pop_first() else {
                return;
            };
            self.records.remove(&oldest);
        }
    }
}
