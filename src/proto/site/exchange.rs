//! The messages between two sites (clusters that share buckets), and the pure logic that handles
//! them. The calling site opens all connections, and the answering site replies. An *object* is the
//! stored state of a key: its concurrent versions (siblings) and their causal context.
//!
//! Each site records its writes in a change log, whose entries are delivered in *log batches*. An
//! entry only names a key. The sender reads the key's current object, and the receiver merges it as
//! a replica would. So order and duplicates do not matter.
//!
//! Two rules keep a deleted value from coming back. First, a tombstone is not purged while its log
//! entry is undelivered. Second, the receiver refuses an object if it may have purged tombstones of
//! that partition after the sender read the object (see [`SitePurgeFloors`]).

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::LinkTerms;
use super::first_link::BucketContents;
use crate::change_log::change::{Cause, LoggedChange};
use crate::change_log::pace;
use crate::kv::bucket::{Definition, Kind};
use crate::kv::causal::Dot;
use crate::kv::map;
use crate::kv::object::{self, Content, Object, Sibling, Stamp, coding, merge};
use crate::level::FormatLevel;
use crate::mutant::Mutant;
use ringfort_base::checksum;
use ringfort_base::codec::{self, Blob, DecodeError};
use ringfort_base::id::{ClusterId, PartitionId};
use ringfort_base::limits::MERGED_RECORD_BYTES_MAX;

pub const EXCHANGE_PATH: &str = "/v1/site/exchange";
/// No more objects are added to an [`ObjectBatch`] once it exceeds this size.
const BATCH_BYTES_TARGET: usize = pace::BYTES_MAX;
/// The maximum message size. It fits a full object batch plus the largest object, or a
/// [`ComparisonPage`] with the longest keys.
pub const MESSAGE_BYTES_MAX: usize = MERGED_RECORD_BYTES_MAX + 4 * BATCH_BYTES_TARGET;
/// The most keys in one object batch.
pub const BATCH_KEYS_MAX: usize = 500;
/// The most keys in [`BucketDiff::sample_keys`].
const SAMPLE_KEYS_MAX: usize = 10;
/// The data format level that every site accepts. At this level, the objects of `map` buckets are
/// sent without the records that deduplicate counter increments ([add notes](map::AddNotePolicy)),
/// because those records need level 4.
pub const BASE_FORMAT_LEVEL: FormatLevel = crate::level::LEVEL_ONE;
/// The stored offset between the sites' clocks is corrected only if it is wrong by more than this.
/// Each correction costs a write to the cluster's Raft log.
const CLOCK_OFFSET_TOLERANCE_MS: u64 = 100;
const FORMAT_VERSION: u8 = 1;
const CHECKSUM_TAG: &[u8] = b"site exchange";

/// A message with its sender.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frame<T> {
    pub sender_cluster: ClusterId,
    /// In a call, the highest data format level that the caller accepts. In a reply, the highest
    /// that both sites accept.
    pub level: FormatLevel,
    pub body: T,
    /// Sent from level 4 on, after the other fields.
    #[serde(skip)]
    pub sinks: SinkFingerprints,
}

/// A hash for each linked bucket of each sink by which a site delivers its own writes to a URL.
pub type SinkFingerprints = BTreeSet<u64>;

/// Why a message from another site cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("this is no message of a site that this release can read: {0}")]
    Decode(#[from] DecodeError),
    #[error("one site uses format level {}; update the other site", .level.0)]
    NewerLevel { level: FormatLevel },
}

impl<T: Serialize + DeserializeOwned> Frame<T> {
    pub fn encode(&self) -> Vec<u8> {
        if self.level >= FormatLevel::FOUR {
            codec::encode_checked(FORMAT_VERSION, CHECKSUM_TAG, &(self, &self.sinks))
        } else {
            codec::encode_checked(FORMAT_VERSION, CHECKSUM_TAG, self)
        }
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, FrameError> {
        codec::verify(CHECKSUM_TAG, bytes)?;
        let ((_, level), _): ((ClusterId, FormatLevel), _) =
            codec::parse_first_field(FORMAT_VERSION, bytes)?;
        if level > FormatLevel::NEWEST {
            return Err(FrameError::NewerLevel { level });
        }
        if level < FormatLevel::FOUR {
            return Ok(codec::parse_verified(FORMAT_VERSION, bytes)?);
        }

        let (frame, sinks): (Self, _) = codec::parse_verified(FORMAT_VERSION, bytes)?;
        Ok(Self { sinks, ..frame })
    }
}

/// The receiving site's purge floor for each partition: a counter that rises when tombstones are
/// purged. The sender obtains the floors before it reads objects, and sends them back with those
/// objects. The receiver refuses an object if its partition's floor has risen since.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SitePurgeFloors {
    /// The version of the receiver's assignment of partitions to nodes. A floor becomes invalid
    /// when its partition moves to other nodes.
    pub layout_version: u64,
    pub by_partition: Vec<u64>,
}

