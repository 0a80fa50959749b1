//! The measurements of a load run: the latencies of successful requests, and counts of all other
//! requests. Every request whose scheduled time has come (a due request) is counted as answered
//! (successful), failed, unanswered (still in flight) or missed (never sent).

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde_json::{Value, json};

use crate::load::plan::Operation;
use crate::output::Failure;

/// The upper bound of the latency histogram. Any longer latency is recorded as one hour.
const LOAD_LATENCY_MAX: Duration = Duration::from_secs(3600);

/// The percentiles that are shown, with their names in the JSON output.
const PERCENTILES: [(&str, f64); 4] =
    [("p50", 50.0), ("p90", 90.0), ("p99", 99.0), ("p99_9", 99.9)];

/// How many requests per thousand may fail or be missed before the run counts as failed.
const UNSUCCESSFUL_PER_MILLE_MAX: u64 = 1;

/// Why a request failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestError {
    /// The node refused the request with this HTTP status.
    Status(u16),
    /// The connection broke before the response was complete.
    ConnectionBroken,
    /// No response arrived within [`ringfort_base::limits::LOAD_TEST_RESPONSE_TIMEOUT`].
    TimedOut,
}

impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status(status) => write!(f, "{status}"),
            Self::ConnectionBroken => f.write_str("broken"),
            Self::TimedOut => f.write_str("timed_out"),
        }
    }
}

/// The measurements of either reads or writes.
struct OperationStats {
    /// Microseconds from a request's scheduled time to the last byte of its response.
    latencies: Histogram<u64>,
    /// The number of reads that found no value. They also count as answered.
    not_found: u64,
    bytes: u64,
    errors: BTreeMap<RequestError, u64>,
}

impl OperationStats {
    fn new() -> Result<Self, Failure> {
        let max = u64::try_from(LOAD_LATENCY_MAX.as_micros()).unwrap_or(u64::MAX);
        let latencies = Histogram::new_with_bounds(1, max, 3).map_err(|error| {
            Failure::new(
                ringfort_base::exit::Exit::Internal,
                format!("histogram: {error}; nothing was sent"),
            )
        })?;
        Ok(Self {
            latencies,
            not_found: 0,
            bytes: 0,
            errors: BTreeMap::new(),
        })
    }

    fn failure_count(&self) -> u64 {
        self.errors.values().sum()
    }

    fn json(&self) -> Value {
        let mut latency = json!({ "min": self.latencies.min(), "mean": self.latencies.mean(), "max": self.latencies.max() });
        for (name, percentile) in PERCENTILES {
            if let Some(fields) = latency.as_object_mut() {
                fields.insert(
                    name.to_owned(),
                    self.latencies.value_at_percentile(percentile).into(),
                );
            }
        }

        let errors: BTreeMap<String, u64> = self
            .errors
            .iter()
            .map(|(error, count)| (error.to_string(), *count))
            .collect();
        let histogram: Vec<[u64; 2]> = self
            .latencies
            .iter_recorded()
            .map(|step| [step.value_iterated_to(), step.count_since_last_iteration()])
            .collect();

        json!({
            "answered": self.latencies.len(),
            "absent": self.not_found,
            "failed": self.failure_count(),
            "errors": errors,
            "bytes": self.bytes,
            "latency_us": latency,
            "histogram_us": histogram,
        })
    }

    fn row(&self, name: &str) -> Vec<String> {
        let mut row = vec![name.to_owned(), self.latencies.len().to_string()];
        row.extend(PERCENTILES.map(|(_, percentile)| {
            format_milliseconds(self.latencies.value_at_percentile(percentile))
        }));
        row.extend([
            format_milliseconds(self.latencies.max()),
            self.failure_count().to_string(),
        ]);
        row
    }
}

/// Formats a latency as milliseconds with two decimals.
pub fn format_milliseconds(micros: u64) -> String {
    format!("{}.{:02} ms", micros / 1000, micros % 1000 / 10)
}

/// All measurements of a load run.
pub struct Tally {
    reads: OperationStats,
    writes: OperationStats,
    sent_count: u64,
    /// The number of scheduled requests that were never sent, because no connection was free.
    pub missed: u64,
    /// How often a response redirected a connection to another node.
    pub redirects: u64,
    /// The duration of the run.
    pub elapsed: Duration,
    /// Whether the run was ended early by Ctrl-C.
    pub interrupted: bool,
}

impl Tally {
    /// Creates an empty tally.
    ///
    /// # Errors
    /// Fails if the histogram library rejects the bounds. They are constants, so this should not
    /// happen.
    pub fn new() -> Result<Self, Failure> {
        let reads = OperationStats::new()?;
        let writes = OperationStats::new()?;
        Ok(Self {
            reads,
            writes,
            sent_count: 0,
            missed: 0,
            redirects: 0,
            elapsed: Duration::ZERO,
            interrupted: false,
        })
    }

    fn stats(&mut self, operation: Operation) -> &mut OperationStats {
        match operation {
            Operation::Read => &mut self.reads,
            Operation::Write => &mut self.writes,
        }
    }

    /// Records that a request was sent.
    pub fn record_sent(&mut self) {
        self.sent_count += 1;
    }

