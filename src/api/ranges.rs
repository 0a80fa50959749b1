//! Serves a `Range` request for a value, and describes ranges in the OpenAPI document.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue};
use axum::response::Response;

use crate::describe::{OperationSpec, response};
use crate::parameter::{self, Parameter, ParameterType};
use ringfort_http::range::{self, RequestedRange};
use ringfort_proto::kv::object::Sibling;

/// The smallest value that is served with `Accept-Ranges`. A shorter value fits into one packet, so
/// the header would only add traffic.
const ACCEPT_RANGES_BYTES_MIN: u64 = 1024;

/// Cuts the response for a value down to the requested range.
pub(crate) fn apply_to_response(
    mut response: Response,
    value: &Sibling,
    now_ms: u64,
    request: &HeaderMap,
    etag: &HeaderValue,
) -> Response {
    let Some((_, body)) = value.live(now_ms) else {
        return response;
    };
    let size = body.0.len() as u64;
    if size >= ACCEPT_RANGES_BYTES_MIN {
        range::advertise(&mut response);
    }

    match range::requested(request, etag.as_bytes(), size) {
        RequestedRange::Whole => response,
        RequestedRange::Unsatisfiable => range::unsatisfiable(size),
        RequestedRange::Part(bytes) => {
            let index = |offset| usize::try_from(offset).unwrap_or(body.0.len());
            *response.body_mut() = Body::from(body.0.slice(index(bytes.start)..index(bytes.end)));
            range::mark_partial(&mut response, &bytes, size);
            response
        }
    }
}

/// Returns whether the request has no `If-Match` header, or one that matches `etag`.
pub(crate) fn satisfies_if_match(request: &HeaderMap, etag: &HeaderValue) -> bool {
    let tags = crate::headers::comma_separated(request, "if-match");

    // A compressing proxy weakens the ETag. A weak match is enough unless the request is for a
    // range.
    let matches_weakly = |tag: &str| {
        !request.contains_key("range")
            && tag.strip_prefix("W/").is_some_and(|strong| etag == strong)
    };
    tags.is_empty()
        || tags
            .iter()
            .any(|tag| tag == "*" || etag == tag || matches_weakly(tag))
}

const PARAMETERS: &[Parameter] = &[
    parameter::header(
        "Range",
        "One byte range; with several, the whole value is sent",
        ParameterType::TextUpTo(256),
        "bytes=0-99",
    ),
    parameter::header(
        "If-Match",
        "Respond with 412 unless one of these ETags matches",
        ParameterType::TextUpTo(4096),
        "*",
    ),
    parameter::header(
        "If-Range",
        "Send the range only if this ETag still matches, and otherwise the whole value",
        ParameterType::TextUpTo(256),
        "\"5d41402abc4b2a76b9719d911017c592\"",
    ),
];

/// Adds the range headers and their responses to the description of a read.
pub(crate) fn describe(read: OperationSpec) -> OperationSpec {
    read.with_parameters(PARAMETERS).with_responses(&[
        response::stored(206, "The bytes that `Content-Range` names"),
        response::problem(412, "`If-Match` names another version"),
        response::problem(
            416,
            "The range starts past the end of the value; `Content-Range` has the size",
        ),
    ])
}
