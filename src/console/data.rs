//! The console's pages for buckets, keys and values. This file has their shared parts: routes, URLs
//! and key formatting. A key may contain any bytes. URLs percent-encode the key, and pages escape
//! its invisible or misleading characters.

use std::fmt::Write as _;

use axum::http::Uri;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use ringfort_node::Node;

use crate::show;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query;
use ringfort_http::query::Query;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::apply::Refusal;
use ringfort_runtime::error::NodeError;

const BUCKET_PARAM: Param = Param::from_pattern(BUCKET_PATH);

pub mod about;
pub mod buckets;
pub mod condition;
pub mod edit;
pub mod export;
pub mod fields;
pub mod files;
pub mod find;
// Finds the sources that import into a bucket, and the sinks that export its changes.
pub mod flow;
pub mod imports;
pub mod indexes;
pub mod keys;
pub mod listing;
pub mod preview;
// Describes a bucket's consistency and durability guarantees.
pub mod promise;
pub mod queue;
pub mod record;
pub mod register;
pub mod selection;
pub mod snippets;
// Counts keys, and finds the most recently written ones.
pub mod survey;
pub mod table;
pub mod upload;
pub mod value;
pub mod wizard;

/// The size budget for the variable content of a key's page: URLs, values and editor. A whole page,
/// including its assets, must stay within 150 KiB. The styles, scripts and common markup take about
/// 75 KiB of that.
const KEY_PAGE_BUDGET_BYTES: usize = 72 * 1024;

/// The list of buckets.
pub const BUCKETS_PATH: &str = "/data";
/// The wizard that creates a bucket.
pub const NEW_BUCKET_PATH: &str = "/data/new";
/// The keys of a bucket.
pub const BUCKET_PATH: &str = "/data/{bucket}";
/// The definition of a bucket.
pub const ABOUT_PATH: &str = "/data/{bucket}/about";
/// Imports a file into a bucket.
pub const IMPORT_PATH: &str = "/data/{bucket}/import";
/// The progress and the result of an import.
pub const IMPORT_STATUS_PATH: &str = "/data/{bucket}/import/{id}";
/// The rows that an import has rejected.
pub const IMPORT_ERRORS_PATH: &str = "/data/{bucket}/import/{id}/errors.csv";
/// Imports into the bucket that the form names, and creates the bucket if it is missing.
pub const IMPORT_NEW_BUCKET_PATH: &str = "/data/new/import";
/// Removes a bucket.
pub const REMOVE_BUCKET_PATH: &str = "/data/{bucket}/remove";
/// The form for a new key.
pub const NEW_KEY_PATH: &str = "/data/{bucket}/new";
/// The page of one key.
pub const KEY_PATH: &str = "/data/{bucket}/key";
/// The bytes of one value.
pub const RAW_VALUE_PATH: &str = "/data/{bucket}/raw";
/// Keeps one of a key's concurrent values (siblings), and drops the others.
pub const KEEP_SIBLING_PATH: &str = "/data/{bucket}/keep";
/// Deletes a key.
pub const DELETE_KEY_PATH: &str = "/data/{bucket}/delete";

/// The bytes that are percent-encoded in a URL: all but letters, digits and `-._~`.
const PERCENT_ENCODED_SET: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Percent-encodes bytes for a URL.
pub fn escape(bytes: &[u8]) -> String {
    percent_encode(bytes, PERCENT_ENCODED_SET).to_string()
}

/// Returns the URL of a bucket's page.
pub fn bucket_url(bucket: &str) -> String {
    // `/data/new` is the wizard, so the URL of a bucket named `new` has its `n` percent-encoded.
    if bucket == "new" {
        "/data/%6eew".to_owned()
    } else {
        format!("/data/{}", escape(bucket.as_bytes()))
    }
}

/// Returns the URL of a key's page, or of an action on the key. `segment` is the last path segment,
/// such as `key` or `delete`.
pub fn key_url(bucket: &str, segment: &str, key: &[u8]) -> String {
    format!("{}/{segment}?k={}", bucket_url(bucket), escape(key))
}

/// How many times a key's URL occurs on the key's page. The links beside each value are not
/// counted.
const KEY_URLS_PER_PAGE: usize = 10;

/// Returns the part of a key page's size budget that remains for values and the editor.
pub fn values_budget_bytes(bucket: &str, key: &Key) -> usize {
    KEY_PAGE_BUDGET_BYTES
        .saturating_sub(KEY_URLS_PER_PAGE * key_url(bucket, "delete", key.as_bytes()).len())
}

/// Extracts the bucket's name from a URL's path.
pub fn bucket_from_uri(uri: &Uri) -> Result<String, Problem> {
    BUCKET_PARAM.extract(uri)
}

