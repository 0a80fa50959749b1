//! Reads the request headers that several routes share.

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};

use ringfort_http::problem::Problem;
use ringfort_proto::kv::object::{check_content_type, coding};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

/// The maximum length of an `Idempotency-Key`: enough for two UUIDs and a prefix.
pub(crate) const IDEMPOTENCY_KEY_BYTES_MAX: usize = 128;
/// The causal context of a read, for the write that is based on it.
pub const CONTEXT: HeaderName = HeaderName::from_static("ringfort-context");
/// Identifies an operation across retries.
pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// Returns the header's value, if the header is present. Fails unless it is visible ASCII.
pub(crate) fn text<'h>(
    headers: &'h HeaderMap,
    name: &HeaderName,
) -> Result<Option<&'h str>, Problem> {
    let not_text =
        || Problem::bad_request("bad_header", format!("the header {name} is not plain text"));
    headers
        .get(name)
        .map(|value| value.to_str().map_err(|_invalid| not_text()))
        .transpose()
}

/// Joins `Content-Type` and `Content-Encoding` into the form that is stored with a value.
pub(crate) fn content_type(headers: &HeaderMap) -> Result<String, Problem> {
    let content_type = text(headers, &header::CONTENT_TYPE)?.unwrap_or_default();
    check_content_type(content_type).map_err(NodeError::from)?;

    let coding = text(headers, &header::CONTENT_ENCODING)?.unwrap_or_default();
    coding::join(content_type, coding)
        .map_err(|error| Problem::bad_request("bad_header", error.to_string()))
}

/// Rejects a partial write, whose body would otherwise be stored as the whole value.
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
    // `caller` comes from the request's extensions, where `http::gate` has inserted it.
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

/// Converts text to a header value. The fallback should never apply, because `text` is validated or
/// generated here.
pub(crate) fn header_value(text: &str) -> HeaderValue {
    HeaderValue::from_bytes(text.as_bytes())
        .unwrap_or_else(|_invalid| HeaderValue::from_static("application/octet-stream"))
}

/// The ETags of a write's `If-Match`, if it has that header. A proxy that compresses marks an ETag
/// as weak, but it still names the stored version.
pub(crate) fn if_match(headers: &HeaderMap) -> Option<Vec<String>> {
    let listed = comma_separated(headers, "if-match");
    let etags = listed
        .iter()
        .map(|etag| etag.trim_start_matches("W/").to_owned());
    (!listed.is_empty()).then(|| etags.collect())
}

/// Returns the items of a comma-separated header, from all its occurrences.
pub(crate) fn comma_separated(headers: &HeaderMap, name: &str) -> Vec<String> {
    let items = headers
        .get_all(name)
        .iter()
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    items
        .map(|item| String::from_utf8_lossy(item.trim_ascii()).into_owned())
        .collect()
}
