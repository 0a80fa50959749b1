//! Reads request bodies within size limits. If `Content-Length` exceeds the limit, the body is
//! refused before any byte is read. Reading also stops if the actual size exceeds the limit. A
//! buffered body counts against the node's memory budget.
//!
//! `read_small` is an exception: it checks only the actual size, and reserves no memory.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes, HttpBody};
use axum::http::{HeaderMap, StatusCode, header};
use http_body_util::BodyExt;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::problem::{BUSY_CODE, Problem};
use ringfort_base::time;
use ringfort_node::Node;
use ringfort_runtime::admission::Permit;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::{drill, worker};

/// The longest allowed gap between two chunks of a body. Without a limit, a stalled sender would
/// keep its memory reserved.
const BODY_STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Replaces `BODY_STALL_TIMEOUT` for a sender on a slow network link. On such a link, the
/// retransmission of a lost packet may wait behind many seconds of queued data.
const SLOW_LINK_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The minimum transfer rate does not apply during this initial period, because even a small body
/// may arrive in bursts over a bad radio link.
const RATE_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// The minimum transfer rate of a body after [`RATE_GRACE_PERIOD`]. It is a third of the rate of
/// NB-IoT, the slowest radio link in use.
const BODY_BYTES_PER_S_MIN: u64 = 1024;
/// The size limit of a JSON request body, such as the definition of a bucket, token or user. It is
/// far above the size of any real definition.
const JSON_BYTES_MAX: usize = 64 * 1024;
const JSON_DEPTH_MAX: usize = 64;

/// The maximum number of chunks of a streamed body that are buffered for a slow consumer.
const BUFFERED_CHUNKS_MAX: usize = 4;
/// Once this many bytes have arrived, `Content-Length` is trusted, and the buffer for the whole
/// body is allocated at once.
const PREALLOCATE_AFTER_BYTES: usize = 64 * 1024;

/// A complete body. Its memory permits are released when it is dropped.
pub struct BufferedBody {
    pub bytes: Bytes,
    _permits: Vec<Permit>,
}

/// Reads a body of at most `max_bytes` bytes. Memory is reserved as bytes arrive, so a large
/// `Content-Length` alone reserves nothing. Fails with 413 (too large), 503 (node is busy), 408
/// (too slow) or 400 (client disconnected).
pub async fn read_all(
    node: &Node,
    headers: &HeaderMap,
    body: Body,
    max_bytes: usize,
) -> Result<BufferedBody, Problem> {
    read_with_limit(node, headers, BodyReader::new(body), max_bytes).await
}

/// Reads a body like [`read_all`], but without a minimum transfer rate. Use it for a known sender
/// that may be behind a very slow network link.
pub async fn read_all_at_any_rate(
    node: &Node,
    headers: &HeaderMap,
    body: Body,
    max_bytes: usize,
) -> Result<BufferedBody, Problem> {
    read_with_limit(
        node,
        headers,
        BodyReader {
            stall_timeout: Some(SLOW_LINK_STALL_TIMEOUT),
            ..BodyReader::new(body)
        },
        max_bytes,
    )
    .await
}

async fn read_with_limit(
    node: &Node,
    headers: &HeaderMap,
    mut reader: BodyReader,
    max_bytes: usize,
) -> Result<BufferedBody, Problem> {
    let declared_bytes = content_length(headers);
    if declared_bytes.is_some_and(|len| len > max_bytes as u64) {
        return Err(too_large_error(max_bytes));
    }
    let declared_bytes = declared_bytes
        .and_then(|len| usize::try_from(len).ok())
        .unwrap_or_default();

    let mut permits: Vec<Permit> = Vec::new();
    let mut buffer = Vec::new();
    while let Some(chunk) = reader.next_chunk().await? {
        if buffer.len() + chunk.len() > max_bytes {
            return Err(too_large_error(max_bytes));
        }

        let permit = node.permits.reserve_body(buffer.len(), chunk.len())?;
        match permits
            .iter_mut()
            .find(|held_permit| Arc::ptr_eq(held_permit.semaphore(), permit.semaphore()))
        {
            Some(held_permit) => held_permit.merge(permit),
            None => permits.push(permit),
        }

        if buffer.len() < PREALLOCATE_AFTER_BYTES
            && buffer.len() + chunk.len() >= PREALLOCATE_AFTER_BYTES
        {
            buffer.reserve_exact(declared_bytes.saturating_sub(buffer.len()));
        }
        // A small body usually arrives as one chunk. Reuse that chunk's buffer to avoid a copy.
        if buffer.is_empty() && chunk.len() == declared_bytes && chunk.is_unique() {
            buffer = chunk.into();
            buffer.shrink_to_fit();
        } else {
            buffer.extend_from_slice(&chunk);
        }
    }

    Ok(BufferedBody {
        bytes: buffer.into(),
        _permits: permits,
    })
}

