//! Builds the response for a stream of server-sent events.

use axum::body::Body;
use axum::http::{HeaderName, header};
use axum::response::{IntoResponse, Response};

pub fn response(body: Body) -> Response {
    // This header asks reverse proxies not to buffer the events.
    let no_buffering_header = (HeaderName::from_static("x-accel-buffering"), "no");
    (
        [
            (header::CONTENT_TYPE, "text/event-stream"),
            no_buffering_header,
        ],
        body,
    )
        .into_response()
}
