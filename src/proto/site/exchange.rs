//! The messages between two sites, and the decisions about them.
//!
//! A log entry only names a key. The sender reads the key's current object, and the receiver merges
//! it as a replica would. So order and repeats do not matter. Two rules keep a deleted value from
//! coming back. A tombstone is not purged while its entry waits. And an object is merged only under
//! the [`Floors`] that the receiver had before the sender read it.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Terms;
use super::first_link::Contents;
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
use ringfort_base::limits::MERGED_BYTES_MAX;

pub const PATH: &str = "/v1/site/exchange";
/// A parcel ends with the object that takes it past this size.
const PARCEL_BYTES: usize = pace::BYTES_MAX;
/// Has room for a parcel with the largest object, or a page of a comparison with the longest keys.
pub const MESSAGE_BYTES_MAX: usize = MERGED_BYTES_MAX + 4 * PARCEL_BYTES;
/// The most keys in one parcel.
pub const KEYS_MAX: usize = 500;
/// The most differing keys that a comparison names for one bucket.
const NAMED_MAX: usize = 10;
/// The format level that every site accepts. At level 4, records also have [notes](map::KeyedAdds).
pub const LEVEL: Level = crate::level::LEVEL_ONE;
/// Each correction of the offset between the sites' clocks is a change of the control state, so a
/// smaller error stays.
const CLOCK_OFFSET_TOLERANCE_MS: u64 = 100;
const VERSION: u8 = 1;
const CONTEXT: &[u8] = b"site exchange";

/// A message with its sender.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frame<T> {
    pub cluster: ClusterId,
    /// In a call, the highest level that the caller accepts. In a reply, the highest that both
    /// sites accept.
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
        codec::seal(VERSION, CONTEXT, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, FrameError> {
        let frame: Self = codec::unseal(VERSION, CONTEXT, bytes)?;
        if frame.level > Level::NEWEST {
            return Err(FrameError::NewerLevel { level: frame.level });
        }
        Ok(frame)
    }
}

/// The purge floors of a receiver. They hold only for the owners that its layout had then.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Floors {
    pub layout: u64,
    pub by_partition: Vec<u64>,
}

impl Floors {
    /// Returns the floor of a partition, or `None` if the partition has changed owners since.
    pub fn of(&self, partition: PartitionId, epoch: u64) -> Option<u64> {
        if epoch > self.layout {
            return None;
        }
        self.by_partition.get(usize::from(partition.0)).copied()
    }
}

/// A key to send, with the versions that its entries name.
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
        for (bucket, change) in changes.filter(|(_, change)| change.cause != Cause::Site) {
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
    /// The sender's steady clock, by which the objects remember operations.
    pub steady_ms: u64,
}

impl Parcel {
    /// A generous estimate of the parcel's size in bytes.
    pub fn approx_size(&self) -> usize {
        self.objects
            .iter()
            .map(|(item, object)| item.key.0.len() + object.approx_size())
            .sum()
    }
}

/// Whether an object from outside keeps the invariants that merges and responses rely on.
pub fn is_sound(object: &Object, kind: Kind) -> bool {
    if kind == Kind::Map {
        return map::is_sound(object);
    }
    let is_sound = |sibling: &Sibling| {
        let has_good_type = match &sibling.content {
            Content::Value { content_type, .. } => {
                let (content_type, coded) = coding::split(content_type);
                object::check_content_type(content_type).is_ok() && coding::join("", coded).is_ok()
            }
            Content::Tombstone => true,
        };
        has_good_type && object.context.covers(sibling.dot)
    };

    object.context.is_canonical()
        && object.siblings.is_sorted_by(|one, next| one.dot < next.dot)
        && object.siblings.iter().all(is_sound)
        && (kind == Kind::Siblings || object.siblings.len() <= 1)
}

