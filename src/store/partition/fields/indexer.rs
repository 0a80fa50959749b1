//! Keeps the rows of field indexes in step with the objects. It runs on the thread that writes the
//! main index, so a build never races with a write.
//!
//! After a crash, each replayed object gets its rows again. The rows of all other objects were
//! checkpointed with them. The row of a value that was replaced just before a crash may remain. It
//! costs a query one read and never matches.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::limits::INDEX_STALL_EXIT;
use ringfort_base::{codec, time};
use ringfort_proto::kv::index;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::rows::Partitions;

use super::{Built, Fields, row};
use crate::data_dir::{remove_dir, sync_parent};
use crate::index::fjall::{FjallIndex, from_io};
use crate::index::{Index, IndexChange, IndexError};
use crate::partition::scan::end_of_bucket;

const VERSION: u8 = 1;
const LIST_KEY: [u8; 8] = [0; 8];
/// One step handles at most this many objects or rows, which bounds how long writes wait.
const STEP_ITEMS: usize = 2000;
const STEP_BYTES: usize = 4 * 1024 * 1024;
/// What a row takes in memory besides its position, roughly.
const ROW_OVERHEAD_BYTES: usize = 64;
/// The delay after the tree fails or an object cannot be read.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// Rows to add, each with its partition, and rows to remove.
type RowChanges = BTreeMap<Vec<u8>, Option<[u8; 1]>>;

pub(crate) struct Indexer {
    pub(crate) shared: Arc<Fields>,
    /// `None` if the store keeps no field indexes.
    dir: Option<PathBuf>,
    configured: Vec<index::Index>,
    /// The indexes that get rows, with their ids.
    kept: BTreeMap<BucketId, Vec<(u64, index::Index)>>,
    /// The id of the index being built, and the last key it covers.
    cursor: Option<(u64, Vec<u8>)>,
    /// Partitions of indexes that wait for `retry_at`, because an object is damaged.
    skipped: BTreeSet<(u64, PartitionId)>,
    /// The row where the sweep for rows of removed indexes resumes.
    sweep_from: Option<Vec<u8>>,
    retry_at: Option<Instant>,
    unflushed_bytes: u64,
}

fn read_list(tree: &FjallIndex) -> Option<Built> {
    codec::unseal(VERSION, &LIST_KEY, &tree.get(&LIST_KEY).ok()??).ok()
}

/// Removes a closed tree durably, if there is one.
pub(crate) fn remove_tree(dir: &Path) -> Result<(), IndexError> {
    if !dir.exists() {
        return Ok(());
    }

    let aside = dir.with_extension("old");
    remove_dir(&aside)
        .and_then(|()| fs::rename(dir, &aside))
        .and_then(|()| sync_parent(dir))
        .and_then(|()| remove_dir(&aside))
        .map_err(|error| from_io(&error))
}

