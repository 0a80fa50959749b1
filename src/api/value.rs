//! Builds the HTTP response for a stored value, with headers that prevent browsers from executing
//! the value. Concurrent writes can leave a key with several values, called siblings.

use axum::Json;
use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use ringfort_base::codec::Blob;
use ringfort_base::{codec, schema, time};
use ringfort_http::etag;
use ringfort_http::problem::Problem;
use ringfort_kv::requests::ReadValue;
use ringfort_proto::kv::object::Sibling;
use ringfort_proto::kv::object::apply::Refusal;
use ringfort_runtime::error::NodeError;

use crate::headers::{CAUSAL_CONTEXT_HEADER, header_value};
use crate::ranges;
use crate::refusal::not_found;

/// The header that carries a value's stored content type when the value is served as a download.
/// `Content-Type` is then `application/octet-stream`.
pub const ORIGINAL_CONTENT_TYPE_HEADER: HeaderName =
    HeaderName::from_static("ringfort-content-type");
/// The header with an upper bound on the staleness of the returned value.
pub const AGE_MS_HEADER: HeaderName = HeaderName::from_static("ringfort-age-ms");
/// The header with a value's remaining TTL. A client that caches the value needs it, because
/// clients are not notified of expiry. The header holds a duration instead of an expiry time,
/// because the client's clock may differ from the node's.
const EXPIRES_IN_MS_HEADER: HeaderName = HeaderName::from_static("ringfort-expires-in-ms");
/// The header that lists a record's unavailable fields. These are strongly consistent fields whose
/// read failed, so the response omits them.
pub(crate) const UNAVAILABLE_FIELDS_HEADER: HeaderName =
    HeaderName::from_static("ringfort-unavailable-fields");

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Siblings {
    pub siblings: Vec<SiblingView>,
    /// The causal context: a token that identifies these siblings (concurrent values). A write that
    /// includes the token replaces all of them.
    #[serde(rename = "context")]
    pub causal_context: String,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct SiblingView {
    /// The sibling's number, counted from 0.
    #[serde(rename = "sibling")]
    pub index: usize,
    pub content_type: String,
    #[serde(rename = "size")]
    pub size_bytes: usize,
    /// When the sibling was written.
    #[schemars(transform = schema::time)]
    #[serde(rename = "at")]
    pub written_at: String,
    #[schemars(transform = schema::base64)]
    pub value_b64: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_encoding: Option<String>,
}

pub(crate) fn no_such_key_error() -> Problem {
    not_found("no_such_key", "this key has no value")
}

/// Serves the sibling at `sibling_index`. The index counts from zero, and skips deleted and expired
/// siblings.
pub(crate) fn sibling_response(
    value: &ReadValue,
    sibling_index: usize,
) -> Result<Response, Problem> {
    let sibling = value
        .object
        .live_siblings(value.now_ms)
        .nth(sibling_index)
        .ok_or_else(no_such_key_error)?;
    let mut response = stored_bytes_response(sibling, value.now_ms);
    response
        .headers_mut()
        .insert(CAUSAL_CONTEXT_HEADER, header_value(&value.context));
    Ok(response)
}

pub(crate) fn read_response(
    value: &ReadValue,
    request_headers: &HeaderMap,
) -> Result<Response, Problem> {
    read_response_with_etag(value, request_headers, &value.object.etag(value.now_ms))
}

/// Builds the response to a read, and evaluates conditional and range headers against `etag`. If
/// the key has several siblings, the response has status 300 and lists them all.
pub(crate) fn read_response_with_etag(
    value: &ReadValue,
    request_headers: &HeaderMap,
    etag: &str,
) -> Result<Response, Problem> {
    let mut live_siblings = value.object.live_siblings(value.now_ms);
    let first_sibling = live_siblings.next();
    let has_several_siblings = live_siblings.next().is_some();
    let etag = header_value(etag);

    let mut response = match first_sibling {
        None => {
            // The value is deleted or has expired. The causal context is still added below, so that
            // the client's next write can replace the tombstone.
            no_such_key_error().into_response()
        }
        Some(_) if !ranges::satisfies_if_match(request_headers, &etag) => {
            Problem::from(NodeError::from(Refusal::ConditionFailed)).into_response()
        }
        Some(_) if etag::matches_if_none_match(request_headers, etag.as_bytes()) => {
            StatusCode::NOT_MODIFIED.into_response()
        }
        Some(only_sibling) if !has_several_siblings => ranges::apply_to_response(
            stored_bytes_response(only_sibling, value.now_ms),
            only_sibling,
            value.now_ms,
            request_headers,
            &etag,
        ),
        Some(_) => {
            let mut response =
                (StatusCode::MULTIPLE_CHOICES, Json(siblings_view(value))).into_response();
            forbid_execution(response.headers_mut());
            response
        }
    };

    let headers = response.headers_mut();
    headers.insert(CAUSAL_CONTEXT_HEADER, header_value(&value.context));
    if first_sibling.is_some() {
        headers.insert(header::ETAG, etag);
    }
    if let Some(expires_at_ms) = value
        .object
        .live_siblings(value.now_ms)
        .filter_map(|sibling| sibling.expires_ms)
        .min()
    {
        headers.insert(
            EXPIRES_IN_MS_HEADER,
            expires_at_ms.saturating_sub(value.now_ms).into(),
        );
    }
    if !value.unavailable_fields.is_empty() {
        headers.insert(
            UNAVAILABLE_FIELDS_HEADER,
            header_value(&value.unavailable_fields.join(", ")),
        );
    }
    Ok(response)
}

/// Returns the live siblings, and the causal context that a write must include to replace them all.
pub(crate) fn siblings_view(value: &ReadValue) -> Siblings {
    let to_view = |(sibling_index, sibling): (usize, &Sibling)| {
        let (content_type, body) = sibling
            .live_value(value.now_ms)
            .unwrap_or_else(|| unreachable!("only live ones are listed"));
        SiblingView {
            index: sibling_index,
            content_type: content_type.to_owned(),
            size_bytes: body.0.len(),
            written_at: time::rfc3339(sibling.written_at_ms()),
            value_b64: codec::base64(&body.0),
            content_encoding: Some(sibling.content_encoding().to_owned())
                .filter(|coding| !coding.is_empty()),
        }
    };

    let siblings = value
        .object
        .live_siblings(value.now_ms)
        .enumerate()
        .map(to_view)
        .collect();
    Siblings {
        siblings,
        causal_context: value.context.clone(),
    }
}

/// Serves a sibling's stored bytes, with headers that prevent browsers from executing them.
pub(crate) fn stored_bytes_response(sibling: &Sibling, now_ms: u64) -> Response {
    let (content_type, body) = sibling
        .live_value(now_ms)
        .unwrap_or_else(|| unreachable!("only live ones are served"));
    non_executable_response(content_type, sibling.content_encoding(), body)
}

/// Serves user-supplied bytes, with headers that prevent browsers from executing them. If the
/// content type is executable, the bytes are served as a download.
pub(crate) fn non_executable_response(
    content_type: &str,
    content_encoding: &str,
    body: &Blob,
) -> Response {
    let mut response = Response::new(Body::from(body.0.clone()));
    let headers = response.headers_mut();
    // Reserve space for the headers that the middleware and the server add later. Otherwise every
    // read would reallocate the header map.
    headers.reserve(12);
    if !content_encoding.is_empty() {
        headers.insert(header::CONTENT_ENCODING, header_value(content_encoding));
    }

    let is_download = is_executable(content_type);
    let served_content_type = if is_download || content_type.is_empty() {
        HeaderValue::from_static("application/octet-stream")
    } else {
        header_value(content_type)
    };
    headers.insert(header::CONTENT_TYPE, served_content_type);
    if is_download {
        headers.insert(ORIGINAL_CONTENT_TYPE_HEADER, header_value(content_type));
        headers.insert(
            header::CONTENT_DISPOSITION,
            HeaderValue::from_static("attachment"),
        );
    }

    forbid_execution(headers);
    response
}

/// Adds the headers that keep a browser from guessing the content type and from running scripts.
pub(crate) fn forbid_execution(headers: &mut HeaderMap) {
    headers.insert(
        header::X_CONTENT_TYPE_OPTIONS,
        const { HeaderValue::from_static("nosniff") },
    );
    headers.insert(
        header::CONTENT_SECURITY_POLICY,
        const { HeaderValue::from_static("default-src 'none'; sandbox") },
    );
}

/// Whether a browser might execute a value of this content type. A malformed content type counts as
/// executable. Such values are served as downloads.
pub(crate) fn is_executable(content_type: &str) -> bool {
    if matches!(
        content_type,
        "application/json" | "application/octet-stream" | "text/plain"
    ) {
        return false;
    }

    // The content type may be a comma-separated list, of which a browser uses the last item. So
    // check the later items too. Skip a later item that has no slash, because it may be the rest of
    // a quoted parameter, as in `video/webm; codecs="vp8, vorbis"`.
    let mut items = content_type.split(',');
    items
        .next()
        .into_iter()
        .chain(items.filter(|item| item.contains('/')))
        .any(is_executable_single_type)
}

fn is_executable_single_type(content_type: &str) -> bool {
    let media_type = content_type
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();
    let Some((main_type, subtype)) = media_type.split_once('/') else {
        return !media_type.is_empty();
    };

    let is_token_char = |c: char| c.is_ascii_alphanumeric() || "!#$&^_.+-".contains(c);
    let is_malformed = main_type.is_empty()
        || subtype.is_empty()
        || !main_type.chars().all(is_token_char)
        || !subtype.chars().all(is_token_char);

    let scriptable_keywords = [
        "html",
        "xml",
        "svg",
        "xsl",
        "javascript",
        "ecmascript",
        "jscript",
        "livescript",
        "vbscript",
        "wasm",
    ];
    let other_executable_types = [
        "application/pdf",
        "application/x-shockwave-flash",
        "text/css",
        "text/cache-manifest",
    ];
    is_malformed
        || scriptable_keywords
            .iter()
            .any(|keyword| subtype.contains(keyword))
        || other_executable_types.contains(&media_type.as_str())
        || matches!(main_type, "multipart" | "message")
}

#[cfg(test)]
mod tests {
    use super::is_executable;

    #[test]
    fn only_malformed_or_scriptable_content_types_count_as_executable() {
        for content_type in [
            "text/html",
            "TEXT/HTML; charset=utf-8",
            " application/xhtml+xml",
            "image/svg+xml",
            "text/xml",
            "a/b+xml",
            "text/javascript",
            "application/x-javascript",
            "application/pdf",
            "multipart/related",
            "text",
            "/",
            "a/b c",
            "text/html/",
            "application/wasm",
            "text/xsl",
            "text/plain;a=b,text/html",
        ] {
            assert!(is_executable(content_type), "{content_type}");
        }
        for content_type in [
            "",
            "application/json",
            "application/senml+json",
            "audio/ogg",
            "image/png",
            "text/plain;x=<b>",
        ] {
            assert!(!is_executable(content_type), "{content_type}");
        }
    }
}
