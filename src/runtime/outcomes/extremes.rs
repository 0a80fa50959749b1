//! Tracks the slowest requests and the busiest keys of this machine. Each list covers the current
//! period and the previous period.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use ringfort_base::schema;
use ringfort_observe::outcomes::Series;

/// The maximum number of rows in each list.
pub const ROWS_MAX: usize = 20;

/// The maximum number of listed requests per series (combination of labels), so that imports or
/// uploads do not fill the list.
const ROWS_PER_SERIES_MAX: usize = 3;

/// A request that is faster than this is never listed, and costs only one comparison.
const SLOW_REQUEST_US_MIN: u64 = 10_000;

/// One request in this many is sampled for its key.
const SAMPLE_ONE_IN: u64 = 64;

/// The maximum number of keys that are counted. Any key that gets a hundredth of the requests is
/// among them (Misra and Gries, 1982).
const COUNTED_KEYS_MAX: usize = 128;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SlowRequest {
    /// When the request was recorded.
    #[schemars(transform = schema::time)]
    pub at: String,
    pub machine: String,
    #[serde(flatten)]
    pub series: Series,
    /// The sum of `admission_us`, `body_us` and `work_us`. It excludes a wait that the client
    /// requested, as in a long poll.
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
pub struct RequestExtremes {
    /// The duration that a request must exceed to be listed: that of the fastest listed request if
    /// the current list is full, and otherwise 0.
    threshold_us: AtomicU64,
    /// Both arrays hold the current period, and then the previous one.
    slow_requests: Mutex<[Vec<SlowRequest>; 2]>,
    key_counts: Mutex<[BTreeMap<BusyKey, u64>; 2]>,
}

/// Whether a request is sampled. `number` must vary at random, as the request's duration in
/// nanoseconds does.
#[inline]
pub fn is_sampled(number: u64) -> bool {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15) < u64::MAX / SAMPLE_ONE_IN
}

/// Sorts the slowest requests first, and drops those beyond the limits per list and per series.
pub fn keep_slowest(requests: &mut Vec<SlowRequest>) {
    requests.sort_by_key(|listed| std::cmp::Reverse(listed.time_us));
    for request in std::mem::take(requests) {
        if requests.len() < ROWS_MAX
            && requests
                .iter()
                .filter(|listed| listed.series == request.series)
                .count()
                < ROWS_PER_SERIES_MAX
        {
            requests.push(request);
        }
    }
}

impl RequestExtremes {
    #[inline]
    pub fn may_be_slow(&self, duration: Duration) -> bool {
        duration >= const { Duration::from_micros(SLOW_REQUEST_US_MIN) }
            && duration.as_micros() > u128::from(self.threshold_us.load(Ordering::Relaxed))
    }

    /// Records a slow request. `build_request` is called only if the request may enter the list,
    /// because under overload every request is slow.
    pub fn record_slow_request(
        &self,
        time_us: u64,
        is_same_series: impl Fn(&Series) -> bool,
        build_request: impl FnOnce() -> SlowRequest,
    ) {
        let [current, _] = &mut *self.slow_requests.lock();
        let slower_in_series = current
            .iter()
            .filter(|listed| listed.time_us >= time_us && is_same_series(&listed.series))
            .count();
        if slower_in_series >= ROWS_PER_SERIES_MAX {
            return;
        }

        current.push(build_request());
        keep_slowest(current);

        let threshold_us = current.get(ROWS_MAX - 1).map_or(0, |last| last.time_us);
        self.threshold_us.store(threshold_us, Ordering::Relaxed);
    }

    pub fn record_key(&self, key: BusyKey) {
        let [current, _] = &mut *self.key_counts.lock();
        if current.len() < COUNTED_KEYS_MAX || current.contains_key(&key) {
            *current.entry(key).or_default() += 1;
        } else {
            current.retain(|_, count| {
                *count -= 1;
                *count > 0
            });
        }
    }

    pub fn begin_period(&self) {
        fn rotate<T: Default>([current, previous]: &mut [T; 2]) {
            *previous = std::mem::take(current);
        }

        rotate(&mut self.slow_requests.lock());
        rotate(&mut self.key_counts.lock());
        self.threshold_us.store(0, Ordering::Relaxed);
    }

    pub fn slowest_requests(&self) -> Vec<SlowRequest> {
        self.slow_requests.lock().concat()
    }

    /// The busiest keys, each with its estimated number of requests. A key may appear once for each
    /// period. A key that was sampled only once is left out.
    pub fn busiest_keys(&self) -> Vec<(BusyKey, u64)> {
        let periods = self.key_counts.lock();
        let repeated_keys = periods.iter().flatten().filter(|(_, count)| **count > 1);
        repeated_keys
            .map(|(key, count)| (key.clone(), count * SAMPLE_ONE_IN))
            .collect()
    }
}
