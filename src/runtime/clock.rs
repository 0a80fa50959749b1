//! Guards against a wrong wall clock, which could make this node remove values before they expire.
//! This module reads the clocks and saves the state; `proto::cluster::clock` decides how far to
//! trust them.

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

const CLOCK_TICK: Duration = Duration::from_secs(1);
/// How often the clock state is saved. After a kill, the time since the last save counts as time
/// that the machine was off.
const SAVE_INTERVAL: Duration = Duration::from_secs(3600);

const TRUSTED_TIME_POLL_INTERVAL: Duration = Duration::from_secs(5);

const SAVE_TASK_NAME: &str = "keeping what is known of the clock";

pub struct WallClock {
    dir: PathBuf,
    /// Identifies the machine's current boot.
    boot: u64,
    state: Mutex<ClockHistory>,
}

impl WallClock {
    /// Loads the saved state from `dir`. Without a saved state, the clock is checked against
    /// `last_start_ms`: the time of the node's last start, or `None` at the first start.
    pub fn open(dir: &Path, last_start_ms: Option<u64>) -> io::Result<Self> {
        let boot_id = procfs::boot_id();
        let boot = if boot_id.is_empty() {
            0
        } else {
            checksum::sha256_u64(&[boot_id.as_bytes()])
        };

        let now = read_clocks(boot);
        let state = match (store::clock::read(dir)?, last_start_ms) {
            (Some(clock), _) => clock,
            (None, Some(last_start_ms)) => ClockHistory::since_last_run(last_start_ms, now),
            (None, None) => ClockHistory::for_new_node(now),
        };

        Ok(Self {
            dir: dir.to_owned(),
            boot,
            state: Mutex::new(state),
        })
    }

    /// Reads the clocks, and returns the updated state.
    fn refresh(&self) -> ClockHistory {
        let mut state = self.state.lock();
        // The clocks are read under the lock, so that readings are applied in order.
        let jumped_ms = state.record_reading(read_clocks(self.boot));
        let clock = *state;
        drop(state);

        if let Some(jumped_ms) = jumped_ms {
            tracing::warn!(
                seconds = jumped_ms / 1000,
                "the clock of this machine jumped"
            );
        }
        clock
    }

    /// The time against which to check whether an expired value may be removed.
    pub fn time_for_removal(&self) -> ExpiryTime {
        self.refresh().time()
    }

    /// The time that is safe for removing expired values of any age. `None` on a node that has just
    /// joined and cannot check its clock yet.
    pub fn trusted_ms(&self) -> Option<u64> {
        self.refresh().trusted_ms()
    }

    /// On a node that has joined a cluster, adopts the earliest of the other members' trusted
    /// times. Until then, this node refuses to purge a value that was written before the node
    /// joined.
    pub async fn adopt_trusted_time(self: Arc<Self>, cluster: Arc<Cluster>) {
        while self.trusted_ms().is_none() {
            tick::next(TRUSTED_TIME_POLL_INTERVAL).await;
            let (times, _) = cluster
                .ask_all(DiagnosisQuery::TrustedTime, DIAGNOSIS_TIMEOUT, async {
                    None::<u64>
                })
                .await;
            if let Some(trusted_ms) = times.into_iter().flatten().min() {
                self.state.lock().adopt_trusted_time(trusted_ms);
            }
        }
    }

    /// How far this machine's clock has recently jumped. The result is negative for a backward
    /// jump.
    pub fn jumped_ms(&self) -> Option<i64> {
        self.refresh().recent_jump_ms()
    }
}

fn read_clocks(boot_id: u64) -> ClockReading {
    let (steady_ms, wall) = drill::age::read_clocks();
    ClockReading {
        boot_id,
        steady_ms,
        wall_ms: wall.as_millis(),
    }
}

/// Checks the clock and saves its state. Between rounds, this background task remembers the time of
/// the last save, and whether the clock was trusted then.
impl Worker<Option<(Instant, bool)>> for WallClock {
    const NAME: &str = "clock";

    async fn work(self: &Arc<Self>, last_save: &mut Option<(Instant, bool)>) -> Wake {
        let clock = self.refresh();
        let is_trusted = clock.trusted_ms().is_some();
        if last_save.is_none_or(|(saved_at, was_trusted)| {
            saved_at.elapsed() >= SAVE_INTERVAL || was_trusted != is_trusted
        }) {
            let dir = self.dir.clone();
            let write_result =
                worker::block_io(SAVE_TASK_NAME, move || store::clock::write(&dir, &clock));
            if let Err(error) = write_result.await {
                tracing::warn!(%error, "after the next start expired values are removed later");
                worker::record_error(&error);
            }
            *last_save = Some((time::mono(), is_trusted));
        }
        Wake::Tick(CLOCK_TICK)
    }

    async fn finish(self: &Arc<Self>, _: &mut Option<(Instant, bool)>) {
        self.work(&mut None).await;
    }
}
