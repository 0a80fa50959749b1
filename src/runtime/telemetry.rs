//! Counts a node's requests, and renders the counters in the Prometheus text format. Label values
//! come from fixed sets, never from user input.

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

/// The latency histogram covers latencies up to 2^23 microseconds (8.4 s).
const LATENCY_POWERS_OF_TWO: usize = 23;
/// The number of histogram buckets per power of two. This limits the error of a quantile to 12.5 %.
const BUCKETS_PER_POWER: usize = 4;
/// The number of buckets in a histogram. The last bucket counts all latencies beyond the range.
pub const LATENCY_BUCKET_COUNT: usize = (LATENCY_POWERS_OF_TWO - 1) * BUCKETS_PER_POWER + 1;

struct OperationCounters {
    status_classes: [AtomicU64; STATUS_CLASS_COUNT],
    latency_buckets: [AtomicU64; LATENCY_BUCKET_COUNT],
    latency_sum_us: AtomicU64,
}

impl Default for OperationCounters {
    fn default() -> Self {
        let zero = |_| AtomicU64::new(0);
        Self {
            status_classes: std::array::from_fn(zero),
            latency_buckets: std::array::from_fn(zero),
            latency_sum_us: AtomicU64::new(0),
        }
    }
}

/// Returns the index of the histogram bucket for a latency. Each power of two has four buckets.
fn bucket_of(latency_us: u64) -> usize {
    let Some(power) = latency_us.checked_ilog2().filter(|power| *power >= 2) else {
        return usize::try_from(latency_us).unwrap_or(0);
    };
    let sub_bucket = (latency_us >> (power - 2)) & 3;
    let bucket = u64::from(power - 1) * 4 + sub_bucket;
    usize::try_from(bucket).map_or(LATENCY_BUCKET_COUNT - 1, |bucket| {
        bucket.min(LATENCY_BUCKET_COUNT - 1)
    })
}

/// Returns a bucket's lower bound in microseconds. This is the inverse of `bucket_of`.
pub fn bucket_min_us(bucket: usize) -> u64 {
    let power = bucket / BUCKETS_PER_POWER;
    let sub_bucket = (bucket % BUCKETS_PER_POWER) as u64;
    if power == 0 {
        sub_bucket
    } else {
        (4 + sub_bucket) << (power - 1)
    }
}

/// The response counts of one operation since the process started.
#[derive(Debug, Clone, Copy)]
pub struct ResponseCounts {
    /// Responses by HTTP status class, 1xx to 5xx.
    pub status_classes: [u64; STATUS_CLASS_COUNT],
    /// Responses by latency bucket. See [`bucket_min_us`].
    pub latency_buckets: [u64; LATENCY_BUCKET_COUNT],
}