/// For how much longer a linked bucket keeps this tombstone. A deleted record remembers how much of
/// each counter it removed. If it were purged and written again, the other site would forget that
/// too, and a concurrent add would bring the whole count back.
pub fn tombstone_kept_ms(object: &Object, now_ms: u64) -> u64 {
    match map::resets_kept_until_ms(object) {
        Some(until_ms) if !Mutant::PurgeARemovedCounter.is_on() => until_ms.saturating_sub(now_ms),
        Some(_) | None => 0,
    }
}

/// The changes that a received object causes at this site, for this site's sinks.
pub fn changes(
    key: &Blob,
    held: &Object,
    received: &Object,
    kind: Kind,
    logged_ms: u64,
) -> Vec<LoggedChange> {
    let merged = merge::merge(held, received, kind);

    let is_gone = |old: &&Sibling| {
        kind == Kind::Siblings && merged.siblings.iter().all(|kept| kept.dot != old.dot)
    };
    let replaces: Vec<(Stamp, Dot)> = held
        .siblings
        .iter()
        .filter(is_gone)
        .map(|old| (old.stamp, old.dot))
        .collect();

    let new = merged
        .siblings
        .iter()
        .filter(|sibling| held.siblings.iter().all(|old| old.dot != sibling.dot));
    let change = |version: &Sibling| LoggedChange {
        key: key.clone(),
        version: version.clone(),
        replaces: replaces.clone(),
        cause: Cause::Site,
        logged_ms,
    };
    new.map(change).collect()
}

/// A bucket as a site has it before a link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferedBucket {
    pub definition: Definition,
    /// No site reads this field, but it is part of the encoding.
    pub unused: bool,
    pub is_linked: bool,
}

/// The status that a site sends every few seconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The number of changes that the other site has not received.
    pub waiting: u64,
    pub oldest: Option<String>,
    /// Why the calling site cannot send or receive.
    pub error: Option<String>,
    /// How far the answering site's clock is from the caller's, beyond what the line's delay
    /// explains.
    pub skew_ms: u64,
}

/// The keys with a value in a range of a bucket, each with a fingerprint of its versions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    pub rows: Vec<(Blob, u64)>,
    /// The last key of the range, inclusive. `None` is the end of the bucket.
    pub until: Option<Blob>,
}

impl Page {
    pub fn sum(&self) -> [u8; 32] {
        checksum::sha256(&[&codec::seal(VERSION, CONTEXT, self)])
    }
}

/// How one bucket differs between the sites.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compared {
    pub bucket: String,
    pub keys_here: u64,
    pub keys_there: u64,
    pub differing: u64,
    /// Some differing keys, each with whether it has a value at this site and at the other.
    pub named: Vec<(Blob, bool, bool)>,
}

impl Compared {
    /// Compares two pages that begin at the same key. If `theirs` ends earlier, both count only up
    /// to its end.
    pub fn add(&mut self, own: &Page, theirs: &Page) {
        let in_range =
            |row: &&(Blob, u64)| theirs.until.as_ref().is_none_or(|until| row.0 <= *until);
        let mut local = own.rows.iter().take_while(in_range).peekable();
        let mut remote = theirs.rows.iter().peekable();
        loop {
            let order = match (local.peek(), remote.peek()) {
                (Some(one), Some(other)) => one.0.cmp(&other.0),
                (Some(_), None) => Ordering::Less,
                (None, _) => Ordering::Greater,
            };
            let one = local.next_if(|_| order.is_le());
            let other = remote.next_if(|_| order.is_ge());
            let Some((key, _)) = one.or(other) else {
                return;
            };

            self.keys_here += u64::from(one.is_some());
            self.keys_there += u64::from(other.is_some());
            self.differing += u64::from(one != other);
            if one != other && self.named.len() < NAMED_MAX {
                self.named
                    .push((key.clone(), one.is_some(), other.is_some()));
            }
        }
    }