/// Reads a body of a few KiB without reserving memory for it.
pub async fn read_small(body: Body, max_bytes: usize) -> Result<Vec<u8>, Problem> {
    let mut reader = BodyReader::new(body);
    let mut buffer = Vec::new();
    while let Some(chunk) = reader.next_chunk().await? {
        if buffer.len() + chunk.len() > max_bytes {
            return Err(too_large_error(max_bytes));
        }
        buffer.extend_from_slice(&chunk);
    }
    Ok(buffer)
}

/// Parses the `Content-Length` header.
pub fn content_length(headers: &HeaderMap) -> Option<u64> {
    headers
        .get(header::CONTENT_LENGTH)
        .and_then(|length| length.to_str().ok())
        .and_then(|length| length.parse().ok())
}

pub fn too_large_error(max_bytes: usize) -> Problem {
    Problem::new(
        StatusCode::PAYLOAD_TOO_LARGE,
        "too_large",
        format!("the body may have {max_bytes} bytes at most; nothing was changed"),
    )
    .safe_for_support()
}

/// Reads a request body, and enforces the minimum transfer rate.
struct BodyReader {
    body: Body,
    started_at: Instant,
    received_bytes: u64,
    /// A custom limit on the gap between two chunks. If it is set, neither [`BODY_STALL_TIMEOUT`]
    /// nor the minimum transfer rate applies.
    stall_timeout: Option<Duration>,
}

impl BodyReader {
    fn new(body: Body) -> Self {
        Self {
            body,
            started_at: time::mono(),
            received_bytes: 0,
            stall_timeout: None,
        }
    }

    async fn next_chunk(&mut self) -> Result<Option<Bytes>, Problem> {
        loop {
            // Poll once before starting a timer, because a frame may already be ready.
            let poll_once = std::future::poll_fn(|context| {
                Poll::Ready(Pin::new(&mut self.body).poll_frame(context))
            });
            let frame = match poll_once.await {
                Poll::Ready(frame) => frame,
                Poll::Pending => timeout(self.next_timeout(), self.body.frame())
                    .await
                    .map_err(|_elapsed| too_slow_error())?,
            };
            let Some(frame) = frame else { return Ok(None) };

            // Skip trailers and empty frames.
            if let Ok(bytes) = frame.map_err(read_error_to_problem)?.into_data()
                && !bytes.is_empty()
            {
                self.received_bytes += bytes.len() as u64;
                return Ok(Some(bytes));
            }
        }
    }

    /// Returns how long to wait for the next chunk. The result is zero if the transfer rate is
    /// already below the minimum.
    fn next_timeout(&self) -> Duration {
        if let Some(stall_timeout) = self.stall_timeout {
            return stall_timeout;
        }

        let allowed_time =
            RATE_GRACE_PERIOD + Duration::from_secs(self.received_bytes / BODY_BYTES_PER_S_MIN);
        BODY_STALL_TIMEOUT.min(
            allowed_time.saturating_sub(time::mono().saturating_duration_since(self.started_at)),
        )
    }
}

fn too_slow_error() -> Problem {
    let detail = format!(
        "the body came too slowly: after {} s it must have {BODY_BYTES_PER_S_MIN} bytes a second, and never rest for {} s; \
         nothing was changed",
        RATE_GRACE_PERIOD.as_secs(),
        BODY_STALL_TIMEOUT.as_secs()
    );
    Problem::new(StatusCode::REQUEST_TIMEOUT, "body_timeout", detail)
}

fn read_error_to_problem(error: axum::Error) -> Problem {
    match error.into_inner().downcast::<NodeError>() {
        Ok(node_error) => Problem::from(*node_error),
        Err(error) => Problem::bad_request(
            "body_broken",
            format!("the body broke off: {error}; nothing was changed"),
        ),
    }
}

/// Forwards a body chunk by chunk through a bounded channel. `stall_timeout` is the longest allowed
/// gap between two chunks.
pub fn forward_to_channel(
    body: Body,
    stall_timeout: Duration,
) -> mpsc::Receiver<Result<Bytes, io::Error>> {
    let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS_MAX);
    worker::spawn_producer("upload", sender.clone(), async move {
        let mut reader = BodyReader {
            stall_timeout: Some(stall_timeout),
            ..BodyReader::new(body)
        };
        loop {
            // Fault injection for tests.
            drill::maybe_panic_in_body_producer();
            let chunk = match reader.next_chunk().await {
                Ok(Some(bytes)) => Ok(bytes),
                Ok(None) => return,
                // The request's body is wrapped so that it acquires one of the node's request slots
                // after its last chunk. `BUSY_CODE` means that no slot was free, but that all data
                // has arrived. The consumer is a long-running job with its own permit and needs no
                // slot, so end the stream normally.
                Err(problem) if problem.code == BUSY_CODE => return,
                Err(problem) => Err(io::Error::other(problem.detail)),
            };

            let is_error = chunk.is_err();
            if sender.send(chunk).await.is_err() || is_error {
                return;
            }
        }
    });
    receiver
}

