//! Writes a sample of this node's metrics to the log `blackbox/figures` every ten seconds. The enum
//! `Figure` in [`ringfort_observe::figures`] lists the metrics. The [`BlackBox`] copies this log to
//! peers, like the node's other logs. A full or slow disk causes gaps in the log, but the sampling
//! never blocks other work.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::blackbox::{BlackBox, REPLICATED_LOGS};
use crate::counters::Counters;
use crate::latency::percentile_us;
use crate::logs;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{LOG_PAGE_LINES_MAX, RUNTIME_HEARTBEAT_INTERVAL};
use ringfort_base::time;
use ringfort_observe::alarm::detect;
use ringfort_observe::figures::{Figure, FigureSample};
use ringfort_proto::diagnostics::diagnosis::DiagnosisResponse;
use ringfort_proto::diagnostics::stamp::Stamp;
use ringfort_runtime::drill::spare;
use ringfort_runtime::telemetry::{OPERATION_COUNT, ResponseCounts};
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_runtime::{procfs, worker};
use ringfort_store::log_file::{SizeLimits, Writer};

/// The sampling interval. It is short, so that a resource leak shows in several samples before it
/// kills the process. A day of samples takes 5 MiB.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// The size limit of this node's metrics log, enough for three days of samples.
const FIGURES_LOG_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// The size of one log segment. When the log is full, its oldest segment is deleted.
const FIGURES_SEGMENT_BYTES: u64 = 1024 * 1024;

/// The directory of the metrics log, under `blackbox`.
pub const FIGURES_DIR: &str = "figures";

const SIZE_LIMITS: SizeLimits = SizeLimits {
    segment_bytes: FIGURES_SEGMENT_BYTES,
    total_bytes: FIGURES_LOG_BYTES_MAX,
};

/// The request rate metric of each operation, in the order of `Counters::operations`.
const RATE_FIGURES: [Figure; OPERATION_COUNT] = [
    Figure::GetRate,
    Figure::PutRate,
    Figure::DeleteRate,
    Figure::ListRate,
    Figure::BatchRate,
    Figure::OtherRequestRate,
];

/// The latency metrics. Each entry is the operation's index (0 is get, 1 is put), the metric, and
/// its percentile.
const LATENCY_FIGURES: [(usize, Figure, u64); 4] = [
    (0, Figure::GetP50, 50),
    (0, Figure::GetP99, 99),
    (1, Figure::PutP50, 50),
    (1, Figure::PutP99, 99),
];

/// The open metrics log, and the sequence number of its next line.
struct FiguresLog {
    writer: Writer,
    next_line_number: u64,
}

impl BlackBox {
    /// Computes the metrics for the time between two readings, and adds current values such as the
    /// CPU load. [`append_sample`] later adds the metrics that are read from `/proc`.
    fn figures_since(&self, before: &Counters, now: &Counters) -> BTreeMap<Figure, f64> {
        let mut figures = figures_between(before, now);
        figures.extend([
            (
                Figure::CpuLoadPercent,
                f64::from(self.cluster.local_load().cpu_percent),
            ),
            (Figure::UnindexedBytes, self.store.overlay_bytes() as f64),
            (
                Figure::RequestsInProgress,
                self.permits.active_requests() as f64,
            ),
            (
                Figure::QueuedPeerBytes,
                self.cluster.queued_peer_bytes() as f64,
            ),
            (Figure::RunningTasks, worker::running_task_count() as f64),
        ]);
        figures
    }

    /// Responds with the last lines of the log named `log_name`. If `source_node` is set, reads the
    /// local copy of that node's log. If it is `None`, reads this node's own log.
    pub async fn log_tail(
        &self,
        source_node: Option<NodeId>,
        log_name: &str,
        lines_max: u32,
    ) -> DiagnosisResponse {
        let Some(log_name) = REPLICATED_LOGS.into_iter().find(|name| *name == log_name) else {
            return DiagnosisResponse::Unavailable;
        };

        let dir = match source_node {
            Some(node) => self.copy_dir(node, log_name),
            None => self.blackbox_dir().join(log_name),
        };
        let lines_max = usize::try_from(lines_max)
            .map_or(LOG_PAGE_LINES_MAX, |lines| lines.min(LOG_PAGE_LINES_MAX));

        let read_task =
            worker::run_blocking_io("reading a log", move || logs::reader(dir).tail(lines_max));
        read_task
            .await
            .map_or(DiagnosisResponse::Unavailable, |lines| {
                DiagnosisResponse::LogTail(logs::to_blobs(lines))
            })
    }
}

