//! Keeps the slowest requests and the busiest keys of this machine. Each list covers its current
//! period and the one before.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use ringfort_base::schema;
use ringfort_observe::outcomes::Series;

/// Rows of each list.
pub const ROWS_MAX: usize = 20;

/// The most slow requests of one series, so that imports or uploads do not fill the list.
const ALIKE_MAX: usize = 3;

/// A faster request is never listed, and costs one comparison.
const SLOW_US_MIN: u64 = 10_000;

/// One request in this many is sampled for its key.
const SAMPLE_ONE_IN: u64 = 64;

/// The most keys that are counted. Any key with a hundredth of the requests is among them (Misra
/// and Gries, 1982).
const KEYS_MAX: usize = 128;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SlowRequest {
    #[schemars(transform = schema::time)]
    pub at: String,
    pub machine: String,
    #[serde(flatten)]
    pub series: Series,
    /// The sum of the three phases. It excludes a wait that the client requested.
    pub time_us: u64,
    /// The time spent waiting for a request slot.
    pub admission_us: u64,
    /// The time spent waiting for the client to send its body.
    pub body_us: u64,
    /// The time spent on the disk, the other machines or the app.
    pub work_us: u64,
}

/// A bucket's name, and a key in it.
pub type BusyKey = (String, Vec<u8>);

#[derive(Default)]
pub struct Extremes {
    /// The duration of the fastest request in the current list if that is full, and otherwise 0.
    floor_us: AtomicU64,
    /// Both arrays hold the current period, and then the previous one.
    slow: Mutex<[Vec<SlowRequest>; 2]>,
    keys: Mutex<[BTreeMap<BusyKey, u64>; 2]>,
}

/// Whether a request is sampled, by a number that varies at random, such as the nanoseconds that it
/// took.
#[inline]
pub fn is_sampled(number: u64) -> bool {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15) < u64::MAX / SAMPLE_ONE_IN
}

/// Sorts the slowest first, and cuts the list.
pub fn keep_slowest(all: &mut Vec<SlowRequest>) {
    all.sort_by_key(|listed| std::cmp::Reverse(listed.time_us));
    for request in std::mem::take(all) {
        if all.len() < ROWS_MAX
            && all
                .iter()
                .filter(|listed| listed.series == request.series)
                .count()
                < ALIKE_MAX
        {
            all.push(request);
        }
    }
}

impl Extremes {
    #[inline]
    pub fn may_be_slow(&self, took: Duration) -> bool {
        took >= const { Duration::from_micros(SLOW_US_MIN) }
            && took.as_micros() > u128::from(self.floor_us.load(Ordering::Relaxed))
    }

    /// Builds the request only if it makes the list, because under overload every request is slow.
    pub fn note_slow(
        &self,
        time_us: u64,
        is_alike: impl Fn(&Series) -> bool,
        request: impl FnOnce() -> SlowRequest,
    ) {
        let [current, _] = &mut *self.slow.lock();
        let slower_alike = current
            .iter()
            .filter(|listed| listed.time_us >= time_us && is_alike(&listed.series))
            .count();
        if slower_alike >= ALIKE_MAX {
            return;
        }

        current.push(request());
        keep_slowest(current);

        let floor_us = current.get(ROWS_MAX - 1).map_or(0, |last| last.time_us);
        self.floor_us.store(floor_us, Ordering::Relaxed);
    }

    pub fn note_key(&self, key: BusyKey) {
        let [current, _] = &mut *self.keys.lock();
        if current.len() < KEYS_MAX || current.contains_key(&key) {
            *current.entry(key).or_default() += 1;
        } else {
            current.retain(|_, count| {
                *count -= 1;
                *count > 0
            });
        }
    }

    pub fn begin_period(&self) {
        fn rotate<T: Default>([current, before]: &mut [T; 2]) {
            *before = std::mem::take(current);
        }

        rotate(&mut self.slow.lock());
        rotate(&mut self.keys.lock());
        self.floor_us.store(0, Ordering::Relaxed);
    }

    pub fn slowest(&self) -> Vec<SlowRequest> {
        self.slow.lock().concat()
    }

    /// The busiest keys, with an estimate of their requests. A key may appear once for each period.
    /// A key that was sampled only once is left out.
    pub fn busiest(&self) -> Vec<(BusyKey, u64)> {
        let periods = self.keys.lock();
        let repeated = periods.iter().flatten().filter(|(_, count)| **count > 1);
        repeated
            .map(|(key, count)| (key.clone(), count * SAMPLE_ONE_IN))
            .collect()
    }
}
