//! The fast path of a connection. It answers [`simple`] requests for values with one read and one
//! write, without hyper. At the first request that is not simple, hyper takes over the connection
//! and all unprocessed bytes.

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

use crate::answer::Answer;
use crate::connection::Overstayed;
use crate::conversation::{Conversation, asked_to_stop};
use crate::{half_close, header_case, simple};
use ringfort_base::limits::{HEAD_READ_TIMEOUT, SMALL_BYTES};

/// The size of one read. Most device requests fit, including their values.
const READ_BYTES: usize = 8 * 1024;
/// Room for the head of a response.
const HEAD_BYTES_USUAL: usize = 640;

/// How the fast path ended.
pub enum Ended {
    /// hyper must continue, starting with these bytes.
    Library(BytesMut),
    /// The connection can close normally.
    Over,
    /// The connection must be cut at once.
    Cut,
}

impl From<Overstayed> for Ended {
    fn from(how: Overstayed) -> Self {
        match how {
            Overstayed::Resting => Self::Over,
            Overstayed::Cut => Self::Cut,
        }
    }
}

/// Answers requests as long as they are simple.
pub(super) async fn serve<S>(
    stream: &mut S,
    conversation: &Conversation,
    mut stop: watch::Receiver<bool>,
) -> Ended
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut came = BytesMut::new();
    let stopped = stop.clone();
    let mut overstayed = pin!(conversation.connection.overstayed());
    let mut stopping = pin!(asked_to_stop(&mut stop));
    let mut is_first = true;
    loop {
        if came.is_empty() {
            let reading = async {
                // The first request has a deadline. Between requests the connection may idle.
                if is_first {
                    timeout(HEAD_READ_TIMEOUT, read(stream, &mut came))
                        .await
                        .unwrap_or(Ok(0))
                } else {
                    read(stream, &mut came).await
                }
            };
            let bytes = tokio::select! {
                biased;
                bytes = reading => bytes,
                () = &mut stopping => return Ended::Over,
                how = &mut overstayed => return how.into(),
            };
            if bytes.unwrap_or(0) == 0 {
                return Ended::Over;
            }
            is_first = false;
        }
        let request = if conversation.served.is_web {
            simple::take_for_web(&mut came)
        } else {
            simple::take(&mut came)
        };
        let Some(request) = request else {
            return Ended::Library(came);
        };
        if came.is_empty() {
            came = BytesMut::new();
        }
        // Boxed, so that an idle connection does not pay for its size.
        let answering = Box::pin(async {
            let mut response = tokio::select! {
                biased;
                response = conversation.answer(request) => response?,
                // A write that still waits must not replace what its client writes next through
                // another node.
                () = closed(stream, &mut came) => return Ok(true),
            };
            if *stopped.borrow() {
                response
                    .headers_mut()
                    .insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            say(stream, response, &mut came).await
        });
        let is_last = tokio::select! {
            biased;
            is_last = answering => is_last,
            how = &mut overstayed => return how.into(),
        };
        conversation.connection.flushed();
        if conversation.connection.is_sent_away() {
            return Ended::Cut;
        }
        if is_last.unwrap_or(true) {
            return Ended::Over;
        }
    }
}

/// Reads into a stack buffer, so that a waiting connection holds no buffer.
async fn read<S: AsyncRead + Unpin>(stream: &mut S, came: &mut BytesMut) -> io::Result<usize> {
    std::future::poll_fn(|context| {
        let mut room = [MaybeUninit::uninit(); READ_BYTES];
        let mut room = ReadBuf::uninit(&mut room);
        ready!(Pin::new(&mut *stream).poll_read(context, &mut room))?;
        came.extend_from_slice(room.filled());
        Poll::Ready(Ok(room.filled().len()))
    })
    .await
}

