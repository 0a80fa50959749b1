//! The scrub is the background integrity check. It reads a partition page by page, verifies each
//! object and recomputes the partition's summary (its totals and Merkle trees). The result is
//! compared with the incrementally maintained summary, or replaces a missing summary. The scrub
//! also narrows the partition's gaps (key ranges that may be lost), and checks each object's rows
//! in the field (secondary) indexes. Writes to keys that it has already read are applied to the
//! partial result, so the scrub holds no snapshot between pages and can resume after a restart. The
//! caller chooses the partition and the pace.

use std::ops::ControlFlow;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::due::DueChanges;
use super::{Delta, Summaries, SummaryWriter, footprint};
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

/// The size of a page. Even a page of small objects takes only a few milliseconds.
const PAGE_BYTES: u64 = 512 * 1024;

/// The progress of one scrub pass over all partitions. Times are wall-clock milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ScrubPass {
    pub began_ms: u64,
    /// The partitions that this pass has not checked yet. The set is empty between two passes.
    pub unchecked: Partitions,
    /// When the last full pass ended.
    pub completed_ms: Option<u64>,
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
    /// The changes ahead of the cursor that were made after the current page's snapshot. `None`
    /// between pages.
    #[serde(skip)]
    changes_during_page: Option<Vec<Delta>>,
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

    pub(super) fn record_delta(&mut self, delta: &Delta) {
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
    /// The partition's gaps were narrowed. The summary is dropped, so that the next scan rebuilds
    /// it from the objects that are left.
    GapsNarrowed,
    /// The objects on disk do not match the summary. The summary is dropped, so that the next scan
    /// rebuilds both the summary and the partition's rows in the due index (the index of tombstones
    /// and expiring objects).
    Mismatch,
}

#[derive(Default)]
struct Page {
    /// The intact objects, each as a change that adds it to a summary.
    objects: Vec<Delta>,
    /// The keys of damaged objects.
    damaged_keys: Vec<Vec<u8>>,
    bytes: u64,
    /// The first key of the next page.
    next_key: Option<Vec<u8>>,
}

impl Summaries {
    pub fn scrub_pass(&self) -> ScrubPass {
        self.published.read().scrub_pass
    }

    /// Starts a pass over all partitions. Blocks while the index is written or the summaries are
    /// saved.
    pub fn begin_pass(&self, now_ms: u64) {
        let _guard_against_saves = self.writer.lock();
        let pass = &mut self.published.write().scrub_pass;
        pass.began_ms = now_ms;
        pass.unchecked = Partitions::ALL;
    }

    /// The partitions that have no summary.
    pub fn partitions_without_summary(&self) -> Partitions {
        let mut missing = Partitions::ALL;
        for partition in self.published.read().summaries.keys() {
            missing.remove(*partition);
        }
        missing
    }

    /// Removes deleted buckets from a partition's summary. After a crash during their removal,
    /// their totals may not have reached zero.
    pub(crate) fn forget_buckets(
        &self,
        partition: PartitionId,
        is_removed: &dyn Fn(BucketId) -> bool,
    ) {
        let _guard_against_saves = self.writer.lock();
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
        (index.freeze(Vec::new()), scan.cursor.clone())
    }

