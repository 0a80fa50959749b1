//! Responses that a browser saves as a file.

use axum::body::Body;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream;

use ringfort_runtime::disk::BodyChunks;

/// Streams the chunks as a download. `file_name` is not escaped, so it must be safe inside a quoted
/// header value.
pub fn stream_as_download(
    file_name: &str,
    media_type: &'static str,
    mut chunks: BodyChunks,
) -> Response {
    let disposition = HeaderValue::from_str(&format!("attachment; filename=\"{file_name}\""));
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static(media_type)),
        (
            header::CONTENT_DISPOSITION,
            disposition.unwrap_or(HeaderValue::from_static("attachment")),
        ),
        (header::CACHE_CONTROL, HeaderValue::from_static("no-store")),
    ];
    (
        headers,
        Body::from_stream(stream::poll_fn(move |context| chunks.poll_recv(context))),
    )
        .into_response()
}
