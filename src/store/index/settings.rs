//! The options of the storage index, an LSM tree of the library fjall: the layout of its tables and
//! the size of its block cache.

use std::path::{Path, PathBuf};
use std::{fs, io};

use fjall::config::PartitioningPolicy;
use fjall::{Database, KeyspaceCreateOptions};

use super::fjall::{KEYSPACE, KEYSPACE_NAMES_DIR, VERSION_FILE};
use crate::data_dir::sync_parent;

/// By default, the block cache's size is `memory size / CACHE_DIVISOR`. The cache holds Bloom
/// filters and block indexes, which need about 2 MiB for a million small keys. Values are cached by
/// the kernel's page cache, which takes all free memory.
const CACHE_DIVISOR: u64 = 512;
/// On a machine with little memory, the block cache gets `memory size / SMALL_CACHE_DIVISOR`, up to
/// this limit. The Bloom filters must fit in the block cache there, because compactions evict them
/// from the small page cache.
const SMALL_CACHE_BYTES_MAX: u64 = 64 << 20;
const SMALL_CACHE_DIVISOR: u64 = 16;
const CACHE_BYTES_MIN: u64 = 16 << 20;
const CACHE_BYTES_MAX: u64 = 1 << 30;
/// No memtable reaches this size, so fjall never rotates one. The index rotates memtables itself.
const UNREACHABLE_MEMTABLE_BYTES: u64 = 1 << 40;
/// The directory of a temporary, empty database with the current settings. Its metadata files are
/// moved into the index, to repair the index or to update its settings.
pub(super) const TEMPLATE_DIR: &str = "template";
const LOCK_FILE: &str = "lock";

pub(super) fn cache_bytes(memory_bytes: Option<u64>) -> u64 {
    let memory_bytes = memory_bytes.unwrap_or(0);
    let small_machine_bytes = (memory_bytes / SMALL_CACHE_DIVISOR).min(SMALL_CACHE_BYTES_MAX);
    (memory_bytes / CACHE_DIVISOR)
        .max(small_machine_bytes)
        .clamp(CACHE_BYTES_MIN, CACHE_BYTES_MAX)
}

/// The options of the index's keyspace (fjall's term for a tree).
///
/// Bloom filters and block indexes are partitioned into small blocks. An unpartitioned filter or
/// index could reach 3 MB, too large for a shard of the block cache, so every lookup would reread
/// it from the file. Level 0 is partitioned too, because its tables can move to deeper levels
/// without being rewritten.
pub(super) fn keyspace_options() -> KeyspaceCreateOptions {
    KeyspaceCreateOptions::default()
        .max_memtable_size(UNREACHABLE_MEMTABLE_BYTES)
        .manual_journal_persist(true)
        .index_block_partitioning_policy(PartitioningPolicy::all(true))
        .filter_block_partitioning_policy(PartitioningPolicy::all(true))
}

/// Recreates fjall's bookkeeping files in a closed database, and leaves the keyspace's data
/// untouched. If this is interrupted, the database fails to open, so the next start calls this
/// function again.
pub(super) fn recreate_engine_files(dir: &Path) -> io::Result<()> {
    let template_dir = create_template(dir)?;
    if dir.join(KEYSPACE_NAMES_DIR).exists() {
        fs::remove_dir_all(dir.join(KEYSPACE_NAMES_DIR))?;
    }

    // Restore `KEYSPACE_NAMES_DIR` last, so that an interrupted repair is repeated. The index
    // refuses to open without that directory, because fjall would then delete the keyspace.
    for name in [LOCK_FILE, VERSION_FILE, KEYSPACE_NAMES_DIR] {
        let path = dir.join(name);
        fs::rename(template_dir.join(name), &path)?;
        sync_parent(&path)?;
    }
    remove_template(dir);
    Ok(())
}

pub(super) fn create_template(dir: &Path) -> io::Result<PathBuf> {
    let template_dir = dir.join(TEMPLATE_DIR);
    remove_template(dir);
    let database = Database::builder(&template_dir)
        .worker_threads_unchecked(0)
        .open();
    database
        .and_then(|database| database.keyspace(KEYSPACE, keyspace_options).map(drop))
        .map_err(io::Error::other)?;
    Ok(template_dir)
}

pub(super) fn remove_template(dir: &Path) {
    let _best_effort = fs::remove_dir_all(dir.join(TEMPLATE_DIR));
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use fjall::Database;
    use lsm_tree::compaction::MoveDown;
    use lsm_tree::{AbstractTree, SeqNo};

    use super::{KEYSPACE, cache_bytes};

    #[test]
    fn cache_size_scales_with_memory_within_bounds() {
        assert_eq!(
            [
                None,
                Some(512 << 20),
                Some(1 << 30),
                Some(32 << 30),
                Some(64 << 30),
                Some(4 << 40)
            ]
            .map(|memory| cache_bytes(memory) >> 20),
            [16, 32, 64, 64, 128, 1024]
        );
    }

    #[test]
    fn lookups_read_few_bytes_even_if_the_filter_exceeds_the_cache() {
        let bytes_read = || -> u64 {
            let io_counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
            io_counters
                .lines()
                .find_map(|line| line.strip_prefix("rchar: "))
                .unwrap()
                .parse()
                .unwrap()
        };

        let dir = tempfile::tempdir().unwrap();
        let open = || {
            let database = Database::builder(dir.path())
                .cache_size(1)
                .worker_threads_unchecked(0)
                .open()
                .unwrap();
            (
                database
                    .keyspace(KEYSPACE, super::keyspace_options)
                    .unwrap(),
                database,
            )
        };
        let keyspace_and_database = open();
        (0..50_000_u32).for_each(|key| {
            _ = keyspace_and_database
                .0
                .tree
                .insert(key.to_be_bytes(), "", 1)
        });
        keyspace_and_database
            .0
            .tree
            .flush_active_memtable(0)
            .unwrap();
        keyspace_and_database
            .0
            .tree
            .compact(Arc::new(MoveDown(0, 6)), 0)
            .unwrap();
        drop(keyspace_and_database);

        let (keyspace, _database) = open();
        let bytes_before = bytes_read();
        assert!(
            keyspace
                .tree
                .get(7_u32.to_be_bytes(), SeqNo::MAX)
                .unwrap()
                .is_some()
        );
        let lookup_bytes = bytes_read() - bytes_before;
        assert!(lookup_bytes < 32 * 1024, "{lookup_bytes}");
    }
}