/// Returns when the client no longer waits for the response. A client that has sent its next
/// request still waits.
async fn closed<S: AsyncRead + Unpin>(stream: &mut S, came: &mut BytesMut) {
    if !came.is_empty() {
        return std::future::pending().await;
    }
    let since = Instant::now();
    match read(stream, came).await {
        Ok(0) => {
            if let Some(patience) = half_close::patience(since.elapsed()) {
                sleep(patience).await;
            }
        }
        Ok(_) => std::future::pending().await,
        Err(_reset) => {}
    }
}

/// Writes a response. Returns whether it is the last on this connection.
async fn say<S>(stream: &mut S, response: Response<Answer>, came: &mut BytesMut) -> io::Result<bool>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (parts, mut body) = response.into_parts();
    let length = body.size_hint().exact();
    let small_length = length
        .and_then(|length| usize::try_from(length).ok())
        .filter(|length| *length <= SMALL_BYTES);
    let mut buffer = Vec::with_capacity(HEAD_BYTES_USUAL + small_length.unwrap_or(0));

    let mut put = |text: &[u8]| buffer.extend_from_slice(text);
    put(b"HTTP/1.1 ");
    put(parts.status.as_str().as_bytes());
    put(b" ");
    put(parts
        .status
        .canonical_reason()
        .unwrap_or_default()
        .as_bytes());
    put(b"\r\n");
    for (name, value) in &parts.headers {
        put(header_case::spelling_of(name.as_str()).as_bytes());
        put(b": ");
        put(value.as_bytes());
        put(b"\r\n");
    }
    let has_body = !matches!(
        parts.status,
        StatusCode::NOT_MODIFIED | StatusCode::NO_CONTENT
    );
    // A response from the router has its length already, and strict clients reject a second one.
    let needs_framing = has_body && !parts.headers.contains_key(header::CONTENT_LENGTH);
    match length {
        Some(length) if needs_framing => {
            put(b"Content-Length: ");
            put(length.to_string().as_bytes());
            put(b"\r\n");
        }
        None if needs_framing => put(b"Transfer-Encoding: chunked\r\n"),
        Some(_) | None => {}
    }
    put(b"\r\n");

    let is_last = parts
        .headers
        .get(header::CONNECTION)
        .is_some_and(|value| value == "close");
    drop(parts);
    if length.is_none() {
        stream.write_all(&buffer).await?;
        drop(buffer);
        return Box::pin(write_streamed(stream, body, needs_framing, came))
            .await
            .map(|()| is_last);
    }

    while let Some(frame) = body.frame().await {
        let Ok(piece) = frame.map_err(io::Error::other)?.into_data() else {
            continue;
        };
        if small_length.is_some() {
            buffer.extend_from_slice(&piece);
        } else {
            stream
                .write_all_buf(&mut buffer.as_slice().chain(piece))
                .await?;
            buffer.clear();
        }
    }
    stream.write_all(&buffer).await?;
    stream.flush().await?;
    Ok(is_last)
}

/// Writes each piece of a file or an event stream as soon as it is ready.
async fn write_streamed<S>(
    stream: &mut S,
    mut body: Answer,
    is_chunked: bool,
    came: &mut BytesMut,
) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    loop {
        stream.flush().await?;
        let frame = tokio::select! {
            biased;
            frame = body.frame() => frame,
            // A quiet stream would otherwise keep its permit until a write fails.
            () = closed(stream, came), if is_chunked => return Err(io::ErrorKind::ConnectionAborted.into()),
        };

        let Some(frame) = frame else { break };
        let piece = frame
            .map_err(io::Error::other)?
            .into_data()
            .unwrap_or_default();
        if !is_chunked {
            stream.write_all(&piece).await?;
        } else if !piece.is_empty() {
            let size = format!("{:x}\r\n", piece.len());
            stream
                .write_all_buf(&mut size.as_bytes().chain(piece).chain(&b"\r\n"[..]))
                .await?;
        }
    }

    if is_chunked {
        stream.write_all(b"0\r\n\r\n").await?;
    }
    stream.flush().await
}
