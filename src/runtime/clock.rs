//! Guards against a wrong wall clock, which could make this node remove values before they expire.
//! This module reads the wall clock and the time since boot, and saves their history.
//! `proto::cluster::clock` derives the *trusted time* from that history: the wall time minus any
//! suspicious forward jumps.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ringfort_base::tick;
use ringfort_base::time;

use crate::cluster::Cluster;
use crate::cluster::queries::DIAGNOSIS_TIMEOUT;
use crate::worker::{Wake, Worker};
use crate::{drill, procfs, worker};
use ringfort_base::checksum;
use ringfort_proto::cluster::clock::{ClockHistory, ClockReading, ExpiryTime};
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_store as store;
use std::time::Instant;

const CLOCK_READ_INTERVAL: Duration = Duration::from_secs(1);
/// How often the clock history is saved. After a power cut, all the time since the last save counts
/// as a forward jump of the clock.
const SAVE_INTERVAL: Duration = Duration::from_secs(3600);

const TRUSTED_TIME_POLL_INTERVAL: Duration = Duration::from_secs(5);

const SAVE_TASK_NAME: &str = "keeping what is known of the clock";

pub struct WallClock {
    dir: PathBuf,
    /// Identifies the machine's current boot.
    boot_id_hash: u64,
    history: Mutex<ClockHistory>,
}

impl WallClock {
    /// Loads the clock history from `dir`. If none is saved, starts one from `last_start_ms`, which
    /// is the time of the node's previous start, or `None` for a new node.
    pub fn open(dir: &Path, last_start_ms: Option<u64>) -> io::Result<Self> {
        let boot_id = procfs::boot_id();
        let boot_id_hash = if boot_id.is_empty() {
            0
        } else {
            checksum::sha256_u64(&[boot_id.as_bytes()])
        };

        let now = read_clocks(boot_id_hash);
        let history = match (store::clock::read(dir)?, last_start_ms) {
            (Some(saved_history), _) => saved_history,
            (None, Some(last_start_ms)) => ClockHistory::since_last_run(last_start_ms, now),
            (None, None) => ClockHistory::for_new_node(now),
        };

        Ok(Self {
            dir: dir.to_owned(),
            boot_id_hash,
            history: Mutex::new(history),
        })
    }

    /// Reads the clocks, and returns the updated history.
    fn refresh(&self) -> ClockHistory {
        let mut history = self.history.lock();
        // The clocks are read under the lock, so that readings are applied in order.
        let jump_ms = history.record_reading(read_clocks(self.boot_id_hash));
        let snapshot = *history;
        drop(history);

        if let Some(jump_ms) = jump_ms {
            tracing::warn!(seconds = jump_ms / 1000, "the clock of this machine jumped");
        }
        snapshot
    }

    /// The time against which to check whether an expired value may be removed.
    pub fn time_for_removal(&self) -> ExpiryTime {
        self.refresh().expiry_time()
    }

    /// The trusted time. Any value that has expired by this time may safely be removed. `None` on a
    /// node that has just joined and cannot check its clock yet.
    pub fn trusted_ms(&self) -> Option<u64> {
        self.refresh().trusted_ms()
    }

    /// Obtains a trusted time for a node that has just joined, by adopting the earliest trusted
    /// time that another member reports. Without a trusted time, this node refuses to purge values
    /// that were written before it joined.
    pub async fn adopt_trusted_time(self: Arc<Self>, cluster: Arc<Cluster>) {
        while self.trusted_ms().is_none() {
            tick::next(TRUSTED_TIME_POLL_INTERVAL).await;
            let (trusted_times, _) = cluster
                .query_all(DiagnosisQuery::TrustedTime, DIAGNOSIS_TIMEOUT, async {
                    None::<u64>
                })
                .await;
            if let Some(trusted_ms) = trusted_times.into_iter().flatten().min() {
                self.history.lock().adopt_trusted_time(trusted_ms);
            }
        }
    }

    /// How far this machine's clock has recently jumped. The result is negative for a backward
    /// jump.
    pub fn recent_jump_ms(&self) -> Option<i64> {
        self.refresh().recent_jump_ms()
    }
}

fn read_clocks(boot_id_hash: u64) -> ClockReading {
    let (since_boot_ms, wall_time) = drill::age::read_clocks();
    ClockReading {
        boot_id: boot_id_hash,
        monotonic_ms: since_boot_ms,
        wall_ms: wall_time.as_millis(),
    }
}

/// The background task that reads the clocks and saves their history. Its state is the time of the
/// last attempt to save, and whether the node had a trusted time then.
impl Worker<Option<(Instant, bool)>> for WallClock {
    const NAME: &str = "clock";

    async fn work(self: &Arc<Self>, last_save: &mut Option<(Instant, bool)>) -> Wake {
        let history = self.refresh();
        let is_trusted = history.trusted_ms().is_some();
        if last_save.is_none_or(|(saved_at, was_trusted)| {
            saved_at.elapsed() >= SAVE_INTERVAL || was_trusted != is_trusted
        }) {
            let dir = self.dir.clone();
            let write_result = worker::run_blocking_io(SAVE_TASK_NAME, move || {
                store::clock::write(&dir, &history)
            });
            if let Err(error) = write_result.await {
                tracing::warn!(%error, "after the next start expired values are removed later");
                worker::record_error(&error);
            }
            *last_save = Some((time::mono(), is_trusted));
        }
        Wake::Tick(CLOCK_READ_INTERVAL)
    }

    async fn finish(self: &Arc<Self>, _: &mut Option<(Instant, bool)>) {
        self.work(&mut None).await;
    }
}
