//! Keeps two kinds of derived data consistent with the index, the LSM tree that stores the objects:
//!
//! - A [`PartitionSummary`] holds one partition's totals and Merkle trees.
//! - The due index lists tombstones and expiring objects by the time at which they can be purged.
//!
//! Every change of the index passes through [`Summaries`]. The scrub (the background integrity
//! check) rebuilds derived data that is missing or may be wrong.
//!
//! Before each memtable flush, the summaries are saved with their position in the journal
//! (write-ahead log). So the saved summaries may be ahead of the index's tables, but never behind.
//! After a restart, journal groups (batches of records) before that position are replayed only into
//! the index. Later groups update both the index and the summaries.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard, RwLock};

use self::due::{DueChanges, DueIndex};
use self::saved::{SavedSummaries, SummaryFile};
use self::scrub::{PartitionScan, ScrubPass};
use crate::index::position::IndexPosition;
use crate::index::{Index, IndexError};
use crate::journal::writer::RecordBytes;
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::limits::{INDEX_STALL_TIMEOUT, PARTITION_QUIET_AFTER, PARTITIONS};
use ringfort_base::{codec, time};
use ringfort_proto::cluster::summary::{BucketTotals, Footprint, PartitionSummary};
use ringfort_proto::kv::key::IndexKey;

pub mod due;
mod saved;
pub mod scrub;
#[cfg(test)]
mod tests;

/// A key's version in the index before a change.
#[derive(Debug, Clone, Copy)]
pub(super) enum PreviousVersion {
    /// The old version's footprint (what it contributes to the summary), or `None` if the key is
    /// absent.
    Known(Option<Footprint>),
    /// The old version is unknown, and must be read from the index.
    Unknown,
}

/// One key's change, as its footprints before and after. `None` means that the key is absent.
#[derive(Debug, Clone)]
struct KeyDelta {
    key: IndexKey,
    old: Option<Footprint>,
    new: Option<Footprint>,
}

impl KeyDelta {
    fn apply_to(&self, summary: &mut PartitionSummary) {
        summary.record_change(self.key.bucket(), self.key.as_bytes(), self.old, self.new);
    }
}

/// The state that readers see. Its lock is never held across disk access.
struct PublishedState {
    /// A partition has no entry while its summary awaits a rebuild by the scrub.
    summaries: BTreeMap<PartitionId, PartitionSummary>,
    /// When the index last changed in each partition. `None` if the partition is unchanged since
    /// startup.
    changed_at: [Option<Instant>; PARTITIONS],
    /// The scrub's progress over all partitions.
    scrub_pass: ScrubPass,
}

/// The state that only writers use. Its lock is held during every update, so that the index and the
/// summaries change atomically.
#[derive(Default)]
struct SummaryWriter {
    /// The first journal group that the summaries do not include.
    next_group: u64,
    /// The journal position of the index itself. During a replay it may be behind the summaries.
    index_position: IndexPosition,
    /// The scrub's progress in its current partition.
    scrub_scan: Option<PartitionScan>,
}

/// A guard that blocks all other writes to the index during a repair.
pub(super) struct RepairGuard<'a> {
    summaries: &'a Summaries,
    writer: MutexGuard<'a, SummaryWriter>,
}

pub struct Summaries {
    writer: Mutex<SummaryWriter>,
    published: RwLock<PublishedState>,
    due_index: DueIndex,
    file: SummaryFile,
    /// The bytes freed since the memtable was last sealed, by removing keys, replacing values with
    /// tombstones, and relocating objects.
    freed_bytes: AtomicU64,
}

impl Summaries {
    /// Loads the summaries from `dir`, the directory of the index. Without a directory, nothing is
    /// saved and there is no due index.
    pub(super) fn open(dir: Option<&Path>, index: &impl Index) -> Result<Self, IndexError> {
        let published = PublishedState {
            summaries: BTreeMap::new(),
            changed_at: [None; _],
            scrub_pass: ScrubPass::default(),
        };
        let mut summaries = Self {
            writer: Mutex::default(),
            published: RwLock::new(published),
            due_index: DueIndex::new(dir),
            file: SummaryFile::new(dir)?,
            freed_bytes: AtomicU64::new(0),
        };

        // The saved summaries are usable only if they include the index's newest change.
        match summaries.file.read() {
            Some(saved)
                if index.last_seqno() <= saved.last_change_sequence
                    && summaries.due_index.open(
                        saved.due_index_garbage_bytes,
                        &saved.unflushed_due_index_changes.0,
                    ) =>
            {
                index.restore_garbage(saved.main_index_garbage_bytes);
                *summaries.writer.get_mut() = SummaryWriter {
                    next_group: saved.next_journal_group,
                    scrub_scan: saved.scrub_scan,
                    ..SummaryWriter::default()
                };
                summaries.published.get_mut().summaries = saved.summaries.into_owned();
                summaries.published.get_mut().scrub_pass = saved.scrub_pass;
            }
            Some(_) | None => summaries.discard(&mut summaries.writer.lock())?,
        }
        Ok(summaries)
    }

