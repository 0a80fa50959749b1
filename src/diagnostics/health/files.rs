//! Detects files that were removed under a running node. The node still has their content until it
//! stops.

use std::sync::Arc;

use crate::health::DiskMonitor;
use ringfort_runtime::worker;
use ringfort_store::journal::superblock;

impl DiskMonitor {
    pub(super) async fn check_files(self: &Arc<Self>) {
        let this = self.clone();
        let checking = worker::block("looking for its files", move || {
            let store = &this.store;
            let journal = this.disk.dir().join("journal");
            let mut files = this.files.lock();
            Ok(files.taken(|| {
                let mut needed = store.files(&journal);
                needed
                    .journal
                    .insert(this.disk.dir().join("control").join(superblock::NAME));
                needed
            }))
        });
        let lost_file = match checking.await {
            Ok(lost_file) => lost_file,
            Err(error) => {
                tracing::warn!(%error, "whether the files of this node are there cannot be seen");
                return;
            }
        };

        if lost_file.is_some() {
            // A mount since the last check also hides the files, and is the better explanation.
            self.check_roots();
            // Writes of keys that can no longer be read here then go to another owner.
            self.store.damage().anticipate();
        }

        let mut health = self.disk.health.write();
        if lost_file != health.taken {
            tracing::error!(taken = ?lost_file, "whether the files of this node are there changed");
            health.taken = lost_file;
            self.store.set_files_missing(health.keeps_nothing());
            drop(health);
            // The next start needs no journal segment for what the index has proven durable.
            self.store.progress().settle();
        }
    }
}
