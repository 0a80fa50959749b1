//! Checks free disk space and the progress of the index every half second. The index is the on-disk
//! key-value store, to which writes are applied after they reach the journal.
//!
//! The same background worker returns free memory to the operating system while the node is idle.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use ringfort_base::time::MonotonicTime;

use ringfort_base::exit::Exit;
use ringfort_base::limits::INDEX_STALL_TIMEOUT;
use ringfort_base::{allocator, exit};
use ringfort_cluster::last_words;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::fitness::Impairment;
use ringfort_runtime::disk::{DataDisk, DiskHealth};
use ringfort_runtime::stopping::ShutdownSignal;
use ringfort_runtime::telemetry::Telemetry;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_runtime::{Runtime, worker};
use ringfort_store::index::directory;
use ringfort_store::partition::open::DiskStore;
use ringfort_store::roots::{WatchedDirs, WatchedFiles};
use ringfort_store::space;

mod files;

/// A node is idle if it receives at most this many requests between two disk checks. The limit is
/// above zero because health probes and metrics scrapes count as requests.
const IDLE_REQUESTS_MAX: u64 = 20;
/// An idle node releases memory once per this many disk checks, which is every half minute.
const IDLE_CHECKS_PER_RELEASE: u64 = 60;
/// An alarm is raised if the index writer makes no progress for this long. Stalls caused by
/// compaction are far shorter.
const INDEX_STALL_ALARM_DELAY: Duration = Duration::from_secs(5);
/// The interval between disk checks. At full write speed, about 30 MiB are written in this time.
const DISK_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Notices when a burst of requests is over.
#[derive(Default)]
pub struct IdleDetector {
    last_requests_total: u64,
    /// The number of checks since the node was last busy.
    idle_checks: u64,
}

impl IdleDetector {
    /// Returns whether to release free memory to the operating system. True when the node becomes
    /// idle, and periodically while it stays idle. One release is not enough, because an idle node
    /// still allocates memory to serve its peers.
    fn should_release_memory(&mut self, requests_total: u64) -> bool {
        let is_busy = requests_total.saturating_sub(self.last_requests_total) > IDLE_REQUESTS_MAX;
        self.last_requests_total = requests_total;
        self.idle_checks = if is_busy { 0 } else { self.idle_checks + 1 };
        self.idle_checks % IDLE_CHECKS_PER_RELEASE == 1
    }
}

/// Monitors free space, the progress of the index, and whether this node's files still exist.
pub struct DiskMonitor {
    disk: Arc<DataDisk>,
    stopping: ShutdownSignal,
    store: Arc<DiskStore>,
    telemetry: Arc<Telemetry>,
    watched_dirs: WatchedDirs,
    watched_files: Mutex<WatchedFiles>,
    cluster: Arc<Cluster>,
    /// The time on the monotonic clock until which the disk counts as stalled.
    stalled_until_ms: AtomicU64,
}

impl DiskMonitor {
    pub fn new(runtime: &Runtime) -> Self {
        Self {
            disk: runtime.disk.clone(),
            stopping: runtime.stopping.clone(),
            store: runtime.store.clone(),
            telemetry: runtime.telemetry.clone(),
            watched_dirs: WatchedDirs::record(runtime.disk.dir()),
            watched_files: Mutex::default(),
            cluster: runtime.cluster.clone(),
            stalled_until_ms: AtomicU64::new(0),
        }
    }

    pub fn check_disk(&self) -> std::io::Result<()> {
        self.check_directories();
        let space = space::measure(self.disk.dir())?;
        let disk_full = space.is_low(self.disk.reserve_bytes());
        self.store
            .index_progress()
            .set_checkpoints_suspended(!space.has_inodes_for_checkpoint());
        self.store.set_short_of_space(disk_full);

        let is_index_stalled =
            self.store.index_progress().step_duration() > INDEX_STALL_ALARM_DELAY;

        let mut health = self.disk.health.write();
        if disk_full != health.is_full {
            let free_bytes = space.free_bytes;
            let reserve_bytes = self.disk.reserve_bytes();
            let free_inodes = space.inodes.map(|inodes| inodes.free);
            tracing::warn!(
                disk_full,
                free = free_bytes,
                reserve = reserve_bytes,
                files = free_inodes,
                "the disk's state changed"
            );
        }

        *health = DiskHealth {
            space: Some(space),
            is_full: disk_full,
            is_index_stalled,
            ..health.clone()
        };
        Ok(())
    }

