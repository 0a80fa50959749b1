//! Checks free disk space and the progress of the index every half second.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use ringfort_base::time::SteadyTime;

use ringfort_base::exit::Exit;
use ringfort_base::limits::INDEX_STALL_EXIT;
use ringfort_base::{allocator, exit};
use ringfort_cluster::last_words;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::fitness::Impairment;
use ringfort_runtime::disk::{DataDisk, Health};
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::telemetry::Telemetry;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_runtime::{Runtime, worker};
use ringfort_store::index::directory;
use ringfort_store::partition::open::DiskStore;
use ringfort_store::roots::{Files, Roots};
use ringfort_store::space;

mod files;

/// With at most this many requests between two disk checks, including probes and scrapes, the node
/// is idle and frees the memory of an earlier burst.
const IDLE_REQUESTS_MAX: u64 = 20;
/// An idle node frees memory again after this many disk checks, which take half a minute.
const IDLE_CHECKS_PER_RELEASE: u64 = 60;
/// An alarm is raised if the index writer makes no progress for this long, which is far above any
/// compaction stall.
const INDEX_STALL_ALARM: Duration = Duration::from_secs(5);
/// At full speed about 30 MiB are written between two checks.
const DISK_CHECK_EVERY: Duration = Duration::from_millis(500);

/// Notices when a burst of requests is over.
#[derive(Default)]
pub struct IdleDetector {
    last_requests_total: u64,
    /// The number of checks since the node was last busy.
    idle_checks: u64,
}

impl IdleDetector {
    /// Returns whether to give memory back to the system. That is due when the node becomes idle
    /// and then periodically, because work for other nodes takes memory too.
    fn is_due(&mut self, requests_total: u64) -> bool {
        let busy = requests_total.saturating_sub(self.last_requests_total) > IDLE_REQUESTS_MAX;
        self.last_requests_total = requests_total;
        self.idle_checks = if busy { 0 } else { self.idle_checks + 1 };
        self.idle_checks % IDLE_CHECKS_PER_RELEASE == 1
    }
}

/// Watches free space, the index, and whether the files of this node are still there.
pub struct DiskMonitor {
    disk: Arc<DataDisk>,
    stopping: Stopping,
    store: Arc<DiskStore>,
    telemetry: Arc<Telemetry>,
    roots: Roots,
    files: Mutex<Files>,
    cluster: Arc<Cluster>,
    /// The time on the steady clock until which the disk counts as stalled.
    stalled_until_ms: AtomicU64,
}

impl DiskMonitor {
    pub fn new(runtime: &Runtime) -> Self {
        Self {
            disk: runtime.disk.clone(),
            stopping: runtime.stopping.clone(),
            store: runtime.store.clone(),
            telemetry: runtime.telemetry.clone(),
            roots: Roots::note(runtime.disk.dir()),
            files: Mutex::default(),
            cluster: runtime.cluster.clone(),
            stalled_until_ms: AtomicU64::new(0),
        }
    }

    pub fn check_disk(&self) -> std::io::Result<()> {
        self.check_roots();
        let space = space::measure(self.disk.dir())?;
        let disk_full = space.is_short(self.disk.reserve());
        self.store
            .progress()
            .suspend_checkpoints(!space.has_files_for_checkpoint());
        self.store.set_short_of_space(disk_full);

        let index_slow = self.store.progress().busy_for() > INDEX_STALL_ALARM;

        let mut health = self.disk.health.write();
        if disk_full != health.disk_full {
            let free = space.free;
            let reserve = self.disk.reserve();
            let files = space.files.map(|files| files.free);
            tracing::warn!(disk_full, free, reserve, files, "the disk's state changed");
        }

        *health = Health {
            space: Some(space),
            disk_full,
            index_slow,
            ..health.clone()
        };
        Ok(())
    }

