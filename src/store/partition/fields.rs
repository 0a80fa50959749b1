//! Stores the rows of the secondary indexes on JSON fields (`proto::kv::index`) in a separate LSM
//! tree. The tree exists only while such an index is defined. This module reads the tree for
//! queries, and `indexer` writes it. A row's key is the index id and a *position*: the field's
//! value followed by the object's key.
//!
//! ```text
//! [0: u64]                         → format version · the build progress of each index
//! [id of the index: u64][position] → [partition: u8]
//! ```
//! The tree is derived from the objects, so it is rebuilt if it is missing, damaged or outdated. A
//! single index is rebuilt if the scrub (the daily data check) finds that one of its rows is
//! missing: see the module `check`.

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
use ringfort_proto::kv::index::{self, Candidates, IndexResponse, SearchRequest};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::rows::{Partitions, ScanOrder};

use super::Store;
use crate::disk::Disk;
use crate::index::fjall::FjallIndex;
use crate::index::table_check::TableCheck;
use crate::index::{END_OF_KEYS, Index, IndexError};

/// The most rows that one search reads. This includes rows whose partition or key prefix does not
/// match.
const SCANNED_ROWS_MAX: usize = 50_000;
/// Limits the total size of the positions in one response.
const RESPONSE_BYTES_MAX: usize = 512 * 1024;
/// The number of list elements from which a value's index rows count against the size limit of the
/// *overlay*. The overlay holds writes in memory until they are indexed.
const LARGE_LIST_ELEMENTS_MIN: usize = 64;
/// The base cost of one row against the overlay's limit. At this cost, a full overlay corresponds
/// to about two million rows, which take seconds to write.
const ROW_COST_BYTES: usize = 32;

/// Maps each index id to its definition, and to the partitions for which the index is fully built.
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
    /// The last error that caused or delayed a rebuild. Cleared when all indexes are built.
    failure: Mutex<Option<String>>,
}

