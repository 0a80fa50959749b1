//! The messages between two sites (clusters that share buckets), and the pure logic that handles
//! them. The calling site opens all connections, and the answering site replies. An object is the
//! stored state of a key: its concurrent versions (siblings) and their causal context.
//!
//! A change log entry only names a key. The sender reads the key's current object, and the receiver
//! merges it as a replica would, so order and duplicates do not matter. Two rules keep a deleted
//! value from coming back. First, a tombstone is not purged while its log entry is undelivered.
//! Second, the receiver merges an object only if it has purged no tombstones of that partition
//! since before the sender read the object: see [`SitePurgeFloors`].

use std::cmp::Ordering;
use std::collections::BTreeMap;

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
use crate::level::Level;
use crate::mutant::Mutant;
use ringfort_base::checksum;
use ringfort_base::codec::{self, Blob, DecodeError};
use ringfort_base::id::{ClusterId, PartitionId};
use ringfort_base::limits::MERGED_RECORD_BYTES_MAX;

pub const EXCHANGE_PATH: &str = "/v1/site/exchange";
/// A [`Parcel`] (a batch of objects) is complete once it exceeds this size.
const PARCEL_BYTES: usize = pace::BYTES_MAX;
/// The largest message. It has room for a parcel with the largest object, or for a comparison page
/// with the longest keys.
pub const MESSAGE_BYTES_MAX: usize = MERGED_RECORD_BYTES_MAX + 4 * PARCEL_BYTES;
/// The most keys in one parcel.
pub const PARCEL_KEYS_MAX: usize = 500;
/// The most differing keys that a comparison names for one bucket.
const DIFFERING_KEYS_LISTED_MAX: usize = 10;
/// The data format level that every site accepts. At level 4, map records also carry [deduplication
/// notes](map::KeyedAdds) for counter increments.
pub const BASE_FORMAT_LEVEL: Level = crate::level::LEVEL_ONE;
/// Each correction of the offset between the sites' clocks is a change of the control state, so an
/// error up to this size is left uncorrected.
const CLOCK_OFFSET_TOLERANCE_MS: u64 = 100;
const VERSION: u8 = 1;
const CHECKSUM_CONTEXT: &[u8] = b"site exchange";

/// A message with its sender.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frame<T> {
    pub cluster: ClusterId,
    /// In a call, the highest data format level that the caller accepts. In a reply, the highest
    /// that both sites accept.
    pub level: Level,
    pub body: T,
}

/// Why a message from another site cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("this is no message of a site that this release can read: {0}")]
    Decode(#[from] DecodeError),
    #[error("one site uses format level {}; update the other site", .level.0)]
    NewerLevel { level: Level },
}

impl<T: Serialize + DeserializeOwned> Frame<T> {
    pub fn encode(&self) -> Vec<u8> {
        codec::seal(VERSION, CHECKSUM_CONTEXT, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, FrameError> {
        let frame: Self = codec::unseal(VERSION, CHECKSUM_CONTEXT, bytes)?;
        if frame.level > Level::NEWEST {
            return Err(FrameError::NewerLevel { level: frame.level });
        }
        Ok(frame)
    }
}

/// The receiver's purge floor for each partition. A floor rises when tombstones are purged, so that
/// copies read before the purge can be refused. The floors are valid only for the partition owners
/// of the given layout version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SitePurgeFloors {
    pub layout_version: u64,
    pub by_partition: Vec<u64>,
}

impl SitePurgeFloors {
    /// Returns the floor of a partition, or `None` if the partition has changed owners since.
    pub fn of(&self, partition: PartitionId, epoch: u64) -> Option<u64> {
        if epoch > self.layout_version {
            return None;
        }
        self.by_partition.get(usize::from(partition.0)).copied()
    }
}

/// A key to send, with the dots (write ids) of the versions that its change log entries name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedKey {
    pub bucket: String,
    pub key: Blob,
    pub dots: Vec<Dot>,
}

