//! Data: buckets, keys, values. What its pages share: the addresses of pages, the names in them,
//! and keys as people see them. A key is any bytes; in an address it is percent-encoded, on a page
//! it is escaped where it could deceive.

use std::fmt::Write as _;

use axum::http::Uri;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use ringfort_node::Node;

use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query;
use ringfort_http::query::Query;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::apply::Refusal;
use ringfort_runtime::error::NodeError;

const BUCKET_PARAM: Param = Param::from_pattern(BUCKET);

pub mod about;
pub mod buckets;
pub mod condition;
pub mod edit;
pub mod export;
pub mod fields;
pub mod files;
pub mod find;
pub mod flow;
pub mod imports;
pub mod indexes;
pub mod keys;
pub mod listing;
pub mod preview;
pub mod promise;
pub mod queue;
pub mod record;
pub mod register;
pub mod selection;
pub mod snippets;
pub mod survey;
pub mod table;
pub mod upload;
pub mod value;
pub mod wizard;

/// Bytes that the page of one key has for what depends on the key: addresses, values, editor. What
/// every page loads and the frame of this one take about 75 KiB of the 150 KiB that a page may
/// weigh.
const PAGE_KEY_BYTES_MAX: usize = 72 * 1024;

/// The paths of these pages, as axum matches them.
pub const BUCKETS: &str = "/data";
/// See [`BUCKETS`].
pub const NEW_BUCKET: &str = "/data/new";
/// See [`BUCKETS`].
pub const BUCKET: &str = "/data/{bucket}";
/// See [`BUCKETS`].
pub const ABOUT: &str = "/data/{bucket}/about";
/// See [`BUCKETS`].
pub const IMPORT: &str = "/data/{bucket}/import";
/// An import from a form, while it runs and when it is over.
pub const IMPORTED: &str = "/data/{bucket}/import/{id}";
/// Its rows that were not stored.
pub const IMPORT_ERRORS: &str = "/data/{bucket}/import/{id}/errors.csv";
/// Imports into a bucket that is named in the form, and makes it.
pub const IMPORT_NEW: &str = "/data/new/import";
/// See [`BUCKETS`].
pub const REMOVE: &str = "/data/{bucket}/remove";
/// See [`BUCKETS`].
pub const NEW_KEY: &str = "/data/{bucket}/new";
/// See [`BUCKETS`].
pub const KEY: &str = "/data/{bucket}/key";
/// See [`BUCKETS`].
pub const RAW: &str = "/data/{bucket}/raw";
/// See [`BUCKETS`].
pub const KEEP: &str = "/data/{bucket}/keep";
/// See [`BUCKETS`].
pub const DELETE: &str = "/data/{bucket}/delete";

/// What stays as it is in an address; everything else is percent-encoded.
const PLAIN: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Bytes in an address.
pub fn escape(bytes: &[u8]) -> String {
    percent_encode(bytes, PLAIN).to_string()
}

/// Where a bucket is shown.
pub fn bucket_url(bucket: &str) -> String {
    // The wizard's address is a bucket's name too: written otherwise, it means the bucket.
    if bucket == "new" {
        "/data/%6eew".to_owned()
    } else {
        format!("/data/{}", escape(bucket.as_bytes()))
    }
}

/// Where one key is shown, or something is done with it.
pub fn key_url(bucket: &str, what: &str, key: &[u8]) -> String {
    format!("{}/{what}?k={}", bucket_url(bucket), escape(key))
}

/// Addresses of a key on its page that do not depend on its values.
const ADDRESSES_OF_A_KEY: usize = 10;

/// Bytes that the page of a key has for its values and an editor.
pub fn body_bytes(bucket: &str, key: &Key) -> usize {
    PAGE_KEY_BYTES_MAX
        .saturating_sub(ADDRESSES_OF_A_KEY * key_url(bucket, "delete", key.as_bytes()).len())
}

/// The bucket in an address.
pub fn bucket_of(uri: &Uri) -> Result<String, Problem> {
    BUCKET_PARAM.extract(uri)
}

/// The key in an address's query.
pub fn key_of(query: &Query) -> Result<Key, Problem> {
    let bytes = query.bytes("k").unwrap_or_default().to_vec();
    Key::new(bytes).map_err(|error| NodeError::from(error).into())
}

/// The problem of an error. A failed condition gets `detail`, because the user has never sent one.
pub fn explain_conflict(error: NodeError, detail: &str) -> Problem {
    let is_conflict = matches!(error, NodeError::Refused(Refusal::ConditionFailed));
    let problem = Problem::from(error);
    if is_conflict {
        Problem {
            detail: detail.to_owned(),
            ..problem
        }
    } else {
        problem
    }
}

