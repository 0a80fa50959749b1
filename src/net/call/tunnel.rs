//! Opens a tunnel through an HTTP proxy (RFC 9110, 9.3.6).

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::call::proxy_error::ProxyError;
use crate::client::Stream;
use ringfort_base::proxy::Proxy;

/// How long the proxy may take to resolve the server's name and connect to it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const RESPONSE_HEAD_BYTES_MAX: usize = 16 << 10;

/// Sends `CONNECT` to the proxy on `stream`. On success, `stream` is a tunnel to `target`.
pub(super) async fn open(
    stream: &mut impl Stream,
    proxy: &Proxy,
    target: &str,
) -> Result<(), ProxyError> {
    let authorization_header = proxy
        .authorization
        .as_ref()
        .map(|authorization| format!("Proxy-Authorization: {}\r\n", authorization.reveal()));
    let request = format!(
        "CONNECT {target} HTTP/1.1\r\nHost: {target}\r\nUser-Agent: ringfort/{}\r\n{}\r\n",
        ringfort_base::release::own(),
        authorization_header.unwrap_or_default()
    );

    let status = timeout(CONNECT_TIMEOUT, send_connect(stream, &request))
        .await
        .unwrap_or(Err(ProxyError::Timeout))?;
    match status {
        200..=299 => Ok(()),
        407 => Err(ProxyError::LoginRequired),
        403 => Err(ProxyError::Forbidden),
        status => Err(ProxyError::UnexpectedStatus { status }),
    }
}

/// Sends `request` and returns the response status. Any bytes that are read after the response head
/// are discarded. This loses no tunnelled data, because the target server sends nothing until the
/// client has written to the tunnel.
async fn send_connect(stream: &mut impl Stream, request: &str) -> Result<u16, ProxyError> {
    stream
        .write_all(request.as_bytes())
        .await
        .map_err(|_write_error| ProxyError::Closed)?;

    let mut response_head = Vec::with_capacity(1024);
    while response_head.len() < RESPONSE_HEAD_BYTES_MAX {
        if !matches!(stream.read_buf(&mut response_head).await, Ok(1..)) {
            return Err(ProxyError::Closed);
        }

        let mut headers = [httparse::EMPTY_HEADER; 64];
        let mut response = httparse::Response::new(&mut headers);
        match (response.parse(&response_head), response.code) {
            (Ok(httparse::Status::Complete(_)), Some(status)) => return Ok(status),
            (Ok(httparse::Status::Partial), _) => {}
            _ => break,
        }
    }
    Err(ProxyError::NotHttp)
}
