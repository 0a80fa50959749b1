//! Replaces an index in which the scrub has found a damaged table. A table cannot be repaired in place, so the node restarts.
//! The start salvages what is readable (`store::index::salvage`), and the other owners refill the rest.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::repair::scrub::Scrubber;
use crate::restart::Restarts;
use ringfort_base::time;
use ringfort_proto::diagnostics::alarm_code::Code;
use ringfort_proto::diagnostics::diagnosis::Question;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::index::salvage;
use ringfort_store::partition::open::DiskStore;

/// Between two checks of the conditions.
const DELAY: Duration = Duration::from_secs(5);
/// A peer responds from memory.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Each attempt to restart adds an entry to the audit log.
const RETRY_AFTER: Duration = Duration::from_secs(600);

pub struct Rebuilder {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    stopping: Stopping,
    store: Arc<DiskStore>,
    scrubber: Arc<Scrubber>,
    restarts: Arc<Restarts>,
}

impl Rebuilder {
    pub fn new(runtime: &Runtime, scrubber: Arc<Scrubber>, restarts: Arc<Restarts>) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
            stopping: runtime.stopping.clone(),
            store: runtime.store.clone(),
            scrubber,
            restarts,
        }
    }

    /// Runs until the node stops.
    pub async fn run(self: Arc<Self>) {
        tokio::select! {
            () = self.stopping.begun() => {}
            () = self.keep_watching() => {}
        }
    }

    async fn keep_watching(&self) {
        let mut damage = self.scrubber.damaged_table.subscribe();
        let mut logged = None;
        let mut possible_since = None;

        while damage.wait_for(Option::is_some).await.is_ok() {
            tokio::time::sleep(DELAY).await;
            let Some((_, detail)) = damage.borrow().clone() else {
                possible_since = None;
                continue;
            };

            let Err(reason) = self.try_restart(detail, &mut possible_since).await else { return };
            if logged.as_ref() != Some(&reason) {
                tracing::warn!(reason, "the damaged index is not rebuilt now");
                logged = Some(reason);
            }
        }
    }

    /// The peers' checks count only if they began after `possible_since`, when the last other obstacle ended.
    async fn try_restart(&self, detail: String, possible_since: &mut Option<Instant>) -> Result<(), String> {
        let since = possible_since.take().unwrap_or_else(time::mono);
        self.check()?;
        self.restarts.check_configuration().await?;

        *possible_since = Some(since);
        self.check_peers(since).await?;

        let index = self.disk.dir().join("index");
        let request = move || {
            tracing::error!(detail, "a table of the index is damaged; this node restarts and rebuilds the index");
            salvage::ask_for_rebuild(&index, &detail)
                .map_err(|source| NodeError::Io { doing: "requesting a rebuild", source })
        };
        let prepare = async { worker::block("requesting a rebuild", request).await };
        if let Err(error) = self.restarts.restart_self("rebuild its damaged index", prepare).await {
            tracing::warn!(%error, "the restart for a rebuild failed");
            tokio::time::sleep(RETRY_AFTER).await;
            return Err(error.to_string());
        }
        Ok(())
    }

    /// A peer may have damage that its own scrub has not reached, and the refill reads all its data.
    async fn check_peers(&self, since: Instant) -> Result<(), String> {
        let question = Question::TablesIntact { max_age_ms: time::millis(since.elapsed()) };
        let (are_intact, unanswered) = self.cluster.ask_all(question, TIMEOUT, async { true }).await;

        if let Some(peer) = unanswered.first() {
            return Err(format!("{} cannot check its disk: {}", peer.machine, peer.why));
        }
        if are_intact.contains(&false) {
            return Err("the other machines have not yet found their disks intact".to_owned());
        }
        Ok(())
    }

    fn check(&self) -> Result<(), &'static str> {
        if !self.restarts.can_spare_this_node() {
            return Err("the cluster cannot do without this machine");
        }

        // The refill would wait for that owner, and this node would serve nothing meanwhile.
        let state = self.control.state();
        let serving = self.cluster.serving();
        let is_sound = |node| serving.contains(&node) && !self.cluster.has_alarm(node, Code::CorruptRecord);
        if !state.layout.nodes.keys().all(|node| *node == self.cluster.who.node || is_sound(*node)) {
            return Err("another machine is down, or has damaged data too");
        }

        // A failing disk must not fill up with copies.
        if salvage::has_set_aside(&self.disk.dir().join("index")) {
            return Err("this disk has had damage before; replace it, or remove index/db.broken-1");
        }

        if self.cluster.has_alarm(self.cluster.who.node, Code::FilesGone) {
            return Err("files of the data directory are gone, and this process may still have them open");
        }

        // The copy is uncompressed until its first compaction. Chunks stay in their files.
        let needed = 3 * self.store.index_bytes().saturating_sub(self.store.chunk_bytes()) + self.disk.reserve();
        if self.disk.space().is_none_or(|space| space.free < needed) {
            return Err("the disk has no room for a copy of the index");
        }
        Ok(())
    }
}
