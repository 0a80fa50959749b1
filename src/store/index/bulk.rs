//! Reads large objects through a small cache of their own. In the main cache one download would replace the filters that
//! every other read needs. lsm-tree caches each block that it loads, so each table is opened a second time with that cache.

use std::collections::BTreeMap;
use std::sync::Arc;

use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::{AbstractTree, AnyTree, Cache, Result, SeqNo, Slice, Table, TableId};
use parking_lot::Mutex;

use crate::cache_size;

/// Enough for one firmware image that many devices want.
const CACHE_BYTES: u64 = 24 << 20;

pub(super) struct BulkReader {
    cache: Arc<Cache>,
    reopened: Mutex<BTreeMap<TableId, Table>>,
}

impl BulkReader {
    pub(super) fn new() -> Self {
        let cache = Arc::new(Cache::with_capacity_bytes(cache_size::scaled(CACHE_BYTES)));
        Self { cache, reopened: Mutex::default() }
    }

    /// `None` also if a memtable may have a newer change.
    pub(super) fn get(&self, tree: &AnyTree, key: &[u8]) -> Result<Option<Slice>> {
        // In the order in which changes move, so that none is missed.
        if tree.active_memtable().get(key, SeqNo::MAX).is_some() || tree.sealed_memtable_count() > 0 {
            return Ok(None);
        }
        // The version keeps its files from being deleted.
        let version = tree.current_version();
        let hash = Builder::get_hash(key);
        for table in version.iter_levels().flat_map(|level| level.iter()).filter_map(|run| run.get_for_key(key)) {
            if let Some(entry) = self.reopen(tree, table)?.get(key, SeqNo::MAX, hash)? {
                return Ok((!entry.is_tombstone()).then_some(entry.value));
            }
        }
        Ok(None)
    }

    fn reopen(&self, tree: &AnyTree, table: &Table) -> Result<Table> {
        if let Some(reopened) = self.reopened.lock().get(&table.id()) {
            return Ok(reopened.clone());
        }
        // With the tree's descriptors, a deleted table's file is closed although the map below still has the table.
        let descriptors = tree.tree_config().descriptor_table.clone();
        let path = table.path.to_path_buf();
        let cache = Arc::clone(&self.cache);
        let reopened =
            Table::recover(path, table.checksum(), table.global_seqno(), tree.id(), cache, descriptors, false, false)?;
        let mut all = self.reopened.lock();
        *all = tree.current_version().iter_tables().filter_map(|table| all.remove_entry(&table.id())).collect();
        all.insert(table.id(), reopened.clone());
        Ok(reopened)
    }
}