impl SitePurgeFloors {
    /// Returns the floor of a partition, or `None` if that floor has become invalid. `epoch` is the
    /// layout version in which the partition's owners last changed.
    pub fn floor_of(&self, partition: PartitionId, epoch: u64) -> Option<u64> {
        if epoch > self.layout_version {
            return None;
        }
        self.by_partition.get(usize::from(partition.0)).copied()
    }
}

/// A key whose object must be sent. `dots` are the ids of the writes in its change log entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedKey {
    pub bucket: String,
    pub key: Blob,
    pub dots: Vec<Dot>,
}

impl ChangedKey {
    /// Groups `(bucket, change)` pairs by key. Omits changes that came from the other site, so that
    /// they are not sent back.
    pub fn from_changes(changes: impl Iterator<Item = (String, LoggedChange)>) -> Vec<Self> {
        let mut dots_by_key: BTreeMap<(String, Blob), Vec<Dot>> = BTreeMap::new();
        for (bucket, change) in changes.filter(|(_, change)| change.cause != Cause::SecondSite) {
            dots_by_key
                .entry((bucket, change.key))
                .or_default()
                .push(change.version.dot);
        }
        dots_by_key
            .into_iter()
            .map(|((bucket, key), dots)| Self { bucket, key, dots })
            .collect()
    }
}

/// A batch of objects sent to the other site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectBatch {
    pub objects: Vec<(ChangedKey, Object)>,
    /// The sender's monotonic clock. The times in the objects' deduplication records are relative
    /// to this clock.
    pub monotonic_ms: u64,
}

impl ObjectBatch {
    /// A generous estimate of the batch's size in bytes.
    pub fn approx_size(&self) -> usize {
        self.objects
            .iter()
            .map(|(changed_key, object)| changed_key.key.0.len() + object.approx_size())
            .sum()
    }
}

/// Whether an object from the other site satisfies the invariants that merges and responses rely
/// on.
pub fn is_valid_object(object: &Object, kind: Kind) -> bool {
    if kind == Kind::Map {
        return map::is_valid(object);
    }
    let is_valid_sibling = |sibling: &Sibling| {
        let has_valid_content_type = match &sibling.content {
            Content::Value { content_type, .. } => {
                let (content_type, encoding) = coding::split(content_type);
                object::check_content_type(content_type).is_ok()
                    && coding::join("", encoding).is_ok()
            }
            Content::Tombstone => true,
        };
        has_valid_content_type && object.context.covers(sibling.dot)
    };

    object.context.is_canonical()
        && object
            .siblings
            .is_sorted_by(|previous, next| previous.dot < next.dot)
        && object.siblings.iter().all(is_valid_sibling)
        && (kind == Kind::Siblings || object.siblings.len() <= 1)
}

/// Returns how much longer a tombstone must be kept, in a bucket that the sites share. The result
/// is 0 unless `object` is a deleted `map` value that had counters.
///
/// Such a tombstone records each counter's value at the deletion. A merge subtracts that value from
/// a counter that the other site has concurrently incremented, so only the increment survives. If
/// the tombstone were purged too early, the deleted count could come back.
pub fn tombstone_retention_left_ms(object: &Object, now_ms: u64) -> u64 {
    match map::resets_expire_at_ms(object) {
        Some(until_ms) if !Mutant::PurgeARemovedCounter.is_on() => until_ms.saturating_sub(now_ms),
        Some(_) | None => 0,
    }
}