    fn end_page(
        &self,
        writer: &mut SummaryWriter,
        page: Page,
        gaps: &Gaps,
        bucket_exists: &dyn Fn(BucketId) -> bool,
    ) -> Result<ScrubOutcome, IndexError> {
        // If a write found damage while the page was read, the scan was reset, and the next page
        // starts the partition over.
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
        for delta in page.objects.iter().chain(&changes) {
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
            gaps.give_up_verifying([partition].into_iter().collect())?;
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
        summary: PartitionSummary,
        bucket_exists: &dyn Fn(BucketId) -> bool,
    ) -> ScrubOutcome {
        let mut published = self.published.write();
        let outcome = match published.summaries.remove(&partition) {
            None => ScrubOutcome::Rebuilt,
            Some(maintained) if maintained.agrees_with(&summary, bucket_exists) => {
                ScrubOutcome::Verified
            }
            Some(_) => {
                published.scrub_pass.last_mismatch = Some((partition, WallTime::now().as_millis()));
                return ScrubOutcome::Mismatch;
            }
        };
        published.summaries.insert(partition, summary);

        let pass = &mut published.scrub_pass;
        if pass.unchecked.contains(partition) && pass.unchecked.len() == 1 {
            pass.completed_ms = Some(WallTime::now().as_millis());
        }
        pass.unchecked.remove(partition);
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
        let (snapshot, from) = self.summaries.begin_page(&self.index, partition);
        let page = read_page(&snapshot, &from, &end_of_partition(partition), on_object);

        // After an error the summary is kept, because it records what a damaged table held.
        let page = page.inspect_err(|error| {
            self.damage.record(partition, &error.clone().into());
            self.summaries.writer.lock().scrub_scan = None;
        })?;
        let bytes_read = page.bytes;

        let newly_damaged: Vec<_> = page
            .damaged_keys
            .iter()
            .filter(|key| !self.gaps.contains(key))
            .cloned()
            .collect();
        if !newly_damaged.is_empty() {
            // Leave the cursor where it is, so that the next call reads the repaired page again.
            self.repair_objects(disk, &newly_damaged)?;
            return Ok((ScrubOutcome::Unfinished, bytes_read));
        }

        Ok((
            self.summaries.end_page(
                &mut self.summaries.writer.lock(),
                page,
                &self.gaps,
                bucket_exists,
            )?,
            bytes_read,
        ))
    }

    /// Narrows all unverified gaps by scrubbing their partitions at full speed. The index must be
    /// at the journal position that the summaries describe.
    pub(in crate::partition) fn verify_gaps<D: Disk>(
        &self,
        disk: &Arc<D>,
    ) -> Result<(), IndexError> {
        self.summaries.writer.lock().scrub_scan = None;
        self.gaps
            .give_up_verifying(self.summaries.partitions_without_summary())?;

        for partition in self.gaps.unverified_partitions().iter() {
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
    /// Scrubs the next page of a partition, and returns the outcome and the bytes read. An
    /// unfinished scan of another partition is dropped. Damaged objects are repaired or become
    /// gaps; a damaged table is an error. Only one thread may call this.
    pub fn scrub_page(
        &self,
        partition: PartitionId,
        bucket_exists: &dyn Fn(BucketId) -> bool,
    ) -> Result<(ScrubOutcome, u64), StoreError> {
        let mut field_index_check = self.shared.field_indexes.begin_check(partition);
        let scrub_result =
            self.shared
                .scrub_page(&self.disk, partition, bucket_exists, &mut |key, sealed| {
                    field_index_check.check(key, sealed)
                });

        if field_index_check.finish() {
            self.index_progress.wake();
        }
        Ok(scrub_result?)
    }

    /// Saves the scrub's progress, which otherwise waits for the next flush.
    pub fn save_summaries(&self) -> Result<(), StoreError> {
        let summaries = &self.shared.summaries;
        Ok(summaries.save(&mut summaries.writer.lock(), &self.shared.index)?)
    }
}

fn read_page(
    snapshot: &SnapshotScan,
    from: &[u8],
    to: &[u8],
    on_object: &mut dyn FnMut(&IndexKey, &[u8]),
) -> Result<Page, IndexError> {
    let mut page = Page::default();

    snapshot(from, to, &mut |key_bytes, sealed| {
        if page.bytes >= PAGE_BYTES {
            page.next_key = Some(key_bytes.to_vec());
            return ControlFlow::Break(());
        }
        page.bytes += (key_bytes.len() + sealed.len()) as u64;

        match (IndexKey::parse(key_bytes), footprint(key_bytes, sealed)) {
            (Some(key), Ok(footprint)) => {
                on_object(&key, sealed);
                page.objects.push(Delta {
                    key,
                    old: None,
                    new: Some(footprint),
                });
            }
            (None, _) | (_, Err(_)) => page.damaged_keys.push(key_bytes.to_vec()),
        }
        ControlFlow::Continue(())
    })?;
    Ok(page)
}
