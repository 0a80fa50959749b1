//! Decodes a stored object whose checksum was already verified, without reading or copying the
//! bytes of its values.

use bytes::Bytes;
use serde::Deserialize;
use smallvec::SmallVec;

use crate::kv::causal::{Context, Dot};
use crate::kv::object::{Content, DedupRecord, Object, Sibling, Stamp, VERSION};
use ringfort_base::codec::{self, Blob, DecodeError};

/// [`Object`], with borrowed values.
#[derive(Deserialize)]
struct ObjectRef<'b> {
    context: Context,
    #[serde(borrow)]
    siblings: SmallVec<SiblingRef<'b>, 1>,
    ops: Vec<DedupRecord>,
}

#[derive(Deserialize)]
struct SiblingRef<'b> {
    dot: Dot,
    stamp: Stamp,
    expires_ms: Option<u64>,
    #[serde(borrow)]
    content: ContentRef<'b>,
}

#[derive(Deserialize)]
enum ContentRef<'b> {
    Value {
        content_type: &'b str,
        body: &'b [u8],
    },
    Tombstone,
}

/// Decodes an object without copying its values. They are slices of `encoded`, and keep all of it
/// in memory.
pub fn decode_object(encoded: &Bytes) -> Result<Object, DecodeError> {
    let ObjectRef {
        context,
        siblings,
        ops,
    } = codec::parse_verified(VERSION, encoded)?;
    let to_sibling = |borrowed: &SiblingRef<'_>| {
        let content = match borrowed.content {
            ContentRef::Value { content_type, body } => Content::Value {
                content_type: content_type.to_owned(),
                body: Blob(encoded.slice_ref(body)),
            },
            ContentRef::Tombstone => Content::Tombstone,
        };
        Sibling {
            dot: borrowed.dot,
            stamp: borrowed.stamp,
            expires_ms: borrowed.expires_ms,
            content,
        }
    };

    Ok(Object {
        context,
        siblings: siblings.iter().map(to_sibling).collect(),
        ops,
    })
}

/// Decodes the object with its values emptied, and returns the total size of those values. Siblings
/// that hold internal data, such as a map's merge metadata, are stored as expired at time 0 and do
/// not count.
pub fn decode_without_values(encoded: &[u8]) -> Result<(Object, u64), DecodeError> {
    let ObjectRef {
        context,
        siblings,
        ops,
    } = codec::parse_verified(VERSION, encoded)?;

    let mut value_bytes = 0;
    let to_empty_sibling = |borrowed: &SiblingRef<'_>| {
        let mut sibling = Sibling {
            dot: borrowed.dot,
            stamp: borrowed.stamp,
            expires_ms: borrowed.expires_ms,
            content: Content::Tombstone,
        };
        if let ContentRef::Value { body, .. } = borrowed.content {
            sibling.content = Content::Value {
                content_type: String::new(),
                body: Blob::default(),
            };
            value_bytes += sibling.live_value(0).map_or(0, |_| body.len() as u64);
        }
        sibling
    };

    Ok((
        Object {
            context,
            siblings: siblings.iter().map(to_empty_sibling).collect(),
            ops,
        },
        value_bytes,
    ))
}

pub fn decode_context(encoded: &[u8]) -> Result<Context, DecodeError> {
    codec::parse_first_field(VERSION, encoded).map(|(context, _rest)| context)
}