/// Reads and parses a JSON request body. Fails with 413 if the body is too large, 400 for invalid
/// JSON (with line and column), or 422 for an unknown or mistyped field (with its name).
pub async fn read_json<T: DeserializeOwned>(
    node: &Node,
    headers: &HeaderMap,
    body: Body,
) -> Result<T, Problem> {
    let whole_body = read_all(node, headers, body, JSON_BYTES_MAX).await?;
    let bytes = if whole_body.bytes.is_empty() {
        &b"{}"[..]
    } else {
        &whole_body.bytes
    };
    check_no_nul(bytes)?;
    from_json(bytes)
}

/// Parses a JSON request body. Reports errors like [`read_json`].
pub fn from_json<'b, T: Deserialize<'b>>(bytes: &'b [u8]) -> Result<T, Problem> {
    check_depth(bytes)?;
    serde_json::from_slice(bytes).map_err(|error| {
        // serde_json reports a repeated field as a data error. Such a document is ambiguous, so it
        // is treated as a syntax error here.
        let is_duplicate_field = error.to_string().starts_with("duplicate field");
        // If an enum's variant name is expected and the value has another type, serde_json reports
        // a syntax error. The JSON is valid, so treat that as a data error.
        let is_wrong_type = || {
            error.to_string().starts_with("expected value")
                && serde_json::from_slice::<IgnoredAny>(bytes).is_ok()
        };

        if (error.is_data() || is_wrong_type()) && !is_duplicate_field {
            let message = error.to_string();
            // Add the field name only to messages that lack it. Messages about missing or unknown
            // fields already contain it.
            let lacks_field_name = ["invalid", "unknown variant", "expected"]
                .iter()
                .any(|prefix| message.starts_with(prefix));
            let field_prefix = match field_name_at(bytes, error.line(), error.column()) {
                Some(name) if lacks_field_name => format!("`{name}`: "),
                Some(_) | None => String::new(),
            };
            Problem::unprocessable(
                "bad_document",
                format!("{field_prefix}{message}; nothing was changed"),
            )
        } else {
            Problem::bad_request("bad_json", format!("{error}; nothing was changed"))
        }
    })
}

/// Returns the last JSON field name that precedes this line and column.
fn field_name_at(bytes: &[u8], line: usize, column: usize) -> Option<String> {
    let line_offset: usize = bytes
        .split_inclusive(|byte| *byte == b'\n')
        .take(line.saturating_sub(1))
        .map(<[u8]>::len)
        .sum();
    let preceding_bytes = bytes.get(..(line_offset + column).min(bytes.len()))?;

    let colons = bytes_outside_strings(preceding_bytes).filter(|(_, byte)| *byte == b':');
    let (colon_offset, _) = colons.last()?;
    let name = preceding_bytes
        .get(..colon_offset)?
        .trim_ascii_end()
        .strip_suffix(b"\"")?;
    let name = name.rsplit(|byte| *byte == b'"').next()?;
    std::str::from_utf8(name)
        .ok()
        .map(|name| name.escape_default().to_string())
}

/// The bytes of a JSON text that are outside its strings, each with its position.
fn bytes_outside_strings(bytes: &[u8]) -> impl Iterator<Item = (usize, u8)> {
    let mut in_string = false;
    let mut is_escaped = false;
    bytes.iter().copied().enumerate().filter(move |(_, byte)| {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' if in_string => is_escaped = true,
            b'"' => in_string = !in_string,
            _ => return !in_string,
        }
        false
    })
}

/// Refuses a JSON body that has a NUL character in a string, because a C program would truncate
/// that string.
fn check_no_nul(bytes: &[u8]) -> Result<(), Problem> {
    const NUL_ESCAPE: &[u8] = b"\\u0000";
    // This also matches an escaped backslash followed by `u0000`. The false positive is harmless,
    // because no valid name contains that text.
    let Some(offset) = bytes
        .windows(NUL_ESCAPE.len())
        .position(|window| window == NUL_ESCAPE)
    else {
        return Ok(());
    };

    let preceding_bytes = bytes.get(..offset).unwrap_or_default();
    let line = preceding_bytes
        .iter()
        .filter(|byte| **byte == b'\n')
        .count()
        + 1;
    let column = preceding_bytes
        .iter()
        .rev()
        .take_while(|byte| **byte != b'\n')
        .count()
        + 1;

    let detail = format!("a NUL in a text at line {line} column {column}; nothing was changed");
    Err(Problem::bad_request("bad_json", detail))
}

/// Refuses deep nesting before a parser sees it.
fn check_depth(bytes: &[u8]) -> Result<(), Problem> {
    let mut depth = 0_usize;
    for (offset, byte) in bytes_outside_strings(bytes) {
        match byte {
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        if depth > JSON_DEPTH_MAX {
            let detail =
                format!("byte {offset}: nested deeper than {JSON_DEPTH_MAX}; nothing was changed");
            return Err(Problem::bad_request("too_deep", detail));
        }
    }
    Ok(())
}
