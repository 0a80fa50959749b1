//! Estimates the cluster's time ([`ClusterTime`]) from the wall clocks that the nodes report by
//! gossip, so that one wrong clock is outvoted.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::cluster::Cluster;
use crate::error::NodeError;
use ringfort_base::limits::RUNNER_POLL_DELAY_MS_MAX;
use ringfort_base::time::{self, MonotonicTime, WallTime};
use ringfort_proto::cluster::time::{ClusterTime, REPORT_DELAY_MS_MAX};

/// How long a request waits for gossip to report the clock of a second node.
const PEER_CLOCK_TIMEOUT: Duration = Duration::from_secs(3);
const CLOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long [`VersionClock`] extrapolates its cached time before it reads the nodes' clocks again.
const VERSION_CLOCK_REFRESH_MS: u64 = 50;

/// The clock that timestamps new versions of values. Between refreshes it advances with the
/// monotonic clock, so a jump of this node's wall clock does not affect it.
#[derive(Default)]
pub(super) struct VersionClock {
    /// The difference between the cached time and the monotonic clock, in wrapping arithmetic.
    offset_ms: AtomicU64,
    /// When the cached time must be refreshed, on the monotonic clock.
    valid_until_ms: AtomicU64,
    /// Whether this node has learned the cluster's time at least once since it started.
    has_cluster_time: AtomicBool,
}

impl Cluster {
    /// Returns the known wall clocks of the owners (the nodes that own data), and the total number
    /// of owners. The clock of a dead node is extrapolated from its last report, so it still
    /// outvotes a wrong clock.
    fn owner_clocks(&self, local_ms: u64) -> (Vec<u64>, usize) {
        let view = self.control.view();
        let peer_status = self.peer_status();
        let monotonic_ms = MonotonicTime::now().as_millis();

        let clock_of = |node| {
            if node == &self.identity.node {
                Some(local_ms)
            } else {
                peer_status.get(node)?.wall_ms(monotonic_ms)
            }
        };

        let clocks_ms = view.owners.iter().filter_map(clock_of).collect();
        (clocks_ms, view.owners.len())
    }

    /// The cluster's time. `None` while this node knows too few clocks to detect a wrong clock.
    pub fn time(&self) -> Option<ClusterTime> {
        let local_ms = WallTime::now().as_millis();
        let (clocks_ms, owner_count) = self.owner_clocks(local_ms);
        ClusterTime::from_clocks(local_ms, clocks_ms, owner_count)
    }

    /// Like [`Self::time`], but waits up to `PEER_CLOCK_TIMEOUT` for gossip to report a peer's
    /// clock. A node knows no other clock right after its start.
    pub async fn wait_for_time(&self) -> Result<ClusterTime, NodeError> {
        let started_at = time::mono();

        loop {
            match self.time() {
                Some(time) => return Ok(time),
                None if started_at.elapsed() >= PEER_CLOCK_TIMEOUT => {
                    return Err(NodeError::TooFewOwners {
                        answered: 1,
                        need: 2,
                    });
                }
                None => Box::pin(tokio::time::sleep(CLOCK_POLL_INTERVAL)).await,
            }
        }
    }

    /// The cluster's time if it is known, and otherwise the time of this node's own clock.
    pub fn time_or_local(&self) -> ClusterTime {
        self.time()
            .unwrap_or_else(|| ClusterTime::agreed(WallTime::now().as_millis()))
    }

    /// A lower bound of the cluster's time.
    pub fn earliest_time_ms(&self) -> u64 {
        self.time_or_local().now_ms
    }

    /// The timestamp for a new version of a value. See [`ClusterTime::version_timestamp_ms`].
    pub fn version_timestamp_ms(&self) -> u64 {
        let VersionClock {
            offset_ms,
            valid_until_ms,
            ..
        } = &self.version_clock;
        let monotonic_ms = MonotonicTime::now().as_millis();
        if monotonic_ms < valid_until_ms.load(Ordering::Acquire) {
            return monotonic_ms.wrapping_add(offset_ms.load(Ordering::Relaxed));
        }

        let local_ms = WallTime::now().as_millis();
        let (clocks_ms, owner_count) = self.owner_clocks(local_ms);
        let version_ms = ClusterTime::version_timestamp_ms(local_ms, clocks_ms, owner_count);
        offset_ms.store(version_ms.wrapping_sub(monotonic_ms), Ordering::Relaxed);
        valid_until_ms.store(monotonic_ms + VERSION_CLOCK_REFRESH_MS, Ordering::Release);
        version_ms
    }

    /// Waits until this node has learned the cluster's time, so that version timestamps do not
    /// depend on its own clock alone. Fails after `PEER_CLOCK_TIMEOUT`. After the first success, it
    /// always returns at once.
    pub async fn wait_for_version_clock(&self) -> Result<(), NodeError> {
        let VersionClock {
            valid_until_ms,
            has_cluster_time,
            ..
        } = &self.version_clock;
        if !has_cluster_time.load(Ordering::Acquire) {
            Box::pin(self.wait_for_time()).await?;
            valid_until_ms.store(0, Ordering::Release);
            has_cluster_time.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// An upper bound of the cluster's time. If the local clock disagrees with the cluster's time,
    /// the bound adds `REPORT_DELAY_MS_MAX`, because the time is then known only from the peers'
    /// delayed reports.
    pub fn latest_time_ms(&self) -> u64 {
        let local_ms = WallTime::now().as_millis();
        let time_ms = self.time_or_local().latest_ms();
        if local_ms.abs_diff(time_ms) < REPORT_DELAY_MS_MAX {
            time_ms
        } else {
            time_ms + REPORT_DELAY_MS_MAX
        }
    }

    /// How far this node's clock may be behind the cluster's time. Add the result to an expiry time
    /// that is computed from the local clock. Otherwise the expiry could come too early.
    pub fn local_clock_lag_ms(&self) -> u64 {
        match self.time() {
            Some(time) if time.uncertainty_ms > 0 => {
                time.latest_ms().saturating_sub(WallTime::now().as_millis())
            }
            _ => self.clock_behind_ms.load(Ordering::Relaxed),
        }
    }

    /// Whether this node knows the clocks of all data-owning nodes, or has stopped waiting for
    /// them. It stops waiting `RUNNER_POLL_DELAY_MS_MAX` after its start, so that unreachable nodes
    /// cannot block the caller forever.
    pub fn has_waited_for_clocks(&self) -> bool {
        if time::millis(self.started_at.elapsed()) > RUNNER_POLL_DELAY_MS_MAX {
            return true;
        }
        let (clocks_ms, owner_count) = self.owner_clocks(WallTime::now().as_millis());
        clocks_ms.len() == owner_count
    }
}