    /// Checks that the node's directories are still in place.
    fn check_directories(&self) {
        let missing_dir = self
            .watched_dirs
            .first_lost(self.disk.dir())
            .map(|path| path.display().to_string());

        let mut health = self.disk.health.write();
        if missing_dir != health.missing_directory {
            tracing::error!(
                gone = missing_dir,
                "whether the directories of this node are there changed"
            );
            health.missing_directory = missing_dir;
            self.store.set_files_missing(health.would_lose_writes());
        }
    }

    /// Marks this node as impaired while its disk is stalled or refuses writes, so that work moves
    /// to other nodes.
    fn publish_impairment(&self) {
        /// A journal write that takes longer than this counts as stalled.
        const STALL_THRESHOLD: Duration = Duration::from_millis(1500);
        /// After a stall, the disk still counts as stalled for this long. This prevents work from
        /// moving back to this node between two slow writes.
        const STALL_HOLD_TIME: Duration = Duration::from_secs(10);

        let now = MonotonicTime::now();
        let write_started_ms = self
            .store
            .journal()
            .stats()
            .busy_since_ms
            .load(Ordering::Relaxed);
        if write_started_ms > 0
            && now > MonotonicTime::from_millis(write_started_ms) + STALL_THRESHOLD
        {
            self.stalled_until_ms
                .store((now + STALL_HOLD_TIME).as_millis(), Ordering::Relaxed);
        }

        let is_stalled = now
            < MonotonicTime::from_millis(self.stalled_until_ms.load(Ordering::Relaxed))
            || self.disk.health().is_index_stalled;
        self.cluster.set_impaired(
            Impairment::Disk,
            is_stalled || self.disk.check_accepts_writes().is_err(),
        );
    }

    /// Exits if the index has failed or stalled, so that the process is restarted. For a failed
    /// index, it waits until the disk has free space, and does nothing during a shutdown.
    fn exit_if_index_failed(&self) {
        let progress = self.store.index_progress();
        let index_dir = self.disk.dir().join("index");

        if let Some(failure) = progress.failure() {
            let mut health = self.disk.health.write();
            health.index_failed_while_full |= failure.is_disk_full || health.is_full;
            let failed_while_disk_full = health.index_failed_while_full;
            // A restart does not help until there is free disk space.
            let has_free_space = health
                .space
                .is_some_and(|space| !space.is_low(self.disk.reserve_bytes()));
            drop(health);

            if has_free_space && !self.stopping.has_begun() {
                if failed_while_disk_full {
                    // The next start need not check the index. It failed only for lack of space, so
                    // its table files are intact, and the journal has the remaining writes.
                    tracing::error!(
                        reason = failure.reason,
                        "the index found no room; the process restarts"
                    );
                    // Exit at once, without notifying the peers. The disk has space again, so
                    // during any delay the node would accept writes that its failed index cannot
                    // apply.
                    exit::die(Exit::TryAgain);
                }
                exit_for_index_check(&index_dir, &failure.reason);
            }
        } else if progress.step_duration() > INDEX_STALL_TIMEOUT {
            tracing::error!("the index has made no progress for a minute; the process restarts");
            last_words::send_exit_notice("its index made no progress for a minute");
            exit::die(Exit::TryAgain);
        }
    }
}

/// Requests a check of every index table at the next start, and exits. This loses no data: the
/// check changes nothing unless a table is damaged, and the journal has all writes that the index
/// lacks.
fn exit_for_index_check(index_dir: &Path, reason: &str) {
    tracing::error!(
        reason,
        "the index failed; the process restarts and checks it"
    );
    if let Err(error) = directory::request_check(index_dir, reason) {
        tracing::error!(%error, "the request for a check could not be recorded");
    }
    // Send no exit notice, because it would delay the restart that clients wait for. The peers
    // learn the reason from the crash report.
    exit::die(Exit::TryAgain);
}

/// Checks the disk periodically, and exits if the index has failed or stalled.
impl Worker<IdleDetector> for DiskMonitor {
    const NAME: &str = "health";
    const STOP: Stop = Stop::Never;

    async fn work(self: &Arc<Self>, idle_detector: &mut IdleDetector) -> Wake {
        if idle_detector.should_release_memory(self.telemetry.requests_total()) {
            let _best_effort = worker::run_blocking("giving memory back", || {
                allocator::release_free_memory();
                Ok(())
            })
            .await;
        }

        if let Err(error) = self.check_disk() {
            tracing::error!(%error, "free space cannot be measured");
            worker::record_error(&error);
        }
        self.publish_impairment();
        self.check_files().await;
        self.exit_if_index_failed();
        Wake::Tick(DISK_CHECK_INTERVAL)
    }
}
