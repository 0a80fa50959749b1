//! Tracks *gaps*: the keys that the storage index may have lost. Reads of those keys fail with
//! `corrupt` until they have been copied back from other replicas, or an operator has accepted the
//! loss. All other keys are served as usual.
//!
//! When a damaged table of the LSM tree is salvaged, only the key range of the lost data is known,
//! so the resulting gaps are *unverified*. But each partition has a *summary* (Merkle trees and key
//! counts) of what was written. The scrub, a background check of all stored data, compares the
//! summary with the stored keys. It then narrows the gaps to the buckets and Merkle leaves that
//! differ.
//!
//! ```text
//! index/unreadable.json = {"ranges": [[from, to], …], "gaps": the sealed list of gaps}          all bytes in base64url
//! ```
//! Releases before 0.6.0 write and read only `ranges`, so they would serve outdated values from a
//! gap whose lost data held newer versions. So a file with such a gap has no `ranges`, which makes
//! those releases refuse it.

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
const CHECKSUM_CONTEXT: &[u8] = b"gaps";

/// The keys of one partition that lie in a range and fall into some Merkle leaves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    keys: Range<Vec<u8>>,
    pub leaves: LeafSet,
    /// Whether the lost data may have held newer versions, so that the remaining values may be
    /// outdated. Otherwise only absent and damaged keys are lost.
    pub may_hide_newer: bool,
    pub extent: GapExtent,
}

/// What is known about the size of a gap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum GapExtent {
    /// The scrub has not yet compared the gap with the summary.
    Unverified,
    /// There was no summary to compare the gap with.
    Unknown,
    /// The gap's bucket lacks this many keys in the partition.
    MissingKeys(u64),
    /// The gap is one damaged object.
    OneKey,
}

impl Gap {
    pub fn partition(&self) -> PartitionId {
        IndexKey::from_validated(&self.keys.start).partition()
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        *self.keys.start <= *key && *key < *self.keys.end && self.leaves.contains_key(key)
    }

    /// Whether `other` is this gap, or a part of it.
    pub fn includes(&self, other: &Self) -> bool {
        self.keys.start <= other.keys.start
            && other.keys.end <= self.keys.end
            && self.leaves == other.leaves
    }

    /// The part of the gap that lies in a bucket.
    pub fn in_bucket(&self, bucket: BucketId) -> Option<Self> {
        let start = IndexKey::in_partition(self.partition(), bucket, &[])
            .as_bytes()
            .to_vec();
        let keys = start.max(self.keys.start.clone())
            ..end_of_bucket(self.partition(), bucket).min(self.keys.end.clone());
        (!keys.is_empty()).then(|| Self {
            keys,
            ..self.clone()
        })
    }

    /// Returns the narrowest bounds `[after, until]` for a key listing that covers the gap. `after`
    /// is exclusive, so the listing may omit the gap's first key. A bound is `None` if the gap's
    /// bound is not a valid key.
    pub fn listing_bounds(&self) -> [Option<IndexKey>; 2] {
        let predecessor = |bound: &[u8]| IndexKey::parse(bound.strip_suffix(&[0])?);
        let Range { start, end } = &self.keys;
        [
            IndexKey::parse(start).or_else(|| predecessor(start)),
            predecessor(end).or_else(|| IndexKey::parse(end)),
        ]
    }

    pub(crate) fn keys(&self) -> &Range<Vec<u8>> {
        &self.keys
    }

    pub(crate) fn overlaps(&self, from: &[u8], to: &[u8]) -> bool {
        *from < *self.keys.end && *self.keys.start < *to
    }

    fn split_by_partition(lost: &LostRange, extent: GapExtent) -> impl Iterator<Item = Self> {
        PartitionId::all().filter_map(move |partition| {
            let keys = lost.keys.start.clone().max(vec![partition.0])
                ..lost.keys.end.clone().min(end_of_partition(partition));
            (!keys.is_empty()).then_some(Self {
                keys,
                leaves: LeafSet::ALL,
                may_hide_newer: lost.may_be_outdated,
                extent,
            })
        })
    }
}

