//! Serializes one page of a bucket's key listing ([`super::ListPage`]) as JSON. Most rows have a
//! text key and one JSON value. A fast path writes such rows directly from the stored bytes, which
//! avoids copying them into a [`super::ListRow`].

use std::sync::Arc;

use serde::Serialize;

use ringfort_base::time;
use ringfort_kv::list::ListedKey;
use ringfort_proto::kv::embed;
use ringfort_proto::kv::object::{Content, Object};

/// The estimated size of a row. Used only for the initial capacity of the output buffer.
const ROW_BYTES_ESTIMATE: usize = 256;

/// Returns the page as JSON. `next` is the cursor of the next page. If the cursor is a key that is
/// not UTF-8, `next_b64` holds it in base64 instead.
pub(super) fn to_json(
    rows: Vec<(ListedKey, Option<Arc<Object>>)>,
    (next, next_b64): (Option<String>, Option<String>),
    now_ms: u64,
) -> Vec<u8> {
    let mut json = Vec::with_capacity((rows.len() + 1) * ROW_BYTES_ESTIMATE);
    json.extend_from_slice(br#"{"keys":["#);

    for (listed_key, object) in rows {
        let used_fast_path = object.as_ref().is_some_and(|object| {
            try_write_json_row(&mut json, &listed_key, object, now_ms).is_some()
        });
        if !used_fast_path {
            append_json(
                &mut json,
                b"",
                &super::build_row(listed_key, object.as_deref(), now_ms),
            );
        }
        json.push(b',');
    }
    json.pop_if(|last_byte| *last_byte == b',');

    append_json(&mut json, br#"],"next":"#, &next);
    if let Some(next_b64) = next_b64 {
        append_json(&mut json, br#","next_b64":"#, &next_b64);
    }
    json.push(b'}');
    json
}

/// The fast path. Writes a row that has a UTF-8 key and exactly one value. The value must be
/// unexpired, have the type `application/json`, and be portable JSON (accepted by every common
/// parser). For any other row, writes nothing and returns `None`.
fn try_write_json_row(
    json: &mut Vec<u8>,
    listed_key: &ListedKey,
    object: &Object,
    now_ms: u64,
) -> Option<()> {
    let [sibling] = object.siblings.as_slice() else {
        return None;
    };
    let Content::Value { content_type, body } = &sibling.content else {
        return None;
    };
    if content_type != "application/json"
        || sibling
            .expires_ms
            .is_some_and(|expires_ms| expires_ms <= now_ms)
    {
        return None;
    }
    let key = std::str::from_utf8(&listed_key.key).ok()?;
    let value = embed::JsonPortability::classify(&body.0).as_portable()?;

    append_json(json, br#"{"key":"#, &key);
    append_json(json, br#","size":"#, &listed_key.size);
    append_json(json, br#","at":"#, &time::rfc3339(listed_key.modified_ms));
    append_json(json, br#","etag":"#, &object.etag(now_ms));
    if let Some(expires_ms) = sibling.expires_ms {
        append_json(json, br#","expires_in_ms":"#, &(expires_ms - now_ms));
    }
    append_json(json, br#","value":"#, &value);
    json.extend_from_slice(br#","content_type":"application/json"}"#);
    Some(())
}

/// Appends the literal `prefix`, and then `value` as JSON.
fn append_json<const N: usize>(json: &mut Vec<u8>, prefix: &[u8; N], value: &impl Serialize) {
    json.extend_from_slice(prefix);
    serde_json::to_writer(json, value)
        .unwrap_or_else(|error| unreachable!("a row is JSON: {error}"));
}