/// A time to live as it was typed; none if the field is empty.
pub fn ttl_ms(text: &str) -> Result<Option<u64>, Problem> {
    (!text.is_empty())
        .then(|| query::ttl_ms("ttl", text))
        .transpose()
}

/// A key as people see it: text as it is, escaped where it cannot be seen, could turn what stands
/// around it, or is no text. Two keys are never shown alike.
pub fn shown(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            if letter == '\\' {
                text.push_str("\\\\")
            } else {
                push_seen(&mut text, letter)
            }
        }
        for byte in chunk.invalid() {
            // Writing to a String cannot fail.
            let _infallible = write!(text, "\\x{byte:02x}");
        }
    }
    // A space at an end is not seen either.
    if let Some(rest) = text.strip_prefix(' ') {
        text = format!("\\u{{20}}{rest}");
    }
    if text.ends_with(' ') {
        text.pop();
        text.push_str("\\u{20}");
    }
    text
}

/// The beginning of a long key, for lists.
pub fn shown_short(bytes: &[u8]) -> String {
    shown_within(bytes, 120)
}

/// The same with so many letters.
pub fn shown_within(bytes: &[u8], letters_max: usize) -> String {
    let whole = shown(bytes);
    match whole.char_indices().nth(letters_max) {
        Some((end, _)) => format!("{}…", whole.get(..end).unwrap_or_default()),
        None => whole,
    }
}

/// A letter, or its escape where it is not seen for what it is.
pub fn push_seen(text: &mut String, letter: char) {
    if letter == ' ' || !(letter.is_control() || letter.is_whitespace() || is_format(letter)) {
        text.push(letter);
        return;
    }
    match letter {
        '\n' => text.push_str("\\n"),
        '\r' => text.push_str("\\r"),
        '\t' => text.push_str("\\t"),
        other => {
            let _infallible = write!(text, "\\u{{{:x}}}", u32::from(other));
        }
    }
}

/// Letters without a shape that change how others are read: direction, joining, tags (Unicode's
/// Cf).
fn is_format(letter: char) -> bool {
    matches!(letter,
        '\u{ad}' | '\u{600}'..='\u{605}' | '\u{61c}' | '\u{6dd}' | '\u{70f}' | '\u{890}'..='\u{891}' | '\u{8e2}'
        | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}'
        | '\u{fff9}'..='\u{fffb}' | '\u{1d173}'..='\u{1d17a}' | '\u{e0000}'..='\u{e007f}')
}

/// Whether a value of this bucket can have a time to live.
fn takes_ttl(node: &Node, bucket: &str) -> Result<bool, NodeError> {
    let bucket = node.control.local_bucket(bucket)?;
    Ok(!bucket.definition.kind.is_strong()
        && node.control.state().strong_fields(bucket.id).is_none())
}

#[cfg(test)]
mod tests {
    use super::{bucket_url, escape, key_url, shown, shown_short};

    #[test]
    fn what_cannot_be_seen_is_escaped_and_nothing_looks_like_something_else() {
        for (key, seen) in [
            (&b"EDDF"[..], "EDDF"),
            ("käse/中".as_bytes(), "käse/中"),
            (b"a\\x00", "a\\\\x00"),
            (b"a\0\x1b\xff\xc3", "a\\u{0}\\u{1b}\\xff\\xc3"),
            (b" a b\n", "\\u{20}a b\\n"),
            (b" ", "\\u{20}"),
            (
                "\u{202e}gpj.exe\u{200b}".as_bytes(),
                "\\u{202e}gpj.exe\\u{200b}",
            ),
            ("\u{a0}\u{2028}".as_bytes(), "\\u{a0}\\u{2028}"),
            ("שלום".as_bytes(), "שלום"),
        ] {
            assert_eq!(shown(key), seen);
        }
        assert_eq!(shown_short(&[b'x'; 121]), format!("{}…", "x".repeat(120)));
        assert_eq!(shown_short("é".repeat(120).as_bytes()), "é".repeat(120));
    }

    #[test]
    fn every_byte_survives_an_address() {
        let all: Vec<u8> = (0..=u8::MAX).collect();
        let address = escape(&all);
        assert!(
            address
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"%-._~".contains(&byte))
        );
        assert_eq!(ringfort_http::path::decode(&address), Ok(all));
        assert_eq!(key_url("a", "key", b"a b+c"), "/data/a/key?k=a%20b%2Bc");
        assert_eq!(
            (bucket_url("new").as_str(), bucket_url("news").as_str()),
            ("/data/%6eew", "/data/news")
        );
    }
}
