//! Detects data files that were removed while the node runs. Their content stays readable through
//! open file descriptors until the node stops.

use std::sync::Arc;

use crate::health::DiskMonitor;
use ringfort_runtime::worker;
use ringfort_store::journal::superblock;

impl DiskMonitor {
    pub(super) async fn check_files(self: &Arc<Self>) {
        let this = self.clone();
        let check_task = worker::run_blocking("looking for its files", move || {
            let store = &this.store;
            let journal_dir = this.disk.dir().join("journal");
            let mut watched_files = this.watched_files.lock();
            Ok(watched_files.first_lost(|| {
                let mut needed_files = store.needed_files(&journal_dir);
                needed_files
                    .journal
                    .insert(this.disk.dir().join("control").join(superblock::FILE_NAME));
                needed_files
            }))
        });
        let missing_file = match check_task.await {
            Ok(missing_file) => missing_file,
            Err(error) => {
                tracing::warn!(%error, "whether the files of this node are there cannot be seen");
                return;
            }
        };

        if missing_file.is_some() {
            // The file may be missing because its whole directory is gone, for example hidden by a
            // mount. That is the better explanation, so check the directories first.
            self.check_directories();
            // Some keys may now be unreadable here. Mark the store as damaged, so that writes of
            // such keys are sent to another replica.
            self.store.damage().mark_damaged();
        }

        let mut health = self.disk.health.write();
        if missing_file != health.missing_file {
            tracing::error!(taken = ?missing_file, "whether the files of this node are there changed");
            health.missing_file = missing_file;
            self.store.set_files_missing(health.would_lose_writes());
            drop(health);
            // Checkpoint the index, so that the next start does not need the journal segments whose
            // writes the index has already applied.
            self.store.index_progress().request_checkpoint();
        }
    }
}
