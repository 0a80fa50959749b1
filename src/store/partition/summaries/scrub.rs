//! The scrub reads a partition page by page, verifies each object and computes the summary anew. It then checks the kept
//! summary, or supplies a missing one. Writes behind its cursor update its result, so it holds no snapshot between pages and
//! resumes after a restart. The caller chooses the partition and the pace.

use std::ops::ControlFlow;

use serde::{Deserialize, Serialize};

use super::due::Rows;
use super::{Delta, Summaries, Writer, footprint};
use crate::disk::Disk;
use crate::index::chunks::check::DiskCheck;
use crate::index::{FrozenScan, Index, IndexError};
use crate::partition::open::DiskStore;
use crate::partition::scan::{end_of_partition, misfiled};
use crate::partition::{Store, StoreError};
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::time::WallTime;
use ringfort_proto::cluster::summary::Summary;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::rows::Partitions;

/// A page of small objects takes a few milliseconds.
const PAGE_BYTES: u64 = 512 * 1024;

/// The progress of reading all partitions once. Times are wall times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Pass {
    pub began_ms: u64,
    /// Empty between two passes.
    pub unchecked: Partitions,
    /// When the last full pass ended.
    pub completed_ms: Option<u64>,
    /// The last partition that did not match its summary, and when.
    pub mismatch: Option<(PartitionId, u64)>,
}

/// The scrub's position in one partition.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Scan {
    pub partition: PartitionId,
    /// `summary` covers the keys below this one.
    cursor: Vec<u8>,
    summary: Summary,
    /// While a page is read: the changes ahead of the cursor that its snapshot lacks.
    #[serde(skip)]
    during_page: Option<Vec<Delta>>,
}

impl Scan {
    pub(super) fn new(partition: PartitionId) -> Self {
        Self { partition, cursor: vec![partition.0], summary: Summary::default(), during_page: None }
    }

