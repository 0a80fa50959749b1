//! Validates the body of a new version and determines its content type.

use std::io::Read;

use serde::de::IgnoredAny;

use ringfort_base::codec::Blob;
use ringfort_base::message;
use ringfort_proto::documents::routes::Table;
use ringfort_proto::documents::{BODY_BYTES_MAX, Content, routes};
use ringfort_proto::kv::object::check_content_type;
use ringfort_proto::refusal::Reason;
use ringfort_runtime::error::NodeError;
use ringfort_transfer::import::text::TextReader;

const JSON: &str = "application/json";

/// The most bytes that a request may send for this document.
pub fn sent_bytes_max(name: &str) -> usize {
    if name == routes::NAME {
        routes::SENT_BYTES_MAX
    } else {
        BODY_BYTES_MAX
    }
}

fn invalid(text: impl Into<String>) -> NodeError {
    Reason::Invalid.because(text).into()
}

/// Builds the content of a version. `may_be_empty` allows an empty body, or a table without rules.
/// Fails on invalid JSON, an oversized body or a bad routing rule.
pub fn check(
    name: &str,
    sent_type: &str,
    sent: &[u8],
    may_be_empty: bool,
) -> Result<Content, NodeError> {
    check_content_type(sent_type)?;
    let media_type = sent_type
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();

    let (content_type, body) = if name == routes::NAME {
        (JSON, normalize_table(sent, may_be_empty)?)
    } else if sent.is_empty() && !may_be_empty {
        return Err(invalid(
            "the document is empty; if that is meant, add `?empty=yes` (`--empty`)",
        ));
    } else if media_type == JSON || media_type.ends_with("+json") {
        (sent_type, check_json(sent)?)
    } else if !["", "application/x-www-form-urlencoded"].contains(&media_type.as_str()) {
        (sent_type, sent.to_vec())
    } else if let Ok(text) = check_json(sent) {
        // curl sends one of those two types by default, so the real type is detected.
        (JSON, text)
    } else if std::str::from_utf8(sent).is_ok() {
        ("text/plain; charset=utf-8", sent.to_vec())
    } else {
        ("application/octet-stream", sent.to_vec())
    };

    if name != routes::NAME && body.len() > BODY_BYTES_MAX {
        return Err(invalid(format!(
            "a document may have {} KiB; store larger data in a bucket",
            BODY_BYTES_MAX >> 10
        )));
    }
    Ok(Content::new(content_type.to_owned(), Blob(body.into())))
}

/// Converts text to plain UTF-8. Editors on Windows add a byte order mark or write UTF-16, and the
/// JSON parsers of devices accept neither.
fn decode_to_utf8(sent: &[u8]) -> Result<Vec<u8>, NodeError> {
    let mut text = Vec::new();
    let read = TextReader::open(sent, None).and_then(|mut decoded| decoded.read_to_end(&mut text));
    read.map_err(|error| {
        invalid(format!(
            "{}; JSON must be UTF-8 text",
            message::cause(error)
        ))
    })?;
    Ok(text)
}

fn check_json(sent: &[u8]) -> Result<Vec<u8>, NodeError> {
    let text = decode_to_utf8(sent)?;
    serde_json::from_slice::<IgnoredAny>(&text)
        .map_err(|error| invalid(format!("the document is not JSON: {error}")))?;
    Ok(text)
}

fn normalize_table(sent: &[u8], may_be_empty: bool) -> Result<Vec<u8>, NodeError> {
    let table = Table::parse(&decode_to_utf8(sent)?).map_err(|error| invalid(error.to_string()))?;
    if table.rules.is_empty() && !may_be_empty {
        return Err(invalid(
            "the table has no rules, so every device would get 404; if that is meant, add `?empty=yes` (`--empty`)",
        ));
    }

    let text = table.text();
    if text.len() > routes::TABLE_BYTES_MAX {
        let size_kib = text.len().div_ceil(1024);
        let size_max_kib = routes::TABLE_BYTES_MAX >> 10;
        return Err(invalid(format!(
            "the rules have {size_kib} KiB, and {size_max_kib} KiB is the most; put a large map into a bucket"
        )));
    }
    Ok(text.into_bytes())
}
