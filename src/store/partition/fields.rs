//! Stores the rows of the secondary indexes on JSON fields (`proto::kv::index`) in a separate LSM
//! tree, which exists only while such an index is defined. This module reads the tree for queries,
//! and `indexer` writes it. A row's position is the field's value followed by the object's key.
//!
//! ```text
//! [0: u64]                         → version · the indexes, each with the partitions that are built
//! [id of the index: u64][position] → [partition: u8]
//! ```
//! The tree is derived from the objects, so it is rebuilt if it is missing, damaged or outdated. An
//! index is also rebuilt if the scrub (the daily data check) finds a row missing: see `check`.

mod check;
pub(crate) mod indexer;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_proto::cluster::merkle::LeafSet;
use ringfort_proto::kv::index::{self, Candidates, IndexResponse, Search};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::rows::{Partitions, ScanOrder};

use super::Store;
use crate::disk::Disk;
use crate::index::fjall::FjallIndex;
use crate::index::table_check::TableCheck;
use crate::index::{END_OF_KEYS, Index, IndexError};

/// The most rows that one search reads, including those of other partitions or prefixes.
const SCANNED_ROWS_MAX: usize = 50_000;
/// Limits the total size of the positions in one response.
const RESPONSE_BYTES_MAX: usize = 512 * 1024;
/// The overlay (the writes not yet indexed) has a size limit. A value with fewer list elements than
/// this counts only its own size toward that limit, and nothing for its rows.
const CHARGED_ELEMENTS_MIN: usize = 64;
/// The bytes that one row counts toward the overlay's limit. A full overlay then corresponds to
/// about two million rows, which take seconds to write.
const ROW_CHARGE_BYTES: usize = 32;

/// The indexes by id, each with the partitions that are built.
type BuildProgress = BTreeMap<u64, (index::Index, Partitions)>;

/// State shared by the indexer and queries.
#[derive(Default)]
pub struct FieldIndexes {
    tree: RwLock<Option<FjallIndex>>,
    build_progress: Mutex<BuildProgress>,
    /// A new list of configured indexes that the indexer has not picked up yet.
    new_configuration: Mutex<Option<Vec<index::Index>>>,
    /// The buckets that have an index.
    indexed_buckets: RwLock<BTreeSet<BucketId>>,
    is_damaged: AtomicBool,
    /// Keys for which the scrub found a row missing. The indexer checks them again.
    keys_to_recheck: Mutex<Vec<IndexKey>>,
    /// How many times an index was rebuilt because it lacked a row.
    missing_row_rebuilds: AtomicU64,
    /// Why the tree was last discarded. Cleared when the rebuild completes.
    failure: Mutex<Option<String>>,
}

fn row_key(id: u64, position: &[u8]) -> Vec<u8> {
    [&id.to_be_bytes(), position].concat()
}

impl FieldIndexes {
    /// The partitions in which an index is built.
    pub fn built_partitions(&self, index: &index::Index) -> Partitions {
        self.build_progress
            .lock()
            .get(&index.id())
            .map(|(_, built)| *built)
            .unwrap_or_default()
    }

    pub fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// How often an index was built again because it lacked a row.
    pub fn missing_row_rebuilds(&self) -> u64 {
        self.missing_row_rebuilds.load(Ordering::Relaxed)
    }

    /// The bytes that a record counts toward the limit of the overlay. An index on a list makes a
    /// row of each element, so a small value can cause much work. The number of commas in the value
    /// estimates the number of its elements without parsing it.
    pub(super) fn overlay_cost_bytes(&self, key: &IndexKey, record: &[u8]) -> usize {
        if record.len() < CHARGED_ELEMENTS_MIN * 2
            || !self.indexed_buckets.read().contains(&key.bucket())
        {
            return record.len();
        }

        let elements = record
            .iter()
            .filter(|byte| **byte == b',')
            .take(index::ELEMENTS_MAX)
            .count();
        let row_bytes = if elements < CHARGED_ELEMENTS_MIN {
            0
        } else {
            ROW_CHARGE_BYTES + key.as_bytes().len() / 8
        };
        record.len().max(elements * row_bytes)
    }

    pub(super) fn table_checks(&self) -> Vec<TableCheck> {
        self.tree
            .read()
            .as_ref()
            .map_or_else(Vec::new, |tree| tree.table_checks(&[], &END_OF_KEYS))
    }

    /// Makes the indexer rebuild the tree.
    fn report_damage(&self, error: &dyn std::fmt::Display) {
        *self.failure.lock() = Some(error.to_string());
        self.is_damaged.store(true, Ordering::Release);
    }

