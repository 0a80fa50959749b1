//! Samples this node's request and disk counters for the console's charts. A sample is the
//! difference between two readings of the counters. A background task does the sampling, so it adds
//! no cost to requests.
//!
//! Fixed-size ring buffers hold five-second samples for fifteen minutes, one-minute samples for a
//! day, and one-hour samples for a month. The module [`kept`] saves the one-minute and one-hour
//! samples across restarts.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::counters::{CounterReader, Counters};
use crate::history::HistoryFile;
use crate::latency::percentile_us;
use ringfort_base::busy::CpuLoad;
use ringfort_base::limits::METRICS_SAMPLE_INTERVAL;
use ringfort_base::tasks;
use ringfort_base::time;
use ringfort_cluster::handoff::Handoff;
use ringfort_cluster::repair::Repair;
use ringfort_observe::alarm::detect;
use ringfort_proto::diagnostics::dates;
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::telemetry::{OPERATION_COUNT, ResponseCounts};
use ringfort_runtime::worker::{Wake, Worker};
use ringfort_store::partition::open::DiskStore;

/// The number of five-second samples. They cover fifteen minutes and take about 35 KiB.
const FINE_SAMPLES_MAX: usize = 180;
const MINUTE_SAMPLE_INTERVAL: Duration = Duration::from_secs(60);
/// The number of one-minute samples. They cover a day and take about 280 KiB.
const MINUTE_SAMPLES_MAX: usize = 1440;
/// The number of one-hour samples. They cover a month and take about 140 KiB.
const HOUR_SAMPLES_MAX: usize = 720;
/// How often the one-minute and one-hour samples are saved. A crash loses the samples since the
/// last save. Each save writes about 150 KiB.
const HISTORY_SAVE_INTERVAL: Duration = Duration::from_secs(600);
const FINE_SAMPLES_PER_MINUTE: usize = 12;
/// The shortest history that allows a forecast of disk usage. In a shorter one, the preallocation
/// of a single journal segment would look like steady growth.
const FORECAST_HISTORY_MIN: Duration = Duration::from_secs(45 * 60);
/// How much history a disk forecast uses. The last few hours are a better predictor than a whole
/// day.
const FORECAST_WINDOW: Duration = Duration::from_secs(6 * 3600);
/// How often the load of tasks and threads is sampled.
const TASK_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// If the disk would take longer than this to fill, the forecast is `Steady`.
const FORECAST_HORIZON: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// The requests of one operation (such as get or put) between two instants.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationSample {
    pub request_count: u32,
    /// Responses with status 5xx.
    pub failed_count: u32,
    pub p50_us: Option<u32>,
    pub p99_us: Option<u32>,
}

/// The difference between two readings of the [`Counters`]. Samples are saved to disk and sent to
/// other nodes (see [`kept`]), so changing the fields changes the disk and wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    pub ended_at_ms: u64,
    /// The monotonic time at the end of the sample, in milliseconds. It continues across restarts.
    pub monotonic_ms: u64,
    /// The duration of the sample. It is 0 if both readings are from the same instant.
    pub span_ms: u64,
    /// One entry for each operation, in the order of [`ringfort_runtime::telemetry::OPERATIONS`].
    pub operations: [OperationSample; OPERATION_COUNT],
    pub journal_records: u64,
    pub journal_syncs: u64,
    /// Free bytes at the end of the sample.
    pub disk_free_bytes: Option<u64>,
}

impl Sample {
    pub fn between(from: &Counters, to: &Counters) -> Self {
        let pairs = from.operations.iter().zip(&to.operations);
        let mut operations = [OperationSample::default(); OPERATION_COUNT];
        for (sample, (from, to)) in operations.iter_mut().zip(pairs) {
            *sample = OperationSample::between(from, to);
        }
        Self {
            ended_at_ms: to.wall_ms,
            monotonic_ms: to.monotonic_ms,
            span_ms: to.monotonic_ms.saturating_sub(from.monotonic_ms),
            operations,
            journal_records: to.journal_records.saturating_sub(from.journal_records),
            journal_syncs: to.journal_syncs.saturating_sub(from.journal_syncs),
            // If the reclaimable backups counted as used, each backup would distort the forecast.
            disk_free_bytes: to
                .disk_free_bytes
                .map(|free_bytes| free_bytes + to.disk_reclaimable_bytes),
        }
    }

