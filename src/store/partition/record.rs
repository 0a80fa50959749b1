//! What the node's journal records mean.
//!
//! ```text
//! object      = 1 · place_len u16 little-endian · place · sealed object
//! incarnation = 2 · random 8 bytes: written at every open before the first dot
//! barrier     = 3: nothing; when it is durable, so is everything submitted before it
//! removal     = 4 · place: this node has no business with the place any more; a deletion by a client is an object
//! ```

use ringfort_base::id::Incarnation;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;

const OBJECT: u8 = 1;
const INCARNATION: u8 = 2;
const BARRIER: u8 = 3;
const REMOVAL: u8 = 4;

/// A record read back.
#[derive(Debug, PartialEq, Eq)]
pub enum Record<'a> {
    /// A place holds this object now.
    Object {
        key: &'a [u8],
        object: &'a [u8],
    },
    Incarnation(Incarnation),
    Barrier,
    /// A place is given up.
    Removal {
        key: &'a [u8],
    },
}

impl Record<'_> {
    /// The place that it speaks of, with what it holds from then on.
    #[must_use]
    pub fn change(&self) -> Option<(&[u8], Option<&[u8]>)> {
        match self {
            Self::Object { key, object } => Some((key, Some(object))),
            Self::Removal { key } => Some((key, None)),
            Self::Incarnation(_) | Self::Barrier => None,
        }
    }
}

/// The record of an object.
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

/// The record of a new life.
#[must_use]
pub fn encode_incarnation(incarnation: Incarnation) -> Vec<u8> {
    let mut record = vec![INCARNATION];
    record.extend_from_slice(&incarnation.0.to_le_bytes());
    record
}

/// The record that only waits for those before it.
#[must_use]
pub fn encode_barrier() -> Vec<u8> {
    vec![BARRIER]
}

/// The record of a place that is given up.
#[must_use]
pub fn encode_removal(key: &IndexKey) -> Vec<u8> {
    [&[REMOVAL], key.as_bytes()].concat()
}

/// Reads a record; `None` for one that this release does not know.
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
