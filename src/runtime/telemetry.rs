//! A node's request counters, and their rendering for Prometheus. Labels are closed enums, never
//! user input.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Get,
    Put,
    Delete,
    List,
    Batch,
    Other,
}

pub const OPERATION_COUNT: usize = 6;

/// All operations with their names, in the order in which they are shown.
pub const OPERATIONS: [(Operation, &str); OPERATION_COUNT] = [
    (Operation::Get, "get"),
    (Operation::Put, "put"),
    (Operation::Delete, "delete"),
    (Operation::List, "list"),
    (Operation::Batch, "batch"),
    (Operation::Other, "other"),
];

/// The number of HTTP status classes: 1xx to 5xx.
const STATUS_CLASS_COUNT: usize = 5;

/// The latency histogram reaches 2^23 microseconds (8.4 s).
const LATENCY_POWERS_OF_TWO: usize = 23;
/// The number of buckets per power of two. A quantile read from the histogram is off by an eighth
/// at most.
const BUCKETS_PER_POWER: usize = 4;
/// The number of buckets in a histogram. The last bucket counts all latencies beyond the range.
pub const LATENCY_BUCKETS: usize = (LATENCY_POWERS_OF_TWO - 1) * BUCKETS_PER_POWER + 1;

struct OperationCounters {
    classes: [AtomicU64; STATUS_CLASS_COUNT],
    latency: [AtomicU64; LATENCY_BUCKETS],
    latency_sum_us: AtomicU64,
}

impl Default for OperationCounters {
    fn default() -> Self {
        let zero = |_| AtomicU64::new(0);
        Self {
            classes: std::array::from_fn(zero),
            latency: std::array::from_fn(zero),
            latency_sum_us: AtomicU64::new(0),
        }
    }
}

/// The histogram bucket of a latency. Each power of two has four buckets.
fn bucket_of(latency_us: u64) -> usize {
    let Some(power) = latency_us.checked_ilog2().filter(|power| *power >= 2) else {
        return usize::try_from(latency_us).unwrap_or(0);
    };
    let step = (latency_us >> (power - 2)) & 3;
    let bucket = u64::from(power - 1) * 4 + step;
    usize::try_from(bucket).map_or(LATENCY_BUCKETS - 1, |bucket| {
        bucket.min(LATENCY_BUCKETS - 1)
    })
}

/// The least latency of a bucket in microseconds: the inverse of `bucket_of`.
pub fn bucket_min_us(bucket: usize) -> u64 {
    let power = bucket / BUCKETS_PER_POWER;
    let step = (bucket % BUCKETS_PER_POWER) as u64;
    if power == 0 {
        step
    } else {
        (4 + step) << (power - 1)
    }
}

/// The counts of one operation since the start.
#[derive(Debug, Clone, Copy)]
pub struct ResponseCounts {
    /// Responses by HTTP status class, 1xx to 5xx.
    pub status_classes: [u64; STATUS_CLASS_COUNT],
    /// Responses by latency bucket. See [`bucket_min_us`].
    pub latency: [u64; LATENCY_BUCKETS],
}

impl ResponseCounts {
    /// The counts of the responses since the snapshot `earlier`.
    pub fn since(&self, earlier: &Self) -> Self {
        let mut counts = *self;
        let current = counts.status_classes.iter_mut().chain(&mut counts.latency);
        for (current, earlier) in current.zip(earlier.status_classes.iter().chain(&earlier.latency))
        {
            *current = current.saturating_sub(*earlier);
        }
        counts
    }

    pub fn total(&self) -> u64 {
        self.status_classes.iter().sum()
    }

    /// The responses with status 4xx.
    pub fn client_errors(&self) -> u64 {
        self.status_classes[3]
    }

    /// The responses with status 5xx.
    pub fn server_errors(&self) -> u64 {
        self.status_classes[4]
    }
}

#[derive(Default)]
pub struct Telemetry {
    operations: [OperationCounters; OPERATION_COUNT],
    /// The number of [`Operation::Other`] requests that used routes for devices, such as calls of
    /// the app.
    other_data_requests: AtomicU64,
}

/// One value of `/metrics`. It is exported as a counter if its name ends in `_total`.
pub struct Gauge {
    /// The metric's name, of the form `ringfort_<noun>_<unit>[_total]`.
    pub name: &'static str,
    pub help: &'static str,
    pub value: u64,
}

impl Telemetry {
    /// Records the status and latency of one response.
    pub fn record_response(&self, operation: Operation, status: u16, latency: Duration) {
        let index = OPERATIONS
            .iter()
            .position(|(listed, _)| *listed == operation);
        let Some(counters) = index.and_then(|index| self.operations.get(index)) else {
            return;
        };

        let class = usize::from(status / 100)
            .saturating_sub(1)
            .min(STATUS_CLASS_COUNT - 1);
        if let Some(counter) = counters.classes.get(class) {
            counter.fetch_add(1, Ordering::Relaxed);
        }

        let latency_us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        if let Some(counter) = counters.latency.get(bucket_of(latency_us)) {
            counter.fetch_add(1, Ordering::Relaxed);
        }
        counters
            .latency_sum_us
            .fetch_add(latency_us, Ordering::Relaxed);
    }

    /// Counts a request of [`Operation::Other`] that concerns data, and not the console or the
    /// management API.
    pub fn record_other_data_request(&self) {
        self.other_data_requests.fetch_add(1, Ordering::Relaxed);
    }

    /// The number of requests served so far.
    pub fn requests_total(&self) -> u64 {
        let classes = self
            .operations
            .iter()
            .flat_map(|counters| &counters.classes);
        classes.map(|counter| counter.load(Ordering::Relaxed)).sum()
    }