    /// Calls `read` with a partition's summary, which includes every change that the index has
    /// applied. Returns `None` while the summary is being rebuilt.
    pub fn read<T>(
        &self,
        partition: PartitionId,
        read: impl FnOnce(&PartitionSummary) -> T,
    ) -> Option<T> {
        self.published.read().summaries.get(&partition).map(read)
    }

    /// The totals of one bucket in one partition. Periodic jobs use the Merkle root hash in these
    /// totals to skip a partition that has not changed.
    pub fn bucket_totals(&self, partition: PartitionId, bucket: BucketId) -> Option<BucketTotals> {
        self.read(partition, |summary| summary.bucket_totals(bucket))
    }

    /// Whether this partition has been unchanged in the index for [`PARTITION_QUIET_AFTER`].
    pub(super) fn is_quiet(&self, partition: PartitionId) -> bool {
        let changed_at = self
            .published
            .read()
            .changed_at
            .get(usize::from(partition.0))
            .copied()
            .flatten();
        changed_at.is_none_or(|last_changed_at| last_changed_at.elapsed() >= PARTITION_QUIET_AFTER)
    }

    pub fn due_index(&self) -> &DueIndex {
        &self.due_index
    }

    pub(super) fn freed_bytes(&self) -> u64 {
        self.freed_bytes.load(Ordering::Relaxed)
    }

    /// Applies `changes` to the index and to the summaries. No two changes may have the same key.
    /// `next_group` is the journal position after the changes, if they come from the journal.
    pub(super) fn apply(
        &self,
        index: &impl Index,
        changes: &[(&[u8], Option<RecordBytes>)],
        previous_version: impl Fn(&IndexKey) -> PreviousVersion,
        next_group: Option<u64>,
    ) -> Result<(), IndexError> {
        let writer = &mut *self.writer.lock();

        let mut deltas = Vec::with_capacity(changes.len());
        for (key, object) in changes {
            let key = IndexKey::from_validated(key);
            let old = match previous_version(&key) {
                PreviousVersion::Known(old) => Ok(old),
                PreviousVersion::Unknown => read_footprint(index, &key),
            };
            let new = object
                .as_deref()
                .map(Footprint::of_verified_bytes)
                .transpose();
            match (old, new) {
                (Ok(old), Ok(new)) => deltas.push(KeyDelta { key, old, new }),
                // A version is unreadable, so the scrub must rebuild the summary. If the stored
                // object is still damaged by then, the scrub also reports it.
                (Err(_), _) | (_, Err(_)) => self.invalidate(writer, key.partition()),
            }
        }

        index.apply_shared(changes)?;
        if let Some(next_group) = next_group {
            writer.next_group = next_group;
            writer.index_position.next_group = next_group;
        }

        self.record_deltas(writer, index, &deltas)?;

        if index.needs_flush() {
            self.save_and_seal(writer, index)
        } else {
            Ok(())
        }
    }

    /// Runs `relocate` while all other writes to the index are blocked. `relocate` must move
    /// objects on disk without altering them, and return the number of bytes that it has freed.
    pub(super) fn relocate_objects(
        &self,
        index: &impl Index,
        relocate: impl FnOnce() -> Result<u64, IndexError>,
    ) -> Result<(), IndexError> {
        let writer = &mut *self.writer.lock();
        self.freed_bytes.fetch_add(relocate()?, Ordering::Relaxed);
        if index.needs_flush() {
            self.save_and_seal(writer, index)
        } else {
            Ok(())
        }
    }

    /// Records changes that the index has applied. Updates the summaries, the due index, and the
    /// scrub's partial result for its current partition.
    fn record_deltas(
        &self,
        writer: &mut SummaryWriter,
        index: &impl Index,
        deltas: &[KeyDelta],
    ) -> Result<(), IndexError> {
        let now = time::mono();
        let mut due_changes = DueChanges::default();
        let mut freed_bytes = 0;

        let mut published = self.published.write();
        for delta in deltas {
            let partition = delta.key.partition();
            if let Some(summary) = published.summaries.get_mut(&partition) {
                delta.apply_to(summary);
            }
            if let Some(changed_at) = published.changed_at.get_mut(usize::from(partition.0)) {
                *changed_at = Some(now);
            }
            if let Some(scan) = &mut writer.scrub_scan {
                scan.record_delta(delta);
            }
            due_changes.record_delta(delta);
            freed_bytes += bytes_freed_by(delta);
        }
        drop(published);

        index.add_garbage(freed_bytes);
        self.freed_bytes.fetch_add(freed_bytes, Ordering::Relaxed);
        self.discard_on_error(writer, self.due_index.write(&due_changes))
    }

