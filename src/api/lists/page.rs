//! Writes one page of a bucket's key listing ([`super::ListPage`]) as JSON. The most common kind of
//! row, a text key with one JSON value, is written directly from the stored bytes. This avoids the
//! copies that building a [`super::ListRow`] would make.

use std::sync::Arc;

use serde::Serialize;

use ringfort_base::time;
use ringfort_kv::list::ListedKey;
use ringfort_proto::kv::embed;
use ringfort_proto::kv::object::{Content, Object};

/// The assumed size of a row, which only sets the initial capacity of the output buffer.
const ROW_BYTES_ESTIMATE: usize = 256;

/// Returns the page as JSON. `next` is the cursor of the next page as text, and `next_b64` is its
/// Base64 form for a key that is not UTF-8.
pub(super) fn to_json(
    rows: Vec<(ListedKey, Option<Arc<Object>>)>,
    (next, next_b64): (Option<String>, Option<String>),
    now_ms: u64,
) -> Vec<u8> {
    let mut json = Vec::with_capacity((rows.len() + 1) * ROW_BYTES_ESTIMATE);
    json.extend_from_slice(br#"{"keys":["#);

    for (entry, object) in rows {
        let used_fast_path = object
            .as_ref()
            .is_some_and(|object| write_common_row(&mut json, &entry, object, now_ms).is_some());
        if !used_fast_path {
            append(
                &mut json,
                b"",
                &super::build_row(entry, object.as_deref(), now_ms),
            );
        }
        json.push(b',');
    }
    json.pop_if(|last| *last == b',');

    append(&mut json, br#"],"next":"#, &next);
    if let Some(next_b64) = next_b64 {
        append(&mut json, br#","next_b64":"#, &next_b64);
    }
    json.push(b'}');
    json
}

/// Writes a row that has a UTF-8 key and one live JSON value. For any other row, writes nothing and
/// returns `None`.
fn write_common_row(
    json: &mut Vec<u8>,
    entry: &ListedKey,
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
    let key = std::str::from_utf8(&entry.key).ok()?;
    let value = embed::Json::classify(&body.0).portable()?;

    append(json, br#"{"key":"#, &key);
    append(json, br#","size":"#, &entry.size);
    append(json, br#","at":"#, &time::rfc3339(entry.modified_ms));
    append(json, br#","etag":"#, &object.etag(now_ms));
    if let Some(expires_ms) = sibling.expires_ms {
        append(json, br#","expires_in_ms":"#, &(expires_ms - now_ms));
    }
    append(json, br#","value":"#, &value);
    json.extend_from_slice(br#","content_type":"application/json"}"#);
    Some(())
}

/// Appends the literal `prefix`, and then `value` as JSON.
fn append<const N: usize>(json: &mut Vec<u8>, prefix: &[u8; N], value: &impl Serialize) {
    json.extend_from_slice(prefix);
    serde_json::to_writer(json, value)
        .unwrap_or_else(|error| unreachable!("a row is JSON: {error}"));
}
