//! The fast path serves simple HTTP/1.1 requests without hyper. A small request and its response
//! take one socket read and one socket write. A request is simple if the [`simple`] parser accepts
//! it, and most small requests are. At the first request that is not simple, hyper takes over the
//! connection and all unprocessed bytes.

use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::task::{Poll, ready};

use axum::body::HttpBody;
use axum::http::{HeaderValue, Response, StatusCode, header};
use bytes::{Buf, BytesMut};
use http_body_util::BodyExt;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::answer::ResponseBody;
use crate::connection::CloseReason;
use crate::conversation::{ConnectionContext, wait_for_stop};
use crate::{half_close, header_case, simple};
use ringfort_base::limits::{HEAD_READ_TIMEOUT, SMALL_BODY_BYTES_MAX};

/// The size of one read. Most requests from client devices fit, including their bodies.
const READ_BUFFER_BYTES: usize = 8 * 1024;
/// The buffer capacity that is reserved for the head of a response.
const RESPONSE_HEAD_CAPACITY: usize = 640;

/// How the fast path ended.
pub enum FastPathEnd {
    /// hyper must take over the connection, starting with these unprocessed bytes.
    NeedsHyper(BytesMut),
    /// The connection can close normally.
    Close,
    /// The connection must be aborted at once.
    Abort,
}

impl From<CloseReason> for FastPathEnd {
    fn from(reason: CloseReason) -> Self {
        match reason {
            CloseReason::Idle => Self::Close,
            CloseReason::Abort => Self::Abort,
        }
    }
}

/// Serves requests until one is not simple, or the connection ends.
pub(super) async fn serve<S>(
    stream: &mut S,
    connection_context: &ConnectionContext,
    mut stop: watch::Receiver<bool>,
) -> FastPathEnd
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut input = BytesMut::new();
    let stop_flag = stop.clone();
    let mut close_signal = pin!(connection_context.connection.wait_for_close_reason());
    let mut stop_signal = pin!(wait_for_stop(&mut stop));
    let mut is_first_request = true;

    loop {
        if input.is_empty() {
            let read_future = async {
                // The first request has a deadline. Between requests the connection may idle.
                if is_first_request {
                    timeout(HEAD_READ_TIMEOUT, read_more(stream, &mut input))
                        .await
                        .unwrap_or(Ok(0))
                } else {
                    read_more(stream, &mut input).await
                }
            };
            let read_result = tokio::select! {
                biased;
                read_result = read_future => read_result,
                () = &mut stop_signal => return FastPathEnd::Close,
                reason = &mut close_signal => return reason.into(),
            };
            if read_result.unwrap_or(0) == 0 {
                return FastPathEnd::Close;
            }
            is_first_request = false;
        }

        let request = if connection_context.routes.is_web_port {
            simple::take_web_port_request(&mut input)
        } else {
            simple::take_request(&mut input)
        };
        let Some(request) = request else {
            return FastPathEnd::NeedsHyper(input);
        };
        if input.is_empty() {
            // Free the buffer, so that an idle connection holds none.
            input = BytesMut::new();
        }

        // The future is boxed, so that it takes no memory while the connection is idle.
        let respond_future = Box::pin(async {
            let mut response = tokio::select! {
                biased;
                response = connection_context.respond(request) => response?,
                // Cancel the request if the client has disconnected. Otherwise it could overwrite a
                // newer value that the client has since written through another node.
                () = wait_for_disconnect(stream, &mut input) => return Ok(true),
            };
            if *stop_flag.borrow() {
                response
                    .headers_mut()
                    .insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            write_response(stream, response, &mut input).await
        });

        let closes_connection = tokio::select! {
            biased;
            closes_connection = respond_future => closes_connection,
            reason = &mut close_signal => return reason.into(),
        };

        connection_context.connection.record_flush();
        if connection_context.connection.is_evicted() {
            return FastPathEnd::Abort;
        }
        if closes_connection.unwrap_or(true) {
            return FastPathEnd::Close;
        }
    }
}

/// Reads from `stream`, and appends to `input`. The read uses a temporary stack buffer, so that a
/// waiting connection holds no heap buffer.
async fn read_more<S: AsyncRead + Unpin>(
    stream: &mut S,
    input: &mut BytesMut,
) -> io::Result<usize> {
    std::future::poll_fn(|context| {
        let mut buffer = [MaybeUninit::uninit(); READ_BUFFER_BYTES];
        let mut buffer = ReadBuf::uninit(&mut buffer);
        ready!(Pin::new(&mut *stream).poll_read(context, &mut buffer))?;
        input.extend_from_slice(buffer.filled());
        Poll::Ready(Ok(buffer.filled().len()))
    })
    .await
}