    /// Sets the index's journal position at the start of the replay.
    pub(super) fn begin_replay(&self, position: IndexPosition) {
        self.writer.lock().index_position = position;
    }

    /// The first journal group that the summaries do not include.
    pub(super) fn next_group(&self) -> u64 {
        self.writer.lock().next_group
    }

    pub(super) fn begin_repair(&self) -> RepairGuard<'_> {
        RepairGuard {
            summaries: self,
            writer: self.writer.lock(),
        }
    }

    /// Applies a journal group during the replay. `is_start_of_older_release` means that the group
    /// marks the startup of a release that does not maintain summaries.
    pub(super) fn replay(
        &self,
        index: &impl Index,
        changes: &[(&[u8], Option<RecordBytes>)],
        group: u64,
        is_start_of_older_release: bool,
    ) -> Result<(), IndexError> {
        let mut writer = self.writer.lock();
        let is_in_summaries = group < writer.next_group;
        if !is_in_summaries && (is_start_of_older_release || !writer.is_next_group(group)) {
            self.discard(&mut writer)?;
        }

        if is_in_summaries
            || (writer.scrub_scan.is_none() && self.published.read().summaries.is_empty())
        {
            index.apply_shared(changes)?;
            writer.next_group = writer.next_group.max(group + 1);
            writer.index_position.next_group = group + 1;
            return if index.needs_flush() {
                self.save_and_seal(&mut writer, index)
            } else {
                Ok(())
            };
        }

        drop(writer);
        self.apply(
            index,
            changes,
            |_| PreviousVersion::Unknown,
            Some(group + 1),
        )
    }

    /// Discards the summaries unless they cover exactly the journal groups before `next_group`.
    pub(super) fn end_replay(&self, next_group: u64) -> Result<(), IndexError> {
        let mut writer = self.writer.lock();
        if writer.is_next_group(next_group) {
            Ok(())
        } else {
            self.discard(&mut writer)
        }
    }

    /// Saves the summaries and seals the memtable, which starts flushing all changes so far.
    /// `secondary_manifest_version` identifies the current state of the LSM tree that holds the
    /// secondary indexes. It is stored in the [`IndexPosition`].
    pub(super) fn start_checkpoint(
        &self,
        index: &impl Index,
        secondary_manifest_version: u64,
    ) -> Result<(), IndexError> {
        let writer = &mut *self.writer.lock();
        writer.index_position.fields_manifest_version = secondary_manifest_version;
        self.save_and_seal(writer, index)
    }

    fn save_and_seal(
        &self,
        writer: &mut SummaryWriter,
        index: &impl Index,
    ) -> Result<(), IndexError> {
        // Recording the position is itself a write, so do it only if there are other changes to
        // flush. Otherwise an idle node would write a table at each checkpoint, which fails on a
        // full disk.
        if index.has_unsealed_changes() {
            index.record_position(writer.index_position);
        }
        self.save(writer, index)?;
        self.freed_bytes.store(0, Ordering::Relaxed);
        index.seal();
        Ok(())
    }

    /// Writes the summaries to their file. If the write fails, the outdated file is removed
    /// instead. Fails only if the removal fails too.
    fn save(&self, writer: &mut SummaryWriter, index: &impl Index) -> Result<(), IndexError> {
        self.discard_on_error(writer, self.due_index.flush())?;

        let published = self.published.read();
        let saved = SavedSummaries {
            next_journal_group: writer.next_group,
            last_change_sequence: index.last_seqno(),
            main_index_garbage_bytes: index.garbage_bytes(),
            due_index_garbage_bytes: self.due_index.garbage_bytes(),
            unflushed_due_index_changes: self.due_index.unflushed_changes(),
            scrub_pass: published.scrub_pass,
            scrub_scan: writer.scrub_scan.clone(),
            summaries: std::borrow::Cow::Borrowed(&published.summaries),
        };
        let bytes = saved.encode();
        drop(published);

        self.file.write(&bytes)
    }

    /// Discards the due index and the summaries if `result`, the outcome of a due index operation,
    /// is an error. The scrub then rebuilds them. That error is not returned, because it must not
    /// stop the main index.
    fn discard_on_error(
        &self,
        writer: &mut SummaryWriter,
        result: Result<(), IndexError>,
    ) -> Result<(), IndexError> {
        let Err(error) = result else { return Ok(()) };
        tracing::warn!(%error, "the due index failed; it is rebuilt");
        self.discard(writer)
    }

    /// Drops one partition's summary, so that the scrub rebuilds it.
    fn invalidate(&self, writer: &mut SummaryWriter, partition: PartitionId) {
        writer
            .scrub_scan
            .take_if(|scan| scan.partition == partition);
        self.published.write().summaries.remove(&partition);
    }

    /// Drops all summaries, their file and the due index, so that the scrub rebuilds them.
    fn discard(&self, writer: &mut SummaryWriter) -> Result<(), IndexError> {
        writer.scrub_scan = None;
        self.published.write().summaries.clear();
        self.file.remove()?;

        // The summaries file is gone, so nothing refers to the old due index any more. If the due
        // index cannot be removed now, the removal is retried when its next row is written, or at
        // the next startup.
        if let Err(error) = self.due_index.remove() {
            tracing::warn!(%error, "the outdated due index cannot be removed yet");
        }
        Ok(())
    }
}