#[derive(Default)]
pub struct Gaps {
    /// `None` in a store without files.
    path: Option<PathBuf>,
    all: RwLock<Vec<Gap>>,
    /// Lets reads skip the lock while there are no gaps.
    has_any: AtomicBool,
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
            has_any: (!all.is_empty()).into(),
            all: all.into(),
            write_lock: Mutex::new(()),
        })
    }

    pub fn is_empty(&self) -> bool {
        !self.has_any.load(Ordering::Acquire)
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
        self.any(|gap| gap.contains(key))
    }

    /// Whether the stored value of a key may be outdated.
    pub fn may_be_outdated(&self, key: &[u8]) -> bool {
        self.any(|gap| gap.may_hide_newer && gap.contains(key))
    }

    pub(crate) fn is_unverified(&self, key: &[u8]) -> bool {
        self.any(|gap| gap.extent == GapExtent::Unverified && gap.contains(key))
    }

    /// Whether a scan of `from..to` may be incomplete.
    pub fn overlaps(&self, from: &[u8], to: &[u8]) -> bool {
        self.any(|gap| gap.overlaps(from, to))
    }

    /// Whether a listing of these leaves of a bucket may lack keys. Its bounds are as in
    /// [`Gap::listing_bounds`].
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

        self.any(|gap| {
            gap.partition() == partition
                && gap.leaves.overlaps(leaves)
                && gap
                    .in_bucket(bucket)
                    .is_some_and(|part| part.overlaps(&from, &to))
        })
    }

    fn any(&self, matches: impl Fn(&Gap) -> bool) -> bool {
        !self.is_empty() && self.all.read().iter().any(matches)
    }

    /// Adds unverified gaps for the key ranges that the salvage of a damaged table could not
    /// recover.
    pub(crate) fn add(&self, lost: &[LostRange]) -> Result<(), IndexError> {
        self.change(|all| {
            all.extend(
                lost.iter()
                    .flat_map(|lost| Gap::split_by_partition(lost, GapExtent::Unverified)),
            )
        })
    }

    pub(crate) fn add_damaged_objects(&self, keys: &[Vec<u8>]) -> Result<(), IndexError> {
        let gap_of = |key: &Vec<u8>| Gap {
            keys: key.clone()..[key, &[0][..]].concat(),
            leaves: LeafSet::ALL,
            may_hide_newer: false,
            extent: GapExtent::OneKey,
        };
        self.change(|all| all.extend(keys.iter().map(gap_of)))
    }

    /// Narrows the unverified gaps of a partition to where two summaries differ: that of the keys
    /// that were `written`, and that of the keys that are still `stored`.
    pub(crate) fn narrow_unverified(
        &self,
        partition: PartitionId,
        written: &PartitionSummary,
        stored: &PartitionSummary,
    ) -> Result<(), IndexError> {
        let differences = Difference::between(&written.trees(|_| true), &stored.trees(|_| true))
            .leaves_by_bucket();

        self.change(|all| {
            let is_unverified =
                |gap: &mut Gap| gap.extent == GapExtent::Unverified && gap.partition() == partition;
            let unverified: Vec<_> = all.extract_if(.., is_unverified).collect();

            for (bucket, leaves) in differences {
                let missing_keys = written
                    .bucket_totals(bucket)
                    .keys
                    .saturating_sub(stored.bucket_totals(bucket).keys);
                let merged_gap = unverified
                    .iter()
                    .filter_map(|gap| gap.in_bucket(bucket))
                    .reduce(|left, right| Gap {
                        keys: left.keys.start.min(right.keys.start)
                            ..left.keys.end.max(right.keys.end),
                        may_hide_newer: left.may_hide_newer || right.may_hide_newer,
                        ..left
                    });
                all.extend(merged_gap.map(|gap| Gap {
                    leaves,
                    extent: GapExtent::MissingKeys(missing_keys),
                    ..gap
                }));
            }
        })
    }

    /// Marks the unverified gaps of these partitions as [`GapExtent::Unknown`], without narrowing
    /// them. A summary that is rebuilt from the remaining keys cannot show what was lost.
    pub(crate) fn give_up_verifying(&self, partitions: Partitions) -> Result<(), IndexError> {
        self.change(|all| {
            for gap in all {
                if gap.extent == GapExtent::Unverified && partitions.contains(gap.partition()) {
                    gap.extent = GapExtent::Unknown;
                }
            }
        })
    }

    /// Closes the unverified gaps, because all their keys were written again.
    pub(crate) fn close_unverified(&self) -> Result<(), IndexError> {
        self.change(|all| all.retain(|gap| gap.extent != GapExtent::Unverified))
    }

    /// Removes the listed gaps. Each gap is paired with the buckets in which it stays open.
    pub(crate) fn close(&self, closed: &[(Gap, Vec<BucketId>)]) -> Result<(), IndexError> {
        self.change(|all| {
            for (gap, open_buckets) in closed {
                // The gap is replaced in place, so that an unchanged gap causes no write of the
                // file.
                if let Some(position) = all.iter().position(|other| other == gap) {
                    all.splice(
                        position..=position,
                        open_buckets
                            .iter()
                            .filter_map(|bucket| gap.in_bucket(*bucket)),
                    );
                }
            }
        })
    }

    pub(crate) fn clear(&self) -> Result<(), IndexError> {
        self.change(Vec::clear)
    }

    /// Applies a change durably. Blocks. After an error nothing has changed.
    fn change(&self, change: impl FnOnce(&mut Vec<Gap>)) -> Result<(), IndexError> {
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
        self.has_any.store(!new_gaps.is_empty(), Ordering::Release);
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
    // Older releases must refuse the file if a gap hides newer values, so it then has no ranges.
    let ranges = if gaps.iter().any(|gap| gap.may_hide_newer) {
        None
    } else {
        let encode_range = |gap: &Gap| {
            (
                codec::base64url(&gap.keys.start),
                codec::base64url(&gap.keys.end),
            )
        };
        Some(gaps.iter().map(encode_range).collect())
    };

    let gaps = Some(codec::base64url(&codec::seal(
        VERSION,
        CHECKSUM_CONTEXT,
        &gaps,
    )));
    Ok(serde_json::to_vec(&GapsFile { ranges, gaps })?)
}

fn decode(bytes: &[u8]) -> Option<Vec<Gap>> {
    let file: GapsFile = serde_json::from_slice(bytes).ok()?;
    if let Some(sealed) = file.gaps {
        return codec::unseal(VERSION, CHECKSUM_CONTEXT, &codec::from_base64url(&sealed)?).ok();
    }

    let mut gaps = Vec::new();
    for (from, to) in &file.ranges? {
        let lost = LostRange {
            keys: codec::from_base64url(from)?..codec::from_base64url(to)?,
            may_be_outdated: false,
        };
        gaps.extend(Gap::split_by_partition(&lost, GapExtent::Unknown));
    }
    Some(gaps)
}
