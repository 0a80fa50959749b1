//! Reads the request headers that several routes share.

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use futures_util::FutureExt;

use ringfort_http::problem::Problem;
use ringfort_proto::kv::object::{check_content_type, coding};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

/// Bytes in an `Idempotency-Key`: two UUIDs and a prefix.
pub(crate) const IDEMPOTENCY_KEY_BYTES_MAX: usize = 128;
/// The causal context of a read, for the write that is based on it.
pub const CONTEXT: HeaderName = HeaderName::from_static("ringfort-context");
/// Names an operation over retries.
pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

pub(crate) fn text<'h>(headers: &'h HeaderMap, name: &HeaderName) -> Result<Option<&'h str>, Problem> {
    let bad = || Problem::bad_request("bad_header", format!("the header {name} is not plain text"));
    headers.get(name).map(|value| value.to_str().map_err(|_invalid| bad())).transpose()
}

/// The type of a value and how its bytes are coded, as they are stored.
pub(crate) fn content_type(headers: &HeaderMap) -> Result<String, Problem> {
    let content_type = text(headers, &header::CONTENT_TYPE)?.unwrap_or_default();
    check_content_type(content_type).map_err(NodeError::from)?;
    let coding = text(headers, &header::CONTENT_ENCODING)?.unwrap_or_default();
    coding::join(content_type, coding).map_err(|bad| Problem::bad_request("bad_header", bad.to_string()))
}

pub(crate) fn check_whole(headers: &HeaderMap) -> Result<(), Problem> {
    if headers.contains_key(header::CONTENT_RANGE) {
        let detail = "a value is written whole: send all of it, without Content-Range; nothing was changed";
        return Err(Problem::bad_request("partial_value", detail));
    }
    Ok(())
}

/// One caller's keys are not another's: a user and a token may have one name, so it counts how they came in as well.
pub(crate) fn idempotency(headers: &HeaderMap, caller: Option<&Caller>) -> Result<Option<Vec<u8>>, Problem> {
    // The gate has put it there.
    let (Some(key), Some(caller)) = (headers.get(&IDEMPOTENCY_KEY), caller) else { return Ok(None) };
    if key.is_empty() || key.len() > IDEMPOTENCY_KEY_BYTES_MAX {
        let detail = format!("an Idempotency-Key has 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes");
        return Err(Problem::bad_request("bad_idempotency_key", detail));
    }
    let device = match (&caller.device, &caller.share) {
        (Some(device), _) => format!("/{}", device.id),
        (None, Some(share)) if caller.is_app() => format!("/{}", share.number()),
        (None, _) => String::new(),
    };
    // The number that the audit chains too: it never changes.
    Ok(Some([&[caller.via as u8], caller.name.as_bytes(), device.as_bytes(), b"\0", key.as_bytes()].concat()))
}

/// Header values come from checked input or from us.
pub(crate) fn header_value(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).unwrap_or_else(|_invalid| HeaderValue::from_static("application/octet-stream"))
}

/// The members of a header that is a list, from all its lines.
pub(crate) fn members(headers: &HeaderMap, name: &str) -> Vec<String> {
    let all = headers.get_all(name).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    all.map(|member| String::from_utf8_lossy(member.trim_ascii()).into_owned()).collect()
}
