//! Tracks the slowest requests and the busiest keys of this machine. Each list covers the current
//! period and the previous period. The diagnostics subsystem starts a new period at a fixed
//! interval, with [`RequestExtremes::begin_period`].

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

/// Requests that are faster than this are never listed. Skipping such a request costs only one
/// comparison.
const SLOW_REQUEST_US_MIN: u64 = 10_000;

/// To find the busiest keys, one request in this many is sampled.
const SAMPLE_ONE_IN: u64 = 64;

/// The maximum number of keys that are counted. The Misra-Gries algorithm (1982) guarantees that
/// they include every key with at least 1 % of the sampled requests.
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
pub type BucketAndKey = (String, Vec<u8>);

#[derive(Default)]
pub struct RequestExtremes {
    /// A request must be slower than this to be listed. It is 0 until the current list is full, and
    /// then the duration of the fastest listed request.
    threshold_us: AtomicU64,
    /// The slowest requests of the current period (index 0) and the previous period (index 1).
    slow_requests: Mutex<[Vec<SlowRequest>; 2]>,
    /// The sample count of each key, in the current period and the previous period.
    key_counts: Mutex<[BTreeMap<BucketAndKey, u64>; 2]>,
}

/// Whether to sample a request's key. `entropy` must vary at random between requests; the request's
/// duration in nanoseconds is suitable.
#[inline]
pub fn is_sampled(entropy: u64) -> bool {
    entropy.wrapping_mul(0x9e37_79b9_7f4a_7c15) < u64::MAX / SAMPLE_ONE_IN
}

/// Sorts the slowest requests first, and truncates the list to [`ROWS_MAX`] rows and
/// `ROWS_PER_SERIES_MAX` rows per series.
pub fn keep_slowest(requests: &mut Vec<SlowRequest>) {
    requests.sort_by_key(|listed_request| std::cmp::Reverse(listed_request.time_us));
    for request in std::mem::take(requests) {
        if requests.len() < ROWS_MAX
            && requests
                .iter()
                .filter(|listed_request| listed_request.series == request.series)
                .count()
                < ROWS_PER_SERIES_MAX
        {
            requests.push(request);
        }
    }
}

impl RequestExtremes {
    /// Whether a request of this duration may enter the list of the slowest requests.
    #[inline]
    pub fn may_be_among_slowest(&self, duration: Duration) -> bool {
        duration >= const { Duration::from_micros(SLOW_REQUEST_US_MIN) }
            && duration.as_micros() > u128::from(self.threshold_us.load(Ordering::Relaxed))
    }

    /// Records a slow request. `build_request` is called only if the request may enter the list.
    /// That keeps this method cheap under overload, when every request is slow.
    pub fn record_slow_request(
        &self,
        time_us: u64,
        is_same_series: impl Fn(&Series) -> bool,
        build_request: impl FnOnce() -> SlowRequest,
    ) {
        let [current, _] = &mut *self.slow_requests.lock();
        let slower_request_count = current
            .iter()
            .filter(|listed_request| {
                listed_request.time_us >= time_us && is_same_series(&listed_request.series)
            })
            .count();
        if slower_request_count >= ROWS_PER_SERIES_MAX {
            return;
        }

        current.push(build_request());
        keep_slowest(current);

        let threshold_us = current.get(ROWS_MAX - 1).map_or(0, |last| last.time_us);
        self.threshold_us.store(threshold_us, Ordering::Relaxed);
    }

    pub fn record_sampled_key(&self, key: BucketAndKey) {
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
    /// period. Keys with a sample count of one are left out.
    pub fn busiest_keys(&self) -> Vec<(BucketAndKey, u64)> {
        let counts_by_period = self.key_counts.lock();
        let repeated_keys = counts_by_period
            .iter()
            .flatten()
            .filter(|(_, count)| **count > 1);
        repeated_keys
            .map(|(key, count)| (key.clone(), count * SAMPLE_ONE_IN))
            .collect()
    }
}