    /// The number of requests, summed over all operations.
    pub(crate) fn request_count(&self) -> u64 {
        self.operations
            .iter()
            .map(|operation| u64::from(operation.request_count))
            .sum()
    }

    /// The number of failed requests, summed over all operations.
    pub(crate) fn failed_count(&self) -> u64 {
        self.operations
            .iter()
            .map(|operation| u64::from(operation.failed_count))
            .sum()
    }

    pub fn per_second(&self, count: u64) -> f64 {
        if self.span_ms == 0 {
            0.0
        } else {
            count as f64 * 1000.0 / self.span_ms as f64
        }
    }

    /// Merges consecutive samples into one. Returns `None` if there are none.
    pub fn merge_consecutive<'s>(samples: impl IntoIterator<Item = &'s Self>) -> Option<Self> {
        let mut samples = samples.into_iter();
        let mut merged = *samples.next()?;
        for next in samples {
            for (sum, addend) in merged.operations.iter_mut().zip(&next.operations) {
                *sum = sum.merged_with(addend);
            }
            merged.span_ms += next.span_ms;
            merged.journal_records += next.journal_records;
            merged.journal_syncs += next.journal_syncs;
            (merged.ended_at_ms, merged.monotonic_ms) = (next.ended_at_ms, next.monotonic_ms);
            merged.disk_free_bytes = next.disk_free_bytes.or(merged.disk_free_bytes);
        }
        Some(merged)
    }
}

impl OperationSample {
    /// Merges two samples. The result has the count-weighted mean of the medians, and the higher
    /// p99.
    pub fn merged_with(&self, other: &Self) -> Self {
        let self_count = u64::from(self.request_count);
        let other_count = u64::from(other.request_count);
        let weighted_mean = |one: u32, other: u32| {
            let sum = u64::from(one) * self_count + u64::from(other) * other_count;
            u32::try_from(sum / (self_count + other_count).max(1)).unwrap_or(u32::MAX)
        };
        Self {
            request_count: self.request_count.saturating_add(other.request_count),
            failed_count: self.failed_count.saturating_add(other.failed_count),
            p50_us: match (self.p50_us, other.p50_us) {
                (Some(self_us), Some(other_us)) => Some(weighted_mean(self_us, other_us)),
                (self_us, other_us) => self_us.or(other_us),
            },
            p99_us: self.p99_us.max(other.p99_us),
        }
    }

    fn between(from: &ResponseCounts, to: &ResponseCounts) -> Self {
        let counts = to.since(from);
        let saturating_u32 = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
        Self {
            request_count: saturating_u32(counts.total()),
            failed_count: saturating_u32(counts.server_errors()),
            p50_us: percentile_us(&counts.latency_buckets, 50).map(saturating_u32),
            p99_us: percentile_us(&counts.latency_buckets, 99).map(saturating_u32),
        }
    }
}

/// The samples of this node, in one ring buffer for each resolution.
pub struct SampleBuffers {
    fine_samples: VecDeque<Sample>,
    minute_samples: VecDeque<Sample>,
    hour_samples: VecDeque<Sample>,
    /// Added to the monotonic time of each new sample, so that this time continues across restarts.
    monotonic_offset_ms: u64,
    /// The counter readings of the last minute, oldest first.
    recent_counters: VecDeque<Counters>,
    /// The counters at the beginning of the next one-minute sample.
    minute_start: Option<Counters>,
}

impl Default for SampleBuffers {
    /// Allocates each buffer at its full capacity, so that it never grows.
    fn default() -> Self {
        Self {
            fine_samples: VecDeque::with_capacity(FINE_SAMPLES_MAX),
            minute_samples: VecDeque::with_capacity(MINUTE_SAMPLES_MAX),
            hour_samples: VecDeque::with_capacity(HOUR_SAMPLES_MAX),
            monotonic_offset_ms: 0,
            recent_counters: VecDeque::with_capacity(FINE_SAMPLES_PER_MINUTE + 1),
            minute_start: None,
        }
    }
}

