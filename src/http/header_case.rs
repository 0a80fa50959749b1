//! Capitalizes the names of the response headers that downloads use, as nginx and S3 do. Minimal
//! firmware updaters compare these names case-sensitively. All other header names stay in lower
//! case, because scripts may rely on that spelling.

use axum::body::Body;
use axum::http::{Extensions, Request};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::OnceCell;

const CAPITALIZED_NAMES: [&str; 6] = [
    "Accept-Ranges",
    "Connection",
    "Content-Length",
    "Content-Range",
    "Content-Type",
    "Location",
];

pub(super) fn capitalize_if_listed(name: &str) -> &str {
    CAPITALIZED_NAMES
        .into_iter()
        .find(|capitalized| capitalized.eq_ignore_ascii_case(name))
        .unwrap_or(name)
}

/// Returns the response extension that makes hyper spell header names as in `CAPITALIZED_NAMES`.
pub(super) async fn header_case_extension() -> &'static Extensions {
    static EXTENSION: OnceCell<Extensions> = OnceCell::const_new();
    EXTENSION
        .get_or_init(|| Box::pin(async { parse_sample_response().await.unwrap_or_default() }))
        .await
}

/// Has hyper parse a sample response, and returns the resulting extensions. hyper's type for header
/// spellings is private, so parsing a message is the only way to obtain a value of it.
async fn parse_sample_response() -> Option<Extensions> {
    let sample = format!(
        "HTTP/1.1 200 OK\r\n{}\r\n",
        CAPITALIZED_NAMES
            .map(|name| format!("{name}: 0\r\n"))
            .concat()
    );
    let (client_end, mut server_end) = tokio::io::duplex(1024);
    let (mut client, connection) = http1::Builder::new()
        .preserve_header_case(true)
        .handshake(TokioIo::new(client_end))
        .await
        .ok()?;

    let respond = async move {
        server_end.read_u8().await?;
        server_end.write_all(sample.as_bytes()).await
    };
    let (response, ..) = tokio::join!(
        client.send_request(Request::new(Body::empty())),
        respond,
        connection
    );
    Some(response.ok()?.into_parts().0.extensions)
}
