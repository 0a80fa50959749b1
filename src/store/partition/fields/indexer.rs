//! Keeps the secondary indexes on JSON fields consistent with the objects. The index rows are in a
//! separate LSM tree. A row's key consists of the index id, the field's value and the object's key.
//! The last two are the row's *position* in the index's sort order. The indexer runs on the thread
//! that writes the main index (the tree of objects), so an index build never races with a write.
//!
//! Each checkpoint makes rows durable together with their objects. After a crash, the replay of the
//! journal (write-ahead log) rewrites the rows of all objects written since the checkpoint. If a
//! value was replaced just before the crash, the old value's row may remain. Such a row costs a
//! query one read, but never appears in a result.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::limits::INDEX_STALL_TIMEOUT;
use ringfort_base::{codec, time};
use ringfort_proto::kv::index;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::rows::Partitions;

use super::{BuildProgress, FieldIndexes, row_key};
use crate::data_dir::{remove_dir, sync_parent};
use crate::index::fjall::{FjallIndex, from_io};
use crate::index::{Index, IndexChange, IndexError};
use crate::partition::scan::end_of_bucket;

const PROGRESS_FORMAT_VERSION: u8 = 1;
/// The key under which the tree stores the list of indexes and their build progress.
const BUILD_PROGRESS_KEY: [u8; 8] = [0; 8];
/// A build or sweep step ends when it reaches this many objects or rows. This bounds how long
/// writes wait.
const STEP_ITEMS_MAX: usize = 2000;
const STEP_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The approximate memory that a row uses besides its position.
const ROW_OVERHEAD_BYTES: usize = 64;
/// The delay before a retry, after the tree fails or an object cannot be read.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Maps each row key to the row's value (its partition), or to `None` to remove the row.
type RowChanges = BTreeMap<Vec<u8>, Option<[u8; 1]>>;

pub(crate) struct Indexer {
    pub(crate) shared: Arc<FieldIndexes>,
    /// The tree's directory, or `None` if the store keeps no field indexes.
    dir: Option<PathBuf>,
    configured_indexes: Vec<index::Index>,
    /// The indexes that are being maintained, by bucket, with their ids.
    indexes_by_bucket: BTreeMap<BucketId, Vec<(u64, index::Index)>>,
    /// The id of the index being built, and the last key that the build has processed.
    build_cursor: Option<(u64, Vec<u8>)>,
    /// The (index id, partition) pairs whose build hit a damaged object. These builds are postponed
    /// until `retry_at`.
    postponed_builds: BTreeSet<(u64, PartitionId)>,
    /// The row key at which the sweep resumes. The sweep deletes the rows of removed indexes.
    sweep_cursor: Option<Vec<u8>>,
    retry_at: Option<Instant>,
    unflushed_bytes: u64,
}

fn read_build_progress(tree: &FjallIndex) -> Option<BuildProgress> {
    codec::decode_checked(
        PROGRESS_FORMAT_VERSION,
        &BUILD_PROGRESS_KEY,
        &tree.get(&BUILD_PROGRESS_KEY).ok()??,
    )
    .ok()
}

/// Durably removes the tree in `dir`, if there is one. The tree must not be open.
pub(crate) fn remove_tree(dir: &Path) -> Result<(), IndexError> {
    if !dir.exists() {
        return Ok(());
    }

    let renamed_dir = dir.with_extension("old");
    remove_dir(&renamed_dir)
        .and_then(|()| fs::rename(dir, &renamed_dir))
        .and_then(|()| sync_parent(dir))
        .and_then(|()| remove_dir(&renamed_dir))
        .map_err(|error| from_io(&error))
}