    /// The same comparison from the point of view of the other site.
    #[must_use]
    pub fn reversed(self) -> Self {
        let named = self
            .named
            .into_iter()
            .map(|(key, local, remote)| (key, remote, local))
            .collect();
        Self {
            keys_here: self.keys_there,
            keys_there: self.keys_here,
            named,
            ..self
        }
    }
}

/// The result of a comparison that the answering site requested, with the number of its request.
pub type Granted = (u64, Result<Vec<Compared>, String>);

/// A request of the calling site. Each may be repeated. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// Asks for the terms of the invite.
    Offer,
    Retired1(crate::retired::Retired),
    Beat(Report),
    /// A parcel to merge, with the receiver's floors from before it was read. `None` only asks for
    /// the floors.
    Deliver(Option<(Floors, Parcel)>),
    /// Confirms a batch and waits a moment for the next.
    Fetch {
        done: Option<String>,
        lease_ms: u64,
    },
    /// Keys of the batch that did not fit its parcel, or must be read again.
    Read(Vec<ChangedKey>),
    /// Asks whether the receiver's page of this range has this sum. Both sites expire values by
    /// `now_ms`.
    Compare {
        bucket: String,
        after: Blob,
        until: Option<Blob>,
        sum: [u8; 32],
        now_ms: u64,
    },
    Grant(Granted),
    /// Asks what this bucket holds.
    Survey(String),
    /// As [`Self::Fetch`], for a smaller batch.
    FetchSome {
        done: Option<String>,
        lease_ms: u64,
        entries_max: usize,
    },
    /// These keys of a batch were not merged. They must keep waiting when it is confirmed.
    Withhold {
        batch: String,
        keys: Vec<ChangedKey>,
    },
    /// Uses up the invite, after the caller has checked what both sites hold. The secret with this
    /// hash replaces it.
    Accept {
        hash: [u8; 32],
        theirs: BTreeMap<String, Definition>,
        is_new: bool,
    },
}

/// The response to a [`Call`]. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    Offer {
        terms: Terms,
        stock: BTreeMap<String, OfferedBucket>,
    },
    Done,
    /// The answering site cannot call, so it requests a comparison in `wish`.
    Beat {
        report: Report,
        wall_ms: u64,
        comparison_request: Option<u64>,
    },
    Delivered {
        floors: Floors,
        again: Vec<ChangedKey>,
    },
    Parcel {
        batch: Option<String>,
        parcel: Parcel,
        rest: Vec<ChangedKey>,
    },
    /// The receiver's page, or `None` if the sums are equal.
    Page(Option<Page>),
    Contents(Contents),
}

/// What one node reports to the others in its cluster, because only it talks to the other site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum News {
    /// The other site's backlog, if it responded, and what went wrong.
    Contact {
        theirs: Option<Report>,
        error: Option<String>,
    },
    CompareRequested(u64),
    Granted(Granted),
}

/// A lower bound on the difference of two clocks. The other was read between `sent_ms` and
/// `received_ms` of this one.
pub fn skew_ms(sent_ms: u64, received_ms: u64, theirs_ms: u64) -> u64 {
    sent_ms
        .saturating_sub(theirs_ms)
        .max(theirs_ms.saturating_sub(received_ms))
}

/// How far the other site's time is ahead, if this measurement rules out the offset `known_ms`. The
/// other clock was read between `sent_ms` and `received_ms` of this one.
pub fn new_clock_offset(
    known_ms: i64,
    sent_ms: u64,
    received_ms: u64,
    theirs_ms: u64,
) -> Option<i64> {
    let [sent, received] =
        [sent_ms, received_ms].map(|own_ms| own_ms.saturating_add_signed(known_ms));
    let is_ruled_out = skew_ms(sent, received, theirs_ms) > CLOCK_OFFSET_TOLERANCE_MS;
    is_ruled_out.then(|| {
        theirs_ms
            .wrapping_sub(sent_ms.midpoint(received_ms))
            .cast_signed()
    })
}