impl SampleBuffers {
    /// Records the change in the counters since the previous call.
    pub fn record_counters(&mut self, mut counters: Counters) {
        counters.monotonic_ms += self.monotonic_offset_ms;
        if let Some(previous) = self.recent_counters.back() {
            push_bounded(
                &mut self.fine_samples,
                FINE_SAMPLES_MAX,
                Sample::between(previous, &counters),
            );
        }

        let minute_start = self.minute_start.get_or_insert_with(|| counters.clone());
        if counters
            .monotonic_ms
            .saturating_sub(minute_start.monotonic_ms)
            >= time::millis(MINUTE_SAMPLE_INTERVAL)
        {
            let minute = Sample::between(minute_start, &counters);
            *minute_start = counters.clone();
            self.add_minute(minute);
        }
        push_bounded(
            &mut self.recent_counters,
            FINE_SAMPLES_PER_MINUTE + 1,
            counters,
        );
    }

    /// Adds a one-minute sample. If it begins a new hour, first merges the previous hour's samples
    /// into a one-hour sample.
    fn add_minute(&mut self, minute: Sample) {
        let begins_new_hour = self
            .minute_samples
            .back()
            .is_some_and(|last| hour_number(last) != hour_number(&minute));
        if begins_new_hour && let Some(completed_hour) = self.last_hour() {
            push_bounded(&mut self.hour_samples, HOUR_SAMPLES_MAX, completed_hour);
        }
        push_bounded(&mut self.minute_samples, MINUTE_SAMPLES_MAX, minute);
    }

    /// Merges the one-minute samples of the newest hour.
    fn last_hour(&self) -> Option<Sample> {
        let newest_hour = hour_number(self.minute_samples.back()?);
        // Take only the consecutive samples at the end of the buffer. After a clock jump, earlier
        // samples may have the same hour, but they are already part of a one-hour sample.
        let start_index = self
            .minute_samples
            .iter()
            .rposition(|sample| hour_number(sample) != newest_hour)
            .map_or(0, |index| index + 1);
        Sample::merge_consecutive(self.minute_samples.iter().skip(start_index))
    }

    /// The samples within `range`, oldest first.
    fn samples(&self, range: Range) -> Vec<Sample> {
        let newest = |ring_buffer: &VecDeque<Sample>, count: usize| {
            ring_buffer
                .iter()
                .skip(ring_buffer.len().saturating_sub(count))
                .copied()
                .collect::<Vec<_>>()
        };
        let mut samples = match range {
            Range::FifteenMinutes => newest(&self.fine_samples, FINE_SAMPLES_MAX),
            Range::Hour => newest(&self.minute_samples, 60),
            Range::Day => newest(&self.minute_samples, MINUTE_SAMPLES_MAX),
            Range::Week => newest(&self.hour_samples, 7 * 24),
            Range::Month => newest(&self.hour_samples, HOUR_SAMPLES_MAX),
        };
        if matches!(range, Range::Week | Range::Month) {
            samples.extend(self.last_hour());
        }

        let now_ms = self
            .recent_counters
            .back()
            .map_or(u64::MAX, |counters| counters.wall_ms);
        samples.retain(|sample| !dates::is_too_far_ahead(sample.ended_at_ms, now_ms));
        samples
    }

    /// Returns one sample for the last minute. It covers less time if the node has just started.
    pub fn last_minute(&self) -> Option<Sample> {
        Some(Sample::between(
            self.recent_counters.front()?,
            self.recent_counters.back()?,
        ))
    }

    pub fn forecast(&self, reserve_bytes: u64) -> DiskForecast {
        forecast(&self.minute_samples, reserve_bytes)
    }
}

/// The wall-clock hour in which the sample ended, counted from the Unix epoch.
fn hour_number(sample: &Sample) -> u64 {
    sample.ended_at_ms / 3_600_000
}

/// Appends `item`, and drops the oldest item if the buffer already holds `capacity` items.
fn push_bounded<T>(ring_buffer: &mut VecDeque<T>, capacity: usize, item: T) {
    if ring_buffer.len() >= capacity {
        ring_buffer.pop_front();
    }
    ring_buffer.push_back(item);
}

