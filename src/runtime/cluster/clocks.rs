//! Estimates the cluster's time ([`ClusterTime`]) from the wall clocks that the nodes report by
//! gossip, so that one wrong clock is outvoted.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::cluster::Cluster;
use crate::error::NodeError;
use ringfort_base::limits::TASK_POLL_DELAY_MS_MAX;
use ringfort_base::time::{self, SteadyTime, WallTime};
use ringfort_proto::cluster::time::{ClusterTime, REPORT_LAG_MS};

/// How long a request waits for gossip to report the clock of a second node.
const CLOCK_WAIT: Duration = Duration::from_secs(3);
const CLOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a cached version timestamp is extrapolated before the nodes' clocks are consulted
/// again.
const VERSION_CLOCK_REFRESH_MS: u64 = 50;

/// Caches the time with which new versions of values are timestamped. The cached time advances with
/// the steady (monotonic) clock, so a jump of this node's wall clock cannot affect a version's
/// timestamp.
#[derive(Default)]
pub(super) struct VersionClock {
    /// The difference between the timestamp and the steady clock, in wrapping arithmetic.
    offset_ms: AtomicU64,
    valid_until_ms: AtomicU64,
    /// Whether this node has known the cluster's time since its start.
    has_cluster_time: AtomicBool,
}

impl Cluster {
    /// The known wall clocks of the nodes that own data, and the number of all such nodes. The
    /// clock of a dead node is extrapolated from its last report, so it still outvotes a wrong
    /// clock.
    fn owner_clocks(&self, own_ms: u64) -> (Vec<u64>, usize) {
        let view = self.control.view();
        let peer_status = self.peer_status();
        let steady_ms = SteadyTime::now().as_millis();

        let clock_of = |node| {
            if node == &self.identity.node {
                Some(own_ms)
            } else {
                peer_status.get(node)?.wall_ms(steady_ms)
            }
        };

        let clocks_ms = view.owners.iter().filter_map(clock_of).collect();
        (clocks_ms, view.owners.len())
    }

    /// The cluster's time. `None` while this node knows too few clocks to detect a wrong clock.
    pub fn time(&self) -> Option<ClusterTime> {
        let own_ms = WallTime::now().as_millis();
        let (clocks_ms, owner_count) = self.owner_clocks(own_ms);
        ClusterTime::from_clocks(own_ms, clocks_ms, owner_count)
    }

    /// Like [`Self::time`], but waits up to `CLOCK_WAIT` for a peer's clock, which a node that has
    /// just started does not know yet.
    pub async fn wait_for_time(&self) -> Result<ClusterTime, NodeError> {
        let started = time::mono();

        loop {
            match self.time() {
                Some(time) => return Ok(time),
                None if started.elapsed() >= CLOCK_WAIT => {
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
    pub fn time_or_own(&self) -> ClusterTime {
        self.time()
            .unwrap_or_else(|| ClusterTime::agreed(WallTime::now().as_millis()))
    }

    /// The earliest that the cluster's time can be.
    pub fn earliest_time_ms(&self) -> u64 {
        self.time_or_own().now_ms
    }

    /// The timestamp for a new version of a value. See [`ClusterTime::stamp_ms`].
    pub fn version_time_ms(&self) -> u64 {
        let VersionClock {
            offset_ms,
            valid_until_ms,
            ..
        } = &self.version_clock;
        let steady_ms = SteadyTime::now().as_millis();
        if steady_ms < valid_until_ms.load(Ordering::Acquire) {
            return steady_ms.wrapping_add(offset_ms.load(Ordering::Relaxed));
        }

        let own_ms = WallTime::now().as_millis();
        let (clocks_ms, owner_count) = self.owner_clocks(own_ms);
        let version_ms = ClusterTime::version_clock_ms(own_ms, clocks_ms, owner_count);
        offset_ms.store(version_ms.wrapping_sub(steady_ms), Ordering::Relaxed);
        valid_until_ms.store(steady_ms + VERSION_CLOCK_REFRESH_MS, Ordering::Release);
        version_ms
    }

    /// Waits until version timestamps no longer depend on this node's clock alone. Fails on a node
    /// that has started without its peers.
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

    /// An upper bound of the cluster's time. A node whose own clock is wrong knows the time only
    /// from its peers' reports, so the bound then includes the delay of those reports.
    pub fn latest_time_ms(&self) -> u64 {
        let own_ms = WallTime::now().as_millis();
        let time_ms = self.time_or_own().latest_ms();
        if own_ms.abs_diff(time_ms) < REPORT_LAG_MS {
            time_ms
        } else {
            time_ms + REPORT_LAG_MS
        }
    }

    /// How much to add to a TTL that is measured from this node's clock, so that the TTL does not
    /// expire early if that clock is behind.
    pub fn own_clock_behind_ms(&self) -> u64 {
        match self.time() {
            Some(time) if time.uncertainty_ms > 0 => {
                time.latest_ms().saturating_sub(WallTime::now().as_millis())
            }
            _ => self.clock_behind_ms.load(Ordering::Relaxed),
        }
    }

    /// Whether this node knows the clocks of all owners, or has waited long enough for them. Use
    /// this check for work that must continue while most nodes are unreachable.
    pub fn has_waited_for_clocks(&self) -> bool {
        if time::millis(self.started_at.elapsed()) > TASK_POLL_DELAY_MS_MAX {
            return true;
        }
        let (clocks_ms, owner_count) = self.owner_clocks(WallTime::now().as_millis());
        clocks_ms.len() == owner_count
    }
}
