//! Checks free disk space and the progress of the index every half second.

use std::path::Path;
use std::time::Duration;

use crate::diagnostics::crashes::last_words;
use crate::{Node, worker};
use ringfort_base::allocator;
use ringfort_base::exit;
use ringfort_base::exit::Exit;
use ringfort_base::limits::INDEX_STALL_EXIT;
use ringfort_store::index::salvage;
use ringfort_store::roots::Taken;
use ringfort_store::space;
use ringfort_store::space::Space;

mod files;

/// Requests between two looks at the disk below which the node rests, probes and scrapes included: memory that a burst
/// before took goes back then.
const RESTING_REQUESTS_MAX: u64 = 20;
/// Looks at the disk after which a node that rests gives memory back again: half a minute.
const RESTING_LOOKS: u64 = 60;
/// The index writer may make no progress for this long before an alarm is raised: far above any compaction stall.
const INDEX_STALL_ALARM: Duration = Duration::from_secs(5);
/// How often free space is looked at: at full speed about 30 MiB are written in between.
const DISK_CHECK_EVERY: Duration = Duration::from_millis(500);

/// What was found at the last look.
#[derive(Debug, Clone, Default)]
pub struct Health {
    pub(crate) space: Option<Space>,
    /// A directory of this node that is not there any more, as a sentence begins.
    pub(crate) gone: Option<String>,
    /// A single file that the next start needs and will not find.
    taken: Option<Taken>,
    /// Less is free than is kept in reserve, bytes or files.
    pub(crate) disk_full: bool,
    /// The index hangs on one step.
    pub(crate) index_slow: bool,
    /// The index failed, and there was no room when it did.
    pub(crate) index_lacked_room: bool,
}

impl Health {
    /// What is written now would be found by no next start.
    pub(crate) fn keeps_nothing(&self) -> bool {
        self.gone.is_some() || matches!(self.taken, Some(Taken::Journal(_)))
    }
}

/// Notices when a burst of requests is over.
#[derive(Default)]
struct Rest {
    seen: u64,
    /// Looks since the node was last busy.
    quiet: u64,
}

impl Rest {
    /// Whether to give memory back, from how many requests the node has answered so far: when its rest begins, and then now
    /// and then, as the work for other nodes takes memory too.
    fn is_due(&mut self, answered: u64) -> bool {
        let busy = answered.saturating_sub(self.seen) > RESTING_REQUESTS_MAX;
        (self.seen, self.quiet) = (answered, if busy { 0 } else { self.quiet + 1 });
        self.quiet % RESTING_LOOKS == 1
    }
}

impl Node {
    /// Free and total space as last seen.
    #[must_use]
    pub fn space(&self) -> Option<Space> {
        self.disk().health().space
    }

    /// Looks at free space and the index now.
    ///
    /// # Errors
    /// Of the operating system.
    pub fn check_disk(&self) -> std::io::Result<()> {
        self.look_at_roots();
        let space = space::look(&self.0.data_dir)?;
        let disk_full = space.is_short(self.disk().reserve());
        self.0.store.progress().hold_proofs(!space.has_files_for_a_proof());
        self.0.store.set_short_of_space(disk_full);
        let index_slow = self.0.store.progress().busy_for() > INDEX_STALL_ALARM;
        let mut health = self.0.disk.health.write();
        if disk_full != health.disk_full {
            let (free, reserve, files) = (space.free, self.disk().reserve(), space.files.map(|files| files.free));
            tracing::warn!(disk_full, free, reserve, files, "the disk's state changed");
        }
        *health = Health { space: Some(space), disk_full, index_slow, ..health.clone() };
        Ok(())
    }

    fn look_at_roots(&self) {
        let gone = self.0.roots.gone(&self.0.data_dir).map(|place| place.display().to_string());
        let mut health = self.0.disk.health.write();
        if gone != health.gone {
            tracing::error!(gone, "whether the directories of this node are there changed");
            health.gone = gone;
            self.0.store.set_adrift(health.keeps_nothing());
        }
    }

    /// Watches for ever: what was counted, space, and the index's thread, which ends the process when it is stuck or broken.
    pub fn watch(&self) {
        self.keep_history();
        let figures = self.clone();
        worker::keep("figures", move || figures.clone().keep_figures());
        let node = self.clone();
        worker::keep("health", move || node.clone().keep_healthy());
    }

    async fn keep_healthy(self) {
        let node = self;
        let mut every = tokio::time::interval(DISK_CHECK_EVERY);
        every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut rest = Rest::default();
        loop {
            every.tick().await;
            if rest.is_due(node.telemetry().total()) {
                let _only_later = worker::block("giving memory back", || {
                    allocator::give_back();
                    Ok(())
                })
                .await;
            }
            if let Err(error) = node.check_disk() {
                tracing::error!(%error, "free space cannot be seen");
            }
            node.check_files().await;
            node.look_at_index();
            node.audit_failures().await;
        }
    }

    fn look_at_index(&self) {
        let progress = self.0.store.progress();
        let index = self.0.data_dir.join("index");
        if let Some(failure) = progress.failure() {
            let mut health = self.0.disk.health.write();
            health.index_lacked_room |= failure.full || health.disk_full;
            let lacked_room = health.index_lacked_room;
            // A new start does not help before there is room.
            let room = health.space.is_some_and(|space| !space.is_short(self.disk().reserve()));
            drop(health);
            if room && !self.is_draining() {
                if lacked_room {
                    // Its tables are whole and the journal has the rest: no rebuild, which would need as much room again.
                    tracing::error!(reason = failure.reason, "the index found no room; the process starts anew");
                    // Without last words: there is room, so writes would be taken while they are said.
                    exit::die(Exit::TryAgain);
                }
                end_for_rebuild(&index, &failure.reason);
            }
        } else if progress.busy_for() > INDEX_STALL_EXIT {
            tracing::error!("the index has made no progress for a minute; the process starts anew");
            last_words::last_words("its index made no progress for a minute");
            exit::die(Exit::TryAgain);
        }
    }
}

/// The next start reads what the index's tables still hold into a new one.
fn end_for_rebuild(index: &Path, reason: &str) {
    tracing::error!(reason, "the index failed; the process starts anew and rebuilds it");
    if let Err(error) = salvage::ask_for_rebuild(index, reason) {
        tracing::error!(%error, "the wish for a rebuild could not be noted");
    }
    // Its report says why; last words would only keep those waiting whom the next start serves.
    exit::die(Exit::TryAgain);
}