    /// Records a successful response. `latency` counts from the request's scheduled time.
    pub fn record_success(&mut self, operation: Operation, latency: Duration, bytes: usize) {
        let stats = self.stats(operation);
        stats
            .latencies
            .saturating_record(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX));
        stats.bytes += bytes as u64;
    }

    /// Records that an answered request found no value.
    pub fn record_not_found(&mut self, operation: Operation) {
        self.stats(operation).not_found += 1;
    }

    /// Records a failed request.
    pub fn record_failure(&mut self, operation: Operation, error: RequestError) {
        *self.stats(operation).errors.entry(error).or_default() += 1;
    }

    /// Returns the number of successful responses so far.
    pub fn success_count(&self) -> u64 {
        self.reads.latencies.len() + self.writes.latencies.len()
    }

    /// Returns the number of failed requests so far.
    pub fn failure_count(&self) -> u64 {
        self.reads.failure_count() + self.writes.failure_count()
    }

    /// Returns the number of requests that are still in flight.
    fn in_flight_count(&self) -> u64 {
        self.sent_count
            .saturating_sub(self.success_count() + self.failure_count())
    }

    /// Returns the successful responses per second.
    pub fn successes_per_s(&self) -> f64 {
        self.success_count() as f64 / self.elapsed.as_secs_f64().max(f64::MIN_POSITIVE)
    }

    /// Returns the latency at `percentile` over reads and writes together, in microseconds.
    pub fn latency_us(&self, percentile: f64) -> u64 {
        let mut combined = self.reads.latencies.clone();
        // Adding cannot fail, because both histograms have the same bounds.
        let _add_result = combined.add(&self.writes.latencies);
        combined.value_at_percentile(percentile)
    }

    /// Rates the run by its share of failed and missed requests.
    pub fn verdict(&self) -> LoadVerdict {
        let unsuccessful = self.failure_count() + self.missed;
        let due_count = self.sent_count + self.missed;

        if unsuccessful == 0 {
            LoadVerdict::Good
        } else if unsuccessful * 1000 <= due_count * UNSUCCESSFUL_PER_MILLE_MAX {
            LoadVerdict::Degraded
        } else {
            LoadVerdict::Failed
        }
    }

    /// Returns the result for `--json`. docs/operation/load-testing.md explains its fields.
    pub fn json(&self) -> Value {
        json!({
            "elapsed_s": self.elapsed.as_secs_f64(),
            "interrupted": self.interrupted,
            "due": self.sent_count + self.missed,
            "answered": self.success_count(),
            "failed": self.failure_count(),
            "missed": self.missed,
            "unanswered": self.in_flight_count(),
            "moved": self.redirects,
            "rate_achieved": self.successes_per_s(),
            "reads": self.reads.json(),
            "writes": self.writes.json(),
        })
    }

    /// Returns the rows of the latency table.
    pub fn table_rows(&self) -> Vec<Vec<String>> {
        let header = [
            "", "ANSWERED", "P50", "P90", "P99", "P99.9", "MAX", "FAILED",
        ]
        .map(str::to_owned)
        .to_vec();
        vec![header, self.reads.row("reads"), self.writes.row("writes")]
    }

    /// Returns the summary that is printed below the table.
    pub fn summary_lines(&self) -> Vec<String> {
        let mut lines = vec![format!(
            "{} requests were due in {:.1} s: {} answered ({:.1}/s), {} failed, {} missed",
            self.sent_count + self.missed,
            self.elapsed.as_secs_f64(),
            self.success_count(),
            self.successes_per_s(),
            self.failure_count(),
            self.missed
        )];

        for (name, stats) in [("reads", &self.reads), ("writes", &self.writes)] {
            let errors: Vec<String> = stats
                .errors
                .iter()
                .map(|(error, count)| format!("{count} × {error}"))
                .collect();
            if !errors.is_empty() {
                lines.push(format!(
                    "{name} that failed, by status: {}",
                    errors.join(", ")
                ));
            }
        }

        let kib = |bytes: u64| bytes / 1024;
        lines.push(format!(
            "{} KiB read, {} KiB written",
            kib(self.reads.bytes),
            kib(self.writes.bytes)
        ));

        if self.reads.not_found > 0 {
            lines.push(format!(
                "{} reads found no value, because nothing was written there; --fill writes one for every device first",
                self.reads.not_found
            ));
        }
        if self.redirects > 0 {
            lines.push(format!(
                "{} times a connection went to another node, as the cluster requested",
                self.redirects
            ));
        }
        if self.missed > 0 {
            lines.push(
                "missed: they were due, but every connection was still waiting for an answer until the run ended"
                    .to_owned(),
            );
        }
        if self.in_flight_count() > 0 {
            lines.push(format!(
                "{} had no answer yet when the run was ended",
                self.in_flight_count()
            ));
        }
        lines
    }
}

/// The overall result of a load run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoadVerdict {
    /// Every due request was answered.
    Good,
    /// At most one request in a thousand failed or was missed.
    Degraded,
    /// More than one request in a thousand failed or was missed.
    Failed,
}

#[cfg(test)]
mod tests;
