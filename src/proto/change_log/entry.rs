//! Defines the id of a change log entry, its storage key, and the sinks that it is addressed to. A
//! sink delivers the changes of buckets to another system.
//!
//! ```text
//! entry key    = 'e' · hour u32 · node u64 · incarnation u64 · counter u64 · partition u8
//! progress key = 'p' · hour u32 · partition u8
//! ```
//!
//! All integers are big-endian. A progress key holds the delivery progress of one [`Segment`].

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::kv::bucket::CHANGE_LOG_BIT;
use crate::kv::causal::{Actor, Dot};
use crate::kv::key::IndexKey;
use crate::sink_id::SinkId;
use ringfort_base::id::{BucketId, Incarnation, NodeId, PartitionId};
use ringfort_base::{checksum, time};

/// The first byte of the key of an entry.
pub const ENTRY_KEY_TAG: u8 = b'e';
/// The first byte of the key of a delivery progress record.
pub const PROGRESS_KEY_TAG: u8 = b'p';
/// The width of the *count*: the low bits of the counter in `EntryId::number`, which number one
/// writer's entries consecutively. The high bits are the *series*, which encodes the entry's
/// [`Addressees`]. A range of consecutive numbers thus never mixes addressees.
const COUNT_BITS: u32 = 40;
/// The length of `2026-12-01T14`.
const HOUR_TEXT_LEN: usize = 13;
pub const HOUR_MS: u64 = 3_600_000;

/// One hour of one partition's change log. Each segment has its own
/// [`DeliveryProgress`](super::progress::DeliveryProgress) record, so that no record grows forever.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Segment {
    /// Hours since 1970, by the writer's clock. A wrong clock is harmless: the entry merely belongs
    /// to another segment.
    pub hour: u64,
    /// The bucket that holds the log.
    pub bucket: BucketId,
    pub partition: PartitionId,
}

impl Segment {
    pub fn at_time(bucket: BucketId, partition: PartitionId, wall_ms: u64) -> Self {
        Self {
            bucket,
            partition,
            hour: wall_ms / HOUR_MS,
        }
    }

    /// Returns the storage key of this segment's delivery progress record.
    pub fn progress_key(self) -> IndexKey {
        self.index_key_with_tag(PROGRESS_KEY_TAG, &[])
    }

    fn index_key_with_tag(self, key_tag: u8, entry_number_bytes: &[u8]) -> IndexKey {
        let key = [
            &key_prefix(key_tag, self.hour),
            entry_number_bytes,
            &[self.partition.0],
        ]
        .concat();
        IndexKey::in_partition(self.partition, self.bucket, &key)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EntryId {
    pub segment: Segment,
    /// The node that wrote the entry, and a counter. The writer counts separately for each bucket,
    /// partition and set of addressees, so that its entry numbers are consecutive. This is not the
    /// `Dot` of the logged write, whose counter is shared with other buckets and so has gaps.
    pub number: Dot,
}

impl EntryId {
    pub fn index_key(self) -> IndexKey {
        let Dot { actor, counter } = self.number;
        self.segment.index_key_with_tag(
            ENTRY_KEY_TAG,
            [actor.node.0, actor.incarnation.0, counter]
                .map(u64::to_be_bytes)
                .as_flattened(),
        )
    }

    /// Reverses `to_string`.
    pub fn parse(text: &str) -> Option<Self> {
        let (hour_part, rest) = text.split_once('.')?;
        let numbers: Option<Vec<u64>> = rest
            .split('.')
            .map(|part| u64::from_str_radix(part, 16).ok())
            .collect();
        let [bucket, partition, node, incarnation, series, count] = numbers?.try_into().ok()?;

        let bucket = BucketId(u32::try_from(bucket).ok()? | CHANGE_LOG_BIT);
        let partition = PartitionId(partition.try_into().ok()?);
        let actor = Actor {
            node: NodeId(node),
            incarnation: Incarnation(incarnation),
        };
        let number = Dot {
            actor,
            counter: series << COUNT_BITS | count,
        };

        Some(Self {
            segment: Segment {
                hour: parse_hour(hour_part)?,
                bucket,
                partition,
            },
            number,
        })
        .filter(|id| id.to_string() == text)
    }
}

/// Formats the id as sinks receive it, in the `id` field of a change event.
impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Segment {
            hour,
            bucket,
            partition,
        } = self.segment;
        let Dot { actor, counter } = self.number;
        let series = counter >> COUNT_BITS;
        let count = counter % (1 << COUNT_BITS);

        write!(
            f,
            "{}.{:x}.{:x}.",
            hour_text(hour),
            bucket.0 & !CHANGE_LOG_BIT,
            partition.0
        )?;
        write!(
            f,
            "{:x}.{:x}.{series:x}.{count:x}",
            actor.node.0, actor.incarnation.0
        )
    }
}

