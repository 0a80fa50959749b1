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

/// So that imports or uploads do not fill the list of slow requests.
const ALIKE_MAX: usize = 3;

/// A faster request is never listed, and costs one comparison.
const SLOW_US_MIN: u64 = 10_000;

/// One request in this many is sampled for its key.
const SAMPLED: u64 = 64;

/// Keys that are counted. Any key with a hundredth of the requests is among them (Misra and Gries,
/// 1982).
const KEYS_MAX: usize = 128;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SlowRequest {
    #[schemars(transform = schema::time)]
    pub at: String,
    pub machine: String,
    #[serde(flatten)]
    pub series: Series,
    /// The sum of the three phases. A wait that the client asked for is left out.
    pub time_us: u64,
    /// Waiting for a request slot.
    pub admission_us: u64,
    /// Waiting for the client to send its body.
    pub body_us: u64,
    /// The disk, the other machines or the app.
    pub work_us: u64,
}

/// A bucket's name, and a key in it.
pub type BusyKey = (String, Vec<u8>);

#[derive(Default)]
pub struct Extremes {
    /// The fastest request of a full list.
    floor_us: AtomicU64,
    slow: Mutex<[Vec<SlowRequest>; 2]>,
    keys: Mutex<[BTreeMap<BusyKey, u64>; 2]>,
}

/// Whether a request is sampled, by a number that varies at random, such as the nanoseconds that it
/// took.
#[inline]
pub fn is_sampled(number: u64) -> bool {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15) < u64::MAX / SAMPLED
}

/// Sorts the slowest first, and cuts the list.
pub fn keep_slowest(all: &mut Vec<SlowRequest>) {
    all.sort_by_key(|it| std::cmp::Reverse(it.time_us));
    for request in std::mem::take(all) {
        if all.len() < ROWS_MAX
            && all.iter().filter(|it| it.series == request.series).count() < ALIKE_MAX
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
        if current
            .iter()
            .filter(|it| it.time_us >= time_us && is_alike(&it.series))
            .count()
            < ALIKE_MAX
        {
            current.push(request());
            keep_slowest(current);
            self.floor_us.store(
                current.get(ROWS_MAX - 1).map_or(0, |last| last.time_us),
                Ordering::Relaxed,
            );
        }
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
        fn turn<T: Default>([current, before]: &mut [T; 2]) {
            *before = std::mem::take(current);
        }
        turn(&mut self.slow.lock());
        turn(&mut self.keys.lock());
        self.floor_us.store(0, Ordering::Relaxed);
    }

    pub fn slowest(&self) -> Vec<SlowRequest> {
        self.slow.lock().concat()
    }

    /// Keys with an estimate of their requests. A key may come twice. One that was sampled once is
    /// left out.
    pub fn busiest(&self) -> Vec<(BusyKey, u64)> {
        let periods = self.keys.lock();
        let repeated = periods.iter().flatten().filter(|(_, count)| **count > 1);
        repeated
            .map(|(key, count)| (key.clone(), count * SAMPLED))
            .collect()
    }
}
