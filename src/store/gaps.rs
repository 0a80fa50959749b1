//! Tracks *gaps*: ranges of keys that the storage index may have lost. Reading a key in a gap fails
//! with `corrupt` if the key is absent or its value may be outdated. A gap stays open until its
//! keys have been copied back from other replicas, or an operator has accepted the loss.
//!
//! When a table of the index's LSM tree is damaged, its whole lost key range becomes an
//! *unverified* gap. The background scrub later compares the stored keys with the partition's
//! *summary*, which holds Merkle trees and key counts of everything that was written. It narrows
//! the gap to the buckets and Merkle leaves that differ.
//!
//! ```text
//! index/unreadable.json = {"ranges": [[from, to], …], "gaps": the checksummed list of gaps}
//! ```
//! The range bounds and the list of gaps are encoded as base64url.
//!
//! Releases before 0.6.0 read only `ranges`, and ignore `Gap::may_be_outdated`. They would serve
//! outdated values from a gap with that flag. If any gap has the flag, the file therefore omits
//! `ranges`, which makes those releases refuse the file.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use crate::data_dir;
use crate::index::IndexError;
use crate::index::fjall::from_io;
use crate::index::salvage::LostRange;
use crate::partition::scan::{end_of_bucket, end_of_partition};
use ringfort_base::codec;
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_proto::cluster::merkle::{Difference, LeafSet};
use ringfort_proto::cluster::summary::PartitionSummary;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::rows::Partitions;

#[cfg(test)]
mod tests;

const FILE_NAME: &str = "unreadable.json";
const VERSION: u8 = 1;
const CHECKSUM_TAG: &[u8] = b"gaps";

/// Possibly lost keys of one partition: those within a key range that hash to one of the Merkle
/// `leaves`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    key_range: Range<Vec<u8>>,
    pub leaves: LeafSet,
    /// Whether the lost data may have held newer versions of keys that are still stored. If false,
    /// the readable values are current, and only absent or damaged keys are affected.
    pub may_be_outdated: bool,
    pub extent: GapExtent,
}

/// What is known about the size of a gap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum GapExtent {
    /// The scrub has not yet compared the gap with the summary.
    Unverified,
    /// There was no summary to compare the gap with.
    Unknown,
    /// The scrub has narrowed the gap to one bucket. The partition lacks this many of that bucket's
    /// keys.
    MissingKeys(u64),
    /// The gap is one damaged object.
    OneKey,
}

impl Gap {
    pub fn partition(&self) -> PartitionId {
        IndexKey::from_validated(&self.key_range.start).partition()
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        *self.key_range.start <= *key && *key < *self.key_range.end && self.leaves.contains_key(key)
    }

    /// Whether `other` has the same leaves as this gap, and lies within this gap's key range.
    pub fn covers_with_same_leaves(&self, other: &Self) -> bool {
        self.key_range.start <= other.key_range.start
            && other.key_range.end <= self.key_range.end
            && self.leaves == other.leaves
    }

    /// The part of the gap that lies in a bucket.
    pub fn part_in_bucket(&self, bucket: BucketId) -> Option<Self> {
        let start = IndexKey::in_partition(self.partition(), bucket, &[])
            .as_bytes()
            .to_vec();
        let key_range = start.max(self.key_range.start.clone())
            ..end_of_bucket(self.partition(), bucket).min(self.key_range.end.clone());
        (!key_range.is_empty()).then(|| Self {
            key_range,
            ..self.clone()
        })
    }

    /// Approximates the gap's key range by the two bounds of a key listing. The lower bound is
    /// exclusive and the upper bound is inclusive. A bound is `None` if that end of the range is
    /// neither a valid key nor the immediate successor of one.
    ///
    /// If the range starts at a valid key, the listing omits that key, so the caller must handle it
    /// separately.
    pub fn listing_bounds(&self) -> [Option<IndexKey>; 2] {
        let predecessor = |bound: &[u8]| IndexKey::parse(bound.strip_suffix(&[0])?);
        let Range { start, end } = &self.key_range;
        [
            IndexKey::parse(start).or_else(|| predecessor(start)),
            predecessor(end).or_else(|| IndexKey::parse(end)),
        ]
    }

    pub(crate) fn key_range(&self) -> &Range<Vec<u8>> {
        &self.key_range
    }

    pub(crate) fn overlaps(&self, from: &[u8], to: &[u8]) -> bool {
        *from < *self.key_range.end && *self.key_range.start < *to
    }

    fn split_by_partition(lost_range: &LostRange, extent: GapExtent) -> impl Iterator<Item = Self> {
        PartitionId::all().filter_map(move |partition| {
            let key_range = lost_range.keys.start.clone().max(vec![partition.0])
                ..lost_range.keys.end.clone().min(end_of_partition(partition));
            (!key_range.is_empty()).then_some(Self {
                key_range,
                leaves: LeafSet::ALL,
                may_be_outdated: lost_range.may_be_outdated,
                extent,
            })
        })
    }
}