/// Returns a change log entry for each version that merging `received` adds to `local`. The entries
/// let this site pass the changes on to its external receivers (sinks).
pub fn changes_from_merge(
    key: &Blob,
    local: &Object,
    received: &Object,
    kind: Kind,
    logged_ms: u64,
) -> Vec<LoggedChange> {
    let merged = merge::merge(local, received, kind);

    let is_replaced = |old_sibling: &&Sibling| {
        kind == Kind::Siblings
            && merged
                .siblings
                .iter()
                .all(|survivor| survivor.dot != old_sibling.dot)
    };
    let replaced_versions: Vec<(Stamp, Dot)> = local
        .siblings
        .iter()
        .filter(is_replaced)
        .map(|old_sibling| (old_sibling.stamp, old_sibling.dot))
        .collect();

    let new_siblings = merged.siblings.iter().filter(|sibling| {
        local
            .siblings
            .iter()
            .all(|old_sibling| old_sibling.dot != sibling.dot)
    });
    let to_change = |version: &Sibling| LoggedChange {
        key: key.clone(),
        version: version.clone(),
        replaced_versions: replaced_versions.clone(),
        cause: Cause::SecondSite,
        logged_ms,
    };
    new_siblings.map(to_change).collect()
}

/// A bucket of the inviting site, as described to the other site before linking.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferedBucket {
    pub definition: Definition,
    /// No site reads this field, but it is part of the encoding.
    pub unused: bool,
    pub is_linked: bool,
}

/// The status that the sites exchange about once a second.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteStatusReport {
    /// The number of changes that the other site has not received yet.
    pub undelivered_count: u64,
    /// When the oldest undelivered change was logged.
    pub oldest_undelivered_at: Option<String>,
    /// Why the calling site cannot send or receive.
    pub error: Option<String>,
    /// The difference between the two sites' clocks, excluding the part that network delay could
    /// explain.
    pub skew_ms: u64,
}

/// One page of a data comparison between the sites: the live keys in a key range of a bucket, each
/// with a fingerprint of its versions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComparisonPage {
    pub rows: Vec<(Blob, u64)>,
    /// The last key of the range, inclusive. `None` means that the range extends to the end of the
    /// bucket.
    pub last_key: Option<Blob>,
}

impl ComparisonPage {
    pub fn checksum(&self) -> [u8; 32] {
        checksum::sha256(&[&codec::encode_checked(FORMAT_VERSION, CHECKSUM_TAG, self)])
    }
}

/// How one bucket differs between the sites.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketDiff {
    pub bucket: String,
    pub local_key_count: u64,
    pub remote_key_count: u64,
    pub differing_key_count: u64,
    /// A sample of the differing keys, as `(key, exists locally, exists remotely)`.
    pub sample_keys: Vec<(Blob, bool, bool)>,
}

impl BucketDiff {
    /// Compares two pages that begin at the same key. If `remote_page` ends earlier, both pages are
    /// compared only up to its end.
    pub fn compare_pages(&mut self, local_page: &ComparisonPage, remote_page: &ComparisonPage) {
        let is_in_range = |row: &&(Blob, u64)| {
            remote_page
                .last_key
                .as_ref()
                .is_none_or(|last_key| row.0 <= *last_key)
        };
        let mut local_rows = local_page.rows.iter().take_while(is_in_range).peekable();
        let mut remote_rows = remote_page.rows.iter().peekable();
        loop {
            let order = match (local_rows.peek(), remote_rows.peek()) {
                (Some(local_row), Some(remote_row)) => local_row.0.cmp(&remote_row.0),
                (Some(_), None) => Ordering::Less,
                (None, _) => Ordering::Greater,
            };
            let local_row = local_rows.next_if(|_| order.is_le());
            let remote_row = remote_rows.next_if(|_| order.is_ge());
            let Some((key, _)) = local_row.or(remote_row) else {
                return;
            };

            self.local_key_count += u64::from(local_row.is_some());
            self.remote_key_count += u64::from(remote_row.is_some());
            self.differing_key_count += u64::from(local_row != remote_row);
            if local_row != remote_row && self.sample_keys.len() < SAMPLE_KEYS_MAX {
                self.sample_keys
                    .push((key.clone(), local_row.is_some(), remote_row.is_some()));
            }
        }
    }

    /// The same comparison from the point of view of the other site.
    #[must_use]
    pub fn reversed(self) -> Self {
        let swapped_keys = self
            .sample_keys
            .into_iter()
            .map(|(key, is_local, is_remote)| (key, is_remote, is_local))
            .collect();
        Self {
            local_key_count: self.remote_key_count,
            remote_key_count: self.local_key_count,
            sample_keys: swapped_keys,
            ..self
        }
    }
}

/// A data comparison that the answering site requested: its request number and its result.
pub type RequestedComparison = (u64, Result<Vec<BucketDiff>, String>);