impl ChangedKey {
    /// Returns the distinct keys of a batch. Changes that came from the other site are not sent
    /// back.
    pub fn of(changes: impl Iterator<Item = (String, LoggedChange)>) -> Vec<Self> {
        let mut keys: BTreeMap<(String, Blob), Vec<Dot>> = BTreeMap::new();
        for (bucket, change) in changes.filter(|(_, change)| change.cause != Cause::SecondSite) {
            keys.entry((bucket, change.key))
                .or_default()
                .push(change.version.dot);
        }
        keys.into_iter()
            .map(|((bucket, key), dots)| Self { bucket, key, dots })
            .collect()
    }
}

/// Objects on their way to the other site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parcel {
    pub objects: Vec<(ChangedKey, Object)>,
    /// The sender's monotonic clock, to which the times in the objects' deduplication records
    /// refer.
    pub steady_ms: u64,
}

impl Parcel {
    /// A generous estimate of the parcel's size in bytes.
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

/// Returns how much longer a linked bucket must retain this tombstone. The tombstone of a map
/// record stores how much of each counter the deletion removed. If the tombstone were purged and
/// the record written again, the other site would lose those amounts too, and a concurrent
/// increment would bring the whole count back.
pub fn tombstone_retention_left_ms(object: &Object, now_ms: u64) -> u64 {
    match map::resets_kept_until_ms(object) {
        Some(until_ms) if !Mutant::PurgeARemovedCounter.is_on() => until_ms.saturating_sub(now_ms),
        Some(_) | None => 0,
    }
}

/// The change log entries for the versions that a received object adds at this site. This site's
/// sinks deliver them to other systems.
pub fn changes_from_merge(
    key: &Blob,
    local: &Object,
    received: &Object,
    kind: Kind,
    logged_ms: u64,
) -> Vec<LoggedChange> {
    let merged = merge::merge(local, received, kind);

    let is_replaced = |old: &&Sibling| {
        kind == Kind::Siblings
            && merged
                .siblings
                .iter()
                .all(|survivor| survivor.dot != old.dot)
    };
    let replaces: Vec<(Stamp, Dot)> = local
        .siblings
        .iter()
        .filter(is_replaced)
        .map(|old| (old.stamp, old.dot))
        .collect();

    let new_siblings = merged
        .siblings
        .iter()
        .filter(|sibling| local.siblings.iter().all(|old| old.dot != sibling.dot));
    let change = |version: &Sibling| LoggedChange {
        key: key.clone(),
        version: version.clone(),
        replaced_versions: replaces.clone(),
        cause: Cause::SecondSite,
        logged_ms,
    };
    new_siblings.map(change).collect()
}

/// Describes one of a site's buckets before the link is made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferedBucket {
    pub definition: Definition,
    /// No site reads this field, but it is part of the encoding.
    pub unused: bool,
    pub is_linked: bool,
}

/// The status that a site sends every few seconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteStatusReport {
    /// The number of changes that the other site has not received yet.
    pub undelivered_changes: u64,
    /// When the oldest undelivered change was logged.
    pub oldest_undelivered_at: Option<String>,
    /// Why the calling site cannot send or receive.
    pub error: Option<String>,
    /// How far the answering site's clock is from the caller's, beyond what the network delay
    /// explains.
    pub skew_ms: u64,
}

/// One page of a comparison: the live keys in a key range of a bucket, each with a fingerprint of
/// its versions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComparisonPage {
    pub rows: Vec<(Blob, u64)>,
    /// The last key of the range, inclusive. `None` is the end of the bucket.
    pub until: Option<Blob>,
}

impl ComparisonPage {
    pub fn checksum(&self) -> [u8; 32] {
        checksum::sha256(&[&codec::seal(VERSION, CHECKSUM_CONTEXT, self)])
    }
}

/// How one bucket differs between the sites.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketDiff {
    pub bucket: String,
    pub keys_here: u64,
    pub keys_there: u64,
    pub differing_keys: u64,
    /// Some differing keys, each with whether it has a value at this site and at the other site.
    pub sample_keys: Vec<(Blob, bool, bool)>,
}

