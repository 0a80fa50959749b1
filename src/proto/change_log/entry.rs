//! The id of a log entry, its key, and the sinks that it is for.
//!
//! ```text
//! key of an entry    = 'e' · hour u32 · node u64 · incarnation u64 · number u64 · partition u8      all big-endian
//! key of a progress  = 'p' · hour u32 · partition u8
//! ```

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::kv::bucket::LOG_BIT;
use crate::kv::causal::{Actor, Dot};
use crate::kv::key::IndexKey;
use crate::sink_id::SinkId;
use ringfort_base::id::{BucketId, Incarnation, NodeId, PartitionId};
use ringfort_base::{checksum, time};

pub const ENTRY: u8 = b'e';
pub const PROGRESS: u8 = b'p';
/// The low bits of an entry's number are its count. The rest name its addressees, so no range of a
/// tally mixes addressees.
const COUNT_BITS: u32 = 40;
/// The length of `2026-12-01T14`.
const HOUR_TEXT_LEN: usize = 13;
pub const HOUR_MS: u64 = 3_600_000;

/// The part of a log that one [`Progress`](super::progress::Progress) covers. The hour keeps a
/// progress from growing forever.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Segment {
    /// Hours since 1970, by the writer's clock. A wrong clock only files an entry under another
    /// hour.
    pub hour: u64,
    /// The bucket that holds the log.
    pub bucket: BucketId,
    pub partition: PartitionId,
}

impl Segment {
    pub fn at(bucket: BucketId, partition: PartitionId, wall_ms: u64) -> Self {
        Self {
            bucket,
            partition,
            hour: wall_ms / HOUR_MS,
        }
    }

    /// The key of its progress.
    pub fn index_key(self) -> IndexKey {
        self.index_key_of(PROGRESS, &[])
    }

    fn index_key_of(self, kind: u8, middle: &[u8]) -> IndexKey {
        let key = [&key_prefix(kind, self.hour), middle, &[self.partition.0]].concat();
        IndexKey::in_partition(self.partition, self.bucket, &key)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EntryId {
    pub segment: Segment,
    /// The writer, and its count of entries for the same addressees in this bucket and partition.
    /// The dot of the version would leave gaps, because it counts other buckets too.
    pub number: Dot,
}

impl EntryId {
    pub fn index_key(self) -> IndexKey {
        let Dot { actor, counter } = self.number;
        self.segment.index_key_of(
            ENTRY,
            [actor.node.0, actor.incarnation.0, counter]
                .map(u64::to_be_bytes)
                .as_flattened(),
        )
    }

    /// Reverses `to_string`.
    pub fn parse(text: &str) -> Option<Self> {
        let (hour, rest) = text.split_once('.')?;
        let numbers: Option<Vec<u64>> = rest
            .split('.')
            .map(|part| u64::from_str_radix(part, 16).ok())
            .collect();
        let [bucket, partition, node, incarnation, series, count] = numbers?.try_into().ok()?;

        let bucket = BucketId(u32::try_from(bucket).ok()? | LOG_BIT);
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
                hour: parse_hour(hour)?,
                bucket,
                partition,
            },
            number,
        })
        .filter(|id| id.to_string() == text)
    }
}

/// Formats the id as it appears in the `id` field of the entry's event.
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
            bucket.0 & !LOG_BIT,
            partition.0
        )?;
        write!(
            f,
            "{:x}.{:x}.{series:x}.{count:x}",
            actor.node.0, actor.incarnation.0
        )
    }
}

/// What a key in a log holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Slot {
    Entry(EntryId),
    Progress(Segment),
}

