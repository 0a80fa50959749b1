//! Reads this node's request and disk counters. The console's charts, the metrics log and the
//! slow-disk alarm all compute their values from the difference between two such readings.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use ringfort_base::time::{self, WallTime};
use ringfort_observe::alarm::detect::SYNC_BUCKET_COUNT;
use ringfort_runtime::Runtime;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::telemetry::{OPERATION_COUNT, ResponseCounts, Telemetry};
use ringfort_store::partition::open::DiskStore;

/// All counters at one instant.
#[derive(Debug, Clone)]
pub struct Counters {
    /// The wall-clock time, which is used for display.
    pub wall_ms: u64,
    /// The monotonic time in milliseconds since the node's start. Rates are computed from this
    /// time.
    pub monotonic_ms: u64,
    pub operations: [ResponseCounts; OPERATION_COUNT],
    /// The number of records written to the journal.
    pub journal_records: u64,
    pub journal_syncs: u64,
    /// The histogram of the durations of the journal's disk syncs.
    pub sync_histogram: [u64; SYNC_BUCKET_COUNT],
    /// Free disk space in bytes, if known.
    pub disk_free_bytes: Option<u64>,
    /// The size of the automatic local backups, which the node deletes when it needs room.
    pub disk_reclaimable_bytes: u64,
}

impl Counters {
    /// The histogram of the disk syncs that happened after the reading `earlier`.
    pub fn sync_histogram_since(&self, earlier: &Self) -> [u64; SYNC_BUCKET_COUNT] {
        let mut histogram = self.sync_histogram;
        for (count, earlier_count) in histogram.iter_mut().zip(earlier.sync_histogram) {
            *count = count.saturating_sub(earlier_count);
        }
        histogram
    }
}

pub struct CounterReader {
    started_at: Instant,
    disk: Arc<DataDisk>,
    store: Arc<DiskStore>,
    telemetry: Arc<Telemetry>,
}

impl CounterReader {
    pub fn new(runtime: &Runtime) -> Self {
        Self {
            started_at: runtime.cluster.started_at,
            disk: runtime.disk.clone(),
            store: runtime.store.clone(),
            telemetry: runtime.telemetry.clone(),
        }
    }

    pub fn read(&self) -> Counters {
        let journal_stats = self.store.journal().stats();
        Counters {
            wall_ms: WallTime::now().as_millis(),
            monotonic_ms: time::millis(time::mono().saturating_duration_since(self.started_at)),
            operations: self.telemetry.counts(),
            journal_records: journal_stats.records.load(Ordering::Relaxed),
            journal_syncs: journal_stats.groups.load(Ordering::Relaxed),
            sync_histogram: journal_stats
                .duration_histogram
                .each_ref()
                .map(|count| count.load(Ordering::Relaxed)),
            disk_free_bytes: self.disk.space().map(|space| space.free_bytes),
            disk_reclaimable_bytes: self.disk.reclaimable_bytes(),
        }
    }
}