impl ResponseCounts {
    /// Subtracts an earlier snapshot, which leaves the responses since that snapshot.
    pub fn since(&self, earlier: &Self) -> Self {
        let mut counts = *self;
        let current_counts = counts
            .status_classes
            .iter_mut()
            .chain(&mut counts.latency_buckets);
        for (current, earlier) in current_counts.zip(
            earlier
                .status_classes
                .iter()
                .chain(&earlier.latency_buckets),
        ) {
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
    /// The number of [`Operation::Other`] requests that are data requests, such as calls to the
    /// deployed app.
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
            .position(|(listed_operation, _)| *listed_operation == operation);
        let Some(counters) = index.and_then(|index| self.operations.get(index)) else {
            return;
        };

        let class_index = usize::from(status / 100)
            .saturating_sub(1)
            .min(STATUS_CLASS_COUNT - 1);
        if let Some(counter) = counters.status_classes.get(class_index) {
            counter.fetch_add(1, Ordering::Relaxed);
        }

        let latency_us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        if let Some(counter) = counters.latency_buckets.get(bucket_of(latency_us)) {
            counter.fetch_add(1, Ordering::Relaxed);
        }
        counters
            .latency_sum_us
            .fetch_add(latency_us, Ordering::Relaxed);
    }

    /// Counts an [`Operation::Other`] request as a data request. Requests to the console and the
    /// management API are not data requests.
    pub fn record_other_data_request(&self) {
        self.other_data_requests.fetch_add(1, Ordering::Relaxed);
    }

    /// The number of requests served so far.
    pub fn requests_total(&self) -> u64 {
        let class_counters = self
            .operations
            .iter()
            .flat_map(|counters| &counters.status_classes);
        class_counters
            .map(|counter| counter.load(Ordering::Relaxed))
            .sum()
    }

    /// The number of data requests served so far. Requests to the console and the management API
    /// are excluded.
    pub fn data_requests_total(&self) -> u64 {
        let data_operations = OPERATIONS
            .iter()
            .zip(&self.operations)
            .filter(|((listed_operation, _), _)| *listed_operation != Operation::Other);
        let counters = data_operations
            .flat_map(|(_, counters)| &counters.status_classes)
            .chain([&self.other_data_requests]);
        counters
            .map(|counter| counter.load(Ordering::Relaxed))
            .sum()
    }

    /// The counts so far, in the order of [`OPERATIONS`].
    pub fn counts(&self) -> [ResponseCounts; OPERATION_COUNT] {
        self.operations.each_ref().map(|counters| ResponseCounts {
            status_classes: counters
                .status_classes
                .each_ref()
                .map(|counter| counter.load(Ordering::Relaxed)),
            latency_buckets: counters
                .latency_buckets
                .each_ref()
                .map(|counter| counter.load(Ordering::Relaxed)),
        })
    }

    /// The text of `/metrics`.
    pub fn prometheus_metrics(&self, gauges: &[Gauge]) -> String {
        let mut text = String::new();
        // Writing to a String cannot fail.
        let _infallible = self.write_metrics(&mut text, gauges);
        text
    }

    fn write_metrics(&self, text: &mut String, gauges: &[Gauge]) -> std::fmt::Result {
        writeln!(
            text,
            "# HELP ringfort_requests_total Requests answered, by operation and response class."
        )?;
        writeln!(text, "# TYPE ringfort_requests_total counter")?;
        for ((_, name), counters) in OPERATIONS.iter().zip(&self.operations) {
            for (class, counter) in (1..).zip(&counters.status_classes) {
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
            for (bucket, counter) in counters.latency_buckets.iter().enumerate() {
                // Export only the bucket bounds that are powers of two. Exporting all bounds would
                // quadruple the series without improving alerts.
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
            let latency_sum_s = format_seconds(counters.latency_sum_us.load(Ordering::Relaxed));
            writeln!(
                text,
                "ringfort_request_seconds_sum{{operation=\"{name}\"}} {latency_sum_s}"
            )?;
            writeln!(
                text,
                "ringfort_request_seconds_count{{operation=\"{name}\"}} {cumulative_count}"
            )?;
        }

        for Gauge { name, help, value } in gauges {
            let metric_type = if name.ends_with("_total") {
                "counter"
            } else {
                "gauge"
            };
            writeln!(
                text,
                "# HELP {name} {help}\n# TYPE {name} {metric_type}\n{name} {value}"
            )?;
        }
        Ok(())
    }
}

/// Formats microseconds as seconds with six decimals.
fn format_seconds(micros: u64) -> String {
    format!("{}.{:06}", micros / 1_000_000, micros % 1_000_000)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{LATENCY_BUCKET_COUNT, Operation, Telemetry, bucket_min_us, bucket_of};

    #[test]
    fn every_latency_lies_within_the_bounds_of_its_bucket() {
        for micros in (0..70_000).chain([1 << 22, (1 << 23) - 1, 1 << 23, u64::MAX]) {
            let bucket = bucket_of(micros);
            assert!(bucket_min_us(bucket) <= micros, "{micros}");
            assert!(
                bucket == LATENCY_BUCKET_COUNT - 1 || micros < bucket_min_us(bucket + 1),
                "{micros}"
            );
        }
        assert_eq!(bucket_of(1 << 23), LATENCY_BUCKET_COUNT - 1);
        assert_eq!(bucket_min_us(LATENCY_BUCKET_COUNT - 1), 1 << 23);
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