/// Extracts the key from the parameter `k`.
pub fn key_from_query(query: &Query) -> Result<Key, Problem> {
    let bytes = query.bytes("k").unwrap_or_default().to_vec();
    Key::new(bytes).map_err(|error| NodeError::from(error).into())
}

/// Converts an error to an HTTP error. A failed conditional write gets `conflict_message`, because
/// the default message would mention a condition that the console added and the user never saw.
pub fn explain_conflict(error: NodeError, conflict_message: &str) -> Problem {
    if !is_conflict(&error) {
        return error.into();
    }
    Problem {
        detail: conflict_message.to_owned(),
        ..error.into()
    }
}

fn is_conflict(error: &NodeError) -> bool {
    matches!(error, NodeError::Refused(Refusal::ConditionFailed))
}

/// Parses a time to live from a form field. Returns `None` if the field is empty.
pub fn parse_ttl_ms(text: &str) -> Result<Option<u64>, Problem> {
    if text.is_empty() {
        return Ok(None);
    }
    query::ttl_ms("ttl", text).map(Some)
}

/// Formats a key for display, so that different keys never give the same text. Escapes invalid
/// UTF-8, invisible characters, and characters that affect the surrounding text.
pub fn shown(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            if character == '\\' {
                text.push_str("\\\\")
            } else {
                push_visible(&mut text, character)
            }
        }
        for byte in chunk.invalid() {
            // Writing to a String cannot fail.
            let _infallible = write!(text, "\\x{byte:02x}");
        }
    }

    // A leading or trailing space is invisible too.
    if let Some(rest) = text.strip_prefix(' ') {
        text = format!("\\u{{20}}{rest}");
    }
    if text.ends_with(' ') {
        text.pop();
        text.push_str("\\u{20}");
    }
    text
}

/// Like [`shown`], but shortens a long key for a list.
pub fn shown_short(bytes: &[u8]) -> String {
    shown_within(bytes, 120)
}

/// Like [`shown`], but cuts the text after `chars_max` characters.
pub fn shown_within(bytes: &[u8], chars_max: usize) -> String {
    show::truncate_with_ellipsis(&shown(bytes), chars_max)
}

/// Appends a character, or its escape sequence if it is invisible or misleading.
pub fn push_visible(text: &mut String, character: char) {
    if character == ' '
        || !(character.is_control() || character.is_whitespace() || is_format_char(character))
    {
        text.push(character);
        return;
    }

    match character {
        '\n' => text.push_str("\\n"),
        '\r' => text.push_str("\\r"),
        '\t' => text.push_str("\\t"),
        other => {
            let _infallible = write!(text, "\\u{{{:x}}}", u32::from(other));
        }
    }
}

/// Whether this is an invisible character that affects other characters, such as a bidirectional
/// mark, a joiner or a tag (Unicode category Cf).
fn is_format_char(character: char) -> bool {
    matches!(character,
        '\u{ad}' | '\u{600}'..='\u{605}' | '\u{61c}' | '\u{6dd}' | '\u{70f}' | '\u{890}'..='\u{891}' | '\u{8e2}'
        | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}'
        | '\u{fff9}'..='\u{fffb}' | '\u{1d173}'..='\u{1d17a}' | '\u{e0000}'..='\u{e007f}')
}

/// Whether the bucket's values can have a time to live. They cannot if the bucket or any of its
/// fields is strongly consistent.
fn supports_ttl(node: &Node, bucket: &str) -> Result<bool, NodeError> {
    let bucket = node.control.local_bucket(bucket)?;
    Ok(!bucket.definition.kind.is_strong()
        && node.control.state().strong_fields(bucket.id).is_none())
}

#[cfg(test)]
mod tests {
    use super::{bucket_url, escape, key_url, shown, shown_short};

    #[test]
    fn invisible_characters_are_escaped_without_ambiguity() {
        for (key, expected) in [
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
            assert_eq!(shown(key), expected);
        }
        assert_eq!(shown_short(&[b'x'; 121]), format!("{}…", "x".repeat(120)));
        assert_eq!(shown_short("é".repeat(120).as_bytes()), "é".repeat(120));
    }

    #[test]
    fn every_byte_round_trips_through_a_url() {
        let all_bytes: Vec<u8> = (0..=u8::MAX).collect();
        let encoded = escape(&all_bytes);
        assert!(
            encoded
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"%-._~".contains(&byte))
        );
        assert_eq!(ringfort_http::path::percent_decode(&encoded), Ok(all_bytes));
        assert_eq!(key_url("a", "key", b"a b+c"), "/data/a/key?k=a%20b%2Bc");
        assert_eq!(
            (bucket_url("new").as_str(), bucket_url("news").as_str()),
            ("/data/%6eew", "/data/news")
        );
    }
}
