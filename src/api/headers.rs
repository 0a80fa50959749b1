//! Reads the request headers that several routes share.

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};

use ringfort_http::problem::Problem;
use ringfort_proto::kv::object::{check_content_type, coding};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

/// The maximum length of an `Idempotency-Key`: enough for two UUIDs and a prefix.
pub(crate) const IDEMPOTENCY_KEY_BYTES_MAX: usize = 128;
/// The header for the causal context, which identifies the versions that a read has seen. A client
/// sends the context back with a write, so that the write replaces those versions.
pub const CAUSAL_CONTEXT_HEADER: HeaderName = HeaderName::from_static("ringfort-context");
/// The header that identifies an operation across retries.
pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// Returns the header's value, if the header is present. Fails unless the value is visible ASCII.
pub(crate) fn text_value<'h>(
    headers: &'h HeaderMap,
    name: &HeaderName,
) -> Result<Option<&'h str>, Problem> {
    let not_text_error =
        || Problem::bad_request("bad_header", format!("the header {name} is not plain text"));
    headers
        .get(name)
        .map(|value| value.to_str().map_err(|_invalid| not_text_error()))
        .transpose()
}

/// Validates `Content-Type`, and joins it with `Content-Encoding` into the single string that is
/// stored with a value.
pub(crate) fn stored_content_type(headers: &HeaderMap) -> Result<String, Problem> {
    let content_type = text_value(headers, &header::CONTENT_TYPE)?.unwrap_or_default();
    check_content_type(content_type).map_err(NodeError::from)?;

    let coding = text_value(headers, &header::CONTENT_ENCODING)?.unwrap_or_default();
    coding::join(content_type, coding)
        .map_err(|error| Problem::bad_request("bad_header", error.to_string()))
}

/// Rejects a write with `Content-Range`. Without this check, the partial body would be stored as
/// the whole value.
pub(crate) fn reject_content_range(headers: &HeaderMap) -> Result<(), Problem> {
    if headers.contains_key(header::CONTENT_RANGE) {
        let detail =
            "a value is written whole: send all of it, without Content-Range; nothing was changed";
        return Err(Problem::bad_request("partial_value", detail));
    }
    Ok(())
}

/// Returns the `Idempotency-Key` prefixed with the caller's identity, so that different callers'
/// keys never collide. The prefix includes the authentication method, because a user and a token
/// may have the same name.
pub(crate) fn scoped_idempotency_key(
    headers: &HeaderMap,
    caller: Option<&Caller>,
) -> Result<Option<Vec<u8>>, Problem> {
    // `caller` is an `Option` only so that handlers can pass the result of `Extensions::get`. The
    // access middleware (`http::gate`) always sets it.
    let (Some(key), Some(caller)) = (headers.get(&IDEMPOTENCY_KEY), caller) else {
        return Ok(None);
    };
    if key.is_empty() || key.len() > IDEMPOTENCY_KEY_BYTES_MAX {
        let detail = format!("an Idempotency-Key has 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes");
        return Err(Problem::bad_request("bad_idempotency_key", detail));
    }

    Ok(Some(
        [&caller.idempotency_scope(), &b"\0"[..], key.as_bytes()].concat(),
    ))
}

/// Converts text to a header value. Falls back to `application/octet-stream` if the text is not a
/// valid header value. The fallback should never be needed, because callers pass only text that
/// this server has validated or generated.
pub(crate) fn header_value(text: &str) -> HeaderValue {
    HeaderValue::from_bytes(text.as_bytes())
        .unwrap_or_else(|_invalid| HeaderValue::from_static("application/octet-stream"))
}

/// Returns the ETags in a write's `If-Match` header, if the header is present. Strips the prefix
/// `W/`, which a compressing proxy adds to mark an ETag as weak. Such an ETag still identifies the
/// stored version.
pub(crate) fn if_match_etags(headers: &HeaderMap) -> Option<Vec<String>> {
    let header_items = comma_separated(headers, "if-match");
    let etags = header_items
        .iter()
        .map(|etag| etag.trim_start_matches("W/").to_owned());
    (!header_items.is_empty()).then(|| etags.collect())
}

/// Returns the comma-separated items of all headers with this name.
pub(crate) fn comma_separated(headers: &HeaderMap, name: &str) -> Vec<String> {
    let items = headers
        .get_all(name)
        .iter()
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    items
        .map(|item| String::from_utf8_lossy(item.trim_ascii()).into_owned())
        .collect()
}
