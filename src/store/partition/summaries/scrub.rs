//! The scrub is the background integrity check. It reads a partition page by page, verifies each
//! object and recomputes the partition's summary (its totals and Merkle trees). The result is
//! compared with the incrementally maintained summary, or replaces a missing summary. The caller
//! chooses the partition and the pace.
//!
//! The scrub has two further jobs:
//!
//! - It shrinks each gap (a key range that may be lost) to the part that differs from the summary.
//!   A gap that the scrub has not checked yet is *unverified*.
//! - It checks that the field (secondary) indexes have the rows of each object.
//!
//! Writes continue during the scrub. If the scrub has already passed a written key, the write is
//! also applied to the partly recomputed summary. The scrub therefore needs no snapshot between
//! pages, and can resume after a restart.

use std::ops::ControlFlow;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::due::DueChanges;
use super::{KeyDelta, Summaries, SummaryWriter, footprint};
use crate::disk::Disk;
use crate::gaps::Gaps;
use crate::index::{Index, IndexError, SnapshotScan};
use crate::partition::scan::end_of_partition;
use crate::partition::{Shared, Store, StoreError};
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::time::WallTime;
use ringfort_proto::cluster::summary::PartitionSummary;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::rows::Partitions;

/// How much is read per page. A page takes only a few milliseconds, even if its objects are small.
const PAGE_BYTES: u64 = 512 * 1024;

/// The progress of one scrub pass over all partitions. Times are wall-clock milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ScrubPass {
    pub started_at_ms: u64,
    /// The partitions that this pass has not checked yet. The set is empty between two passes.
    pub unchecked_partitions: Partitions,
    /// When the last full pass ended.
    pub completed_at_ms: Option<u64>,
    /// The last partition that did not match its summary, and when.
    pub last_mismatch: Option<(PartitionId, u64)>,
}

/// The scrub's position in one partition.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PartitionScan {
    pub partition: PartitionId,
    /// The key at which the next page begins. `summary` covers the keys below it.
    cursor: Vec<u8>,
    summary: PartitionSummary,
    /// The writes since the current page's snapshot, to keys at or after the cursor. `None` between
    /// pages.
    #[serde(skip)]
    changes_during_page: Option<Vec<KeyDelta>>,
    /// Whether the scan has skipped a damaged object.
    #[serde(skip)]
    has_skipped_damage: bool,
}

impl PartitionScan {
    pub(super) fn new(partition: PartitionId) -> Self {
        Self {
            partition,
            cursor: vec![partition.0],
            summary: PartitionSummary::default(),
            changes_during_page: None,
            has_skipped_damage: false,
        }
    }

