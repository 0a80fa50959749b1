//! Gives an index of release 0.1.0 to 0.4.0 today's settings. Its filters and block indexes were
//! not partitioned.
//!
//! The other differences of those directories need no code of their own, because they are also
//! repairs: a peer certificate without the node's name is reissued, outdated summaries are rebuilt,
//! and the collector moves chunks out of the tree.

use std::fs::File;
use std::io;
use std::path::Path;

use fjall::KeyspaceCreateOptions;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::fjall::NAMES_DIR;
use super::settings;

pub(super) fn has_current_settings(stored: &KeyspaceCreateOptions) -> bool {
    let current = settings::keyspace_options();
    stored.index_block_partitioning_policy == current.index_block_partitioning_policy
        && stored.filter_block_partitioning_policy == current.filter_block_partitioning_policy
}

/// fjall stores the settings when it creates a keyspace, and has no call to change them. So the
/// closed index swaps that record with the one of an empty database, in one step. Each table
/// describes its own layout, and gets the new one when it is compacted.
pub(super) fn replace_settings(dir: &Path) -> io::Result<()> {
    let template = settings::create_template(dir)?;
    renameat_with(
        CWD,
        template.join(NAMES_DIR),
        CWD,
        dir.join(NAMES_DIR),
        RenameFlags::EXCHANGE,
    )?;
    File::open(dir.join(NAMES_DIR).join(".."))?.sync_all()?;
    settings::remove_leftover(dir);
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
        let old = open();
        assert!(!has_current_settings(&old.0.config));
        old.0.tree.insert("k", "v", 7);
        old.0.tree.flush_active_memtable(0).unwrap();
        drop(old);
        // As an interrupted change leaves it.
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
