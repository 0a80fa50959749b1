//! Holds this node's local snapshots. A local snapshot is a frozen state of the storage index, and
//! is this node's part of a cluster-wide snapshot. It does not survive a restart. It is released
//! when the snapshot's coordinator stops sending keep-alive requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::listing::OpenListing;
use super::{KEEP_ALIVE_INTERVAL, PAUSE_MAX};
use ringfort_base::time;
use ringfort_runtime::control::Control;
use ringfort_runtime::control::view::View;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::partition::open::DiskStore;
use ringfort_store::partition::snapshot::StoreSnapshot;

const IDLE_TIMEOUT: Duration = KEEP_ALIVE_INTERVAL.saturating_mul(6);
const RELEASE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct LocalSnapshots {
    store: Arc<DiskStore>,
    control_plane: Arc<Control>,
    disk: Arc<DataDisk>,
    /// The snapshots, each with the time of its last use.
    by_id: Mutex<BTreeMap<u64, (Arc<LocalSnapshot>, Instant)>>,
}

pub(crate) struct LocalSnapshot {
    pub(crate) data: StoreSnapshot,
    /// The cluster's metadata at the time of the snapshot.
    pub(crate) view: Arc<View>,
    /// The state of a paged listing of the keys that have changed, kept between the requests for
    /// its pages.
    pub(super) listing: Mutex<Option<OpenListing>>,
}

impl LocalSnapshots {
    pub(crate) fn new(runtime: &Runtime) -> Self {
        Self {
            store: runtime.store.clone(),
            control_plane: runtime.control.clone(),
            disk: runtime.disk.clone(),
            by_id: Mutex::default(),
        }
    }

    /// Pauses the journal (write-ahead log), so that no write is acknowledged, and takes a snapshot
    /// of the durable data. The journal stays paused until it is resumed, but at most for
    /// [`PAUSE_MAX`].
    pub(super) async fn freeze(self: &Arc<Self>, id: u64) -> Result<(), NodeError> {
        self.store.journal().pause(id, time::mono() + PAUSE_MAX);
        let store = Arc::clone(&self.store);
        let data =
            worker::run_blocking("taking a snapshot", move || Ok(store.take_snapshot())).await?;

        let snapshot = LocalSnapshot {
            data,
            view: self.control_plane.view(),
            listing: Mutex::default(),
        };

        self.by_id
            .lock()
            .insert(id, (Arc::new(snapshot), time::mono()));
        worker::spawn_for_request("snapshot", Arc::clone(self).release_when_idle(id));
        Ok(())
    }

    /// Returns a snapshot, and postpones its expiry.
    pub(crate) fn get_and_renew(&self, id: u64) -> Option<Arc<LocalSnapshot>> {
        let mut by_id = self.by_id.lock();
        let (snapshot, last_used_at) = by_id.get_mut(&id)?;
        *last_used_at = time::mono();
        Some(Arc::clone(snapshot))
    }

    pub(super) async fn release(&self, id: u64) {
        self.store.journal().resume(id);
        let Some(snapshot) = self.by_id.lock().remove(&id) else {
            return;
        };

        // Dropping the snapshot blocks, because it deletes files: the index tables that compactions
        // replaced while the snapshot existed.
        let drop_snapshot = move || {
            drop(snapshot);
            Ok(())
        };
        let _drop_result = worker::run_blocking("releasing a snapshot", drop_snapshot).await;
    }

    /// Releases the snapshot once it has been idle for [`IDLE_TIMEOUT`], or when the disk fills up.
    async fn release_when_idle(self: Arc<Self>, id: u64) {
        let initial_health = self.disk.health();
        while self
            .by_id
            .lock()
            .get(&id)
            .is_some_and(|(_, last_used_at)| last_used_at.elapsed() < IDLE_TIMEOUT)
        {
            // A snapshot keeps obsolete index tables on disk. If the disk has filled up since the
            // snapshot was taken, release it, because client writes matter more than a backup.
            let had_space_at_start = !initial_health.is_full
                && initial_health
                    .space
                    .is_none_or(|space| space.free_bytes >= self.disk.reserve_bytes());

            if had_space_at_start && self.disk.health().is_full {
                tracing::warn!("the snapshot of a backup is released, because the disk is full");
                break;
            }
            tokio::time::sleep(RELEASE_CHECK_INTERVAL).await;
        }
        self.release(id).await;
    }
}