    /// The number of data requests served so far, which excludes the console and the management
    /// API.
    pub fn data_requests_total(&self) -> u64 {
        let data_operations = OPERATIONS
            .iter()
            .zip(&self.operations)
            .filter(|((listed, _), _)| *listed != Operation::Other);
        let counters = data_operations
            .flat_map(|(_, counters)| &counters.classes)
            .chain([&self.other_data_requests]);
        counters
            .map(|counter| counter.load(Ordering::Relaxed))
            .sum()
    }

    /// The counts so far, in the order of [`OPERATIONS`].
    pub fn counts(&self) -> [ResponseCounts; OPERATION_COUNT] {
        self.operations.each_ref().map(|counters| ResponseCounts {
            status_classes: counters
                .classes
                .each_ref()
                .map(|counter| counter.load(Ordering::Relaxed)),
            latency: counters
                .latency
                .each_ref()
                .map(|counter| counter.load(Ordering::Relaxed)),
        })
    }

    /// The text of `/metrics`.
    pub fn prometheus_metrics(&self, gauges: &[Gauge]) -> String {
        let mut text = String::new();
        // Writing to a String cannot fail.
        let _infallible = self.write(&mut text, gauges);
        text
    }

    fn write(&self, text: &mut String, gauges: &[Gauge]) -> std::fmt::Result {
        writeln!(
            text,
            "# HELP ringfort_requests_total Requests answered, by operation and response class."
        )?;
        writeln!(text, "# TYPE ringfort_requests_total counter")?;
        for ((_, name), counters) in OPERATIONS.iter().zip(&self.operations) {
            for (class, counter) in (1..).zip(&counters.classes) {
                let count = counter.load(Ordering::Relaxed);
                writeln!(
                    text,
                    "ringfort_requests_total{{operation=\"{name}\",class=\"{class}xx\"}} {count}"
                )?;
            }
        }

        writeln!(
            text,
            "# HELP ringfort_request_seconds Time from the request headers to the response headers."
        )?;
        writeln!(text, "# TYPE ringfort_request_seconds histogram")?;
        for ((_, name), counters) in OPERATIONS.iter().zip(&self.operations) {
            let mut cumulative_count = 0;
            let mut power = 0;
            for (bucket, counter) in counters.latency.iter().enumerate() {
                // Export only the powers of two. Four times as many series would not help an alert.
                while bucket_min_us(bucket) >= 1 << power {
                    let upper_bound_s = format_seconds(1 << power);
                    writeln!(
                        text,
                        "ringfort_request_seconds_bucket{{operation=\"{name}\",le=\"{upper_bound_s}\"}} {cumulative_count}"
                    )?;
                    power += 1;
                }
                cumulative_count += counter.load(Ordering::Relaxed);
            }
            writeln!(
                text,
                "ringfort_request_seconds_bucket{{operation=\"{name}\",le=\"+Inf\"}} {cumulative_count}"
            )?;
            let total = format_seconds(counters.latency_sum_us.load(Ordering::Relaxed));
            writeln!(
                text,
                "ringfort_request_seconds_sum{{operation=\"{name}\"}} {total}"
            )?;
            writeln!(
                text,
                "ringfort_request_seconds_count{{operation=\"{name}\"}} {cumulative_count}"
            )?;
        }

        for Gauge { name, help, value } in gauges {
            let kind = if name.ends_with("_total") {
                "counter"
            } else {
                "gauge"
            };
            writeln!(
                text,
                "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}"
            )?;
        }
        Ok(())
    }
}

/// Formats microseconds as seconds with six decimals.
fn format_seconds(us: u64) -> String {
    format!("{}.{:06}", us / 1_000_000, us % 1_000_000)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{LATENCY_BUCKETS, Operation, Telemetry, bucket_min_us, bucket_of};

    #[test]
    fn every_latency_lies_within_the_bounds_of_its_bucket() {
        for us in (0..70_000).chain([1 << 22, (1 << 23) - 1, 1 << 23, u64::MAX]) {
            let bucket = bucket_of(us);
            assert!(bucket_min_us(bucket) <= us, "{us}");
            assert!(
                bucket == LATENCY_BUCKETS - 1 || us < bucket_min_us(bucket + 1),
                "{us}"
            );
        }
        assert_eq!(bucket_of(1 << 23), LATENCY_BUCKETS - 1);
        assert_eq!(bucket_min_us(LATENCY_BUCKETS - 1), 1 << 23);
    }

    #[test]
    fn a_request_is_counted_in_its_class_and_its_bucket() {
        let telemetry = Telemetry::default();
        telemetry.record_response(Operation::Put, 200, Duration::from_micros(900));
        telemetry.record_response(Operation::Put, 507, Duration::from_secs(3600));
        let text = telemetry.prometheus_metrics(&[]);
        for line in [
            "ringfort_requests_total{operation=\"put\",class=\"2xx\"} 1",
            "ringfort_requests_total{operation=\"put\",class=\"5xx\"} 1",
            "ringfort_request_seconds_bucket{operation=\"put\",le=\"0.000001\"} 0",
            "ringfort_request_seconds_bucket{operation=\"put\",le=\"8.388608\"} 1",
            "ringfort_request_seconds_bucket{operation=\"put\",le=\"0.000512\"} 0",
            "ringfort_request_seconds_bucket{operation=\"put\",le=\"0.001024\"} 1",
            "ringfort_request_seconds_bucket{operation=\"put\",le=\"+Inf\"} 2",
            "ringfort_request_seconds_count{operation=\"get\"} 0",
        ] {
            assert!(
                text.lines().any(|actual_line| actual_line == line),
                "{line} not in\n{text}"
            );
        }
    }
}
