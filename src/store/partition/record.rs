//! The records of the node's journal.
//!
//! ```text
//! object      = 1 · key_len u16 little-endian · index key · sealed object
//! incarnation = 2 · random 8 bytes: written at every open before the first dot
//! barrier     = 3: empty; when it is durable, so is everything submitted before it
//! removal     = 4 · index key: this node drops the key; a deletion by a client is an object
//! ```

use ringfort_base::id::Incarnation;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use smallvec::SmallVec;

use crate::journal::writer::RecordBytes;

const OBJECT: u8 = 1;
const INCARNATION: u8 = 2;
const BARRIER: u8 = 3;
const REMOVAL: u8 = 4;

#[derive(Debug, PartialEq, Eq)]
pub enum JournalRecord<'a> {
    Object { key: &'a [u8], object: &'a [u8] },
    Incarnation(Incarnation),
    Barrier,
    Removal { key: &'a [u8] },
}

impl<'a> JournalRecord<'a> {
    /// The key that the record changes and its new object, which is `None` for a removal.
    pub fn change(&self) -> Option<(&'a [u8], Option<&'a [u8]>)> {
        match self {
            Self::Object { key, object } => Some((key, Some(object))),
            Self::Removal { key } => Some((key, None)),
            Self::Incarnation(_) | Self::Barrier => None,
        }
    }
}

fn head_of(key: &IndexKey) -> SmallVec<u8, 64> {
    let len = u16::try_from(key.as_bytes().len())
        .unwrap_or_else(|_| unreachable!("a key has at most 1029 bytes"));
    let [low, high] = len.to_le_bytes();
    let mut head = SmallVec::from([OBJECT, low, high]);
    head.extend_from_slice_copy(key.as_bytes());
    head
}

pub fn encode(key: &IndexKey, object: &Object) -> RecordBytes {
    of_sealed(key, &object.encode(key))
}

/// The record of an object that is already encoded for this key.
pub fn of_sealed(key: &IndexKey, sealed: &[u8]) -> RecordBytes {
    RecordBytes::fused(&head_of(key), sealed)
}

/// The sealed object in a record, without a copy.
pub fn object_in(record: &RecordBytes) -> Option<RecordBytes> {
    let JournalRecord::Object { object, .. } = decode(record)? else {
        return None;
    };
    Some(record.slice(record.len() - object.len()..))
}

pub fn encode_incarnation(incarnation: Incarnation) -> Vec<u8> {
    let mut record = vec![INCARNATION];
    record.extend_from_slice(&incarnation.0.to_le_bytes());
    record
}

/// The records that begin an incarnation. Releases before 0.5.0, which keep no summaries, write no
/// barrier after it.
pub fn encode_start(incarnation: Incarnation) -> [Vec<u8>; 2] {
    [encode_incarnation(incarnation), encode_barrier()]
}

/// Whether a group is the first that a release before 0.5.0 wrote after its start.
pub fn is_start_of_older_release(group: &[JournalRecord<'_>]) -> bool {
    matches!(group, [JournalRecord::Incarnation(_)])
}

pub fn encode_barrier() -> Vec<u8> {
    vec![BARRIER]
}

pub fn encode_removal(key: &IndexKey) -> Vec<u8> {
    [&[REMOVAL], key.as_bytes()].concat()
}

/// Returns `None` for a record that this release does not know.
pub fn decode(record: &[u8]) -> Option<JournalRecord<'_>> {
    let (kind, rest) = record.split_first()?;
    match *kind {
        OBJECT => {
            let (len, rest) = rest.split_first_chunk::<2>()?;
            let (key, object) = rest.split_at_checked(usize::from(u16::from_le_bytes(*len)))?;
            Some(JournalRecord::Object { key, object })
        }
        INCARNATION => Some(JournalRecord::Incarnation(Incarnation(u64::from_le_bytes(
            rest.try_into().ok()?,
        )))),
        REMOVAL => Some(JournalRecord::Removal { key: rest }),
        BARRIER => rest.is_empty().then_some(JournalRecord::Barrier),
        _ => None,
    }
}