impl Indexer {
    /// Opens the tree in `dir`, if there is a usable one. A tree with a manifest version below
    /// `manifest_version_min` is an outdated copy, and is discarded. Fails if an unusable tree
    /// cannot be removed.
    pub(crate) fn open(
        dir: Option<PathBuf>,
        manifest_version_min: u64,
    ) -> Result<Self, IndexError> {
        let mut indexer = Self {
            shared: Arc::default(),
            dir,
            configured_indexes: Vec::new(),
            indexes_by_bucket: BTreeMap::new(),
            build_cursor: None,
            postponed_builds: BTreeSet::new(),
            sweep_cursor: None,
            retry_at: None,
            unflushed_bytes: 0,
        };

        let Some(dir) = indexer.dir.clone().filter(|dir| dir.exists()) else {
            return Ok(indexer);
        };

        let tree = std::panic::catch_unwind(|| FjallIndex::open(&dir))
            .ok()
            .and_then(Result::ok);
        let tree = tree.filter(|tree| tree.manifest_version() >= manifest_version_min);

        match tree.and_then(|tree| Some((read_build_progress(&tree)?, tree))) {
            Some((build_progress, tree)) => {
                *indexer.shared.tree.write() = Some(tree);
                indexer.configured_indexes = build_progress
                    .values()
                    .map(|(index, _)| index.clone())
                    .collect();
                indexer.set_build_progress(build_progress);
            }
            None => indexer.discard_tree()?,
        }
        Ok(indexer)
    }

    fn set_build_progress(&mut self, build_progress: BuildProgress) {
        self.indexes_by_bucket.clear();
        for (id, (index, _)) in &build_progress {
            self.indexes_by_bucket
                .entry(index.bucket)
                .or_default()
                .push((*id, index.clone()));
        }

        *self.shared.indexed_buckets.write() = self.indexes_by_bucket.keys().copied().collect();
        self.sweep_cursor = (!build_progress.is_empty()).then(|| row_key(1, &[]));
        self.build_cursor
            .take_if(|(id, _)| !build_progress.contains_key(id));
        *self.shared.build_progress.lock() = build_progress;
    }

    /// Closes and removes the tree. The removal must be durable: the tree misses all later writes,
    /// so a restart must not find it again.
    fn discard_tree(&mut self) -> Result<(), IndexError> {
        self.set_build_progress(BuildProgress::new());
        *self.shared.tree.write() = None;
        self.unflushed_bytes = 0;
        self.shared.is_damaged.store(false, Ordering::Release);
        self.dir.as_deref().map_or(Ok(()), remove_tree)
    }

    /// If `result` is an error, discards the tree and schedules a rebuild. That error is not
    /// returned, because a failure of the field indexes must not stop the main index. The call
    /// fails only if the tree cannot be removed.
    fn discard_on_error(&mut self, result: Result<(), IndexError>) -> Result<(), IndexError> {
        let Err(error) = result else { return Ok(()) };
        tracing::warn!(%error, "the indexes on fields cannot be written; they are built again");
        let description = error.to_string();
        self.retry_at = Some(time::mono() + RETRY_DELAY);
        *self.shared.failure.lock() = Some(description);
        self.discard_tree()
    }

    fn write_rows(&mut self, rows: &RowChanges) -> Result<(), IndexError> {
        let mut changes: Vec<IndexChange<'_>> = rows
            .iter()
            .map(|(key, value)| IndexChange {
                key,
                object: value.as_ref().map(<[u8; 1]>::as_slice),
            })
            .collect();
        // Add rows before removing any, so that a concurrent search finds a changed object under
        // its old or its new value.
        changes.sort_by_key(|change| change.object.is_none());

        self.unflushed_bytes += rows.keys().map(|row| row.len() as u64).sum::<u64>();
        self.shared
            .tree
            .read()
            .as_ref()
            .map_or(Ok(()), |tree| tree.apply(&changes))
    }

    fn write_build_progress(&mut self) -> Result<(), IndexError> {
        let encoded_progress = codec::encode_checked(
            PROGRESS_FORMAT_VERSION,
            &BUILD_PROGRESS_KEY,
            &*self.shared.build_progress.lock(),
        );
        self.unflushed_bytes += encoded_progress.len() as u64;
        self.shared.tree.read().as_ref().map_or(Ok(()), |tree| {
            tree.apply_one(&BUILD_PROGRESS_KEY, Some(&encoded_progress))
        })
    }