    pub(super) fn record_delta(&mut self, delta: &KeyDelta) {
        if delta.key.partition() != self.partition {
            return;
        }

        if delta.key.as_bytes() < self.cursor.as_slice() {
            delta.apply_to(&mut self.summary);
        } else if let Some(changes_during_page) = &mut self.changes_during_page {
            changes_during_page.push(delta.clone());
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScrubOutcome {
    Unfinished,
    Verified,
    Rebuilt,
    /// The partition's gaps were narrowed. The summary is dropped, and the next scan rebuilds it
    /// from the surviving objects.
    GapsNarrowed,
    /// The objects on disk do not match the summary, so the summary is dropped. The next scan
    /// rebuilds it, along with the partition's rows in the due index (the index of tombstones and
    /// expiring objects).
    Mismatch,
}

#[derive(Default)]
struct Page {
    /// One delta per intact object, as if the object had just been inserted.
    object_deltas: Vec<KeyDelta>,
    /// The keys of damaged objects.
    damaged_keys: Vec<Vec<u8>>,
    bytes_read: u64,
    /// The first key of the next page.
    next_key: Option<Vec<u8>>,
}

impl Summaries {
    pub fn scrub_pass(&self) -> ScrubPass {
        self.published.read().scrub_pass
    }

    /// Starts a pass over all partitions. Waits for any index write or summary save in progress.
    pub fn begin_pass(&self, now_ms: u64) {
        let _writer_guard = self.writer.lock();
        let pass = &mut self.published.write().scrub_pass;
        pass.started_at_ms = now_ms;
        pass.unchecked_partitions = Partitions::ALL;
    }

    /// The partitions that have no summary.
    pub fn partitions_without_summary(&self) -> Partitions {
        let mut missing = Partitions::ALL;
        for partition in self.published.read().summaries.keys() {
            missing.remove(*partition);
        }
        missing
    }

    /// Removes deleted buckets from a partition's summary. Deleting their keys is not enough: after
    /// a crash during the deletion, the summary can still have nonzero totals for them.
    pub(crate) fn forget_buckets(
        &self,
        partition: PartitionId,
        is_removed: &dyn Fn(BucketId) -> bool,
    ) {
        let _writer_guard = self.writer.lock();
        if let Some(summary) = self.published.write().summaries.get_mut(&partition) {
            summary.retain(|bucket| !is_removed(bucket));
        }
    }

    fn begin_page(&self, index: &impl Index, partition: PartitionId) -> (SnapshotScan, Vec<u8>) {
        let mut writer = self.writer.lock();
        writer
            .scrub_scan
            .take_if(|scan| scan.partition != partition);
        let scan = writer
            .scrub_scan
            .get_or_insert_with(|| PartitionScan::new(partition));
        scan.changes_during_page = Some(Vec::new());
        (index.snapshot_with(Vec::new()), scan.cursor.clone())
    }

    fn end_page(
        &self,
        writer: &mut SummaryWriter,
        page: Page,
        gaps: &Gaps,
        bucket_exists: &dyn Fn(BucketId) -> bool,
    ) -> Result<ScrubOutcome, IndexError> {
        // The scan may have been reset while this page was read, for example by a write that found
        // a damaged object. If so, discard the page. The next page starts the partition over.
        let Some(mut scan) = writer.scrub_scan.take() else {
            return Ok(ScrubOutcome::Unfinished);
        };

        let is_rebuild = self.read(scan.partition, |_| ()).is_none();
        let mut changes = scan.changes_during_page.take().unwrap_or_default();
        changes.retain(|delta| {
            page.next_key
                .as_deref()
                .is_none_or(|next| delta.key.as_bytes() < next)
        });

        scan.has_skipped_damage |= !page.damaged_keys.is_empty();

        let mut due_changes = DueChanges::default();
        for delta in page.object_deltas.iter().chain(&changes) {
            delta.apply_to(&mut scan.summary);
            if is_rebuild {
                due_changes.record_delta(delta);
            }
        }
        if let Err(error) = self.due_index.write(&due_changes) {
            self.discard(writer)?;
            return Err(error);
        }

        let Some(cursor) = page.next_key else {
            return self.end_scan(scan, gaps, bucket_exists);
        };
        writer.scrub_scan = Some(PartitionScan { cursor, ..scan });
        Ok(ScrubOutcome::Unfinished)
    }

    fn end_scan(
        &self,
        scan: PartitionScan,
        gaps: &Gaps,
        bucket_exists: &dyn Fn(BucketId) -> bool,
    ) -> Result<ScrubOutcome, IndexError> {
        let PartitionScan {
            partition,
            summary,
            has_skipped_damage,
            ..
        } = scan;

        if !gaps.unverified_partitions().contains(partition) {
            return Ok(self.compare_with_maintained(partition, summary, bucket_exists));
        }

        let Some(maintained) = self.read(partition, PartitionSummary::clone) else {
            gaps.mark_unverifiable([partition].into_iter().collect())?;
            return Ok(self.compare_with_maintained(partition, summary, bucket_exists));
        };

        gaps.narrow_unverified(partition, &maintained, &summary)?;
        if maintained.agrees_with(&summary, |_| true) && !has_skipped_damage {
            return Ok(self.compare_with_maintained(partition, summary, bucket_exists));
        }

        self.published.write().summaries.remove(&partition);
        Ok(ScrubOutcome::GapsNarrowed)
    }

    /// Compares a recomputed summary with the incrementally maintained one, and records the result
    /// in the pass.
    fn compare_with_maintained(
        &self,
        partition: PartitionId,
        recomputed: PartitionSummary,
        bucket_exists: &dyn Fn(BucketId) -> bool,
    ) -> ScrubOutcome {
        let mut published = self.published.write();
        let outcome = match published.summaries.remove(&partition) {
            None => ScrubOutcome::Rebuilt,
            Some(maintained) if maintained.agrees_with(&recomputed, bucket_exists) => {
                ScrubOutcome::Verified
            }
            Some(_) => {
                published.scrub_pass.last_mismatch = Some((partition, WallTime::now().as_millis()));
                return ScrubOutcome::Mismatch;
            }
        };
        published.summaries.insert(partition, recomputed);

        let pass = &mut published.scrub_pass;
        if pass.unchecked_partitions.contains(partition) && pass.unchecked_partitions.len() == 1 {
            pass.completed_at_ms = Some(WallTime::now().as_millis());
        }
        pass.unchecked_partitions.remove(partition);
        outcome
    }
}

impl<I: Index> Shared<I> {
    fn scrub_page<D: Disk>(
        &self,
        disk: &Arc<D>,
        partition: PartitionId,
        bucket_exists: &dyn Fn(BucketId) -> bool,
        on_object: &mut dyn FnMut(&IndexKey, &[u8]),
    ) -> Result<(ScrubOutcome, u64), IndexError> {
        let (snapshot, start_key) = self.summaries.begin_page(&self.index, partition);
        let page = read_page(
            &snapshot,
            &start_key,
            &end_of_partition(partition),
            on_object,
        );

        // After an error, reset the scan but keep the maintained summary. It still includes the
        // objects of the damaged LSM table, so a later comparison with it shows what was lost.
        let page = page.inspect_err(|error| {
            self.damage.record(partition, &error.clone().into());
            self.summaries.writer.lock().scrub_scan = None;
        })?;
        let bytes_read = page.bytes_read;

        let newly_damaged_keys: Vec<_> = page
            .damaged_keys
            .iter()
            .filter(|key| !self.lost_key_ranges.contains(key))
            .cloned()
            .collect();
        if !newly_damaged_keys.is_empty() {
            // Leave the cursor where it is, so that the next call reads the repaired page again.
            self.repair_objects(disk, &newly_damaged_keys)?;
            return Ok((ScrubOutcome::Unfinished, bytes_read));
        }

        Ok((
            self.summaries.end_page(
                &mut self.summaries.writer.lock(),
                page,
                &self.lost_key_ranges,
                bucket_exists,
            )?,
            bytes_read,
        ))
    }

    /// Narrows all unverified gaps by scrubbing their partitions without throttling. The index and
    /// the summaries must be at the same position in the journal (write-ahead log).
    pub(in crate::partition) fn verify_gaps<D: Disk>(
        &self,
        disk: &Arc<D>,
    ) -> Result<(), IndexError> {
        self.summaries.writer.lock().scrub_scan = None;
        self.lost_key_ranges
            .mark_unverifiable(self.summaries.partitions_without_summary())?;

        for partition in self.lost_key_ranges.unverified_partitions().iter() {
            loop {
                let (outcome, _) = self.scrub_page(disk, partition, &|_| true, &mut |_, _| ())?;
                if outcome != ScrubOutcome::Unfinished {
                    break;
                }
            }
        }
        Ok(())
    }
}

impl<D: Disk, I: Index> Store<D, I> {
    /// Scrubs the next page of a partition, and returns the outcome and the bytes read. Drops any
    /// unfinished scan of another partition. Only one thread may call this.
    ///
    /// Damaged objects are repaired or recorded as gaps. If an LSM table is damaged, the call
    /// fails.
    pub fn scrub_page(
        &self,
        partition: PartitionId,
        bucket_exists: &dyn Fn(BucketId) -> bool,
    ) -> Result<(ScrubOutcome, u64), StoreError> {
        let mut field_index_check = self.shared.field_indexes.begin_check(partition);
        let scrub_result = self.shared.scrub_page(
            &self.disk,
            partition,
            bucket_exists,
            &mut |key, encoded_object| field_index_check.check(key, encoded_object),
        );

        if field_index_check.finish() {
            self.index_progress.wake();
        }
        Ok(scrub_result?)
    }

    /// Saves the summaries and the scrub's progress now, without waiting for the next index flush.
    pub fn save_summaries(&self) -> Result<(), StoreError> {
        let summaries = &self.shared.summaries;
        Ok(summaries.save(&mut summaries.writer.lock(), &self.shared.index)?)
    }
}

fn read_page(
    snapshot: &SnapshotScan,
    start_key: &[u8],
    end_key: &[u8],
    on_object: &mut dyn FnMut(&IndexKey, &[u8]),
) -> Result<Page, IndexError> {
    let mut page = Page::default();

    snapshot(start_key, end_key, &mut |key_bytes, encoded_object| {
        if page.bytes_read >= PAGE_BYTES {
            page.next_key = Some(key_bytes.to_vec());
            return ControlFlow::Break(());
        }
        page.bytes_read += (key_bytes.len() + encoded_object.len()) as u64;

        match (
            IndexKey::parse(key_bytes),
            footprint(key_bytes, encoded_object),
        ) {
            (Some(key), Ok(summary_contribution)) => {
                on_object(&key, encoded_object);
                page.object_deltas.push(KeyDelta {
                    key,
                    old: None,
                    new: Some(summary_contribution),
                });
            }
            (None, _) | (_, Err(_)) => page.damaged_keys.push(key_bytes.to_vec()),
        }
        ControlFlow::Continue(())
    })?;
    Ok(page)
}
