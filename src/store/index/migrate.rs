//! Applies the current settings to a storage index that was created by releases 0.1.0 through
//! 0.4.0. Those releases did not split the Bloom filter and the block index of a table into small
//! blocks ("partitions").
//!
//! Other outdated data from those releases needs no migration, because routine maintenance updates
//! it:
//!
//! - A peer certificate without the node's name is reissued.
//! - Outdated Merkle trees are rebuilt.
//! - The garbage collector moves the chunks of uploaded files out of the LSM tree.

use std::fs::File;
use std::io;
use std::path::Path;

use fjall::KeyspaceCreateOptions;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::fjall::KEYSPACE_NAMES_DIR;
use super::settings;

pub(super) fn has_current_settings(stored_options: &KeyspaceCreateOptions) -> bool {
    let current_options = settings::keyspace_options();
    stored_options.index_block_partitioning_policy
        == current_options.index_block_partitioning_policy
        && stored_options.filter_block_partitioning_policy
            == current_options.filter_block_partitioning_policy
}

/// Replaces the stored settings of a closed index. Existing tables stay readable, because each
/// describes its own layout. Compactions convert them to the new layout over time.
pub(super) fn replace_settings(dir: &Path) -> io::Result<()> {
    // fjall has no call to change stored settings. So create an empty database with the current
    // settings, and atomically swap its settings directory with the index's.
    let template_dir = settings::create_template(dir)?;
    renameat_with(
        CWD,
        template_dir.join(KEYSPACE_NAMES_DIR),
        CWD,
        dir.join(KEYSPACE_NAMES_DIR),
        RenameFlags::EXCHANGE,
    )?;
    File::open(dir.join(KEYSPACE_NAMES_DIR).join(".."))?.sync_all()?;
    settings::remove_template(dir);
    Ok(())
}

#[cfg(test)]
mod tests {
    use fjall::{Database, KeyspaceCreateOptions};
    use lsm_tree::AbstractTree;

    use super::has_current_settings;
    use crate::index::Index;
    use crate::index::fjall::{FjallIndex, KEYSPACE};
    use crate::index::settings::TEMPLATE_DIR;

    #[test]
    fn an_index_with_older_settings_gets_the_new_ones_and_keeps_its_keys() {
        let dir = tempfile::tempdir().unwrap();
        let open = || {
            let database = Database::builder(dir.path())
                .worker_threads_unchecked(0)
                .open()
                .unwrap();
            (
                database
                    .keyspace(KEYSPACE, KeyspaceCreateOptions::default)
                    .unwrap(),
                database,
            )
        };
        let old_database = open();
        assert!(!has_current_settings(&old_database.0.config));
        old_database.0.tree.insert("k", "v", 7);
        old_database.0.tree.flush_active_memtable(0).unwrap();
        drop(old_database);
        // Simulate the directory that an interrupted migration leaves.
        std::fs::create_dir_all(dir.path().join(TEMPLATE_DIR).join("keyspaces/0")).unwrap();
        for _ in 0..2 {
            assert_eq!(
                FjallIndex::open(dir.path())
                    .unwrap()
                    .get(b"k")
                    .unwrap()
                    .unwrap(),
                b"v"
            );
        }
        assert!(has_current_settings(&open().0.config));
        assert!(!dir.path().join(TEMPLATE_DIR).exists());
    }
}