impl Slot {
    pub fn of(bucket: BucketId, key: &[u8]) -> Option<Self> {
        let (&[kind, h0, h1, h2, h3], rest) = key.split_first_chunk()?;
        let partition = PartitionId(*key.last()?);
        let segment = Segment {
            hour: u32::from_be_bytes([h0, h1, h2, h3]).into(),
            bucket,
            partition,
        };

        match (kind, rest.as_chunks()) {
            (PROGRESS, ([], [_])) => Some(Self::Progress(segment)),
            (ENTRY, (&[node, incarnation, counter], [_])) => {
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

pub fn is_log(bucket: BucketId) -> bool {
    bucket.0 & LOG_BIT != 0
}

/// The prefix of all keys of one kind ([`ENTRY`] or [`PROGRESS`]) and hour.
pub fn key_prefix(kind: u8, hour: u64) -> [u8; 5] {
    let [h0, h1, h2, h3] = u32::try_from(hour).unwrap_or(u32::MAX).to_be_bytes();
    [kind, h0, h1, h2, h3]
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

/// What an id adds to the sum of its hour: the first four bytes of its SHA-256. Any database can
/// add these up without overflow.
pub fn weight(id: &str) -> u64 {
    let [b0, b1, b2, b3, ..] = checksum::sha256(&[id.as_bytes()]);
    u32::from_be_bytes([b0, b1, b2, b3]).into()
}

/// The sinks that are to get an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Addressees {
    /// A change is for all sinks that its writer knew. A later sink gets the value through its
    /// copy.
    UpTo(SinkId),
    /// A part of this sink's copy.
    Only(SinkId),
}

impl Addressees {
    /// The number of a writer's `count`-th entry for them.
    pub fn number(self, actor: Actor, count: u64) -> Dot {
        let series = match self {
            Self::UpTo(sink) => u64::from(sink.0) * 2,
            Self::Only(sink) => u64::from(sink.0) * 2 + 1,
        };
        Dot {
            actor,
            counter: series << COUNT_BITS | count,
        }
    }

    pub fn of(number: Dot) -> Self {
        let series = number.counter >> COUNT_BITS;
        let sink = SinkId(u32::try_from(series / 2).unwrap_or(u32::MAX));
        if series.is_multiple_of(2) {
            Self::UpTo(sink)
        } else {
            Self::Only(sink)
        }
    }

    pub fn include(self, sink: SinkId) -> bool {
        match self {
            Self::UpTo(newest) => sink <= newest,
            Self::Only(one) => sink == one,
        }
    }
}

/// The sinks of a bucket, as one node knows them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sinks {
    /// The newest sink that was ever added, which may have been removed since.
    newest: Option<SinkId>,
    present: BTreeSet<SinkId>,
}

impl Sinks {
    pub fn new(newest: SinkId, present: BTreeSet<SinkId>) -> Self {
        Self {
            newest: Some(newest),
            present,
        }
    }

    /// The caller must raise all epochs in the same step.
    pub fn add(&mut self, sink: SinkId) {
        self.newest = self.newest.max(Some(sink));
        self.present.insert(sink);
    }

    pub fn remove(&mut self, sink: SinkId) {
        self.present.remove(&sink);
    }

    pub fn iter(&self) -> impl Iterator<Item = SinkId> {
        self.present.iter().copied()
    }

    /// The newest sink that has not been removed.
    pub fn last(&self) -> Option<SinkId> {
        self.present.last().copied()
    }

    /// The addressees of a new change; `None` if it needs no entry.
    pub fn addressees(&self) -> Option<Addressees> {
        self.last().map(Addressees::UpTo)
    }

    /// Whether this node knows all these sinks. If not, it cannot tell which of them still need the
    /// entry.
    pub(super) fn know(&self, addressees: Addressees) -> bool {
        let (Addressees::UpTo(newest) | Addressees::Only(newest)) = addressees;
        Some(newest) <= self.newest
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringfort_base::codec;

    #[test]
    fn places_and_ids_keep_their_form() {
        let actor = Actor {
            node: NodeId(2),
            incarnation: Incarnation(0xabc),
        };
        let segment = Segment::at(BucketId(7 | LOG_BIT), PartitionId(0x11), 1_796_133_600_000);
        let id = EntryId {
            segment,
            number: Addressees::Only(SinkId(3)).number(actor, 26),
        };
        assert_eq!(id.to_string(), "2026-12-01T14.7.11.2.abc.7.1a");
        assert_eq!(
            (EntryId::parse(&id.to_string()), Addressees::of(id.number)),
            (Some(id), Addressees::Only(SinkId(3)))
        );
        assert_eq!(EntryId::parse("2026-12-01T14.7.11.2.ABC.7.1a"), None);
        let golden = [
            "11800000076500079cee00000000000000020000000000000abc000007000000001a11",
            "11800000077000079cee11",
        ];
        for ((key, slot), golden) in [
            (id.index_key(), Slot::Entry(id)),
            (segment.index_key(), Slot::Progress(segment)),
        ]
        .into_iter()
        .zip(golden)
        {
            assert_eq!(codec::hex(key.as_bytes()), golden);
            assert_eq!(IndexKey::parse(key.as_bytes()).as_ref(), Some(&key));
            assert_eq!(Slot::of(key.bucket(), key.user_key()), Some(slot));
        }
        assert_eq!(weight("abc"), 0xba78_16bf);
    }
}
