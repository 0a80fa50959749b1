//! The compaction filter of the storage index. The *engine*, the library lsm-tree, calls it during
//! every merge (compaction). The filter has three tasks:
//!
//! - Abort a merge before the disk is full.
//! - When a single table is rewritten to free space, drop the values that newer tables replace.
//! - Sync the new tables in advance, so that the engine holds the tree's lock for less time.

use std::fs::File;
use std::io;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lsm_tree::compaction::filter::Context;
use lsm_tree::compaction::{CompactionFilter, Factory, ItemAccessor, Verdict};
use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::{InternalValue, SeqNo, Table};
use parking_lot::Mutex;

use crate::index::fjall::KEYSPACE_DIR;
use crate::index::manifest;
use crate::space;

/// Free space that a compaction leaves for logs and small files.
const MARGIN_BYTES: u64 = 8 * 1024 * 1024;
/// A compaction checks the free space each time it has written this many bytes. A compaction that
/// writes less than this in total may use part of the [`MARGIN_BYTES`].
const SPACE_CHECK_INTERVAL_BYTES: u64 = 1024 * 1024;
/// How many of the newest table files `GuardFilter::sync_output` syncs. Syncing a table that is
/// already on disk costs almost nothing.
const SYNCED_FILES_MAX: usize = 8;

pub(super) struct CompactionGuard {
    dir: PathBuf,
    /// The current compaction drops each value whose key occurs in these tables. See
    /// [`CompactionGuard::dropping_keys_of`].
    newer_tables: AssertUnwindSafe<Mutex<Vec<Table>>>,
    /// Set when a merge has read all its input. The engine then locks the tree until the merge's
    /// output is in the manifest.
    pub(super) is_merge_finishing: Arc<AtomicBool>,
}

impl CompactionGuard {
    pub(super) fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            newer_tables: AssertUnwindSafe(Mutex::default()),
            is_merge_finishing: Arc::default(),
        }
    }

    /// Whether the disk has room for a compaction that writes `output_bytes`.
    pub(super) fn has_room(&self, output_bytes: u64) -> bool {
        let margin_bytes = if output_bytes < SPACE_CHECK_INTERVAL_BYTES {
            SPACE_CHECK_INTERVAL_BYTES
        } else {
            MARGIN_BYTES
        };
        has_free_space(&self.dir, output_bytes + margin_bytes)
    }

    /// Runs a compaction that drops every value whose key is in `newer_tables`. Those tables must
    /// be newer than all input tables of the compaction.
    pub(super) fn dropping_keys_of<T>(
        &self,
        newer_tables: Vec<Table>,
        compact: impl FnOnce() -> T,
    ) -> T {
        *self.newer_tables.lock() = newer_tables;
        let result = compact();
        self.newer_tables.lock().clear();
        result
    }
}

/// Whether the disk has `bytes` of free space, and enough free inodes. Returns true if the free
/// space is unknown, so that the write is attempted and reports the actual error.
fn has_free_space(dir: &Path, bytes: u64) -> bool {
    space::measure(dir)
        .ok()
        .is_none_or(|space| space.free_bytes >= bytes && space.has_inodes_for_checkpoint())
}

/// Searches the tables in order, and returns the first entry for `key`: a value or a tombstone.
pub(super) fn find_entry(tables: &[Table], key: &[u8]) -> lsm_tree::Result<Option<InternalValue>> {
    let key_hash = Builder::get_hash(key);
    let mut candidates = tables
        .iter()
        .filter(|table| table.metadata.key_range.contains_key(key));
    candidates
        .find_map(|table| table.get(key, SeqNo::MAX, key_hash).transpose())
        .transpose()
}

impl Factory for CompactionGuard {
    fn name(&self) -> &str {
        "guard"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(GuardFilter {
            dir: self.dir.clone(),
            newer_tables: self.newer_tables.lock().clone(),
            bytes_since_space_check: 0,
            has_large_output: false,
            is_merge_finishing: Arc::clone(&self.is_merge_finishing),
        })
    }
}

struct GuardFilter {
    dir: PathBuf,
    newer_tables: Vec<Table>,
    bytes_since_space_check: u64,
    has_large_output: bool,
    is_merge_finishing: Arc<AtomicBool>,
}

impl GuardFilter {
    /// Syncs the `SYNCED_FILES_MAX` newest table files, to cover the merge's last table. Syncing
    /// only the newest file would not be enough, because concurrent flushes add tables too.
    fn sync_output(&self) -> io::Result<()> {
        let keyspace_dir = self.dir.join(KEYSPACE_DIR);
        let newest_ids = manifest::table_file_ids(&keyspace_dir)?
            .into_iter()
            .rev()
            .take(SYNCED_FILES_MAX);
        newest_ids
            .map(|id| manifest::table_path(&keyspace_dir, id))
            .try_for_each(|path| File::open(path)?.sync_data())
    }
}

impl CompactionFilter for GuardFilter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        if !self.newer_tables.is_empty() && find_entry(&self.newer_tables, item.key())?.is_some() {
            return Ok(Verdict::Destroy);
        }

        self.bytes_since_space_check += (item.key().len() + item.value()?.len()) as u64;
        if self.bytes_since_space_check >= SPACE_CHECK_INTERVAL_BYTES {
            self.bytes_since_space_check = 0;
            self.has_large_output = true;
            if !has_free_space(&self.dir, MARGIN_BYTES) {
                return Err(io::Error::from(io::ErrorKind::StorageFull).into());
            }
        }

        Ok(Verdict::Keep)
    }

    fn finish(self: Box<Self>) {
        // An error can be ignored here: the engine syncs its last table again under the tree's
        // lock, and reports the error then.
        if self.has_large_output
            && let Err(error) = self.sync_output()
        {
            tracing::debug!(%error, "the tables of a merge were not synced in advance");
        }
        self.is_merge_finishing.store(true, Ordering::Release);
    }
}