/// Sleeps for `duration`, and returns the async runtime's largest timer delay during that time.
async fn measure_timer_lag(duration: Duration) -> Duration {
    let deadline = time::mono() + duration;
    let mut lag_max = Duration::ZERO;
    loop {
        let wake_at = time::mono() + RUNTIME_HEARTBEAT_INTERVAL;
        if wake_at > deadline {
            return lag_max;
        }
        tokio::time::sleep_until(wake_at.into()).await;
        lag_max = lag_max.max(wake_at.elapsed());
    }
}

/// Computes rates and latencies from two readings of the counters.
fn figures_between(before: &Counters, now: &Counters) -> BTreeMap<Figure, f64> {
    let elapsed_s = now.monotonic_ms.saturating_sub(before.monotonic_ms).max(1) as f64 / 1000.0;
    let per_second = |count: u64| count as f64 / elapsed_s;
    let count_pairs = now.operations.iter().zip(&before.operations);
    let interval_counts = Vec::from_iter(count_pairs.map(|(now, before)| now.since(before)));

    let rates = interval_counts
        .iter()
        .map(|counts| per_second(counts.total()));
    let mut figures: BTreeMap<Figure, f64> = RATE_FIGURES.into_iter().zip(rates).collect();
    let [client_error_count, server_error_count] =
        [ResponseCounts::client_errors, ResponseCounts::server_errors]
            .map(|count_of| interval_counts.iter().map(count_of).sum());
    figures.insert(Figure::ClientErrorRate, per_second(client_error_count));
    figures.insert(Figure::ServerErrorRate, per_second(server_error_count));

    for (operation_index, figure, percentile) in LATENCY_FIGURES {
        let latency_us = interval_counts
            .get(operation_index)
            .and_then(|counts| percentile_us(&counts.latency_buckets, percentile));
        figures.extend(latency_us.map(|us| (figure, us as f64)));
    }

    let sync_histogram = now.sync_histogram_since(before);
    figures.extend(detect::sync_p99_ms(&sync_histogram).map(|ms| (Figure::SyncP99, ms as f64)));

    if let (Some(free_before), Some(free_now)) = (before.disk_free_bytes, now.disk_free_bytes) {
        figures.extend([
            (Figure::DiskFreeBytes, free_now as f64),
            (
                Figure::DiskFreeChangeRate,
                (free_now as f64 - free_before as f64) / elapsed_s,
            ),
        ]);
    }
    figures
}

/// Completes the sample with metrics from `/proc`, and appends the sample to the log.
fn append_sample(
    log: Option<FiguresLog>,
    dir: PathBuf,
    node: NodeId,
    mut sample: FigureSample,
) -> io::Result<FiguresLog> {
    let mut log = match log {
        Some(log) => log,
        None => open_log(dir)?,
    };

    let pid = std::process::id();
    let memory = procfs::memory_usage(pid, None);
    let process_figures = [
        (Figure::ResidentBytes, memory.resident),
        (Figure::MachineFreeBytes, memory.machine_free),
        (Figure::OpenFiles, procfs::open_file_count(pid)),
    ];
    sample.figures.extend(
        process_figures
            .into_iter()
            .filter_map(|(figure, value)| Some((figure, value? as f64))),
    );

    logs::append(
        &mut log.writer,
        &sample.to_record(node, log.next_line_number),
    )?;
    // Skip the fsync, because the line is about to be copied to peers.
    log.writer.flush()?;
    log.next_line_number += 1;
    Ok(log)
}

fn open_log(dir: PathBuf) -> io::Result<FiguresLog> {
    let writer = Writer::open(&dir, SIZE_LIMITS, logs::indexed_properties)?;
    let last_line_header = logs::last_line_header(&writer.reader())?;
    Ok(FiguresLog {
        writer,
        next_line_number: last_line_header.map_or(1, |last_line_header| {
            last_line_header.key.sequence_number + 1
        }),
    })
}

/// The state of the background worker that samples the metrics.
#[derive(Default)]
pub struct FigureSampling {
    previous_counters: Option<Counters>,
    /// The async runtime's largest timer delay since `previous_counters`.
    max_timer_lag: Duration,
    log: Option<FiguresLog>,
}

impl Worker<FigureSampling> for BlackBox {
    const NAME: &str = "figures";
    const STOP: Stop = Stop::CancelAfterLastRequest;