/// What a key in a log's bucket identifies: an entry, or the delivery progress of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogKey {
    Entry(EntryId),
    Progress(Segment),
}

impl LogKey {
    pub fn from_key(bucket: BucketId, key: &[u8]) -> Option<Self> {
        let (&[key_tag, h0, h1, h2, h3], rest) = key.split_first_chunk()?;
        let partition = PartitionId(*key.last()?);
        let segment = Segment {
            hour: u32::from_be_bytes([h0, h1, h2, h3]).into(),
            bucket,
            partition,
        };

        match (key_tag, rest.as_chunks()) {
            (PROGRESS_KEY_TAG, ([], [_])) => Some(Self::Progress(segment)),
            (ENTRY_KEY_TAG, (&[node, incarnation, counter], [_])) => {
                let [node, incarnation, counter] =
                    [node, incarnation, counter].map(u64::from_be_bytes);
                let actor = Actor {
                    node: NodeId(node),
                    incarnation: Incarnation(incarnation),
                };
                Some(Self::Entry(EntryId {
                    segment,
                    number: Dot { actor, counter },
                }))
            }
            _ => None,
        }
    }
}

pub fn is_log_bucket(bucket: BucketId) -> bool {
    bucket.0 & CHANGE_LOG_BIT != 0
}

/// The prefix of all keys with this tag ([`ENTRY_KEY_TAG`] or [`PROGRESS_KEY_TAG`]) and hour.
pub fn key_prefix(key_tag: u8, hour: u64) -> [u8; 5] {
    let [h0, h1, h2, h3] = u32::try_from(hour).unwrap_or(u32::MAX).to_be_bytes();
    [key_tag, h0, h1, h2, h3]
}

/// Formats an hour as in `2026-12-01T14`.
pub fn hour_text(hour: u64) -> String {
    let mut text = time::rfc3339(hour.saturating_mul(HOUR_MS));
    text.truncate(HOUR_TEXT_LEN);
    text
}

pub fn parse_hour(text: &str) -> Option<u64> {
    Some(time::parse_rfc3339(&format!("{text}:00:00.000Z"))? / HOUR_MS)
}

/// Returns an entry's term in the checksum of an hour, which is a sum over that hour's entries. The
/// term is the first four bytes of the SHA-256 of the entry's id. It is this small so that a
/// receiving database can compute the sum without overflow.
pub fn checksum_term(id: &str) -> u64 {
    let [b0, b1, b2, b3, ..] = checksum::sha256(&[id.as_bytes()]);
    u32::from_be_bytes([b0, b1, b2, b3]).into()
}

/// The sinks that must receive an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Addressees {
    /// All sinks up to and including this id, which is the newest current sink that the writer knew
    /// of. A sink that is added later gets the written value from its initial copy of the bucket.
    UpTo(SinkId),
    /// Only this sink. The entry is part of a full copy of the bucket to this sink.
    Only(SinkId),
}

impl Addressees {
    /// Returns the number of the `count`-th entry that `actor` writes for these addressees.
    pub fn entry_number(self, actor: Actor, count: u64) -> Dot {
        let series = match self {
            Self::UpTo(sink) => u64::from(sink.0) * 2,
            Self::Only(sink) => u64::from(sink.0) * 2 + 1,
        };
        Dot {
            actor,
            counter: series << COUNT_BITS | count,
        }
    }

