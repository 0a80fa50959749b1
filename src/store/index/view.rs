//! Gives readers and the inserting thread access to the memtables and tables of an LSM tree,
//! without taking the tree's lock.
//!
//! At the end of a merge (compaction), the library lsm-tree holds the tree's lock while it syncs
//! the last table and the manifest. Its own reads and inserts all take that lock, so on a slow disk
//! they would stall every request. So reads and inserts use a [`View`] instead. Each flush, merge
//! and memtable rotation publishes a new view.

use std::sync::Arc;

use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::{AbstractTree, AnyTree, InternalValue, Memtable, Result, SeqNo, Table, Tree};
use parking_lot::{Mutex, RwLock};

/// An iterator over the newest value of each key in a range.
pub(super) type Entries = Box<dyn DoubleEndedIterator<Item = Result<InternalValue>>>;

/// Scans a key range. The arguments are `from`, `to`, `seqno_limit` and `overlay`, as in
/// [`View::range_at`]. This is a closure because it captures a version of the tree, whose type
/// lsm-tree does not export.
type RangeScan = Box<dyn Fn(&[u8], &[u8], SeqNo, Option<Arc<Memtable>>) -> Entries + Send + Sync>;

/// The set of memtables and tables that a tree had at one moment. A view keeps the table files from
/// being deleted. It is not a snapshot: its active memtable keeps receiving inserts until that
/// memtable is sealed (closed to writes, and queued for a flush).
pub(super) struct View {
    pub active_memtable: Arc<Memtable>,
    /// The sealed memtables, the newest first.
    sealed_memtables: Vec<Arc<Memtable>>,
    /// The runs of tables, the newest first. The tables of a run are sorted and disjoint.
    runs: Vec<Vec<Table>>,
    pub level_0_run_count: usize,
    /// The version number of the manifest (the list of tables). It rises with every flush and
    /// merge.
    pub manifest_version: u64,
    pub tree: AnyTree,
    scan_range: RangeScan,
}

impl View {
    /// Captures the current state of `tree`. `sealed_memtables` lists the newest first. The view
    /// omits the memtables that have already been flushed.
    fn of(tree: &AnyTree, mut sealed_memtables: Vec<Arc<Memtable>>) -> Self {
        // Drop the flushed memtables from the list before listing the tables. In the opposite
        // order, a flush that finishes between the two steps would leave its entries in neither
        // list.
        sealed_memtables.truncate(tree.sealed_memtable_count());
        let version = tree.current_version();
        let runs = version
            .iter_levels()
            .flat_map(|level| level.iter())
            .map(|run| run.to_vec())
            .collect();

        let latest_version = tree.get_version_history_lock().latest_version();
        Self {
            active_memtable: Arc::clone(&latest_version.active_memtable),
            sealed_memtables,
            runs,
            level_0_run_count: version.level(0).map_or(0, |level| level.run_count()),
            manifest_version: version.id(),
            tree: tree.clone(),
            scan_range: Box::new(move |from, to, seqno_limit, overlay| {
                let overlay = overlay.map(|memtable| (memtable, SeqNo::MAX));
                Box::new(Tree::create_internal_range(
                    latest_version.clone(),
                    &(from..to),
                    seqno_limit,
                    overlay,
                ))
            }),
        }
    }

    /// The newest entry of a key, which may be a tombstone.
    pub fn get(&self, key: &[u8]) -> Result<Option<InternalValue>> {
        self.get_at(key, SeqNo::MAX)
    }

    /// Like [`Self::get`], but sees only changes with a sequence number below `seqno_limit`.
    pub fn get_at(&self, key: &[u8], seqno_limit: SeqNo) -> Result<Option<InternalValue>> {
        if let Some(entry) = self
            .memtables()
            .find_map(|memtable| memtable.get(key, seqno_limit))
        {
            return Ok(Some(entry));
        }

        let key_hash = Builder::get_hash(key);
        for table in self.tables_for(key) {
            if let Some(entry) = table.get(key, seqno_limit, key_hash)? {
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
        (self.scan_range)(from, to, SeqNo::MAX, None)
    }

    /// Like [`Self::range`], but sees only changes with a sequence number below `seqno_limit`, and
    /// applies those in `overlay` on top.
    pub fn range_at(
        &self,
        from: &[u8],
        to: &[u8],
        seqno_limit: SeqNo,
        overlay: Arc<Memtable>,
    ) -> Entries {
        (self.scan_range)(from, to, seqno_limit, Some(overlay))
    }

    pub fn tables(&self) -> impl Iterator<Item = &Table> {
        self.runs.iter().flatten()
    }

    pub fn runs(&self) -> impl Iterator<Item = &[Table]> {
        self.runs.iter().map(Vec::as_slice)
    }

    pub fn sealed_memtable_count(&self) -> usize {
        self.sealed_memtables.len()
    }

    pub fn highest_seqno(&self) -> Option<SeqNo> {
        let memtable_seqnos = self
            .memtables()
            .filter_map(|memtable| memtable.get_highest_seqno());
        memtable_seqnos
            .chain(self.tables().map(Table::get_highest_seqno))
            .max()
    }

    pub fn memtables(&self) -> impl Iterator<Item = &Arc<Memtable>> {
        std::iter::once(&self.active_memtable).chain(&self.sealed_memtables)
    }
}

/// Publishes the current [`View`] of a tree.
pub(super) struct ViewPublisher {
    current: RwLock<Arc<View>>,
    /// Serializes the threads that publish a view. Readers never take this lock, because a
    /// publisher may wait for the tree's lock while holding it.
    publish_lock: Mutex<()>,
}

impl ViewPublisher {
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
        self.publish(View::of(&old_view.tree, old_view.sealed_memtables.clone()));
    }

    /// Seals the active memtable, unless it is empty. Returns whether it did. No insert may run at
    /// the same time.
    pub fn rotate_memtable(&self) -> bool {
        let _publish_guard = self.publish_lock.lock();
        let old_view = self.current();
        let Some(newly_sealed) = old_view.tree.rotate_memtable() else {
            return false;
        };

        let sealed_memtables = std::iter::once(newly_sealed)
            .chain(old_view.sealed_memtables.iter().cloned())
            .collect();
        self.publish(View::of(&old_view.tree, sealed_memtables));
        true
    }

    /// Switches to a reopened tree. All memtables of the old tree must be flushed.
    pub fn switch_to(&self, tree: &AnyTree) {
        let _publish_guard = self.publish_lock.lock();
        self.publish(View::of(tree, Vec::new()));
    }

    fn publish(&self, view: View) {
        // The old view is dropped after the lock is released, because dropping it may delete files.
        let _old_view = std::mem::replace(&mut *self.current.write(), Arc::new(view));
    }
}