impl Indexer {
    /// Opens the tree in `dir`, if there is a usable one. A tree whose list of tables has a number
    /// below `list_number_min` is an older copy, and is discarded. Fails if an unusable tree cannot
    /// be removed.
    pub(crate) fn open(dir: Option<PathBuf>, list_number_min: u64) -> Result<Self, IndexError> {
        let mut indexer = Self {
            shared: Arc::default(),
            dir,
            configured: Vec::new(),
            kept: BTreeMap::new(),
            cursor: None,
            skipped: BTreeSet::new(),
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
        let tree = tree.filter(|tree| tree.list_number() >= list_number_min);

        match tree.and_then(|tree| Some((read_list(&tree)?, tree))) {
            Some((built, tree)) => {
                *indexer.shared.tree.write() = Some(tree);
                indexer.configured = built.values().map(|(index, _)| index.clone()).collect();
                indexer.publish(built);
            }
            None => indexer.discard()?,
        }
        Ok(indexer)
    }

    fn publish(&mut self, built: Built) {
        self.kept.clear();
        for (id, (index, _)) in &built {
            self.kept
                .entry(index.bucket)
                .or_default()
                .push((*id, index.clone()));
        }

        *self.shared.buckets.write() = self.kept.keys().copied().collect();
        self.sweep_from = (!built.is_empty()).then(|| row(1, &[]));
        self.cursor.take_if(|(id, _)| !built.contains_key(id));
        *self.shared.built.lock() = built;
    }

    /// Removes the tree durably. A later start must not find it, because it misses all further
    /// writes.
    fn discard(&mut self) -> Result<(), IndexError> {
        self.publish(Built::new());
        *self.shared.tree.write() = None;
        self.unflushed_bytes = 0;
        self.shared.is_damaged.store(false, Ordering::Release);
        self.dir.as_deref().map_or(Ok(()), remove_tree)
    }

    /// Discards the tree if `result` is an error, because its failure must not stop the main index.
    fn or_discard(&mut self, result: Result<(), IndexError>) -> Result<(), IndexError> {
        let Err(error) = result else { return Ok(()) };
        tracing::warn!(%error, "the indexes on fields cannot be written; they are built again");
        let failure = error.to_string();
        self.retry_at = Some(time::mono() + RETRY_AFTER);
        *self.shared.failure.lock() = Some(failure);
        self.discard()
    }

    fn write(&mut self, rows: &RowChanges) -> Result<(), IndexError> {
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

    fn write_list(&mut self) -> Result<(), IndexError> {
        let list = codec::seal(VERSION, &LIST_KEY, &*self.shared.built.lock());
        self.unflushed_bytes += list.len() as u64;
        self.shared
            .tree
            .read()
            .as_ref()
            .map_or(Ok(()), |tree| tree.apply_one(&LIST_KEY, Some(&list)))
    }

    /// Updates the rows for changes that `objects` is about to receive. Their keys must be
    /// distinct. The rows are written in steps, so that their memory stays bounded, and
    /// `on_progress` is called after each.
    pub(crate) fn follow(
        &mut self,
        objects: &impl Index,
        changes: &[IndexChange<'_>],
        is_replay: bool,
        on_progress: &dyn Fn(),
    ) -> Result<(), IndexError> {
        let mut changes = changes.iter();
        while changes.len() > 0 && !self.kept.is_empty() {
            let mut rows = RowChanges::new();
            let mut bytes = 0;
            while bytes < STEP_BYTES
                && let Some(change) = changes.next()
            {
                bytes += self.add_rows(&mut rows, objects, change, is_replay);
            }

            let written = self.write(&rows);
            self.or_discard(written)?;
            on_progress();
        }
        Ok(())
    }

    /// Adds the rows that one change causes, and returns their size in memory.
    fn add_rows(
        &self,
        rows: &mut RowChanges,
        objects: &impl Index,
        change: &IndexChange<'_>,
        is_replay: bool,
    ) -> usize {
        let key = IndexKey::of_record(change.key);
        let Some(indexes) = self.kept.get(&key.bucket()) else {
            return 0;
        };

        // An unreadable old version leaves stale rows. They are harmless, because a query reads
        // each key again.
        let old = objects.get(change.key).ok().flatten();
        let [old, new] =
            [old.as_deref(), change.object].map(|bytes| Object::decode(&key, bytes?).ok());

        let mut bytes = 0;
        for (id, index) in indexes {
            let [old, new] = [&old, &new].map(|object| match object {
                Some(object) => index.positions(key.user_key(), object),
                None => Default::default(),
            });
            let removed = old.difference(&new).map(|position| (position, None));
            // In a replay, the main index may have got further than this tree.
            let added = new
                .iter()
                .filter(|position| is_replay || !old.contains(*position));

            for (position, value) in
                removed.chain(added.map(|position| (position, Some([key.partition().0]))))
            {
                bytes += position.len() + ROW_OVERHEAD_BYTES;
                rows.insert(row(*id, position), value);
            }
        }
        bytes
    }

    /// The number of the tree's list of tables, by which [`Self::open`] detects an older copy.
    pub(crate) fn list_number(&self) -> u64 {
        self.shared
            .tree
            .read()
            .as_ref()
            .map_or(0, FjallIndex::list_number)
    }

    pub(crate) fn unflushed_bytes(&self) -> u64 {
        self.unflushed_bytes
    }

    /// Waits until all rows are durable, or discards the tree.
    pub(crate) fn settle(&mut self) -> Result<(), IndexError> {
        let deadline = time::mono() + INDEX_STALL_EXIT / 2;
        let settled = self
            .shared
            .tree
            .read()
            .as_ref()
            .map_or(Ok(()), |tree| tree.settle(deadline));
        self.unflushed_bytes = 0;
        self.or_discard(settled)
    }

    fn next_unbuilt(&self) -> Option<(u64, index::Index, PartitionId)> {
        self.shared
            .built
            .lock()
            .iter()
            .filter(|(_, (_, built))| *built != Partitions::ALL)
            .find_map(|(id, (index, built))| {
                let is_pending = |partition: &PartitionId| {
                    !built.contains(*partition) && !self.skipped.contains(&(*id, *partition))
                };
                Some((*id, index.clone(), PartitionId::all().find(is_pending)?))
            })
    }

    /// When [`Self::step`] next has work. Without disk space it neither builds nor sweeps.
    pub(crate) fn due(&self, has_room: bool) -> Option<Instant> {
        let has_request = self.shared.configured.lock().is_some()
            || self.shared.is_damaged.load(Ordering::Acquire);
        let has_suspects = !self.shared.suspects.lock().is_empty();
        if has_request
            || has_suspects
            || has_room && (self.sweep_from.is_some() || self.next_unbuilt().is_some())
        {
            return Some(time::mono());
        }

        if has_room { self.retry_at } else { None }
    }

    /// Runs one bounded step. Checks of suspect keys come first, then changes of the configuration,
    /// builds, and last the sweep.
    pub(crate) fn step(&mut self, objects: &impl Index) -> Result<(), IndexError> {
        let suspects = std::mem::take(&mut *self.shared.suspects.lock());
        if !suspects.is_empty() {
            let checked = self.check_again(objects, &suspects);
            return self.or_discard(checked);
        }

        let configured = self.shared.configured.lock().take();
        let done = if self.shared.is_damaged.load(Ordering::Acquire) {
            tracing::warn!(
                error = self.shared.failure(),
                "the indexes on fields are damaged; they are built again"
            );
            self.configured = configured.unwrap_or_else(|| self.configured.clone());
            self.discard()?;
            self.apply_configuration()
        } else if let Some(configured) = configured {
            self.configured = configured;
            self.apply_configuration()
        } else if self.retry_at.take_if(|at| *at <= time::mono()).is_some() {
            self.skipped.clear();
            self.apply_configuration()
        } else if let Some((id, index, partition)) = self.next_unbuilt() {
            self.build(objects, id, &index, partition)
        } else {
            self.sweep()
        };
        self.or_discard(done)
    }

    /// Builds each index again that lacks a row of one of these keys.
    fn check_again(&mut self, objects: &impl Index, keys: &[IndexKey]) -> Result<(), IndexError> {
        for key in keys {
            // The scrub reports an unreadable object itself.
            let Ok(Some(sealed)) = objects.get_shared(key.as_bytes()) else {
                continue;
            };

            for index in self
                .shared
                .built_in(key.partition())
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
                self.shared.mismatches.fetch_add(1, Ordering::Relaxed);
                *self.shared.failure.lock() =
                    Some("the scrub has found that an index lacks rows".to_owned());
                self.shared
                    .built
                    .lock()
                    .entry(index.id())
                    .and_modify(|(_, built)| *built = Partitions::default());
                self.write_list()?;
            }
        }
        Ok(())
    }

    /// Starts to maintain exactly the configured indexes. Without any, the tree is removed.
    fn apply_configuration(&mut self) -> Result<(), IndexError> {
        let dir = match &self.dir {
            Some(dir) if !self.configured.is_empty() => dir,
            Some(_) | None => {
                *self.shared.failure.lock() = None;
                return self.discard();
            }
        };

        if self.shared.tree.read().is_none() {
            let tree = FjallIndex::create(dir)?;
            *self.shared.tree.write() = Some(tree);
        }

        let built: Built = self
            .configured
            .iter()
            .map(|index| (index.id(), (index.clone(), self.shared.built(index))))
            .collect();
        if built == *self.shared.built.lock() {
            return Ok(());
        }

        self.publish(built);
        self.write_list()
    }

    /// Adds the rows of the next objects of one partition.
    fn build(
        &mut self,
        objects: &impl Index,
        id: u64,
        index: &index::Index,
        partition: PartitionId,
    ) -> Result<(), IndexError> {
        let start = IndexKey::in_partition(partition, index.bucket, &[])
            .as_bytes()
            .to_vec();
        let from = match self.cursor.take() {
            Some((cursor_id, last)) if cursor_id == id && last.starts_with(&start) => {
                [last, vec![0]].concat()
            }
            Some(_) | None => start,
        };

        let mut rows = RowChanges::new();
        let mut count = 0;
        let mut bytes = 0;
        let mut last = None;
        let mut is_readable = true;
        let scanned = objects.scan(
            &from,
            &end_of_bucket(partition, index.bucket),
            &mut |stored, sealed| {
                let key = IndexKey::of_record(stored);
                let Ok(object) = Object::decode(&key, sealed) else {
                    is_readable = false;
                    return ControlFlow::Break(());
                };
                rows.extend(
                    index
                        .positions(key.user_key(), &object)
                        .iter()
                        .map(|position| (row(id, position), Some([partition.0]))),
                );

                count += 1;
                bytes += sealed.len();
                last = (count.max(rows.len()) >= STEP_ITEMS || bytes >= STEP_BYTES)
                    .then(|| stored.to_vec());
                if last.is_some() {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            },
        );

        self.write(&rows)?;

        if scanned.is_err() || !is_readable {
            self.skipped.insert((id, partition));
            self.retry_at.get_or_insert(time::mono() + RETRY_AFTER);
            *self.shared.failure.lock() =
                Some(format!("a value in partition {partition} is damaged"));
        } else if let Some(last) = last {
            self.cursor = Some((id, last));
        } else {
            let mut all = self.shared.built.lock();
            all.entry(id)
                .and_modify(|(_, built)| built.insert(partition));
            let is_built = all
                .get(&id)
                .is_some_and(|(_, built)| *built == Partitions::ALL);
            if all.values().all(|(_, built)| *built == Partitions::ALL) {
                *self.shared.failure.lock() = None;
            }
            drop(all);

            // The list has all indexes of the cluster, so it is not written for each partition.
            if is_built || partition.0 % 32 == 31 {
                self.write_list()?;
            }
        }
        Ok(())
    }

    /// Removes the next rows of a removed index, or skips over a live one.
    fn sweep(&mut self) -> Result<(), IndexError> {
        let Some(from) = self.sweep_from.take() else {
            return Ok(());
        };

        let mut rows = RowChanges::new();
        let mut next = None;
        let kept: BTreeSet<u64> = self.shared.built.lock().keys().copied().collect();
        let mut visit = |key: &[u8], _: &[u8]| {
            let id = key.first_chunk().map_or(0, |id| u64::from_be_bytes(*id));
            if kept.contains(&id) {
                next = id.checked_add(1).map(|id| row(id, &[]));
                return ControlFlow::Break(());
            }
            if rows.len() >= STEP_ITEMS {
                next = Some(key.to_vec());
                return ControlFlow::Break(());
            }

            rows.insert(key.to_vec(), None);
            ControlFlow::Continue(())
        };

        self.shared.tree.read().as_ref().map_or(Ok(()), |tree| {
            tree.scan(&from, &[u8::MAX; 4096], &mut visit)
        })?;

        self.sweep_from = next;
        self.write(&rows)
    }
}
