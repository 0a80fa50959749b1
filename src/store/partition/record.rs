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

const OBJECT: u8 = 1;
const INCARNATION: u8 = 2;
const BARRIER: u8 = 3;
const REMOVAL: u8 = 4;

#[derive(Debug, PartialEq, Eq)]
pub enum Record<'a> {
    Object { key: &'a [u8], object: &'a [u8] },
    Incarnation(Incarnation),
    Barrier,
    Removal { key: &'a [u8] },
}

impl Record<'_> {
    /// The key that the record changes and its new object, which is `None` for a removal.
    #[must_use]
    pub fn change(&self) -> Option<(&[u8], Option<&[u8]>)> {
        match self {
            Self::Object { key, object } => Some((key, Some(object))),
            Self::Removal { key } => Some((key, None)),
            Self::Incarnation(_) | Self::Barrier => None,
        }
    }
}

#[must_use]
pub fn encode(key: &IndexKey, object: &Object) -> Vec<u8> {
    let index_key = key.as_bytes();
    let len = u16::try_from(index_key.len()).unwrap_or_else(|_| unreachable!("a place has at most 1029 bytes"));
    let mut record = Vec::with_capacity(3 + index_key.len() + object.bytes_about());
    record.push(OBJECT);
    record.extend_from_slice(&len.to_le_bytes());
    record.extend_from_slice(index_key);
    object.encode_onto(record, key)
}

#[must_use]
pub fn encode_incarnation(incarnation: Incarnation) -> Vec<u8> {
    let mut record = vec![INCARNATION];
    record.extend_from_slice(&incarnation.0.to_le_bytes());
    record
}

#[must_use]
pub fn encode_barrier() -> Vec<u8> {
    vec![BARRIER]
}

#[must_use]
pub fn encode_removal(key: &IndexKey) -> Vec<u8> {
    [&[REMOVAL], key.as_bytes()].concat()
}

/// Returns `None` for a record that this release does not know.
#[must_use]
pub fn decode(record: &[u8]) -> Option<Record<'_>> {
    let (kind, rest) = record.split_first()?;
    match *kind {
        OBJECT => {
            let (len, rest) = rest.split_first_chunk::<2>()?;
            let (key, object) = rest.split_at_checked(usize::from(u16::from_le_bytes(*len)))?;
            Some(Record::Object { key, object })
        }
        INCARNATION => Some(Record::Incarnation(Incarnation(u64::from_le_bytes(rest.try_into().ok()?)))),
        REMOVAL => Some(Record::Removal { key: rest }),
        BARRIER => rest.is_empty().then_some(Record::Barrier),
        _ => None,
    }
}