    pub fn from_entry_number(number: Dot) -> Self {
        let series = number.counter >> COUNT_BITS;
        let sink = SinkId(u32::try_from(series / 2).unwrap_or(u32::MAX));
        if series.is_multiple_of(2) {
            Self::UpTo(sink)
        } else {
            Self::Only(sink)
        }
    }

    pub fn includes(self, sink: SinkId) -> bool {
        match self {
            Self::UpTo(newest) => sink <= newest,
            Self::Only(only_sink) => sink == only_sink,
        }
    }
}

/// The sinks of a bucket, as one node knows them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sinks {
    /// The newest sink that was ever added, which may have been removed since.
    newest_ever: Option<SinkId>,
    current: BTreeSet<SinkId>,
}

impl Sinks {
    pub fn new(newest: SinkId, current: BTreeSet<SinkId>) -> Self {
        Self {
            newest_ever: Some(newest),
            current,
        }
    }

    /// Adds a sink. The caller must raise the epochs (ownership versions) of all partitions in the
    /// same step. Writes in flight are then refused as stale. They restart, and log an entry for
    /// the new sink.
    pub fn add(&mut self, sink: SinkId) {
        self.newest_ever = self.newest_ever.max(Some(sink));
        self.current.insert(sink);
    }

    pub fn remove(&mut self, sink: SinkId) {
        self.current.remove(&sink);
    }

    pub fn iter(&self) -> impl Iterator<Item = SinkId> {
        self.current.iter().copied()
    }

    /// The newest sink that has not been removed.
    pub fn newest_current(&self) -> Option<SinkId> {
        self.current.last().copied()
    }

    /// Returns the addressees of a new change, or `None` if there are no sinks.
    pub fn addressees(&self) -> Option<Addressees> {
        self.newest_current().map(Addressees::UpTo)
    }

    /// Whether this node has learned of every sink in `addressees`. If not, it cannot tell which
    /// sinks still need the entry.
    pub(super) fn knows_all(&self, addressees: Addressees) -> bool {
        let (Addressees::UpTo(newest) | Addressees::Only(newest)) = addressees;
        Some(newest) <= self.newest_ever
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringfort_base::codec;

    #[test]
    fn storage_keys_and_ids_match_the_golden_values() {
        let actor = Actor {
            node: NodeId(2),
            incarnation: Incarnation(0xabc),
        };
        let segment = Segment::at_time(
            BucketId(7 | CHANGE_LOG_BIT),
            PartitionId(0x11),
            1_796_133_600_000,
        );
        let id = EntryId {
            segment,
            number: Addressees::Only(SinkId(3)).entry_number(actor, 26),
        };
        assert_eq!(id.to_string(), "2026-12-01T14.7.11.2.abc.7.1a");
        assert_eq!(
            (
                EntryId::parse(&id.to_string()),
                Addressees::from_entry_number(id.number)
            ),
            (Some(id), Addressees::Only(SinkId(3)))
        );
        assert_eq!(EntryId::parse("2026-12-01T14.7.11.2.ABC.7.1a"), None);
        let golden_hex = [
            "11800000076500079cee00000000000000020000000000000abc000007000000001a11",
            "11800000077000079cee11",
        ];
        for ((key, log_key), golden) in [
            (id.index_key(), LogKey::Entry(id)),
            (segment.progress_key(), LogKey::Progress(segment)),
        ]
        .into_iter()
        .zip(golden_hex)
        {
            assert_eq!(codec::hex(key.as_bytes()), golden);
            assert_eq!(IndexKey::parse(key.as_bytes()).as_ref(), Some(&key));
            assert_eq!(
                LogKey::from_key(key.bucket(), key.user_key()),
                Some(log_key)
            );
        }
        assert_eq!(checksum_term("abc"), 0xba78_16bf);
    }
}
