//! Keeps the secondary indexes on JSON fields in step with the objects. Their rows are in a
//! separate LSM tree, and each is keyed by an index id and a position: the field's value followed
//! by the object's key. The indexer runs on the thread that writes the main index (the tree of
//! objects), so the build of a new index never races with a write.
//!
//! After a crash, each replayed object gets its rows again. The rows of all other objects were made
//! durable in the same checkpoint as the objects. The row of a value that was replaced just before
//! a crash may remain. Such a row costs a query one read, but never appears in a result.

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

const VERSION: u8 = 1;
/// The key under which the tree stores the list of indexes and their build progress.
const BUILD_PROGRESS_KEY: [u8; 8] = [0; 8];
/// One step handles at most this many objects or rows, which bounds how long writes wait.
const STEP_ITEMS: usize = 2000;
const STEP_BYTES: usize = 4 * 1024 * 1024;
/// The approximate memory that a row uses besides its position.
const ROW_OVERHEAD_BYTES: usize = 64;
/// The delay before a retry, after the tree fails or an object cannot be read.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// Rows to add, each with its partition, and rows to remove.
type RowChanges = BTreeMap<Vec<u8>, Option<[u8; 1]>>;

pub(crate) struct Indexer {
    pub(crate) shared: Arc<FieldIndexes>,
    /// The tree's directory, or `None` if the store keeps no field indexes.
    dir: Option<PathBuf>,
    configured: Vec<index::Index>,
    /// The indexes that are being maintained, by bucket, with their ids.
    indexes_by_bucket: BTreeMap<BucketId, Vec<(u64, index::Index)>>,
    /// The id of the index being built, and the last key that the build has processed.
    build_cursor: Option<(u64, Vec<u8>)>,
    /// The index ids and partitions whose build is postponed until `retry_at`, because an object is
    /// damaged.
    postponed_builds: BTreeSet<(u64, PartitionId)>,
    /// The row where the sweep for rows of removed indexes resumes.
    sweep_from: Option<Vec<u8>>,
    retry_at: Option<Instant>,
    unflushed_bytes: u64,
}

fn read_build_progress(tree: &FjallIndex) -> Option<BuildProgress> {
    codec::unseal(
        VERSION,
        &BUILD_PROGRESS_KEY,
        &tree.get(&BUILD_PROGRESS_KEY).ok()??,
    )
    .ok()
}

