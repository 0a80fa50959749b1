//! Reads large objects through a small, separate cache. If they went through the main block cache,
//! one file download would evict the Bloom filters that every other read needs. The `lsm-tree`
//! crate binds each table to one block cache when it opens the table. So this module opens each
//! table a second time, with the separate cache.

use std::collections::BTreeMap;
use std::sync::Arc;

use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::{AbstractTree, Cache, Result, SeqNo, Slice, Table, TableId};
use parking_lot::Mutex;

use crate::cache_size;
use crate::index::view::View;

/// Enough for one popular file, such as a firmware image that many devices download.
const CACHE_BYTES: u64 = 24 << 20;

pub(super) struct LargeObjectReader {
    cache: Arc<Cache>,
    reopened_tables: Mutex<BTreeMap<TableId, Table>>,
}

impl LargeObjectReader {
    pub(super) fn new() -> Self {
        let cache = Arc::new(Cache::with_capacity_bytes(cache_size::scaled_for_tests(
            CACHE_BYTES,
        )));
        Self {
            cache,
            reopened_tables: Mutex::default(),
        }
    }

    /// Reads a key from the tables. Returns `None` if the key is absent, or if a memtable has a
    /// newer change for the key. After `None`, the caller must fall back to an ordinary read.
    pub(super) fn get(&self, view: &View, key: &[u8]) -> Result<Option<Slice>> {
        if view.get_in_memory(key).is_some() {
            return Ok(None);
        }

        let key_hash = Builder::get_hash(key);
        for table in view.tables_for(key) {
            if let Some(entry) = self.reopen(view, table)?.get(key, SeqNo::MAX, key_hash)? {
                return Ok((!entry.is_tombstone()).then_some(entry.value));
            }
        }
        Ok(None)
    }

    /// Closes all reopened tables. Call this after the LSM tree itself has been reopened.
    pub(super) fn clear(&self) {
        self.reopened_tables.lock().clear();
    }

    fn reopen(&self, view: &View, table: &Table) -> Result<Table> {
        if let Some(reopened_table) = self.reopened_tables.lock().get(&table.id()) {
            return Ok(reopened_table.clone());
        }

        // Share the tree's file descriptor cache. The file of a deleted table is then closed even
        // if the table is still in `self.reopened_tables`.
        let descriptors = view.tree.tree_config().descriptor_table.clone();
        let path = table.path.to_path_buf();
        let cache = Arc::clone(&self.cache);
        let tree_id = view.tree.id();
        let reopened_table = Table::recover(
            path,
            table.checksum(),
            table.global_seqno(),
            tree_id,
            cache,
            descriptors,
            false,
            false,
        )?;

        let mut reopened_tables = self.reopened_tables.lock();
        *reopened_tables = view
            .tables()
            .filter_map(|table| reopened_tables.remove_entry(&table.id()))
            .collect();
        reopened_tables.insert(table.id(), reopened_table.clone());
        Ok(reopened_table)
    }
}