    /// Checks that the node's directories are still in place.
    fn check_roots(&self) {
        let gone = self
            .roots
            .gone(self.disk.dir())
            .map(|path| path.display().to_string());

        let mut health = self.disk.health.write();
        if gone != health.gone {
            tracing::error!(
                gone,
                "whether the directories of this node are there changed"
            );
            health.gone = gone;
            self.store.set_files_missing(health.keeps_nothing());
        }
    }

    /// Marks this node as impaired while its disk is stalled or refuses writes.
    fn publish_fitness(&self) {
        /// A write that takes longer has stalled.
        const STALL: Duration = Duration::from_millis(1500);
        /// A stall counts for this long, so that work does not move back between two slow writes.
        const STALL_HOLD_TIME: Duration = Duration::from_secs(10);

        let now = SteadyTime::now();
        let began_ms = self
            .store
            .journal()
            .stats()
            .began_ms
            .load(Ordering::Relaxed);
        if began_ms > 0 && now > SteadyTime::from_millis(began_ms) + STALL {
            self.stalled_until_ms
                .store((now + STALL_HOLD_TIME).as_millis(), Ordering::Relaxed);
        }

        let is_stalled = now
            < SteadyTime::from_millis(self.stalled_until_ms.load(Ordering::Relaxed))
            || self.disk.health().index_slow;
        self.cluster.set_impaired(
            Impairment::Disk,
            is_stalled || self.disk.check_space().is_err(),
        );
    }

    /// Ends the process if the index has failed or is stuck, so that it restarts.
    fn check_index(&self) {
        let progress = self.store.progress();
        let index = self.disk.dir().join("index");

        if let Some(failure) = progress.failure() {
            let mut health = self.disk.health.write();
            health.index_lacked_room |= failure.full || health.disk_full;
            let lacked_room = health.index_lacked_room;
            // A restart does not help until there is room.
            let has_room = health
                .space
                .is_some_and(|space| !space.is_short(self.disk.reserve()));
            drop(health);

            if has_room && !self.stopping.has_begun() {
                if lacked_room {
                    // The tables are intact and the journal has the rest. So the next start need
                    // not check them.
                    tracing::error!(
                        reason = failure.reason,
                        "the index found no room; the process restarts"
                    );
                    // Skip `last_words`: there is room, so the node would accept writes while it
                    // sends them.
                    exit::die(Exit::TryAgain);
                }
                exit_for_check(&index, &failure.reason);
            }
        } else if progress.busy_for() > INDEX_STALL_EXIT {
            tracing::error!("the index has made no progress for a minute; the process restarts");
            last_words::last_words("its index made no progress for a minute");
            exit::die(Exit::TryAgain);
        }
    }
}

/// Exits, so that the next start checks every table. That changes nothing unless one is damaged,
/// and the journal has all that the index lacks.
fn exit_for_check(index: &Path, reason: &str) {
    tracing::error!(
        reason,
        "the index failed; the process restarts and checks it"
    );
    if let Err(error) = directory::request_check(index, reason) {
        tracing::error!(%error, "the request for a check could not be recorded");
    }
    // The crash report gives the reason. `last_words` would only delay the restart that clients
    // wait for.
    exit::die(Exit::TryAgain);
}

/// Checks the disk. It ends the process if the index is stuck or broken.
impl Worker<IdleDetector> for DiskMonitor {
    const NAME: &str = "health";
    const STOP: Stop = Stop::Never;

    async fn work(self: &Arc<Self>, idle: &mut IdleDetector) -> Wake {
        if idle.is_due(self.telemetry.requests_total()) {
            let _best_effort = worker::block("giving memory back", || {
                allocator::give_back();
                Ok(())
            })
            .await;
        }

        if let Err(error) = self.check_disk() {
            tracing::error!(%error, "free space cannot be measured");
            worker::record_error(&error);
        }
        self.publish_fitness();
        self.check_files().await;
        self.check_index();
        Wake::Tick(DISK_CHECK_EVERY)
    }
}