/// Removes a closed tree durably, if there is one.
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
    /// Opens the tree in `dir`, if there is a usable one. A tree whose manifest version is below
    /// `manifest_version_min` is an older copy, and is discarded. Fails if an unusable tree cannot
    /// be removed.
    pub(crate) fn open(
        dir: Option<PathBuf>,
        manifest_version_min: u64,
    ) -> Result<Self, IndexError> {
        let mut indexer = Self {
            shared: Arc::default(),
            dir,
            configured: Vec::new(),
            indexes_by_bucket: BTreeMap::new(),
            build_cursor: None,
            postponed_builds: BTreeSet::new(),
            sweep_from: None,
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
            Some((built, tree)) => {
                *indexer.shared.tree.write() = Some(tree);
                indexer.configured = built.values().map(|(index, _)| index.clone()).collect();
                indexer.set_build_progress(built);
            }
            None => indexer.discard_tree()?,
        }
        Ok(indexer)
    }

    fn set_build_progress(&mut self, built: BuildProgress) {
        self.indexes_by_bucket.clear();
        for (id, (index, _)) in &built {
            self.indexes_by_bucket
                .entry(index.bucket)
                .or_default()
                .push((*id, index.clone()));
        }

        *self.shared.indexed_buckets.write() = self.indexes_by_bucket.keys().copied().collect();
        self.sweep_from = (!built.is_empty()).then(|| row_key(1, &[]));
        self.build_cursor.take_if(|(id, _)| !built.contains_key(id));
        *self.shared.build_progress.lock() = built;
    }

    /// Removes the tree durably. A later start must not find it, because it would lack all later
    /// writes.
    fn discard_tree(&mut self) -> Result<(), IndexError> {
        self.set_build_progress(BuildProgress::new());
        *self.shared.tree.write() = None;
        self.unflushed_bytes = 0;
        self.shared.is_damaged.store(false, Ordering::Release);
        self.dir.as_deref().map_or(Ok(()), remove_tree)
    }

    /// Discards the tree if `result` is an error, because a failure of the field indexes must not
    /// stop the main index.
    fn discard_on_error(&mut self, result: Result<(), IndexError>) -> Result<(), IndexError> {
        let Err(error) = result else { return Ok(()) };
        tracing::warn!(%error, "the indexes on fields cannot be written; they are built again");
        let description = error.to_string();
        self.retry_at = Some(time::mono() + RETRY_AFTER);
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
        // Add before removing, so that a concurrent search finds a changed key under one of its
        // values.
        changes.sort_by_key(|change| change.object.is_none());

        self.unflushed_bytes += rows.keys().map(|row| row.len() as u64).sum::<u64>();
        self.shared
            .tree
            .read()
            .as_ref()
            .map_or(Ok(()), |tree| tree.apply(&changes))
    }

    fn write_build_progress(&mut self) -> Result<(), IndexError> {
        let list = codec::seal(
            VERSION,
            &BUILD_PROGRESS_KEY,
            &*self.shared.build_progress.lock(),
        );
        self.unflushed_bytes += list.len() as u64;
        self.shared.tree.read().as_ref().map_or(Ok(()), |tree| {
            tree.apply_one(&BUILD_PROGRESS_KEY, Some(&list))
        })
    }

    /// Updates the rows for changes that `main_index` is about to receive. Their keys must be
    /// distinct. The rows are written in steps, so that their memory stays bounded, and
    /// `on_progress` is called after each.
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
            let mut bytes = 0;
            while bytes < STEP_BYTES
                && let Some(change) = changes.next()
            {
                bytes += self.add_rows(&mut rows, main_index, change, is_replay);
            }

            let write_result = self.write_rows(&rows);
            self.discard_on_error(write_result)?;
            on_progress();
        }
        Ok(())
    }

    /// Adds the rows that one change causes, and returns their size in memory.
    fn add_rows(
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

        // An unreadable old version leaves stale rows. They are harmless, because a query also
        // reads the object of each row that it finds.
        let old = main_index.get(change.key).ok().flatten();
        let [old, new] =
            [old.as_deref(), change.object].map(|bytes| Object::decode(&key, bytes?).ok());

        let mut bytes = 0;
        for (id, index) in indexes {
            let [old, new] = [&old, &new].map(|object| match object {
                Some(object) => index.positions(key.user_key(), object),
                None => Default::default(),
            });
            let removed = old.difference(&new).map(|position| (position, None));
            // In a replay, the main index may be ahead of this tree, so unchanged rows are written
            // too.
            let added = new
                .iter()
                .filter(|position| is_replay || !old.contains(*position));

            for (position, value) in
                removed.chain(added.map(|position| (position, Some([key.partition().0]))))
            {
                bytes += position.len() + ROW_OVERHEAD_BYTES;
                rows.insert(row_key(*id, position), value);
            }
        }
        bytes
    }

    /// The version of the tree's manifest, by which [`Self::open`] detects an older copy.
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

    /// Waits until all rows are durable, or discards the tree.
    pub(crate) fn flush(&mut self) -> Result<(), IndexError> {
        let deadline = time::mono() + INDEX_STALL_TIMEOUT / 2;
        let flush_result = self
            .shared
            .tree
            .read()
            .as_ref()
            .map_or(Ok(()), |tree| tree.settle(deadline));
        self.unflushed_bytes = 0;
        self.discard_on_error(flush_result)
    }

    fn next_partition_to_build(&self) -> Option<(u64, index::Index, PartitionId)> {
        self.shared
            .build_progress
            .lock()
            .iter()
            .filter(|(_, (_, built))| *built != Partitions::ALL)
            .find_map(|(id, (index, built))| {
                let is_pending = |partition: &PartitionId| {
                    !built.contains(*partition)
                        && !self.postponed_builds.contains(&(*id, *partition))
                };
                Some((*id, index.clone(), PartitionId::all().find(is_pending)?))
            })
    }

    /// When [`Self::step`] next has work. Builds and sweeps count as work only if `has_room` is
    /// true, which means that the disk has free space.
    pub(crate) fn next_work_at(&self, has_room: bool) -> Option<Instant> {
        let has_request = self.shared.new_configuration.lock().is_some()
            || self.shared.is_damaged.load(Ordering::Acquire);
        let has_keys_to_recheck = !self.shared.keys_to_recheck.lock().is_empty();
        if has_request
            || has_keys_to_recheck
            || has_room && (self.sweep_from.is_some() || self.next_partition_to_build().is_some())
        {
            return Some(time::mono());
        }

        if has_room { self.retry_at } else { None }
    }

    /// Runs one bounded step. The order of priority is: rechecks of keys for which the scrub (the
    /// daily data check) found a row missing, configuration changes, builds, and the sweep for rows
    /// of removed indexes.
    pub(crate) fn step(&mut self, main_index: &impl Index) -> Result<(), IndexError> {
        let keys_to_recheck = std::mem::take(&mut *self.shared.keys_to_recheck.lock());
        if !keys_to_recheck.is_empty() {
            let result = self.recheck_keys(main_index, &keys_to_recheck);
            return self.discard_on_error(result);
        }

        let configured = self.shared.new_configuration.lock().take();
        let result = if self.shared.is_damaged.load(Ordering::Acquire) {
            tracing::warn!(
                error = self.shared.failure(),
                "the indexes on fields are damaged; they are built again"
            );
            self.configured = configured.unwrap_or_else(|| self.configured.clone());
            self.discard_tree()?;
            self.apply_configuration()
        } else if let Some(configured) = configured {
            self.configured = configured;
            self.apply_configuration()
        } else if self.retry_at.take_if(|at| *at <= time::mono()).is_some() {
            self.postponed_builds.clear();
            self.apply_configuration()
        } else if let Some((id, index, partition)) = self.next_partition_to_build() {
            self.build(main_index, id, &index, partition)
        } else {
            self.sweep()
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
            // The scrub reports an unreadable object itself.
            let Ok(Some(sealed)) = main_index.get_shared(key.as_bytes()) else {
                continue;
            };

            for index in self
                .shared
                .indexes_built_in(key.partition())
                .iter()
                .filter(|index| index.bucket == key.bucket())
            {
                if self.shared.has_rows(index, key, &sealed)? {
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
                    .and_modify(|(_, built)| *built = Partitions::default());
                self.write_build_progress()?;
            }
        }
        Ok(())
    }

    /// Starts to maintain exactly the configured indexes. If there are none, the tree is removed.
    fn apply_configuration(&mut self) -> Result<(), IndexError> {
        let dir = match &self.dir {
            Some(dir) if !self.configured.is_empty() => dir,
            Some(_) | None => {
                *self.shared.failure.lock() = None;
                return self.discard_tree();
            }
        };

        if self.shared.tree.read().is_none() {
            let tree = FjallIndex::create(dir)?;
            *self.shared.tree.write() = Some(tree);
        }

        let built: BuildProgress = self
            .configured
            .iter()
            .map(|index| {
                (
                    index.id(),
                    (index.clone(), self.shared.built_partitions(index)),
                )
            })
            .collect();
        if built == *self.shared.build_progress.lock() {
            return Ok(());
        }

        self.set_build_progress(built);
        self.write_build_progress()
    }

    /// Adds the rows of the next objects of one partition.
    fn build(
        &mut self,
        main_index: &impl Index,
        id: u64,
        index: &index::Index,
        partition: PartitionId,
    ) -> Result<(), IndexError> {
        let start = IndexKey::in_partition(partition, index.bucket, &[])
            .as_bytes()
            .to_vec();
        let from = match self.build_cursor.take() {
            Some((cursor_id, last_key)) if cursor_id == id && last_key.starts_with(&start) => {
                [last_key, vec![0]].concat()
            }
            Some(_) | None => start,
        };

        let mut rows = RowChanges::new();
        let mut object_count = 0;
        let mut bytes = 0;
        let mut last_key = None;
        let mut is_readable = true;
        let scan_result = main_index.scan(
            &from,
            &end_of_bucket(partition, index.bucket),
            &mut |stored_key, sealed| {
                let key = IndexKey::from_validated(stored_key);
                let Ok(object) = Object::decode(&key, sealed) else {
                    is_readable = false;
                    return ControlFlow::Break(());
                };
                rows.extend(
                    index
                        .positions(key.user_key(), &object)
                        .iter()
                        .map(|position| (row_key(id, position), Some([partition.0]))),
                );

                object_count += 1;
                bytes += sealed.len();
                last_key = (object_count.max(rows.len()) >= STEP_ITEMS || bytes >= STEP_BYTES)
                    .then(|| stored_key.to_vec());
                if last_key.is_some() {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            },
        );

        self.write_rows(&rows)?;

        if scan_result.is_err() || !is_readable {
            self.postponed_builds.insert((id, partition));
            self.retry_at.get_or_insert(time::mono() + RETRY_AFTER);
            *self.shared.failure.lock() =
                Some(format!("a value in partition {partition} is damaged"));
        } else if let Some(last_key) = last_key {
            self.build_cursor = Some((id, last_key));
        } else {
            let mut progress = self.shared.build_progress.lock();
            progress
                .entry(id)
                .and_modify(|(_, built)| built.insert(partition));
            let is_built = progress
                .get(&id)
                .is_some_and(|(_, built)| *built == Partitions::ALL);
            if progress
                .values()
                .all(|(_, built)| *built == Partitions::ALL)
            {
                *self.shared.failure.lock() = None;
            }
            drop(progress);

            // The build progress covers all indexes of the cluster and may be large, so it is
            // written only after every 32nd partition and at the end.
            if is_built || partition.0 % 32 == 31 {
                self.write_build_progress()?;
            }
        }
        Ok(())
    }

    /// Removes the next rows of a removed index, or skips over an index that still exists.
    fn sweep(&mut self) -> Result<(), IndexError> {
        let Some(from) = self.sweep_from.take() else {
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
            if rows.len() >= STEP_ITEMS {
                resume_from = Some(key.to_vec());
                return ControlFlow::Break(());
            }

            rows.insert(key.to_vec(), None);
            ControlFlow::Continue(())
        };

        self.shared.tree.read().as_ref().map_or(Ok(()), |tree| {
            tree.scan(&from, &[u8::MAX; 4096], &mut visit)
        })?;

        self.sweep_from = resume_from;
        self.write_rows(&rows)
    }
}
