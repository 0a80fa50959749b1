//! How the tables of the index are laid out and cached, and how an index of an older release gets these settings.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use fjall::config::PartitioningPolicy;
use fjall::{Database, KeyspaceCreateOptions};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::fjall::{KEYSPACE, NAMES_DIR};

/// The block cache takes one part in so many of the memory. It is there for filters and block indexes, which need about
/// 2 MiB for a million small keys. Values come from the kernel's page cache, which takes all free memory.
const CACHE_SHARE: u64 = 512;
const CACHE_BYTES_MIN: u64 = 16 << 20;
const CACHE_BYTES_MAX: u64 = 1 << 30;
/// Larger than a memtable gets: we rotate it ourselves.
const MEMTABLE_NEVER_FULL: u64 = 1 << 40;
/// By level, whether a table's filter comes in small pieces; the last entry holds for all deeper levels. fjall begins one
/// level later. Whole ones of level 2 have up to 2 MB each and outgrow the cache, so each lookup would read them anew.
const FILTER_PARTITIONED: [bool; 3] = [false, false, true];
/// The same for the block index. Most lookups end at the filter, so even level 1 uses its indexes too rarely to keep them cached.
const INDEX_PARTITIONED: [bool; 2] = [false, true];
/// A temporary empty database whose settings are copied.
const TEMPLATE_DIR: &str = "template";

pub(super) fn cache_bytes(memory: Option<u64>) -> u64 {
    (memory.unwrap_or(0) / CACHE_SHARE).clamp(CACHE_BYTES_MIN, CACHE_BYTES_MAX)
}

pub(super) fn wanted() -> KeyspaceCreateOptions {
    KeyspaceCreateOptions::default()
        .max_memtable_size(MEMTABLE_NEVER_FULL)
        .manual_journal_persist(true)
        .index_block_partitioning_policy(PartitioningPolicy::new(INDEX_PARTITIONED))
        .filter_block_partitioning_policy(PartitioningPolicy::new(FILTER_PARTITIONED))
}

pub(super) fn are_wanted(stored: &KeyspaceCreateOptions) -> bool {
    let wanted = wanted();
    stored.index_block_partitioning_policy == wanted.index_block_partitioning_policy
        && stored.filter_block_partitioning_policy == wanted.filter_block_partitioning_policy
}

/// fjall stores the settings when it creates a keyspace, and has no call to change them. So the closed index swaps that record
/// with the one of an empty database, in one step. Each table describes its own layout, and gets the new one when it is compacted.
pub(super) fn replace(dir: &Path) -> io::Result<()> {
    let template = dir.join(TEMPLATE_DIR);
    remove_leftover(dir);
    let empty = Database::builder(&template).worker_threads_unchecked(0).open();
    empty.and_then(|empty| empty.keyspace(KEYSPACE, wanted).map(drop)).map_err(io::Error::other)?;
    renameat_with(CWD, template.join(NAMES_DIR), CWD, dir.join(NAMES_DIR), RenameFlags::EXCHANGE)?;
    File::open(dir.join(NAMES_DIR).join(".."))?.sync_all()?;
    remove_leftover(dir);
    Ok(())
}

pub(super) fn remove_leftover(dir: &Path) {
    let _mostly_absent = fs::remove_dir_all(dir.join(TEMPLATE_DIR));
}

#[cfg(test)]
mod tests {
    use fjall::{Database, KeyspaceCreateOptions};
    use lsm_tree::AbstractTree;

    use super::{KEYSPACE, TEMPLATE_DIR, are_wanted, cache_bytes};
    use crate::index::Index;
    use crate::index::fjall::FjallIndex;

    #[test]
    fn the_cache_follows_the_memory_within_bounds() {
        assert_eq!(
            [None, Some(1 << 30), Some(32 << 30), Some(4 << 40)].map(|memory| cache_bytes(memory) >> 20),
            [16, 16, 64, 1024]
        );
    }

    #[test]
    fn an_index_with_older_settings_gets_the_new_ones_and_keeps_its_keys() {
        let dir = tempfile::tempdir().unwrap();
        let open = || {
            let database = Database::builder(dir.path()).worker_threads_unchecked(0).open().unwrap();
            (database.keyspace(KEYSPACE, KeyspaceCreateOptions::default).unwrap(), database)
        };
        let old = open();
        assert!(!are_wanted(&old.0.config));
        old.0.tree.insert("k", "v", 7);
        old.0.tree.flush_active_memtable(0).unwrap();
        drop(old);
        // As an interrupted change leaves it.
        std::fs::create_dir_all(dir.path().join(TEMPLATE_DIR).join("keyspaces/0")).unwrap();
        for _ in 0..2 {
            assert_eq!(FjallIndex::open(dir.path()).unwrap().get(b"k").unwrap().unwrap(), b"v");
        }
        assert!(are_wanted(&open().0.config) && !dir.path().join(TEMPLATE_DIR).exists());
    }
}