/// A forecast of when free disk space will shrink to the reserve. The reserve is the amount of free
/// space below which writes are refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskForecast {
    /// The history is too short for a forecast.
    NotEnoughHistory {
        /// Seconds of history available.
        available_s: u64,
        /// Seconds of history needed.
        needed_s: u64,
    },
    /// Free space does not shrink enough to matter.
    Steady {
        /// Seconds of history used.
        history_s: u64,
    },
    /// Free space will be down to the reserve in `remaining_s` seconds.
    ReachesReserve {
        remaining_s: u64,
        bytes_per_day: u64,
        /// Seconds of history used.
        history_s: u64,
    },
    /// Free space is already at or below the reserve.
    ReserveReached,
}

/// Fits a least-squares line to the free space, and extrapolates when it reaches `reserve_bytes`.
fn forecast(samples: &VecDeque<Sample>, reserve_bytes: u64) -> DiskForecast {
    let window_ms = time::millis(FORECAST_WINDOW);
    let last_ms = samples.back().map_or(0, |last| last.monotonic_ms);
    let recent_samples = samples
        .iter()
        .filter(|sample| last_ms - sample.monotonic_ms <= window_ms);
    let points: Vec<(f64, f64)> = recent_samples
        .filter_map(|sample| {
            Some((
                sample.monotonic_ms as f64 / 1000.0,
                sample.disk_free_bytes? as f64,
            ))
        })
        .collect();

    let needed_s = FORECAST_HISTORY_MIN.as_secs();
    let span_s = points
        .last()
        .zip(points.first())
        .map_or(0.0, |(last, first)| last.0 - first.0);
    let available_s = saturating_u64(span_s);

    let free_bytes = samples.back().and_then(|last| last.disk_free_bytes);
    if free_bytes.is_some_and(|free_bytes| free_bytes <= reserve_bytes) {
        return DiskForecast::ReserveReached;
    }
    let free_bytes = match free_bytes {
        Some(free_bytes) if available_s >= needed_s => free_bytes,
        Some(_) | None => {
            return DiskForecast::NotEnoughHistory {
                available_s,
                needed_s,
            };
        }
    };

    let shrink_bytes_per_s = -slope(&points);
    let time_to_reserve_s = (free_bytes.saturating_sub(reserve_bytes)) as f64 / shrink_bytes_per_s;
    if shrink_bytes_per_s <= 0.0 || time_to_reserve_s > FORECAST_HORIZON.as_secs_f64() {
        return DiskForecast::Steady {
            history_s: available_s,
        };
    }
    DiskForecast::ReachesReserve {
        remaining_s: saturating_u64(time_to_reserve_s),
        bytes_per_day: saturating_u64(shrink_bytes_per_s * 86_400.0),
        history_s: available_s,
    }
}

/// Returns the slope of the least-squares line through `points`.
fn slope(points: &[(f64, f64)]) -> f64 {
    let point_count = points.len() as f64;
    let mean = |coordinate: fn(&(f64, f64)) -> f64| {
        points.iter().map(coordinate).sum::<f64>() / point_count
    };
    let mean_x = mean(|point| point.0);
    let mean_y = mean(|point| point.1);

    let covariance: f64 = points
        .iter()
        .map(|point| (point.0 - mean_x) * (point.1 - mean_y))
        .sum();
    let variance: f64 = points.iter().map(|point| (point.0 - mean_x).powi(2)).sum();
    covariance / variance
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "saturates, and NaN becomes 0"
)]
fn saturating_u64(number: f64) -> u64 {
    number as u64
}

/// The time range that a chart shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Range {
    /// Fifteen minutes, in samples of five seconds.
    FifteenMinutes,
    Hour,
    Day,
    Week,
    Month,
}

impl Range {
    /// All ranges, shortest first.
    pub const ALL: [Self; 5] = [
        Self::FifteenMinutes,
        Self::Hour,
        Self::Day,
        Self::Week,
        Self::Month,
    ];

