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
    siblings: SmallVec<[SiblingRef<'b>; 1]>,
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
    Value { content_type: &'b str, body: &'b [u8] },
    Tombstone,
}

/// Its values are parts of `sealed`, and keep all of it in memory.
pub fn object(sealed: &Bytes) -> Result<Object, DecodeError> {
    let ObjectRef { context, siblings, ops } = codec::parse_verified(VERSION, sealed)?;
    let sibling = |one: &SiblingRef<'_>| {
        let content = match one.content {
            ContentRef::Value { content_type, body } => {
                Content::Value { content_type: content_type.to_owned(), body: Blob(sealed.slice_ref(body)) }
            }
            ContentRef::Tombstone => Content::Tombstone,
        };
        Sibling { dot: one.dot, stamp: one.stamp, expires_ms: one.expires_ms, content }
    };
    Ok(Object { context, siblings: siblings.iter().map(sibling).collect(), ops })
}

pub fn context(sealed: &[u8]) -> Result<Context, DecodeError> {
    codec::parse_start(VERSION, sealed).map(|(context, _rest)| context)
}