    /// Updates the rows for `changes`, which `main_index` has not applied yet. No two changes may
    /// have the same key. The rows are written in steps to bound memory use. `on_progress` is
    /// called after each step.
    pub(crate) fn apply_changes(
        &mut self,
        main_index: &impl Index,
        changes: &[IndexChange<'_>],
        is_replay: bool,
        on_progress: &dyn Fn(),
    ) -> Result<(), IndexError> {
        let mut changes = changes.iter();
        while changes.len() > 0 && !self.indexes_by_bucket.is_empty() {
            let mut rows = RowChanges::new();
            let mut step_bytes = 0;
            while step_bytes < STEP_BYTES_MAX
                && let Some(change) = changes.next()
            {
                step_bytes += self.collect_row_changes(&mut rows, main_index, change, is_replay);
            }

            let write_result = self.write_rows(&rows);
            self.discard_on_error(write_result)?;
            on_progress();
        }
        Ok(())
    }

    /// Adds to `rows` the insertions and removals for one changed object. Returns their size in
    /// memory.
    fn collect_row_changes(
        &self,
        rows: &mut RowChanges,
        main_index: &impl Index,
        change: &IndexChange<'_>,
        is_replay: bool,
    ) -> usize {
        let key = IndexKey::from_validated(change.key);
        let Some(indexes) = self.indexes_by_bucket.get(&key.bucket()) else {
            return 0;
        };

        // If the old version is unreadable, its rows cannot be computed, and so are not removed.
        // Stale rows are harmless, because a query also reads the object of each row that it finds.
        let old_bytes = main_index.get(change.key).ok().flatten();
        let [old_object, new_object] =
            [old_bytes.as_deref(), change.object].map(|bytes| Object::decode(&key, bytes?).ok());

        let mut row_bytes = 0;
        for (index_id, index) in indexes {
            let [old_positions, new_positions] =
                [&old_object, &new_object].map(|object| match object {
                    Some(object) => index.positions(key.user_key(), object),
                    None => Default::default(),
                });
            let removed_rows = old_positions
                .difference(&new_positions)
                .map(|position| (position, None));
            // In a replay, the main index may already hold the new object while this tree lacks its
            // rows. So write even the rows that appear unchanged.
            let added_positions = new_positions
                .iter()
                .filter(|position| is_replay || !old_positions.contains(*position));

            for (position, value) in removed_rows
                .chain(added_positions.map(|position| (position, Some([key.partition().0]))))
            {
                row_bytes += position.len() + ROW_OVERHEAD_BYTES;
                rows.insert(row_key(*index_id, position), value);
            }
        }
        row_bytes
    }

    /// The version of the tree's manifest (its list of tables). [`Self::open`] uses it to detect an
    /// outdated copy of the tree.
    pub(crate) fn manifest_version(&self) -> u64 {
        self.shared
            .tree
            .read()
            .as_ref()
            .map_or(0, FjallIndex::manifest_version)
    }

    pub(crate) fn unflushed_bytes(&self) -> u64 {
        self.unflushed_bytes
    }

    /// Waits until all rows are durable. Discards the tree if that fails.
    pub(crate) fn flush(&mut self) -> Result<(), IndexError> {
        let deadline = time::mono() + INDEX_STALL_TIMEOUT / 2;
        let flush_result = self
            .shared
            .tree
            .read()
            .as_ref()
            .map_or(Ok(()), |tree| tree.flush_all(deadline));
        self.unflushed_bytes = 0;
        self.discard_on_error(flush_result)
    }

    fn next_partition_to_build(&self) -> Option<(u64, index::Index, PartitionId)> {
        self.shared
            .build_progress
            .lock()
            .iter()
            .filter(|(_, (_, built_partitions))| *built_partitions != Partitions::ALL)
            .find_map(|(index_id, (index, built_partitions))| {
                let is_pending = |partition: &PartitionId| {
                    !built_partitions.contains(*partition)
                        && !self.postponed_builds.contains(&(*index_id, *partition))
                };
                Some((
                    *index_id,
                    index.clone(),
                    PartitionId::all().find(is_pending)?,
                ))
            })
    }

    /// The time at which [`Self::step`] should run next, if it has any work. Builds, sweeps and
    /// retries wait until `has_disk_space` is true.
    pub(crate) fn next_work_at(&self, has_disk_space: bool) -> Option<Instant> {
        let needs_reconfiguration = self.shared.new_configuration.lock().is_some()
            || self.shared.is_damaged.load(Ordering::Acquire);
        let has_keys_to_recheck = !self.shared.keys_to_recheck.lock().is_empty();
        if needs_reconfiguration
            || has_keys_to_recheck
            || has_disk_space
                && (self.sweep_cursor.is_some() || self.next_partition_to_build().is_some())
        {
            return Some(time::mono());
        }

        if has_disk_space { self.retry_at } else { None }
    }

    /// Runs one bounded step of the first of these tasks that has work:
    ///
    /// 1. Recheck the keys for which the scrub (the daily data check) found a row missing.
    /// 2. Replace a damaged tree.
    /// 3. Apply a new configuration.
    /// 4. Retry failed work.
    /// 5. Build an index.
    /// 6. Delete the rows of removed indexes.
    pub(crate) fn step(&mut self, main_index: &impl Index) -> Result<(), IndexError> {
        let keys_to_recheck = std::mem::take(&mut *self.shared.keys_to_recheck.lock());
        if !keys_to_recheck.is_empty() {
            let result = self.recheck_keys(main_index, &keys_to_recheck);
            return self.discard_on_error(result);
        }

        let configured_indexes = self.shared.new_configuration.lock().take();
        let result = if self.shared.is_damaged.load(Ordering::Acquire) {
            tracing::warn!(
                error = self.shared.failure(),
                "the indexes on fields are damaged; they are built again"
            );
            self.configured_indexes =
                configured_indexes.unwrap_or_else(|| self.configured_indexes.clone());
            self.discard_tree()?;
            self.apply_configuration()
        } else if let Some(configured_indexes) = configured_indexes {
            self.configured_indexes = configured_indexes;
            self.apply_configuration()
        } else if self
            .retry_at
            .take_if(|retry_at| *retry_at <= time::mono())
            .is_some()
        {
            self.postponed_builds.clear();
            self.apply_configuration()
        } else if let Some((id, index, partition)) = self.next_partition_to_build() {
            self.build_step(main_index, id, &index, partition)
        } else {
            self.sweep_step()
        };
        self.discard_on_error(result)
    }

    /// Schedules a rebuild of each index that lacks a row for one of these keys.
    fn recheck_keys(
        &mut self,
        main_index: &impl Index,
        keys: &[IndexKey],
    ) -> Result<(), IndexError> {
        for key in keys {
            // Skip an absent or unreadable object. The scrub reports unreadable objects.
            let Ok(Some(encoded_object)) = main_index.get_shared(key.as_bytes()) else {
                continue;
            };

            for index in self
                .shared
                .indexes_built_in(key.partition())
                .iter()
                .filter(|index| index.bucket == key.bucket())
            {
                if self.shared.has_rows(index, key, &encoded_object)? {
                    continue;
                }

                tracing::error!(
                    bucket = key.bucket().0,
                    "an index on a field lacks rows; it is built again"
                );
                self.shared
                    .missing_row_rebuilds
                    .fetch_add(1, Ordering::Relaxed);
                *self.shared.failure.lock() =
                    Some("the scrub has found that an index lacks rows".to_owned());
                self.shared
                    .build_progress
                    .lock()
                    .entry(index.id())
                    .and_modify(|(_, built_partitions)| *built_partitions = Partitions::default());
                self.write_build_progress()?;
            }
        }
        Ok(())
    }

    /// Starts maintaining the configured indexes, and stops maintaining all others. If none is
    /// configured, the tree is removed.
    fn apply_configuration(&mut self) -> Result<(), IndexError> {
        let dir = match &self.dir {
            Some(dir) if !self.configured_indexes.is_empty() => dir,
            Some(_) | None => {
                *self.shared.failure.lock() = None;
                return self.discard_tree();
            }
        };

        if self.shared.tree.read().is_none() {
            let tree = FjallIndex::create(dir)?;
            *self.shared.tree.write() = Some(tree);
        }

        let build_progress: BuildProgress = self
            .configured_indexes
            .iter()
            .map(|index| {
                (
                    index.id(),
                    (index.clone(), self.shared.built_partitions(index)),
                )
            })
            .collect();
        if build_progress == *self.shared.build_progress.lock() {
            return Ok(());
        }

        self.set_build_progress(build_progress);
        self.write_build_progress()
    }

    /// Runs one step of an index build: writes the rows for the next page of objects in
    /// `partition`.
    fn build_step(
        &mut self,
        main_index: &impl Index,
        index_id: u64,
        index: &index::Index,
        partition: PartitionId,
    ) -> Result<(), IndexError> {
        let bucket_start = IndexKey::in_partition(partition, index.bucket, &[])
            .as_bytes()
            .to_vec();
        let scan_start = match self.build_cursor.take() {
            Some((cursor_index_id, last_key))
                if cursor_index_id == index_id && last_key.starts_with(&bucket_start) =>
            {
                [last_key, vec![0]].concat()
            }
            Some(_) | None => bucket_start,
        };

        let mut rows = RowChanges::new();
        let mut object_count = 0;
        let mut step_bytes = 0;
        let mut resume_after = None;
        let mut is_readable = true;
        let scan_result = main_index.scan(
            &scan_start,
            &end_of_bucket(partition, index.bucket),
            &mut |stored_key, encoded_object| {
                let key = IndexKey::from_validated(stored_key);
                let Ok(object) = Object::decode(&key, encoded_object) else {
                    is_readable = false;
                    return ControlFlow::Break(());
                };
                rows.extend(
                    index
                        .positions(key.user_key(), &object)
                        .iter()
                        .map(|position| (row_key(index_id, position), Some([partition.0]))),
                );

                object_count += 1;
                step_bytes += encoded_object.len();
                resume_after = (object_count.max(rows.len()) >= STEP_ITEMS_MAX
                    || step_bytes >= STEP_BYTES_MAX)
                    .then(|| stored_key.to_vec());
                if resume_after.is_some() {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            },
        );

        self.write_rows(&rows)?;

        if scan_result.is_err() || !is_readable {
            self.postponed_builds.insert((index_id, partition));
            self.retry_at.get_or_insert(time::mono() + RETRY_DELAY);
            *self.shared.failure.lock() =
                Some(format!("a value in partition {partition} is damaged"));
        } else if let Some(resume_after) = resume_after {
            self.build_cursor = Some((index_id, resume_after));
        } else {
            let mut progress = self.shared.build_progress.lock();
            progress
                .entry(index_id)
                .and_modify(|(_, built_partitions)| built_partitions.insert(partition));
            let is_built = progress
                .get(&index_id)
                .is_some_and(|(_, built_partitions)| *built_partitions == Partitions::ALL);
            if progress
                .values()
                .all(|(_, built_partitions)| *built_partitions == Partitions::ALL)
            {
                *self.shared.failure.lock() = None;
            }
            drop(progress);

            // The build progress record covers all indexes and may be large. So write it only after
            // every 32nd partition, and when the index is complete.
            if is_built || partition.0 % 32 == 31 {
                self.write_build_progress()?;
            }
        }
        Ok(())
    }

    /// Runs one step of the sweep: deletes a page of a removed index's rows, or skips the rows of
    /// an index that still exists.
    fn sweep_step(&mut self) -> Result<(), IndexError> {
        let Some(scan_start) = self.sweep_cursor.take() else {
            return Ok(());
        };

        let mut rows = RowChanges::new();
        let mut resume_from = None;
        let live_ids: BTreeSet<u64> = self.shared.build_progress.lock().keys().copied().collect();
        let mut visit = |key: &[u8], _: &[u8]| {
            let id = key.first_chunk().map_or(0, |id| u64::from_be_bytes(*id));
            if live_ids.contains(&id) {
                resume_from = id.checked_add(1).map(|id| row_key(id, &[]));
                return ControlFlow::Break(());
            }
            if rows.len() >= STEP_ITEMS_MAX {
                resume_from = Some(key.to_vec());
                return ControlFlow::Break(());
            }

            rows.insert(key.to_vec(), None);
            ControlFlow::Continue(())
        };

        self.shared.tree.read().as_ref().map_or(Ok(()), |tree| {
            tree.scan(&scan_start, &[u8::MAX; 4096], &mut visit)
        })?;

        self.sweep_cursor = resume_from;
        self.write_rows(&rows)
    }
}