/// Completes when the client has disconnected. Never completes if the client has pipelined another
/// request.
///
/// An EOF right after the request gets a grace period, because the client may have half-closed the
/// connection and still be waiting for the response.
async fn wait_for_disconnect<S: AsyncRead + Unpin>(stream: &mut S, input: &mut BytesMut) {
    if !input.is_empty() {
        return std::future::pending().await;
    }

    let wait_start = Instant::now();
    match read_more(stream, input).await {
        Ok(0) => {
            if let Some(grace_period) = half_close::grace_period(wait_start.elapsed()) {
                sleep(grace_period).await;
            }
        }
        Ok(_) => std::future::pending().await,
        Err(_reset) => {}
    }
}

/// Writes a response. Returns whether the connection must close afterwards.
async fn write_response<S>(
    stream: &mut S,
    response: Response<ResponseBody>,
    input: &mut BytesMut,
) -> io::Result<bool>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (parts, mut body) = response.into_parts();
    let body_length = body.size_hint().exact();
    let small_body_length = body_length
        .and_then(|body_length| usize::try_from(body_length).ok())
        .filter(|body_length| *body_length <= SMALL_BODY_BYTES_MAX);
    let mut buffer = Vec::with_capacity(RESPONSE_HEAD_CAPACITY + small_body_length.unwrap_or(0));

    let mut append = |text: &[u8]| buffer.extend_from_slice(text);
    append(b"HTTP/1.1 ");
    append(parts.status.as_str().as_bytes());
    append(b" ");
    append(
        parts
            .status
            .canonical_reason()
            .unwrap_or_default()
            .as_bytes(),
    );
    append(b"\r\n");
    for (name, value) in &parts.headers {
        append(header_case::capitalize_if_listed(name.as_str()).as_bytes());
        append(b": ");
        append(value.as_bytes());
        append(b"\r\n");
    }

    let has_body = !matches!(
        parts.status,
        StatusCode::NOT_MODIFIED | StatusCode::NO_CONTENT
    );
    // Do not add a second `Content-Length`, because strict clients reject duplicates. Responses
    // from axum's router already have one.
    let needs_framing = has_body && !parts.headers.contains_key(header::CONTENT_LENGTH);
    match body_length {
        Some(body_length) if needs_framing => {
            append(b"Content-Length: ");
            append(body_length.to_string().as_bytes());
            append(b"\r\n");
        }
        None if needs_framing => append(b"Transfer-Encoding: chunked\r\n"),
        Some(_) | None => {}
    }
    append(b"\r\n");

    let closes_connection = parts
        .headers
        .get(header::CONNECTION)
        .is_some_and(|value| value == "close");
    drop(parts);

    if body_length.is_none() {
        stream.write_all(&buffer).await?;
        drop(buffer);
        return Box::pin(write_streamed(stream, body, needs_framing, input))
            .await
            .map(|()| closes_connection);
    }

    while let Some(frame) = body.frame().await {
        let Ok(chunk) = frame.map_err(io::Error::other)?.into_data() else {
            continue;
        };
        if small_body_length.is_some() {
            buffer.extend_from_slice(&chunk);
        } else {
            stream
                .write_all_buf(&mut buffer.as_slice().chain(chunk))
                .await?;
            buffer.clear();
        }
    }
    stream.write_all(&buffer).await?;
    stream.flush().await?;
    Ok(closes_connection)
}

/// Writes a streamed body, such as a file or an event stream. Each chunk is written as soon as it
/// is ready.
async fn write_streamed<S>(
    stream: &mut S,
    mut body: ResponseBody,
    is_chunked: bool,
    input: &mut BytesMut,
) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    loop {
        stream.flush().await?;
        let frame = tokio::select! {
            biased;
            frame = body.frame() => frame,
            // Detect a disconnect early. Without this check, an idle event stream would count
            // against the limit of open streams until a write fails.
            () = wait_for_disconnect(stream, input), if is_chunked => return Err(io::ErrorKind::ConnectionAborted.into()),
        };

        let Some(frame) = frame else { break };
        let chunk = frame
            .map_err(io::Error::other)?
            .into_data()
            .unwrap_or_default();
        if !is_chunked {
            stream.write_all(&chunk).await?;
        } else if !chunk.is_empty() {
            let size_line = format!("{:x}\r\n", chunk.len());
            stream
                .write_all_buf(&mut size_line.as_bytes().chain(chunk).chain(&b"\r\n"[..]))
                .await?;
        }
    }

    if is_chunked {
        stream.write_all(b"0\r\n\r\n").await?;
    }
    stream.flush().await
}