impl RepairGuard<'_> {
    /// The first journal group that has not been applied to the index.
    pub fn next_group(&self) -> u64 {
        self.writer.index_position.next_group
    }

    /// Durably writes objects that the index has lost. The summaries and the due index are not
    /// updated, because they still include these objects.
    pub fn rewrite(
        &mut self,
        index: &impl Index,
        objects: BTreeMap<&[u8], Option<RecordBytes>>,
    ) -> Result<(), IndexError> {
        if objects.is_empty() {
            return Ok(());
        }

        for change in objects {
            index.apply_shared(&[change])?;
            if index.needs_flush() {
                self.summaries.save_and_seal(&mut self.writer, index)?;
            }
        }
        self.flush(index)
    }

    /// Makes all changes of the index durable, together with its journal position.
    pub fn flush(&mut self, index: &impl Index) -> Result<(), IndexError> {
        index.record_position(self.writer.index_position);
        self.summaries.save_and_seal(&mut self.writer, index)?;
        index.wait_for_flush(time::mono() + INDEX_STALL_TIMEOUT / 2)
    }

    /// Makes the scrub restart its current partition, because keys that it has already read may now
    /// be lost.
    pub fn restart_scrub(&mut self) {
        self.writer.scrub_scan = None;
    }

    /// Drops all summaries.
    pub fn discard(&mut self) -> Result<(), IndexError> {
        self.summaries.discard(&mut self.writer)
    }

    pub fn invalidate(&mut self, partition: PartitionId) {
        self.summaries.invalidate(&mut self.writer, partition);
    }
}

/// The first journal group that the summaries saved in `dir` do not include. Returns `None` if the
/// summaries are missing, or were not saved at `last_change_seqno`, the sequence number of the
/// index's newest change.
pub(crate) fn saved_position_if_current(
    dir: &Path,
    last_change_seqno: Option<u64>,
) -> Result<Option<u64>, IndexError> {
    let saved = SummaryFile::new(Some(dir))?.read();
    Ok(saved
        .filter(|saved| saved.last_change_sequence == last_change_seqno)
        .map(|saved| saved.next_journal_group))
}

/// Deletes the saved summaries in `dir`, so that they are rebuilt after the next startup.
pub(crate) fn remove_saved(dir: &Path) -> Result<(), IndexError> {
    SummaryFile::new(Some(dir))?.remove()
}

impl SummaryWriter {
    /// Whether `group` is the next group for the summaries to apply. One group may be skipped,
    /// because an idle journal appends an empty group that is never replayed.
    fn is_next_group(&self, group: u64) -> bool {
        (self.next_group..=self.next_group + 1).contains(&group)
    }
}

/// The bytes freed by removing a key, or by replacing its value with a tombstone. An overwritten
/// value counts as 0, because ordinary compactions reclaim it.
fn bytes_freed_by(delta: &KeyDelta) -> u64 {
    /// The approximate size of a stored object without its value.
    const OBJECT_OVERHEAD_BYTES: u64 = 64;

    match (delta.old, delta.new) {
        (Some(old_footprint), None) => old_footprint.value_bytes + OBJECT_OVERHEAD_BYTES,
        (Some(old_footprint), Some(new_footprint)) if new_footprint.value_bytes == 0 => {
            old_footprint.value_bytes
        }
        (Some(_), Some(_)) | (None, _) => 0,
    }
}

fn read_footprint(index: &impl Index, key: &IndexKey) -> Result<Option<Footprint>, IndexError> {
    index
        .get_shared(key.as_bytes())?
        .map(|encoded_object| footprint(key.as_bytes(), &encoded_object))
        .transpose()
}

/// Verifies the checksum of an index entry, and returns its footprint: what the entry contributes
/// to its partition's summary.
pub(crate) fn footprint(key: &[u8], encoded_object: &[u8]) -> Result<Footprint, IndexError> {
    codec::verify(key, encoded_object)
        .and_then(|()| Footprint::of_verified_bytes(encoded_object))
        .map_err(|error| IndexError::Corrupt {
            detail: format!(
                "key {}: {error}",
                IndexKey::from_validated(key).user_key().escape_ascii()
            ),
        })
}