/// A request of the calling site. Every request is safe to repeat. Variants are appended, never
/// reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// Requests the link settings of the invite, and a description of its buckets.
    GetOffer,
    /// No longer sent. The variant remains so that later variants keep their index.
    Retired1(crate::retired::Retired),
    Status(SiteStatusReport),
    /// Delivers objects to merge. The purge floors are those that the receiver reported before the
    /// objects were read. With `None`, the call only requests the receiver's current floors.
    Deliver(Option<(SitePurgeFloors, ObjectBatch)>),
    /// Acknowledges the previous log batch, and waits briefly for the next one. The next batch is
    /// reserved for the caller for `lease_ms`.
    Fetch {
        acked_batch: Option<String>,
        lease_ms: u64,
    },
    /// Requests the objects of these keys, which did not fit into an earlier reply or must be read
    /// again.
    Read(Vec<ChangedKey>),
    /// Asks whether the receiver's [`ComparisonPage`] for a key range has this checksum. Both sites
    /// use `now_ms` to decide which values have expired.
    Compare {
        bucket: String,
        after_key: Blob,
        last_key: Option<Blob>,
        checksum: [u8; 32],
        now_ms: u64,
    },
    /// Delivers the result of a comparison that the answering site has requested.
    ComparisonResult(RequestedComparison),
    /// Requests a summary of this bucket's contents, to decide whether the bucket may be linked.
    InspectBucket(String),
    /// Like [`Self::Fetch`], but limits the log batch to `entries_max` entries.
    FetchLimited {
        acked_batch: Option<String>,
        lease_ms: u64,
        entries_max: usize,
    },
    /// Reports the keys of a log batch that the caller could not merge. Their change log entries
    /// must stay pending when the batch is acknowledged.
    ReportUnmerged {
        batch_id: String,
        keys: Vec<ChangedKey>,
    },
    /// Consumes the invite, after the caller has checked the data of both sites. `secret_hash` is
    /// the hash of the caller's permanent secret, which replaces the invite's secret.
    AcceptInvite {
        secret_hash: [u8; 32],
        caller_buckets: BTreeMap<String, Definition>,
        is_caller_unlinked: bool,
    },
}

/// The response to a [`Call`]. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    Offer {
        terms: LinkTerms,
        buckets: BTreeMap<String, OfferedBucket>,
    },
    Done,
    /// The answering site's status. That site cannot open connections, so it requests a data
    /// comparison here, by setting `comparison_request` to a request number.
    Status {
        report: SiteStatusReport,
        wall_ms: u64,
        comparison_request: Option<u64>,
    },
    Delivered {
        floors: SitePurgeFloors,
        keys_to_resend: Vec<ChangedKey>,
    },
    Objects {
        batch_id: Option<String>,
        object_batch: ObjectBatch,
        remaining_keys: Vec<ChangedKey>,
    },
    /// The receiver's page, or `None` if the checksums are equal.
    Page(Option<ComparisonPage>),
    Contents(BucketContents),
}

/// A message to all nodes of the local cluster, from the one node that communicates with the other
/// site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteBroadcast {
    /// The result of the latest attempt to reach the other site: its status if it responded, and
    /// any error.
    Contact {
        remote_report: Option<SiteStatusReport>,
        error: Option<String>,
    },
    CompareRequested(u64),
    ComparisonResult(RequestedComparison),
}

/// A lower bound on the difference between two clocks. The remote clock showed `remote_ms` at some
/// point between `sent_ms` and `received_ms` on the local clock.
pub fn skew_ms(sent_ms: u64, received_ms: u64, remote_ms: u64) -> u64 {
    sent_ms
        .saturating_sub(remote_ms)
        .max(remote_ms.saturating_sub(received_ms))
}

/// Returns how far the other site's clock is ahead, or `None` if the measurement is consistent with
/// `current_offset_ms`. The other arguments are as for [`skew_ms`].
pub fn new_clock_offset(
    current_offset_ms: i64,
    sent_ms: u64,
    received_ms: u64,
    remote_ms: u64,
) -> Option<i64> {
    let [adjusted_sent_ms, adjusted_received_ms] =
        [sent_ms, received_ms].map(|local_ms| local_ms.saturating_add_signed(current_offset_ms));
    let is_current_offset_wrong =
        skew_ms(adjusted_sent_ms, adjusted_received_ms, remote_ms) > CLOCK_OFFSET_TOLERANCE_MS;
    is_current_offset_wrong.then(|| {
        remote_ms
            .wrapping_sub(sent_ms.midpoint(received_ms))
            .cast_signed()
    })
}
