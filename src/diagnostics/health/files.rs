//! Detects data files that were removed while the node runs. Their content stays readable through
//! open file descriptors until the node stops.

use std::sync::Arc;

use crate::health::DiskMonitor;
use ringfort_runtime::worker;
use ringfort_store::journal::superblock;

impl DiskMonitor {
    pub(super) async fn check_files(self: &Arc<Self>) {
        let this = self.clone();
        let check_task = worker::block("looking for its files", move || {
            let store = &this.store;
            let journal_dir = this.disk.dir().join("journal");
            let mut files = this.watched_files.lock();
            Ok(files.first_lost(|| {
                let mut needed_files = store.needed_files(&journal_dir);
                needed_files
                    .journal
                    .insert(this.disk.dir().join("control").join(superblock::FILE_NAME));
                needed_files
            }))
        });
        let lost_file = match check_task.await {
            Ok(lost_file) => lost_file,
            Err(error) => {
                tracing::warn!(%error, "whether the files of this node are there cannot be seen");
                return;
            }
        };

        if lost_file.is_some() {
            // A file system that was mounted over the data directory also hides the files. Check
            // for that first, because it is the better explanation.
            self.check_directories();
            // Some keys may now be unreadable here. Mark the store as damaged, so that writes of
            // such keys go to another replica.
            self.store.damage().mark_damaged();
        }

        let mut health = self.disk.health.write();
        if lost_file != health.missing_file {
            tracing::error!(taken = ?lost_file, "whether the files of this node are there changed");
            health.missing_file = lost_file;
            self.store.set_files_missing(health.would_lose_writes());
            drop(health);
            // Request a checkpoint, so that the next start needs no journal segment for writes that
            // are already in the index.
            self.store.index_progress().request_checkpoint();
        }
    }
}
