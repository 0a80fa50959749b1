//! Holds this node's part of each snapshot. It lives in memory, and ends when its coordinator falls
//! silent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::{KEEP_ALIVE_EVERY, PAUSE_MAX};
use ringfort_base::time;
use ringfort_runtime::cluster::view::View;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::index::FrozenScan;
use ringfort_store::partition::open::DiskStore;

const IDLE_MAX: Duration = KEEP_ALIVE_EVERY.saturating_mul(6);
const CHECK_EVERY: Duration = Duration::from_secs(5);

pub(crate) struct LocalSnapshots {
    store: Arc<DiskStore>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    /// By id, with the time of the last use.
    all: Mutex<BTreeMap<u64, (Arc<LocalSnapshot>, Instant)>>,
}

pub(crate) struct LocalSnapshot {
    pub(crate) scan: FrozenScan,
    pub(crate) view: Arc<View>,
}

impl LocalSnapshots {
    pub(crate) fn new(runtime: &Runtime) -> Self {
        Self {
            store: runtime.store.clone(),
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
            all: Mutex::default(),
        }
    }

    /// Leaves the journal paused.
    pub(super) async fn freeze(self: &Arc<Self>, id: u64) -> Result<(), NodeError> {
        self.store.journal().pause(id, time::mono() + PAUSE_MAX);
        let store = Arc::clone(&self.store);
        let scan = worker::block("taking a snapshot", move || Ok(store.freeze())).await?;

        let snapshot = LocalSnapshot {
            scan,
            view: self.control.view(),
        };
        self.all
            .lock()
            .insert(id, (Arc::new(snapshot), time::mono()));
        worker::spawn_for_request("snapshot", Arc::clone(self).expire(id));
        Ok(())
    }

    /// Also keeps it alive.
    pub(crate) fn get(&self, id: u64) -> Option<Arc<LocalSnapshot>> {
        let mut all = self.all.lock();
        let (snapshot, used) = all.get_mut(&id)?;
        *used = time::mono();
        Some(Arc::clone(snapshot))
    }

    pub(super) async fn release(&self, id: u64) {
        self.store.journal().resume(id);
        let Some(snapshot) = self.all.lock().remove(&id) else {
            return;
        };

        // This deletes the tables that compactions have replaced meanwhile.
        let delete = move || {
            drop(snapshot);
            Ok(())
        };
        let _dropped_anyway = worker::block("releasing a snapshot", delete).await;
    }

    async fn expire(self: Arc<Self>, id: u64) {
        let before = self.disk.health();
        while self
            .all
            .lock()
            .get(&id)
            .is_some_and(|(_, used)| used.elapsed() < IDLE_MAX)
        {
            // The replaced tables that it keeps may be what fills the disk, and devices come before
            // a backup. A release cannot bring back more room than there was.
            let had_room = !before.disk_full
                && before
                    .space
                    .is_none_or(|space| space.free >= self.disk.reserve());
            if had_room && self.disk.health().disk_full {
                tracing::warn!("the snapshot of a backup is released, because the disk is full");
                break;
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
        self.release(id).await;
    }
}
