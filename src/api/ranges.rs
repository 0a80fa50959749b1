//! Serves HTTP `Range` requests for stored values, and describes them in the OpenAPI document.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue};
use axum::response::Response;

use crate::describe::{OperationSpec, response};
use crate::parameter::{self, Parameter, ParameterType};
use ringfort_http::range::{self, RequestedRange};
use ringfort_proto::kv::object::Sibling;

/// The minimum size of a value whose response has the header `Accept-Ranges`. A smaller value fits
/// into one packet, so range requests would save nothing, and the header would waste bytes.
const ACCEPT_RANGES_BYTES_MIN: u64 = 1024;

/// Reduces the response for a value to the requested byte range, if the request has one.
pub(crate) fn apply_to_response(
    mut response: Response,
    value: &Sibling,
    now_ms: u64,
    request_headers: &HeaderMap,
    etag: &HeaderValue,
) -> Response {
    let Some((_, body)) = value.live_value(now_ms) else {
        return response;
    };
    let body_len = body.0.len() as u64;
    if body_len >= ACCEPT_RANGES_BYTES_MIN {
        range::add_accept_ranges(&mut response);
    }

    match range::requested_range(request_headers, etag.as_bytes(), body_len) {
        RequestedRange::Whole => response,
        RequestedRange::Unsatisfiable => range::unsatisfiable_response(body_len),
        RequestedRange::Part(byte_range) => {
            let offset_to_index = |offset| usize::try_from(offset).unwrap_or(body.0.len());
            *response.body_mut() = Body::from(
                body.0
                    .slice(offset_to_index(byte_range.start)..offset_to_index(byte_range.end)),
            );
            range::mark_partial(&mut response, &byte_range, body_len);
            response
        }
    }
}

/// Returns whether the request has no `If-Match` header, or one that matches `etag`.
pub(crate) fn satisfies_if_match(request_headers: &HeaderMap, etag: &HeaderValue) -> bool {
    let if_match_etags = crate::headers::comma_separated(request_headers, "if-match");

    // A proxy that compresses responses turns the ETag into a weak ETag (prefix `W/`). Accept a
    // weak ETag, except in a range request: byte offsets are valid only for exactly the same bytes.
    let matches_weakly = |client_etag: &str| {
        !request_headers.contains_key("range")
            && client_etag
                .strip_prefix("W/")
                .is_some_and(|strong_etag| etag == strong_etag)
    };
    if_match_etags.is_empty()
        || if_match_etags.iter().any(|client_etag| {
            client_etag == "*" || etag == client_etag || matches_weakly(client_etag)
        })
}

const RANGE_HEADER_PARAMETERS: &[Parameter] = &[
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
pub(crate) fn add_to_spec(read_spec: OperationSpec) -> OperationSpec {
    read_spec
        .with_parameters(RANGE_HEADER_PARAMETERS)
        .with_responses(&[
            response::stored_value(206, "The bytes that `Content-Range` names"),
            response::problem(412, "`If-Match` names another version"),
            response::problem(
                416,
                "The range starts past the end of the value; `Content-Range` has the size",
            ),
        ])
}
