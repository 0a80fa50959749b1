//! Gives readers and the inserting thread access to the memtables and tables of an LSM tree,
//! without taking the tree's lock.
//!
//! The library lsm-tree holds the write lock on its version history while it syncs the last table
//! of a merge and the manifest, and lsm-tree's own reads and inserts all take that lock. On a slow
//! disk that would stop every request. So whoever changes the tree publishes a [`View`] afterwards,
//! and nothing else takes the lock.

use std::sync::Arc;

use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::{AbstractTree, AnyTree, InternalValue, Memtable, Result, SeqNo, Table, Tree};
use parking_lot::{Mutex, RwLock};

/// The newest value of each key in a range.
pub(super) type Entries = Box<dyn DoubleEndedIterator<Item = Result<InternalValue>>>;

/// Scans a range. Takes the bounds, the first sequence number to ignore, and changes to apply on
/// top. It is a closure because lsm-tree does not export the type of the version that the closure
/// captures.
type RangeScan = Box<dyn Fn(&[u8], &[u8], SeqNo, Option<Arc<Memtable>>) -> Entries + Send + Sync>;

/// The memtables and tables of a tree at one moment. A view keeps the table files from being
/// deleted. Later inserts are visible until the active memtable is sealed (closed to writes, and
/// queued for a flush).
pub(super) struct View {
    pub active_memtable: Arc<Memtable>,
    /// The sealed memtables, the newest first.
    sealed: Vec<Arc<Memtable>>,
    /// The runs of tables, the newest first. The tables of a run are sorted and disjoint.
    runs: Vec<Vec<Table>>,
    pub level_0_runs: usize,
    /// The version number of the manifest (the list of tables). It rises with every flush and
    /// merge.
    pub manifest_version: u64,
    pub tree: AnyTree,
    range: RangeScan,
}

impl View {
    /// Captures the current state of `tree`. Memtables in `sealed` that have been flushed since are
    /// left out.
    fn of(tree: &AnyTree, mut sealed: Vec<Arc<Memtable>>) -> Self {
        // The memtables are counted before the tables are listed, so that a concurrent flush leaves
        // its entries in a memtable, a table or both.
        sealed.truncate(tree.sealed_memtable_count());
        let version = tree.current_version();
        let runs = version
            .iter_levels()
            .flat_map(|level| level.iter())
            .map(|run| run.to_vec())
            .collect();

        let latest = tree.get_version_history_lock().latest_version();
        Self {
            active_memtable: Arc::clone(&latest.active_memtable),
            sealed,
            runs,
            level_0_runs: version.level(0).map_or(0, |level| level.run_count()),
            manifest_version: version.id(),
            tree: tree.clone(),
            range: Box::new(move |from, to, seqno_limit, pending| {
                let pending = pending.map(|memtable| (memtable, SeqNo::MAX));
                Box::new(Tree::create_internal_range(
                    latest.clone(),
                    &(from..to),
                    seqno_limit,
                    pending,
                ))
            }),
        }
    }

    /// The newest entry of a key, which may be a removal.
    pub fn get(&self, key: &[u8]) -> Result<Option<InternalValue>> {
        if let Some(entry) = self.get_in_memory(key) {
            return Ok(Some(entry));
        }

        let hash = Builder::get_hash(key);
        for table in self.tables_for(key) {
            if let Some(entry) = table.get(key, SeqNo::MAX, hash)? {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    pub fn get_in_memory(&self, key: &[u8]) -> Option<InternalValue> {
        self.memtables()
            .find_map(|memtable| memtable.get(key, SeqNo::MAX))
    }

    /// The tables whose range includes a key, the newest first.
    pub fn tables_for<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = &'a Table> {
        self.runs.iter().filter_map(move |run| {
            let table =
                run.get(run.partition_point(|table| &**table.metadata.key_range.max() < key))?;
            table.metadata.key_range.contains_key(key).then_some(table)
        })
    }

    /// The values in `from..to`.
    pub fn range(&self, from: &[u8], to: &[u8]) -> Entries {
        (self.range)(from, to, SeqNo::MAX, None)
    }

    /// Like [`Self::range`], but sees only changes with a sequence number below `seqno_limit`, and
    /// applies those in `pending` on top.
    pub fn range_at(
        &self,
        from: &[u8],
        to: &[u8],
        seqno_limit: SeqNo,
        pending: Arc<Memtable>,
    ) -> Entries {
        (self.range)(from, to, seqno_limit, Some(pending))
    }

    pub fn tables(&self) -> impl Iterator<Item = &Table> {
        self.runs.iter().flatten()
    }

    pub fn sealed_memtable_count(&self) -> usize {
        self.sealed.len()
    }

    pub fn highest_seqno(&self) -> Option<SeqNo> {
        let in_memory = self
            .memtables()
            .filter_map(|memtable| memtable.get_highest_seqno());
        in_memory
            .chain(self.tables().map(Table::get_highest_seqno))
            .max()
    }

    fn memtables(&self) -> impl Iterator<Item = &Arc<Memtable>> {
        std::iter::once(&self.active_memtable).chain(&self.sealed)
    }
}

/// Publishes the current [`View`] of a tree.
pub(super) struct Views {
    current: RwLock<Arc<View>>,
    /// Serializes the threads that publish a view. Readers never take this lock, because its holder
    /// may wait for the tree's lock.
    publish_lock: Mutex<()>,
}

impl Views {
    pub fn new(tree: &AnyTree) -> Self {
        Self {
            current: RwLock::new(Arc::new(View::of(tree, Vec::new()))),
            publish_lock: Mutex::new(()),
        }
    }

    pub fn current(&self) -> Arc<View> {
        Arc::clone(&self.current.read())
    }

    /// Publishes the result of a flush or a merge.
    pub fn refresh(&self) {
        let _publish_guard = self.publish_lock.lock();
        let old_view = self.current();
        self.publish(View::of(&old_view.tree, old_view.sealed.clone()));
    }

    /// Seals the active memtable, unless it is empty. Returns whether it did. No insert may run at
    /// the same time.
    pub fn rotate_memtable(&self) -> bool {
        let _publish_guard = self.publish_lock.lock();
        let old_view = self.current();
        let Some(newly_sealed) = old_view.tree.rotate_memtable() else {
            return false;
        };

        let sealed = std::iter::once(newly_sealed)
            .chain(old_view.sealed.iter().cloned())
            .collect();
        self.publish(View::of(&old_view.tree, sealed));
        true
    }

    /// Switches to a reopened tree. All memtables of the old tree must be flushed.
    pub fn switch_to(&self, tree: &AnyTree) {
        let _publish_guard = self.publish_lock.lock();
        self.publish(View::of(tree, Vec::new()));
    }

    fn publish(&self, view: View) {
        // The old view is dropped after the lock is released, because dropping it may delete files.
        let _old = std::mem::replace(&mut *self.current.write(), Arc::new(view));
    }
}