    /// Bytes on disk.
    pub fn bytes(&self) -> u64 {
        self.tree
            .try_read()
            .and_then(|tree| tree.as_ref().map(Index::bytes))
            .unwrap_or(0)
    }

    pub(super) fn set_short_of_space(&self, is_short: bool) {
        if let Some(tree) = self.tree.try_read()
            && let Some(tree) = tree.as_ref()
        {
            tree.set_short_of_space(is_short);
        }
    }
}

fn scan(tree: &FjallIndex, search: &Search) -> Result<Candidates, IndexError> {
    let id = search.index.id();
    let mut candidates = Candidates::default();
    let mut scanned_rows = 0;
    let mut bytes = 0;
    let from = row_key(id, &search.range.from.0);
    let to = row_key(id, &search.range.to.0);

    let mut visit = |row: &[u8], partition: &[u8]| {
        let position = row.get(size_of::<u64>()..).unwrap_or_default();
        let is_requested = partition
            .first()
            .is_some_and(|partition| search.partitions.contains(PartitionId(*partition)));
        if is_requested
            && index::key_of(position).is_some_and(|key| key.starts_with(&search.key_prefix.0))
        {
            candidates.positions.push(Blob(position.to_vec().into()));
            bytes += position.len();
        }

        scanned_rows += 1;
        if candidates.positions.len() < search.limit as usize
            && scanned_rows < SCANNED_ROWS_MAX
            && bytes < RESPONSE_BYTES_MAX
        {
            return ControlFlow::Continue(());
        }
        candidates.scanned_through = Some(Blob(position.to_vec().into()));
        ControlFlow::Break(())
    };

    match search.range.order {
        _ if from >= to => {}
        ScanOrder::Forward => tree.scan(&from, &to, &mut visit)?,
        ScanOrder::Backward => tree.scan_back(&from, &to, &mut visit)?,
    }
    Ok(candidates)
}

impl<D: Disk, I: Index> Store<D, I> {
    pub fn field_indexes(&self) -> &FieldIndexes {
        &self.shared.field_indexes
    }

    /// Sets the configured indexes. New ones are built in the background, and all others are
    /// removed.
    pub fn set_field_indexes(&self, indexes: Vec<index::Index>) {
        *self.shared.field_indexes.new_configuration.lock() = Some(indexes);
        self.index_progress.wake();
    }

    /// Throws away a damaged tree of field indexes, and builds it again.
    pub fn rebuild_field_indexes(&self, cause: &dyn std::fmt::Display) {
        self.shared.field_indexes.report_damage(cause);
        self.index_progress.wake();
    }

    /// Returns the next matching positions, for the objects that the main index held when the
    /// search began. Blocks.
    pub fn search_field_index(&self, search: &Search) -> IndexResponse {
        let bucket = search.index.bucket;
        let has_lost_keys = |partition: &PartitionId| {
            self.shared
                .gaps
                .affects_listing(*partition, bucket, LeafSet::ALL, [None, None])
        };
        let lost_partitions: Partitions = search.partitions.iter().filter(has_lost_keys).collect();
        if lost_partitions.is_empty() {
            self.search_despite_gaps(search)
        } else {
            IndexResponse::Unavailable(lost_partitions)
        }
    }

    /// Like [`Self::search_field_index`], but also searches partitions in which the main index has lost keys.
    /// The result may omit lost keys, or include keys that cannot be read.
    pub fn search_despite_gaps(&self, search: &Search) -> IndexResponse {
        let fields = &self.shared.field_indexes;
        let tree = fields.tree.read();
        let built = fields.built_partitions(&search.index);
        let unbuilt_partitions: Partitions = search
            .partitions
            .iter()
            .filter(|partition| !built.contains(*partition))
            .collect();
        let result = match tree.as_ref() {
            Some(tree) if unbuilt_partitions.is_empty() => scan(tree, search),
            Some(_) | None => return IndexResponse::Building(unbuilt_partitions),
        };

        // Detect an index that was removed during the scan. The indexer takes an index out of
        // `built` before it removes any of its rows.
        let is_still_built = fields.built_partitions(&search.index).intersection(built) == built;
        drop(tree);

        match result {
            Ok(candidates) if is_still_built => return IndexResponse::Found(candidates),
            Ok(_) => {}
            Err(error) => self.rebuild_field_indexes(&error),
        }
        IndexResponse::Building(search.partitions)
    }
}
