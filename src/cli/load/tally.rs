//! The statistics of a load run: request counts, and the latencies of successful requests.
//!
//! A request is *due* once its scheduled time has come. Each due request is successful ("answered"
//! in the output), failed, in flight ("unanswered") or never sent ("missed").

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

/// The statistics of either the reads or the writes.
struct OperationStats {
    /// Microseconds from a request's scheduled time to the last byte of its response.
    latencies: Histogram<u64>,
    /// The number of reads that found no value. These reads also count as successful.
    not_found_count: u64,
    /// The total size of the values that were read or written.
    value_bytes: u64,
    error_counts: BTreeMap<RequestError, u64>,
}

impl OperationStats {
    fn new() -> Result<Self, Failure> {
        let max_latency_us = u64::try_from(LOAD_LATENCY_MAX.as_micros()).unwrap_or(u64::MAX);
        let latencies = Histogram::new_with_bounds(1, max_latency_us, 3).map_err(|error| {
            Failure::new(
                ringfort_base::exit::Exit::Internal,
                format!("histogram: {error}; nothing was sent"),
            )
        })?;
        Ok(Self {
            latencies,
            not_found_count: 0,
            value_bytes: 0,
            error_counts: BTreeMap::new(),
        })
    }

    fn failure_count(&self) -> u64 {
        self.error_counts.values().sum()
    }

    fn json(&self) -> Value {
        let mut latency_json = json!({ "min": self.latencies.min(), "mean": self.latencies.mean(), "max": self.latencies.max() });
        for (name, percentile) in PERCENTILES {
            if let Some(fields) = latency_json.as_object_mut() {
                fields.insert(
                    name.to_owned(),
                    self.latencies.value_at_percentile(percentile).into(),
                );
            }
        }

        let errors: BTreeMap<String, u64> = self
            .error_counts
            .iter()
            .map(|(error, count)| (error.to_string(), *count))
            .collect();
        let histogram: Vec<[u64; 2]> = self
            .latencies
            .iter_recorded()
            .map(|bin| [bin.value_iterated_to(), bin.count_since_last_iteration()])
            .collect();

        json!({
            "answered": self.latencies.len(),
            "absent": self.not_found_count,
            "failed": self.failure_count(),
            "errors": errors,
            "bytes": self.value_bytes,
            "latency_us": latency_json,
            "histogram_us": histogram,
        })
    }

    fn table_row(&self, row_label: &str) -> Vec<String> {
        let mut row = vec![row_label.to_owned(), self.latencies.len().to_string()];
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

/// All statistics of a load run.
pub struct LoadStats {
    reads: OperationStats,
    writes: OperationStats,
    sent_count: u64,
    /// The number of scheduled requests that were never sent, because no connection was free.
    pub missed_count: u64,
    /// How often a response redirected a connection to another node.
    pub redirect_count: u64,
    /// The duration of the run.
    pub elapsed: Duration,
    /// Whether the run was ended early by Ctrl-C.
    pub was_interrupted: bool,
}

impl LoadStats {
    /// Creates empty statistics.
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
            missed_count: 0,
            redirect_count: 0,
            elapsed: Duration::ZERO,
            was_interrupted: false,
        })
    }

    fn stats_for(&mut self, operation: Operation) -> &mut OperationStats {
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
    pub fn record_success(&mut self, operation: Operation, latency: Duration, value_bytes: usize) {
        let stats = self.stats_for(operation);
        stats
            .latencies
            .saturating_record(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX));
        stats.value_bytes += value_bytes as u64;
    }

    /// Records that a successful read found no value.
    pub fn record_not_found(&mut self, operation: Operation) {
        self.stats_for(operation).not_found_count += 1;
    }

    /// Records a failed request.
    pub fn record_failure(&mut self, operation: Operation, error: RequestError) {
        *self
            .stats_for(operation)
            .error_counts
            .entry(error)
            .or_default() += 1;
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
        let mut all_latencies = self.reads.latencies.clone();
        // Adding cannot fail, because both histograms have the same bounds.
        let _add_result = all_latencies.add(&self.writes.latencies);
        all_latencies.value_at_percentile(percentile)
    }

    /// Rates the run by its share of failed and missed requests.
    pub fn verdict(&self) -> LoadVerdict {
        let unsuccessful_count = self.failure_count() + self.missed_count;
        let due_count = self.sent_count + self.missed_count;

        if unsuccessful_count == 0 {
            LoadVerdict::Good
        } else if unsuccessful_count * 1000 <= due_count * UNSUCCESSFUL_PER_MILLE_MAX {
            LoadVerdict::Degraded
        } else {
            LoadVerdict::Failed
        }
    }

    /// Returns the result for `--json`. docs/operation/load-testing.md explains its fields.
    pub fn json(&self) -> Value {
        json!({
            "elapsed_s": self.elapsed.as_secs_f64(),
            "interrupted": self.was_interrupted,
            "due": self.sent_count + self.missed_count,
            "answered": self.success_count(),
            "failed": self.failure_count(),
            "missed": self.missed_count,
            "unanswered": self.in_flight_count(),
            "moved": self.redirect_count,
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
        vec![
            header,
            self.reads.table_row("reads"),
            self.writes.table_row("writes"),
        ]
    }

    /// Returns the summary that is printed below the table.
    pub fn summary_lines(&self) -> Vec<String> {
        let mut lines = vec![format!(
            "{} requests were due in {:.1} s: {} answered ({:.1}/s), {} failed, {} missed",
            self.sent_count + self.missed_count,
            self.elapsed.as_secs_f64(),
            self.success_count(),
            self.successes_per_s(),
            self.failure_count(),
            self.missed_count
        )];

        for (name, stats) in [("reads", &self.reads), ("writes", &self.writes)] {
            let errors: Vec<String> = stats
                .error_counts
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

        let to_kib = |bytes: u64| bytes / 1024;
        lines.push(format!(
            "{} KiB read, {} KiB written",
            to_kib(self.reads.value_bytes),
            to_kib(self.writes.value_bytes)
        ));

        if self.reads.not_found_count > 0 {
            lines.push(format!(
                "{} reads found no value, because nothing was written there; --fill writes one for every device first",
                self.reads.not_found_count
            ));
        }
        if self.redirect_count > 0 {
            lines.push(format!(
                "{} times a connection went to another node, as the cluster requested",
                self.redirect_count
            ));
        }
        if self.missed_count > 0 {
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
    /// No request failed or was missed.
    Good,
    /// Some requests failed or were missed, but at most one in a thousand.
    Degraded,
    /// More than one request in a thousand failed or was missed.
    Failed,
}

#[cfg(test)]
mod tests;
