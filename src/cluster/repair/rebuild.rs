//! Replaces an index in which the scrub has found a damaged table. A table cannot be repaired in place, so the node restarts.
//! The start salvages what is readable (`store::index::salvage`), and the other owners refill the rest.

use std::sync::Arc;
use std::time::Duration;

use crate::repair::scrub::Scrubber;
use crate::restart::Restarts;
use ringfort_proto::diagnostics::alarm_code::Code;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::index::salvage;
use ringfort_store::partition::open::DiskStore;

/// Long enough for two nodes that find damage together to see each other's alarms.
const DELAY: Duration = Duration::from_secs(15);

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

        while damage.wait_for(Option::is_some).await.is_ok() {
            tokio::time::sleep(DELAY).await;
            let Some((_, detail)) = damage.borrow().clone() else { continue };

            if let Err(reason) = self.restart(detail).await
                && logged.as_ref() != Some(&reason)
            {
                tracing::warn!(reason, "the damaged index is not rebuilt now");
                logged = Some(reason);
            }
        }
    }

    async fn restart(&self, detail: String) -> Result<(), String> {
        self.check()?;

        tracing::error!(detail, "a table of the index is damaged; this node restarts and rebuilds the index");
        let index = self.disk.dir().join("index");
        let marked = worker::block("requesting a rebuild", move || Ok(salvage::ask_for_rebuild(&index, &detail)));
        marked.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        self.restarts.here().await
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

        // The copy is uncompressed until its first compaction.
        let needed = 3 * self.store.index_bytes() + self.disk.reserve();
        if self.disk.space().is_none_or(|space| space.free < needed) {
            return Err("the disk has no room for a copy of the index");
        }
        Ok(())
    }
}
