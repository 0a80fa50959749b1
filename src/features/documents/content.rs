//! Validates the body of a new version of a configuration document, and determines its content
//! type.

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

const JSON_CONTENT_TYPE: &str = "application/json";

/// The size limit of a request body for the document `document_name`.
pub fn request_bytes_max(document_name: &str) -> usize {
    if document_name == routes::DOCUMENT_NAME {
        routes::UPLOAD_BYTES_MAX
    } else {
        BODY_BYTES_MAX
    }
}

fn invalid_error(reason: impl Into<String>) -> NodeError {
    Reason::Invalid.because(reason).into()
}

/// Validates a request body and builds the content of a version from it. `may_be_empty` allows an
/// empty body, or a routing table without rules. Fails on invalid JSON, an oversized body or a bad
/// routing rule.
pub fn from_request_body(
    document_name: &str,
    request_content_type: &str,
    request_body: &[u8],
    may_be_empty: bool,
) -> Result<Content, NodeError> {
    check_content_type(request_content_type)?;
    let media_type = request_content_type
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();

    let (content_type, body) = if document_name == routes::DOCUMENT_NAME {
        (
            JSON_CONTENT_TYPE,
            normalize_routing_table(request_body, may_be_empty)?,
        )
    } else if request_body.is_empty() && !may_be_empty {
        return Err(invalid_error(
            "the document is empty; if that is meant, add `?empty=yes` (`--empty`)",
        ));
    } else if media_type == JSON_CONTENT_TYPE || media_type.ends_with("+json") {
        (request_content_type, decode_and_check_json(request_body)?)
    } else if !["", "application/x-www-form-urlencoded"].contains(&media_type.as_str()) {
        (request_content_type, request_body.to_vec())
    } else if let Ok(text) = decode_and_check_json(request_body) {
        // The request has no content type, or has curl's default form type. So this branch and the
        // following ones detect the type from the body.
        (JSON_CONTENT_TYPE, text)
    } else if std::str::from_utf8(request_body).is_ok() {
        ("text/plain; charset=utf-8", request_body.to_vec())
    } else {
        ("application/octet-stream", request_body.to_vec())
    };

    if document_name != routes::DOCUMENT_NAME && body.len() > BODY_BYTES_MAX {
        return Err(invalid_error(format!(
            "a document may have {} KiB; store larger data in a bucket",
            BODY_BYTES_MAX >> 10
        )));
    }
    Ok(Content::new(content_type.to_owned(), Blob(body.into())))
}

/// Converts text to plain UTF-8. Editors on Windows add a byte order mark or write UTF-16, and the
/// JSON parsers on client devices accept neither.
fn decode_to_utf8(request_body: &[u8]) -> Result<Vec<u8>, NodeError> {
    let mut text = Vec::new();
    let read_result =
        TextReader::open(request_body, None).and_then(|mut reader| reader.read_to_end(&mut text));
    read_result.map_err(|error| {
        invalid_error(format!(
            "{}; JSON must be UTF-8 text",
            message::cause(error)
        ))
    })?;
    Ok(text)
}

fn decode_and_check_json(request_body: &[u8]) -> Result<Vec<u8>, NodeError> {
    let text = decode_to_utf8(request_body)?;
    serde_json::from_slice::<IgnoredAny>(&text)
        .map_err(|error| invalid_error(format!("the document is not JSON: {error}")))?;
    Ok(text)
}

fn normalize_routing_table(request_body: &[u8], may_be_empty: bool) -> Result<Vec<u8>, NodeError> {
    let table = Table::parse(&decode_to_utf8(request_body)?)
        .map_err(|error| invalid_error(error.to_string()))?;
    if table.rules.is_empty() && !may_be_empty {
        return Err(invalid_error(
            "the table has no rules, so every device would get 404; if that is meant, add `?empty=yes` (`--empty`)",
        ));
    }

    let text = table.to_stored_json();
    if text.len() > routes::TABLE_BYTES_MAX {
        let size_kib = text.len().div_ceil(1024);
        let size_max_kib = routes::TABLE_BYTES_MAX >> 10;
        return Err(invalid_error(format!(
            "the rules have {size_kib} KiB, and {size_max_kib} KiB is the most; put a large map into a bucket"
        )));
    }
    Ok(text.into_bytes())
}