#[derive(Default)]
pub struct Gaps {
    /// The file that stores the gaps. `None` for an in-memory store.
    path: Option<PathBuf>,
    all: RwLock<Vec<Gap>>,
    /// Lets reads skip the lock while there are no gaps.
    has_gaps: AtomicBool,
    /// Serializes changes, so that `all` need not be locked while the file is written.
    write_lock: Mutex<()>,
}

#[derive(Serialize, Deserialize)]
struct GapsFile {
    #[serde(skip_serializing_if = "Option::is_none")]
    ranges: Option<Vec<(String, String)>>,
    gaps: Option<String>,
}

impl Gaps {
    /// Reads the gaps of the index under `dir`. If their file is damaged, every key counts as lost.
    pub fn open(dir: &Path) -> Result<Self, IndexError> {
        let path = dir.join(FILE_NAME);
        let all = match fs::read(&path) {
            Ok(bytes) => decode(&bytes).unwrap_or_else(|| {
                tracing::error!(path = %path.display(), "the record of lost keys is damaged, so all keys are in doubt");
                Gap::split_by_partition(&LostRange::everything(true), GapExtent::Unknown).collect()
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(from_io(&error)),
        };

        Ok(Self {
            path: Some(path),
            has_gaps: (!all.is_empty()).into(),
            all: all.into(),
            write_lock: Mutex::new(()),
        })
    }

    pub fn is_empty(&self) -> bool {
        !self.has_gaps.load(Ordering::Acquire)
    }

    pub fn all(&self) -> Vec<Gap> {
        self.all.read().clone()
    }

    /// The partitions with gaps that the scrub has not yet narrowed.
    pub fn unverified_partitions(&self) -> Partitions {
        self.all
            .read()
            .iter()
            .filter(|gap| gap.extent == GapExtent::Unverified)
            .map(Gap::partition)
            .collect()
    }

    /// Whether a key lies in a gap. If such a key is absent, it may have been lost.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.any_gap(|gap| gap.contains(key))
    }

    /// Whether the stored value of a key may be outdated.
    pub fn may_be_outdated(&self, key: &[u8]) -> bool {
        self.any_gap(|gap| gap.may_be_outdated && gap.contains(key))
    }

    pub(crate) fn is_in_unverified_gap(&self, key: &[u8]) -> bool {
        self.any_gap(|gap| gap.extent == GapExtent::Unverified && gap.contains(key))
    }

    /// Whether a scan of `from..to` may be incomplete.
    pub fn overlaps(&self, from: &[u8], to: &[u8]) -> bool {
        self.any_gap(|gap| gap.overlaps(from, to))
    }

    /// Whether a key listing may be incomplete because of a gap. The listing covers these Merkle
    /// leaves of a bucket, from `after` (exclusive) to `until` (inclusive).
    pub fn affects_listing(
        &self,
        partition: PartitionId,
        bucket: BucketId,
        leaves: LeafSet,
        [after, until]: [Option<&IndexKey>; 2],
    ) -> bool {
        let successor = |key: &IndexKey| [key.as_bytes(), &[0]].concat();
        let from = after.map(successor).unwrap_or_default();
        let to = until.map_or_else(|| end_of_partition(partition), successor);

        self.any_gap(|gap| {
            gap.partition() == partition
                && gap.leaves.overlaps(leaves)
                && gap
                    .part_in_bucket(bucket)
                    .is_some_and(|part| part.overlaps(&from, &to))
        })
    }

    fn any_gap(&self, matches: impl Fn(&Gap) -> bool) -> bool {
        !self.is_empty() && self.all.read().iter().any(matches)
    }

    /// Adds unverified gaps for the key ranges that were lost from a damaged table.
    pub(crate) fn add_lost_ranges(&self, lost_ranges: &[LostRange]) -> Result<(), IndexError> {
        self.update(|gaps| {
            gaps.extend(
                lost_ranges.iter().flat_map(|lost_range| {
                    Gap::split_by_partition(lost_range, GapExtent::Unverified)
                }),
            )
        })
    }

    pub(crate) fn add_damaged_objects(&self, keys: &[Vec<u8>]) -> Result<(), IndexError> {
        let single_key_gap = |key: &Vec<u8>| Gap {
            key_range: key.clone()..[key, &[0][..]].concat(),
            leaves: LeafSet::ALL,
            may_be_outdated: false,
            extent: GapExtent::OneKey,
        };
        self.update(|gaps| gaps.extend(keys.iter().map(single_key_gap)))
    }

    /// Narrows a partition's unverified gaps to the buckets and leaves in which two summaries
    /// differ. `written` summarizes the keys that were written, and `stored` the keys that remain.
    pub(crate) fn narrow_unverified(
        &self,
        partition: PartitionId,
        written: &PartitionSummary,
        stored: &PartitionSummary,
    ) -> Result<(), IndexError> {
        let differences = Difference::between(&written.trees(|_| true), &stored.trees(|_| true))
            .leaves_by_bucket();

        self.update(|gaps| {
            let is_unverified =
                |gap: &mut Gap| gap.extent == GapExtent::Unverified && gap.partition() == partition;
            let unverified: Vec<_> = gaps.extract_if(.., is_unverified).collect();

            for (bucket, leaves) in differences {
                let missing_key_count = written
                    .bucket_totals(bucket)
                    .keys
                    .saturating_sub(stored.bucket_totals(bucket).keys);
                let merged_gap = unverified
                    .iter()
                    .filter_map(|gap| gap.part_in_bucket(bucket))
                    .reduce(|left, right| Gap {
                        key_range: left.key_range.start.min(right.key_range.start)
                            ..left.key_range.end.max(right.key_range.end),
                        may_be_outdated: left.may_be_outdated || right.may_be_outdated,
                        ..left
                    });
                gaps.extend(merged_gap.map(|gap| Gap {
                    leaves,
                    extent: GapExtent::MissingKeys(missing_key_count),
                    ..gap
                }));
            }
        })
    }

    /// Marks the unverified gaps of these partitions as [`GapExtent::Unknown`], without narrowing
    /// them. Call this if the partitions have no summary. A summary that is rebuilt from the
    /// remaining keys cannot show what was lost.
    pub(crate) fn mark_unverifiable(&self, partitions: Partitions) -> Result<(), IndexError> {
        self.update(|gaps| {
            for gap in gaps {
                if gap.extent == GapExtent::Unverified && partitions.contains(gap.partition()) {
                    gap.extent = GapExtent::Unknown;
                }
            }
        })
    }

    /// Removes all unverified gaps. The caller must have written all their keys again.
    pub(crate) fn close_unverified(&self) -> Result<(), IndexError> {
        self.update(|gaps| gaps.retain(|gap| gap.extent != GapExtent::Unverified))
    }

    /// Removes the given gaps. Each gap is paired with a list of buckets, and its parts in those
    /// buckets stay open.
    pub(crate) fn close(&self, gaps_to_close: &[(Gap, Vec<BucketId>)]) -> Result<(), IndexError> {
        self.update(|gaps| {
            for (gap, open_buckets) in gaps_to_close {
                // Insert the remaining parts at the gap's old position. If the whole gap remains,
                // the list is then unchanged, and `update` does not rewrite the file.
                if let Some(position) = gaps.iter().position(|other| other == gap) {
                    gaps.splice(
                        position..=position,
                        open_buckets
                            .iter()
                            .filter_map(|bucket| gap.part_in_bucket(*bucket)),
                    );
                }
            }
        })
    }

    pub(crate) fn clear(&self) -> Result<(), IndexError> {
        self.update(Vec::clear)
    }

    /// Applies a change to the list of gaps, and blocks until the change is durable. After an
    /// error, the list in memory is unchanged.
    fn update(&self, change: impl FnOnce(&mut Vec<Gap>)) -> Result<(), IndexError> {
        let _guard = self.write_lock.lock();
        let mut new_gaps = self.all();
        change(&mut new_gaps);
        if new_gaps == *self.all.read() {
            return Ok(());
        }

        if let Some(path) = &self.path {
            write(path, &new_gaps).map_err(|error| from_io(&error))?;
        }
        let mut all = self.all.write();
        self.has_gaps.store(!new_gaps.is_empty(), Ordering::Release);
        *all = new_gaps;
        Ok(())
    }
}

fn write(path: &Path, gaps: &[Gap]) -> io::Result<()> {
    if !gaps.is_empty() {
        return data_dir::write_atomically(path, &encode(gaps)?);
    }

    fs::remove_file(path)?;
    data_dir::sync_parent(path)
}

fn encode(gaps: &[Gap]) -> io::Result<Vec<u8>> {
    // If any gap has the flag `may_be_outdated`, omit the ranges, so that older releases refuse the
    // file.
    let ranges = if gaps.iter().any(|gap| gap.may_be_outdated) {
        None
    } else {
        let encode_range = |gap: &Gap| {
            (
                codec::base64url(&gap.key_range.start),
                codec::base64url(&gap.key_range.end),
            )
        };
        Some(gaps.iter().map(encode_range).collect())
    };

    let gaps = Some(codec::base64url(&codec::encode_checked(
        VERSION,
        CHECKSUM_TAG,
        &gaps,
    )));
    Ok(serde_json::to_vec(&GapsFile { ranges, gaps })?)
}

fn decode(bytes: &[u8]) -> Option<Vec<Gap>> {
    let file: GapsFile = serde_json::from_slice(bytes).ok()?;
    if let Some(encoded) = file.gaps {
        return codec::decode_checked(VERSION, CHECKSUM_TAG, &codec::from_base64url(&encoded)?)
            .ok();
    }

    let mut gaps = Vec::new();
    for (from, to) in &file.ranges? {
        let lost_range = LostRange {
            keys: codec::from_base64url(from)?..codec::from_base64url(to)?,
            may_be_outdated: false,
        };
        gaps.extend(Gap::split_by_partition(&lost_range, GapExtent::Unknown));
    }
    Some(gaps)
}
