//! Reads a stored object whose checksum is known to fit, without touching the bytes of its values.

use bytes::Bytes;
use serde::Deserialize;
use smallvec::SmallVec;

use crate::kv::causal::{Context, Dot};
use crate::kv::object::{Content, Object, SeenOp, Sibling, Stamp, VERSION};
use ringfort_base::codec::{self, Blob, DecodeError};

/// [`Object`], with borrowed values.
#[derive(Deserialize)]
struct ObjectRef<'b> {
    context: Context,
    #[serde(borrow)]
    siblings: SmallVec<SiblingRef<'b>, 1>,
    ops: Vec<SeenOp>,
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

/// Decodes an object without copying its values. They are slices of `sealed`, and keep all of it in
/// memory.
pub fn object(sealed: &Bytes) -> Result<Object, DecodeError> {
    let ObjectRef {
        context,
        siblings,
        ops,
    } = codec::parse_verified(VERSION, sealed)?;
    let sibling = |one: &SiblingRef<'_>| {
        let content = match one.content {
            ContentRef::Value { content_type, body } => Content::Value {
                content_type: content_type.to_owned(),
                body: Blob(sealed.slice_ref(body)),
            },
            ContentRef::Tombstone => Content::Tombstone,
        };
        Sibling {
            dot: one.dot,
            stamp: one.stamp,
            expires_ms: one.expires_ms,
            content,
        }
    };

    Ok(Object {
        context,
        siblings: siblings.iter().map(sibling).collect(),
        ops,
    })
}

/// The object with empty values, and the bytes of those that were ever readable.
pub fn outline(sealed: &[u8]) -> Result<(Object, u64), DecodeError> {
    let ObjectRef {
        context,
        siblings,
        ops,
    } = codec::parse_verified(VERSION, sealed)?;

    let mut value_bytes = 0;
    let emptied = |one: &SiblingRef<'_>| {
        let mut sibling = Sibling {
            dot: one.dot,
            stamp: one.stamp,
            expires_ms: one.expires_ms,
            content: Content::Tombstone,
        };
        if let ContentRef::Value { body, .. } = one.content {
            sibling.content = Content::Value {
                content_type: String::new(),
                body: Blob::default(),
            };
            value_bytes += sibling.live(0).map_or(0, |_| body.len() as u64);
        }
        sibling
    };

    Ok((
        Object {
            context,
            siblings: siblings.iter().map(emptied).collect(),
            ops,
        },
        value_bytes,
    ))
}

pub fn context(sealed: &[u8]) -> Result<Context, DecodeError> {
    codec::parse_start(VERSION, sealed).map(|(context, _rest)| context)
}