    /// The range's name in URLs.
    pub fn name(self) -> &'static str {
        match self {
            Self::FifteenMinutes => "15m",
            Self::Hour => "1h",
            Self::Day => "24h",
            Self::Week => "7d",
            Self::Month => "30d",
        }
    }

    pub fn span(self) -> Duration {
        let hours = match self {
            Self::FifteenMinutes => return Duration::from_secs(15 * 60),
            Self::Hour => 1,
            Self::Day => 24,
            Self::Week => 7 * 24,
            Self::Month => 30 * 24,
        };
        Duration::from_secs(hours * 3600)
    }
}

/// This node's samples within one range, as the charts show them.
#[derive(Debug, Clone)]
pub struct ChartHistory {
    /// The samples within the range, oldest first.
    pub samples: Vec<Sample>,
    pub range: Range,
    /// The last minute as one sample. `None` before the first sample.
    pub last_minute: Option<Sample>,
    pub forecast: DiskForecast,
}

/// Samples this node's counters. The samples feed the charts and the load report that the node
/// sends to its peers.
pub struct Sampler {
    cluster: Arc<Cluster>,
    disk: Arc<DataDisk>,
    store: Arc<DiskStore>,
    counter_reader: CounterReader,
    handoff: Arc<Handoff>,
    repair: Arc<Repair>,
    sample_buffers: Arc<HistoryFile<SampleBuffers>>,
    sample_counter: watch::Sender<u64>,
    cpu_load: Mutex<CpuLoad>,
}

impl Sampler {
    pub fn new(runtime: &Runtime, handoff: Arc<Handoff>, repair: Arc<Repair>) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            disk: runtime.disk.clone(),
            store: runtime.store.clone(),
            counter_reader: CounterReader::new(runtime),
            handoff,
            repair,
            sample_buffers: HistoryFile::open(runtime.disk.dir(), "history"),
            sample_counter: watch::Sender::default(),
            cpu_load: Mutex::default(),
        }
    }

    pub(crate) fn forecast(&self) -> DiskForecast {
        self.sample_buffers
            .lock()
            .forecast(self.disk.reserve_bytes())
    }

    /// Returns the 99th percentile of the last minute's disk sync durations, or `None` if it is
    /// below the alarm threshold.
    pub(crate) fn slow_sync_p99_ms(&self) -> Option<u64> {
        let sample_buffers = self.sample_buffers.lock();
        let oldest = sample_buffers.recent_counters.front()?;
        let newest = sample_buffers.recent_counters.back()?;
        detect::sync_p99_ms_if_slow(&newest.sync_histogram_since(oldest))
    }

    pub fn history(&self, range: Range) -> ChartHistory {
        let sample_buffers = self.sample_buffers.lock();
        ChartHistory {
            samples: sample_buffers.samples(range),
            range,
            last_minute: sample_buffers.last_minute(),
            forecast: sample_buffers.forecast(self.disk.reserve_bytes()),
        }
    }

    /// A counter that increases with every sample, so that live views know when to refresh.
    pub fn sample_counter(&self) -> watch::Receiver<u64> {
        self.sample_counter.subscribe()
    }
}

#[derive(Default)]
pub struct SamplingTimes {
    saved_at: Option<Instant>,
    tasks_sampled_at: Option<Instant>,
}

impl Worker<SamplingTimes> for Sampler {
    const NAME: &str = "history";

    async fn work(self: &Arc<Self>, times: &mut SamplingTimes) -> Wake {
        let saved_at = times.saved_at.get_or_insert_with(time::mono);
        if saved_at.elapsed() >= HISTORY_SAVE_INTERVAL && self.sample_buffers.spawn_save() {
            *saved_at = time::mono();
        }
        if times
            .tasks_sampled_at
            .is_none_or(|sampled_at| sampled_at.elapsed() >= TASK_SAMPLE_INTERVAL)
        {
            times.tasks_sampled_at = Some(time::mono());
            tasks::record_sample();
        }

        let counters = self.counter_reader.read();
        self.sample_buffers.lock().record_counters(counters);
        self.publish_load_report();
        self.sample_counter.send_modify(|count| *count += 1);
        Wake::After(METRICS_SAMPLE_INTERVAL)
    }

    async fn finish(self: &Arc<Self>, _: &mut SamplingTimes) {
        self.sample_buffers.save().await;
    }
}

pub mod kept;
mod load;
#[cfg(test)]
mod tests;
