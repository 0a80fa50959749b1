//! Encodes and decodes the records of the node's journal (write-ahead log).
//!
//! ```text
//! object      = 1 · key_len u16 little-endian · index key · encoded object with checksum
//! incarnation = 2 · random 8 bytes: the new writer id, recorded at each open before any write
//! barrier     = 3: no payload; when a barrier is durable, so are all earlier records
//! removal     = 4 · index key: this node drops the key (a client's delete is a tombstone object)
//! ```

use ringfort_base::id::Incarnation;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use smallvec::SmallVec;

use crate::journal::writer::RecordBytes;

const KIND_OBJECT: u8 = 1;
const KIND_INCARNATION: u8 = 2;
const KIND_BARRIER: u8 = 3;
const KIND_REMOVAL: u8 = 4;

#[derive(Debug, PartialEq, Eq)]
pub enum JournalRecord<'a> {
    Object { key: &'a [u8], object: &'a [u8] },
    Incarnation(Incarnation),
    Barrier,
    Removal { key: &'a [u8] },
}

impl<'a> JournalRecord<'a> {
    /// The key that the record changes and its new object, which is `None` for a removal.
    pub fn key_and_object(&self) -> Option<(&'a [u8], Option<&'a [u8]>)> {
        match self {
            Self::Object { key, object } => Some((key, Some(object))),
            Self::Removal { key } => Some((key, None)),
            Self::Incarnation(_) | Self::Barrier => None,
        }
    }
}

fn object_record_header(key: &IndexKey) -> SmallVec<u8, 64> {
    let key_len = u16::try_from(key.as_bytes().len())
        .unwrap_or_else(|_| unreachable!("a key has at most 1029 bytes"));
    let [low_byte, high_byte] = key_len.to_le_bytes();
    let mut header = SmallVec::from([KIND_OBJECT, low_byte, high_byte]);
    header.extend_from_slice_copy(key.as_bytes());
    header
}

pub fn encode(key: &IndexKey, object: &Object) -> RecordBytes {
    from_encoded_object(key, &object.encode(key))
}

/// Builds the journal record for an object that is already encoded for `key`, with its checksum.
pub fn from_encoded_object(key: &IndexKey, encoded_object: &[u8]) -> RecordBytes {
    RecordBytes::fused(&object_record_header(key), encoded_object)
}

/// Returns the encoded object in a record without copying it, or `None` for other kinds of record.
pub fn encoded_object_in(record: &RecordBytes) -> Option<RecordBytes> {
    let JournalRecord::Object { object, .. } = decode(record)? else {
        return None;
    };
    Some(record.slice(record.len() - object.len()..))
}

pub fn encode_incarnation(incarnation: Incarnation) -> Vec<u8> {
    let mut record = vec![KIND_INCARNATION];
    record.extend_from_slice(&incarnation.0.to_le_bytes());
    record
}

/// The two records that begin an incarnation (a new writer id of this node): the incarnation record
/// and a barrier.
///
/// The barrier serves as a marker. Releases before 0.5.0 omit it, and they also do not update the
/// partitions' saved Merkle trees. So an incarnation record without a barrier tells the journal
/// replay that the saved trees are outdated.
pub fn encode_incarnation_start(incarnation: Incarnation) -> [Vec<u8>; 2] {
    [encode_incarnation(incarnation), encode_barrier()]
}

/// Whether `group`, a batch of journal records, marks the startup of a release before 0.5.0: an
/// incarnation record without a barrier.
pub fn is_start_of_older_release(group: &[JournalRecord<'_>]) -> bool {
    matches!(group, [JournalRecord::Incarnation(_)])
}

pub fn encode_barrier() -> Vec<u8> {
    vec![KIND_BARRIER]
}

pub fn encode_removal(key: &IndexKey) -> Vec<u8> {
    [&[KIND_REMOVAL], key.as_bytes()].concat()
}

/// Returns `None` for a malformed record, or for a kind that this release does not know.
pub fn decode(record: &[u8]) -> Option<JournalRecord<'_>> {
    let (kind, rest) = record.split_first()?;
    match *kind {
        KIND_OBJECT => {
            let (key_len, rest) = rest.split_first_chunk::<2>()?;
            let (key, object) = rest.split_at_checked(usize::from(u16::from_le_bytes(*key_len)))?;
            Some(JournalRecord::Object { key, object })
        }
        KIND_INCARNATION => Some(JournalRecord::Incarnation(Incarnation(u64::from_le_bytes(
            rest.try_into().ok()?,
        )))),
        KIND_REMOVAL => Some(JournalRecord::Removal { key: rest }),
        KIND_BARRIER => rest.is_empty().then_some(JournalRecord::Barrier),
        _ => None,
    }
}
