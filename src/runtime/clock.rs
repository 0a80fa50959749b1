//! Drives `proto::cluster::clock`, which decides how far to trust this node's wall clock.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ringfort_base::tick;
use ringfort_base::time;

use crate::cluster::Cluster;
use crate::cluster::questions::ASK_WITHIN;
use crate::error::NodeError;
use crate::stopping::Stopping;
use crate::{drill, procfs, worker};
use ringfort_base::checksum;
use ringfort_proto::cluster::clock::{Clock, Reading, Time};
use ringfort_proto::diagnostics::diagnosis::Question;
use ringfort_store as store;

const CLOCK_TICK: Duration = Duration::from_secs(1);
/// How often the clock state is saved. After a kill, the time since the last save counts as time
/// that the machine was off.
const CLOCK_KEPT_EVERY: Duration = Duration::from_secs(3600);

const ADOPT_RETRY: Duration = Duration::from_secs(5);

const KEEPING: &str = "keeping what is known of the clock";

pub struct WallClock {
    dir: PathBuf,
    /// Identifies the machine's current boot.
    boot: u64,
    known: Mutex<Clock>,
}

impl WallClock {
    /// Loads the saved state from `dir`. Without one, it judges the clock by the node's last start,
    /// which is `None` at the first start.
    pub fn open(dir: &Path, last_start_ms: Option<u64>) -> io::Result<Self> {
        let name = procfs::boot_id();
        let boot = if name.is_empty() {
            0
        } else {
            checksum::sha256_u64(&[name.as_bytes()])
        };
        let now = read(boot);
        let known = match (store::clock::read(dir)?, last_start_ms) {
            (Some(clock), _) => clock,
            (None, Some(last_start_ms)) => Clock::after(last_start_ms, now),
            (None, None) => Clock::begin(now),
        };
        Ok(Self {
            dir: dir.to_owned(),
            boot,
            known: Mutex::new(known),
        })
    }

    /// Reads the clocks, and returns the updated state.
    fn look(&self) -> Clock {
        let mut known = self.known.lock();
        // Read under the lock, so that readings are applied in order.
        let jumped_ms = known.look(read(self.boot));
        let clock = *known;
        drop(known);
        if let Some(jumped_ms) = jumped_ms {
            tracing::warn!(
                seconds = jumped_ms / 1000,
                "the clock of this machine jumped"
            );
        }
        clock
    }

    /// The time that decides whether something is old enough to remove.
    pub fn time_to_remove(&self) -> Time {
        self.look().time()
    }

    /// See [`Clock::trusted_ms`].
    pub fn trusted_ms(&self) -> Option<u64> {
        self.look().trusted_ms()
    }

    /// On a node that has joined, takes the earliest time that another member trusts. Until then
    /// the node agrees to no purge of a value that is older than itself.
    pub async fn adopt_trusted_time(self: Arc<Self>, cluster: Arc<Cluster>) {
        while self.trusted_ms().is_none() {
            tick::next(ADOPT_RETRY).await;
            let (times, _) = cluster
                .ask_all(Question::TrustedTime, ASK_WITHIN, async { None::<u64> })
                .await;
            if let Some(trusted_ms) = times.into_iter().flatten().min() {
                self.known.lock().adopt(trusted_ms);
            }
        }
    }

    /// The size of a recent jump of this machine's clock.
    pub fn jumped_ms(&self) -> Option<i64> {
        self.look().jumped_ms()
    }

    /// Checks the clock and saves its state until the node stops.
    pub async fn run(self: Arc<Self>, stopping: Stopping) {
        let mut kept = None;
        let mut was_trusted = false;
        loop {
            let is_due = kept
                .is_none_or(|at| time::mono().saturating_duration_since(at) >= CLOCK_KEPT_EVERY);
            let stops = stopping.has_begun();
            let clock = self.look();
            let is_trusted = clock.trusted_ms().is_some();

            if std::mem::replace(&mut was_trusted, is_trusted) != is_trusted || is_due || stops {
                let this = Arc::clone(&self);
                let written = worker::block(KEEPING, move || {
                    let kept = store::clock::write(&this.dir, &clock);
                    kept.map_err(|source| NodeError::Io {
                        doing: KEEPING,
                        source,
                    })
                });
                if let Err(error) = written.await {
                    tracing::warn!(%error, "after the next start expired values are removed later");
                }
                kept = Some(time::mono());
            }
            if stops {
                return;
            }
            tokio::select! {
                () = stopping.begun() => {}
                () = tick::next(CLOCK_TICK) => {}
            }
        }
    }
}

fn read(boot: u64) -> Reading {
    let (steady_ms, wall) = drill::age::read_clocks();
    Reading {
        boot,
        steady_ms,
        wall_ms: wall.as_millis(),
    }
}
