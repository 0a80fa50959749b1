//! Decodes a stored object without reading or copying the bodies of its values. The caller must
//! have verified the object's checksum.

use bytes::Bytes;
use serde::Deserialize;
use smallvec::SmallVec;

use crate::kv::causal::{Context, Dot};
use crate::kv::object::{Content, DedupRecord, FORMAT_VERSION, Object, Sibling, Stamp};
use ringfort_base::codec::{self, Blob, DecodeError};

/// [`Object`], with borrowed values.
#[derive(Deserialize)]
struct ObjectRef<'b> {
    context: Context,
    #[serde(borrow)]
    siblings: SmallVec<SiblingRef<'b>, 1>,
    dedup_records: Vec<DedupRecord>,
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

/// Decodes an object without copying its values. Each value is a slice of `encoded`, and so keeps
/// the whole buffer alive.
pub fn decode_object(encoded: &Bytes) -> Result<Object, DecodeError> {
    let ObjectRef {
        context,
        siblings,
        dedup_records,
    } = codec::parse_verified(FORMAT_VERSION, encoded)?;
    let to_sibling = |sibling_ref: &SiblingRef<'_>| {
        let content = match sibling_ref.content {
            ContentRef::Value { content_type, body } => Content::Value {
                content_type: content_type.to_owned(),
                body: Blob(encoded.slice_ref(body)),
            },
            ContentRef::Tombstone => Content::Tombstone,
        };
        Sibling {
            dot: sibling_ref.dot,
            stamp: sibling_ref.stamp,
            expires_ms: sibling_ref.expires_ms,
            content,
        }
    };

    Ok(Object {
        context,
        siblings: siblings.iter().map(to_sibling).collect(),
        dedup_records,
    })
}

/// Decodes an object, but leaves its values empty. Also returns the total size of those values in
/// bytes. The size excludes siblings with an expiry time of 0, which hold internal data such as a
/// map's merge metadata.
pub fn decode_without_values(encoded: &[u8]) -> Result<(Object, u64), DecodeError> {
    let ObjectRef {
        context,
        siblings,
        dedup_records,
    } = codec::parse_verified(FORMAT_VERSION, encoded)?;

    let mut value_bytes = 0;
    let to_empty_sibling = |sibling_ref: &SiblingRef<'_>| {
        let mut sibling = Sibling {
            dot: sibling_ref.dot,
            stamp: sibling_ref.stamp,
            expires_ms: sibling_ref.expires_ms,
            content: Content::Tombstone,
        };
        if let ContentRef::Value { body, .. } = sibling_ref.content {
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
            dedup_records,
        },
        value_bytes,
    ))
}

pub fn decode_context(encoded: &[u8]) -> Result<Context, DecodeError> {
    codec::parse_first_field(FORMAT_VERSION, encoded).map(|(context, _rest)| context)
}