    async fn work(self: &Arc<Self>, sampling: &mut FigureSampling) -> Wake {
        if self.logs().is_none() {
            return Wake::Never;
        }
        // Take no sample if a test has disabled the black box through fault injection.
        if spare::is_black_box_off() {
            return Wake::Signal;
        }

        let current_counters = self.counter_reader.read();
        let figures = sampling
            .previous_counters
            .take()
            .map(|previous_counters| self.figures_since(&previous_counters, &current_counters));
        sampling.previous_counters = Some(current_counters);
        let Some(mut figures) = figures else {
            return Wake::Signal;
        };
        figures.insert(
            Figure::SchedulingDelay,
            sampling.max_timer_lag.as_secs_f64() * 1000.0,
        );

        let node = self.cluster.identity.node;
        let dir = self.blackbox_dir().join(FIGURES_DIR);
        let log = sampling.log.take();
        let sample = FigureSample {
            stamp: Stamp(self.cluster.log_timestamp()),
            figures,
        };
        let append = move || append_sample(log, dir, node, sample);
        match worker::run_blocking_io("writing the figures", append).await {
            Ok(log) => {
                sampling.log = Some(log);
                self.wake_sender();
            }
            Err(error) => {
                tracing::warn!(%error, "the figures of the last seconds are not on disk");
                worker::record_error(&error);
            }
        }
        Wake::Signal
    }

    async fn signal(&self, sampling: &mut FigureSampling) {
        sampling.max_timer_lag = measure_timer_lag(SAMPLE_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::{Counters, OPERATION_COUNT, append_sample, figures_between};
    use crate::logs;
    use ringfort_base::id::NodeId;
    use ringfort_observe::figures::{Figure, FigureSample};
    use ringfort_observe::logline::LogRecord;
    use ringfort_proto::diagnostics::stamp::Stamp;
    use ringfort_runtime::telemetry::{LATENCY_BUCKET_COUNT, ResponseCounts};

    #[test]
    fn figures_cover_the_time_between_two_readings() {
        let counts = ResponseCounts {
            status_classes: [0; 5],
            latency_buckets: [0; LATENCY_BUCKET_COUNT],
        };
        let before = Counters {
            wall_ms: 0,
            monotonic_ms: 0,
            operations: [counts; OPERATION_COUNT],
            journal_records: 0,
            journal_syncs: 0,
            sync_histogram: [5; _],
            disk_free_bytes: Some(10_000_000),
            disk_reclaimable_bytes: 0,
        };
        let mut operations = before.operations;
        (
            operations[0].status_classes[1],
            operations[0].status_classes[3],
            operations[1].status_classes[4],
        ) = (70, 20, 10);
        operations[0].latency_buckets[8] = 89;
        operations[0].latency_buckets[12] = 1;
        let mut sync_histogram = before.sync_histogram;
        (sync_histogram[2], sync_histogram[7]) = (8, 6);
        let now = Counters {
            monotonic_ms: 10_000,
            operations,
            sync_histogram,
            disk_free_bytes: Some(9_000_000),
            ..before
        };
        let figures = figures_between(&before, &now);
        let expected = [
            (Figure::GetRate, 9.0),
            (Figure::PutRate, 1.0),
            (Figure::ClientErrorRate, 2.0),
            (Figure::ServerErrorRate, 1.0),
            (Figure::SyncP99, 128.0),
            (Figure::DiskFreeBytes, 9_000_000.0),
            (Figure::DiskFreeChangeRate, -100_000.0),
            (Figure::OtherRequestRate, 0.0),
        ];
        for (figure, value) in expected {
            assert!(
                (figures[&figure] - value).abs() < 1e-9,
                "{figure:?}: {figures:?}"
            );
        }
        assert!(figures[&Figure::GetP50] < figures[&Figure::GetP99]);
        assert!(!figures.contains_key(&Figure::PutP50));
    }

    #[test]
    fn line_numbers_continue_after_reopening_and_samples_include_process_figures() {
        let dir = tempfile::tempdir().unwrap();
        let sample_at = |ms| FigureSample {
            stamp: Stamp::start_of_ms(ms),
            figures: BTreeMap::from([(Figure::RunningTasks, 5.0)]),
        };
        let log = append_sample(None, dir.path().join("figures"), NodeId(2), sample_at(1)).unwrap();
        drop(
            append_sample(
                Some(log),
                dir.path().join("figures"),
                NodeId(2),
                sample_at(2),
            )
            .unwrap(),
        );
        drop(append_sample(None, dir.path().join("figures"), NodeId(2), sample_at(3)).unwrap());
        let lines = logs::reader(dir.path().join("figures")).tail(10).unwrap();
        let records: Vec<LogRecord> = lines
            .iter()
            .map(|line| LogRecord::parse(&line.bytes).unwrap())
            .collect();
        assert_eq!(
            records
                .iter()
                .map(|record| record.sequence_number)
                .collect::<Vec<_>>(),
            [1, 2, 3]
        );
        let last_sample = FigureSample::from_record(&records[2]).unwrap();
        assert!(
            last_sample.value(Figure::ResidentBytes) > 1e6,
            "{last_sample:?}"
        );
        assert!(
            last_sample.value(Figure::OpenFiles) >= 3.0,
            "{last_sample:?}"
        );
        assert!((last_sample.value(Figure::RunningTasks) - 5.0).abs() < 1e-9);
    }
}