impl BucketDiff {
    /// Compares two pages that begin at the same key. If `remote_page` ends earlier, both pages are
    /// compared only up to its end.
    pub fn compare_pages(&mut self, local_page: &ComparisonPage, remote_page: &ComparisonPage) {
        let in_range = |row: &&(Blob, u64)| {
            remote_page
                .until
                .as_ref()
                .is_none_or(|until| row.0 <= *until)
        };
        let mut local = local_page.rows.iter().take_while(in_range).peekable();
        let mut remote = remote_page.rows.iter().peekable();
        loop {
            let order = match (local.peek(), remote.peek()) {
                (Some(local_row), Some(remote_row)) => local_row.0.cmp(&remote_row.0),
                (Some(_), None) => Ordering::Less,
                (None, _) => Ordering::Greater,
            };
            let local_row = local.next_if(|_| order.is_le());
            let remote_row = remote.next_if(|_| order.is_ge());
            let Some((key, _)) = local_row.or(remote_row) else {
                return;
            };

            self.keys_here += u64::from(local_row.is_some());
            self.keys_there += u64::from(remote_row.is_some());
            self.differing_keys += u64::from(local_row != remote_row);
            if local_row != remote_row && self.sample_keys.len() < DIFFERING_KEYS_LISTED_MAX {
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
            .map(|(key, local, remote)| (key, remote, local))
            .collect();
        Self {
            keys_here: self.keys_there,
            keys_there: self.keys_here,
            sample_keys: swapped_keys,
            ..self
        }
    }
}

/// The result of a comparison that the answering site requested, with the number of its request.
pub type RequestedComparison = (u64, Result<Vec<BucketDiff>, String>);

/// A request of the calling site. Every request is safe to repeat. Variants are appended, never
/// reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// Asks for the terms of the invite.
    Offer,
    Retired1(crate::retired::Retired),
    Status(SiteStatusReport),
    /// A parcel to merge, with the purge floors that the receiver had before the parcel was read.
    /// With `None`, the call only asks for the receiver's floors.
    Deliver(Option<(SitePurgeFloors, Parcel)>),
    /// Acknowledges the previous batch of changes, and waits briefly for the next batch.
    Fetch {
        acked_batch: Option<String>,
        lease_ms: u64,
    },
    /// Requests the objects of keys that did not fit into the batch's parcel, or must be read
    /// again.
    Read(Vec<ChangedKey>),
    /// Asks whether the receiver's page of this range has this checksum. Both sites use `now_ms` to
    /// decide which values have expired.
    Compare {
        bucket: String,
        after: Blob,
        until: Option<Blob>,
        checksum: [u8; 32],
        now_ms: u64,
    },
    /// Delivers the result of a comparison that the answering site has requested.
    ComparisonResult(RequestedComparison),
    /// Asks what kinds of data this bucket holds, to decide whether it may be linked.
    Survey(String),
    /// As [`Self::Fetch`], for a smaller batch.
    FetchSome {
        acked_batch: Option<String>,
        lease_ms: u64,
        entries_max: usize,
    },
    /// Reports keys of a batch that were not merged. They must stay pending when the batch is
    /// acknowledged.
    Withhold {
        batch: String,
        keys: Vec<ChangedKey>,
    },
    /// Consumes the invite, after the caller has checked the data of both sites. The secret with
    /// this hash replaces the invite's secret.
    Accept {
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
    /// The answering site cannot open connections, so it requests a comparison through
    /// `comparison_request`.
    Status {
        report: SiteStatusReport,
        wall_ms: u64,
        comparison_request: Option<u64>,
    },
    Delivered {
        floors: SitePurgeFloors,
        keys_to_resend: Vec<ChangedKey>,
    },
    Parcel {
        batch: Option<String>,
        parcel: Parcel,
        remaining_keys: Vec<ChangedKey>,
    },
    /// The receiver's page, or `None` if the checksums are equal.
    Page(Option<ComparisonPage>),
    Contents(BucketContents),
}

/// A broadcast to the local cluster from the one node that talks to the other site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteBroadcast {
    /// The other site's status if it responded, and the error if there was one.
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