fn row_key(index_id: u64, position: &[u8]) -> Vec<u8> {
    [&index_id.to_be_bytes(), position].concat()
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

    /// How many times an index was rebuilt because it lacked a row.
    pub fn missing_row_rebuilds(&self) -> u64 {
        self.missing_row_rebuilds.load(Ordering::Relaxed)
    }

    /// A record's cost against the overlay's size limit: the larger of the record's size and the
    /// cost of its index rows. An index on a list has one row per element, so a small value can
    /// cause much work. To avoid parsing the value, its element count is estimated by counting
    /// commas.
    pub(super) fn overlay_cost_bytes(&self, key: &IndexKey, record: &[u8]) -> usize {
        if record.len() < LARGE_LIST_ELEMENTS_MIN * 2
            || !self.indexed_buckets.read().contains(&key.bucket())
        {
            return record.len();
        }

        let element_count = record
            .iter()
            .filter(|byte| **byte == b',')
            .take(index::ELEMENTS_MAX)
            .count();
        let cost_per_row = if element_count < LARGE_LIST_ELEMENTS_MIN {
            0
        } else {
            ROW_COST_BYTES + key.as_bytes().len() / 8
        };
        record.len().max(element_count * cost_per_row)
    }

    /// Returns one checksum verification, not yet started, for each table of the indexes' LSM tree.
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

    /// The tree's size on disk, or 0 if the tree is absent or is being replaced.
    pub fn disk_bytes(&self) -> u64 {
        self.tree
            .try_read()
            .and_then(|tree| tree.as_ref().map(Index::disk_bytes))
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

fn scan(tree: &FjallIndex, search: &SearchRequest) -> Result<Candidates, IndexError> {
    let index_id = search.index.id();
    let mut candidates = Candidates::default();
    let mut scanned_row_count = 0;
    let mut response_bytes = 0;
    let start_key = row_key(index_id, &search.range.from.0);
    let end_key = row_key(index_id, &search.range.to.0);

    let mut visit = |row: &[u8], partition: &[u8]| {
        let position = row.get(size_of::<u64>()..).unwrap_or_default();
        let is_requested = partition
            .first()
            .is_some_and(|partition| search.partitions.contains(PartitionId(*partition)));
        if is_requested
            && index::key_of(position).is_some_and(|key| key.starts_with(&search.key_prefix.0))
        {
            candidates.positions.push(Blob(position.to_vec().into()));
            response_bytes += position.len();
        }

        scanned_row_count += 1;
        if candidates.positions.len() < search.limit as usize
            && scanned_row_count < SCANNED_ROWS_MAX
            && response_bytes < RESPONSE_BYTES_MAX
        {
            return ControlFlow::Continue(());
        }
        candidates.scanned_through = Some(Blob(position.to_vec().into()));
        ControlFlow::Break(())
    };

    match search.range.order {
        _ if start_key >= end_key => {}
        ScanOrder::Forward => tree.scan(&start_key, &end_key, &mut visit)?,
        ScanOrder::Backward => tree.scan_back(&start_key, &end_key, &mut visit)?,
    }
    Ok(candidates)
}

impl<D: Disk, I: Index> Store<D, I> {
    pub fn field_indexes(&self) -> &FieldIndexes {
        &self.shared.field_indexes
    }

    /// Sets the configured indexes. New indexes are built in the background. Indexes that are not
    /// in the list are removed.
    pub fn set_field_indexes(&self, indexes: Vec<index::Index>) {
        *self.shared.field_indexes.new_configuration.lock() = Some(indexes);
        self.index_progress.wake();
    }

    /// Schedules a rebuild of all field indexes, because their tree is damaged.
    pub fn rebuild_field_indexes(&self, cause: &dyn std::fmt::Display) {
        self.shared.field_indexes.report_damage(cause);
        self.index_progress.wake();
    }

    /// Returns the next page of matching positions. The search covers the objects that were in the
    /// main index (the tree of objects) when it began. This call blocks the thread.
    pub fn search_field_index(&self, search: &SearchRequest) -> IndexResponse {
        let bucket = search.index.bucket;
        let has_lost_keys = |partition: &PartitionId| {
            self.shared.lost_key_ranges.affects_listing(
                *partition,
                bucket,
                LeafSet::ALL,
                [None, None],
            )
        };
        let lost_partitions: Partitions = search.partitions.iter().filter(has_lost_keys).collect();
        if lost_partitions.is_empty() {
            self.search_despite_gaps(search)
        } else {
            IndexResponse::Unavailable(lost_partitions)
        }
    }

    /// Like [`Self::search_field_index`], but does not refuse partitions with gaps (key ranges that
    /// the main index has lost). The result may omit lost keys, or include keys whose objects
    /// cannot be read.
    pub fn search_despite_gaps(&self, search: &SearchRequest) -> IndexResponse {
        let field_indexes = &self.shared.field_indexes;
        let tree = field_indexes.tree.read();
        let built_partitions = field_indexes.built_partitions(&search.index);
        let unbuilt_partitions: Partitions = search
            .partitions
            .iter()
            .filter(|partition| !built_partitions.contains(*partition))
            .collect();
        let result = match tree.as_ref() {
            Some(tree) if unbuilt_partitions.is_empty() => scan(tree, search),
            Some(_) | None => return IndexResponse::Building(unbuilt_partitions),
        };

        // If the index was removed during the scan, the result may be incomplete. Checking
        // `build_progress` again detects this, because the indexer removes an index from there
        // before it deletes any rows.
        let is_still_built = field_indexes
            .built_partitions(&search.index)
            .intersection(built_partitions)
            == built_partitions;
        drop(tree);

        match result {
            Ok(candidates) if is_still_built => return IndexResponse::Found(candidates),
            Ok(_) => {}
            Err(error) => self.rebuild_field_indexes(&error),
        }
        IndexResponse::Building(search.partitions)
    }
}