    pub(super) fn follow(&mut self, delta: &Delta) {
        if delta.key.partition() != self.partition {
            return;
        }

        if delta.key.as_bytes() < self.cursor.as_slice() {
            delta.apply_to(&mut self.summary);
        } else if let Some(during_page) = &mut self.during_page {
            during_page.push(delta.clone());
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Unfinished,
    Verified,
    Rebuilt,
    /// The disk does not hold what was written. The summary is dropped, so that the next scan also restores the due index.
    Mismatch,
}

struct Page {
    objects: Vec<Delta>,
    bytes: u64,
    /// The first key of the next page.
    next: Option<Vec<u8>>,
}

impl Summaries {
    pub fn pass(&self) -> Pass {
        self.published.read().pass
    }

    /// Blocks.
    pub fn begin_pass(&self, now_ms: u64) {
        let _no_save_is_reading = self.writer.lock();
        let pass = &mut self.published.write().pass;
        pass.began_ms = now_ms;
        pass.unchecked = Partitions::ALL;
    }

    /// The partitions that have no summary.
    pub fn missing(&self) -> Partitions {
        let mut missing = Partitions::ALL;
        self.published.read().summaries.keys().for_each(|partition| missing.remove(*partition));
        missing
    }

    /// Drops what is left of removed buckets. A crash during a removal makes their sums inexact.
    pub(crate) fn forget_buckets(&self, partition: PartitionId, is_removed: &dyn Fn(BucketId) -> bool) {
        let _no_save_is_reading = self.writer.lock();
        if let Some(summary) = self.published.write().summaries.get_mut(&partition) {
            summary.retain(|bucket| !is_removed(bucket));
        }
    }

    fn begin_page(&self, index: &impl Index, partition: PartitionId) -> (FrozenScan, Vec<u8>) {
        let mut writer = self.writer.lock();
        writer.scan.take_if(|scan| scan.partition != partition);
        let scan = writer.scan.get_or_insert_with(|| Scan::new(partition));
        scan.during_page = Some(Vec::new());
        (index.freeze(Vec::new()), scan.cursor.clone())
    }

    fn end_page(
        &self,
        writer: &mut Writer,
        page: Page,
        exists: &dyn Fn(BucketId) -> bool,
    ) -> Result<Outcome, IndexError> {
        // A write has met damage meanwhile, so the scan starts over.
        let Some(mut scan) = writer.scan.take() else { return Ok(Outcome::Unfinished) };

        let is_rebuild = self.read(scan.partition, |_| ()).is_none();
        let mut changes = scan.during_page.take().unwrap_or_default();
        changes.retain(|delta| page.next.as_deref().is_none_or(|next| delta.key.as_bytes() < next));

        let mut rows = Rows::default();
        for delta in page.objects.iter().chain(&changes) {
            delta.apply_to(&mut scan.summary);
            if is_rebuild {
                rows.follow(delta);
            }
        }
        if let Err(error) = self.due.write(&rows) {
            self.discard(writer)?;
            return Err(error);
        }

        let Some(cursor) = page.next else { return Ok(self.end_scan(scan, exists)) };
        writer.scan = Some(Scan { cursor, ..scan });
        Ok(Outcome::Unfinished)
    }

    fn end_scan(&self, Scan { partition, summary, .. }: Scan, exists: &dyn Fn(BucketId) -> bool) -> Outcome {
        let mut published = self.published.write();
        let outcome = match published.summaries.remove(&partition) {
            None => Outcome::Rebuilt,
            Some(kept) if kept.agrees_with(&summary, exists) => Outcome::Verified,
            Some(_) => {
                published.pass.mismatch = Some((partition, WallTime::now().as_millis()));
                return Outcome::Mismatch;
            }
        };
        published.summaries.insert(partition, summary);

        let pass = &mut published.pass;
        if pass.unchecked.contains(partition) && pass.unchecked.len() == 1 {
            pass.completed_ms = Some(WallTime::now().as_millis());
        }
        pass.unchecked.remove(partition);
        outcome
    }
}

impl<D: Disk, I: Index> Store<D, I> {
    /// Scrubs the next page of a partition, and returns the bytes read. An unfinished scan of another partition is dropped.
    /// After damage the partition has no summary. Only one thread may call this.
    pub fn scrub_page(
        &self,
        partition: PartitionId,
        exists: &dyn Fn(BucketId) -> bool,
    ) -> Result<(Outcome, u64), StoreError> {
        let summaries = &self.shared.summaries;
        let (snapshot, from) = summaries.begin_page(&self.shared.index, partition);

        let to = end_of_partition(partition);
        let page = self.refuse_lost(partition, &from, &to).and_then(|()| Ok(read_page(&snapshot, &from, &to)?));

        let writer = &mut *summaries.writer.lock();
        let page = page.inspect_err(|error| {
            self.shared.damage.note(partition, error);
            summaries.invalidate(writer, partition);
        })?;
        let bytes = page.bytes;
        Ok((summaries.end_page(writer, page, exists)?, bytes))
    }

    /// Saves the scrub's progress, which otherwise waits for the next flush.
    pub fn save_summaries(&self) -> Result<(), StoreError> {
        let summaries = &self.shared.summaries;
        Ok(summaries.save(&mut summaries.writer.lock(), &self.shared.index)?)
    }
}

impl DiskStore {
    /// A check for each table that may hold keys of this partition, and for the chunks of each bucket. Blocks.
    #[must_use]
    pub fn disk_checks(&self, partition: PartitionId) -> Vec<DiskCheck> {
        self.shared.index.disk_checks(partition)
    }
}

fn read_page(snapshot: &FrozenScan, from: &[u8], to: &[u8]) -> Result<Page, IndexError> {
    let mut page = Page { objects: Vec::new(), bytes: 0, next: None };
    let mut verified = Ok(());

    snapshot(from, to, &mut |stored, sealed| {
        if page.bytes >= PAGE_BYTES {
            page.next = Some(stored.to_vec());
            return ControlFlow::Break(());
        }
        page.bytes += (stored.len() + sealed.len()) as u64;

        let key = IndexKey::parse(stored).ok_or_else(|| IndexError::Corrupt { detail: misfiled(stored) });
        let object = key.and_then(|key| Ok(Delta { key, old: None, new: Some(footprint(stored, sealed)?) }));
        verified = object.map(|object| page.objects.push(object));
        if verified.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    verified.map(|()| page)
}
