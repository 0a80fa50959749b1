//! Reads request bodies within limits. A body is refused by its announced length before any byte is
//! read, and cut off if it exceeds the limit anyway. All bodies in memory together never exceed the
//! node's memory budget.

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

use crate::problem::{BUSY, Problem};
use ringfort_base::time;
use ringfort_node::Node;
use ringfort_runtime::admission::Permit;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::{drill, worker};

/// The longest allowed gap between two pieces of a body. Without a limit, a stalled sender would
/// keep its memory reserved.
const BODY_STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest gap between two pieces on a slow network link, which may queue many seconds of data
/// and then lose packets.
const SLOW_LINK_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a body may take before its rate is checked. Small bodies arrive in bursts over a bad
/// radio link.
const RATE_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// The minimum rate of a body after [`RATE_GRACE_PERIOD`]: a third of what the slowest radio in use
/// (NB-IoT) sends.
const BODY_BYTES_PER_S_MIN: u64 = 1024;
/// The size limit of a JSON request body, such as the definition of a bucket, token or user. It is
/// far above the size of any real definition.
const DOCUMENT_BYTES_MAX: usize = 64 * 1024;
const JSON_DEPTH_MAX: usize = 64;

/// The most pieces of a streamed body that are buffered for a slow consumer.
const BUFFERED_PIECES_MAX: usize = 4;
/// After this many bytes the announced length is trusted, and memory for the whole body is
/// allocated at once.
const PREALLOCATE_AFTER_BYTES: usize = 64 * 1024;

/// A complete body. Its memory permits are released when it is dropped.
pub struct BufferedBody {
    pub bytes: Bytes,
    _permits: Vec<Permit>,
}

/// Reads a body of at most `max_bytes` bytes. Memory is reserved as bytes arrive, so a client that
/// announces much and sends little holds little. Fails with 413, 503, 408, or 400 if the client
/// disconnects.
pub async fn read_all(
    node: &Node,
    headers: &HeaderMap,
    body: Body,
    max_bytes: usize,
) -> Result<BufferedBody, Problem> {
    read_with_limit(node, headers, BodyReader::new(body), max_bytes).await
}

/// Reads a body like [`read_all`], but without a minimum rate. It is meant for a known sender that
/// may be behind a very slow network link.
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
    let announced_bytes = content_length(headers);
    if announced_bytes.is_some_and(|len| len > max_bytes as u64) {
        return Err(too_large_error(max_bytes));
    }
    let announced_bytes = announced_bytes
        .and_then(|len| usize::try_from(len).ok())
        .unwrap_or_default();

    let mut permits: Vec<Permit> = Vec::new();
    let mut buffer = Vec::new();
    while let Some(piece) = reader.next_piece().await? {
        if buffer.len() + piece.len() > max_bytes {
            return Err(too_large_error(max_bytes));
        }

        let permit = node.permits.reserve_body(buffer.len(), piece.len())?;
        match permits
            .iter_mut()
            .find(|held_permit| Arc::ptr_eq(held_permit.semaphore(), permit.semaphore()))
        {
            Some(held_permit) => held_permit.merge(permit),
            None => permits.push(permit),
        }

        if buffer.len() < PREALLOCATE_AFTER_BYTES
            && buffer.len() + piece.len() >= PREALLOCATE_AFTER_BYTES
        {
            buffer.reserve_exact(announced_bytes.saturating_sub(buffer.len()));
        }
        // A small body usually arrives as one piece. Take over that piece's buffer to avoid a copy.
        if buffer.is_empty() && piece.len() == announced_bytes && piece.is_unique() {
            buffer = piece.into();
            buffer.shrink_to_fit();
        } else {
            buffer.extend_from_slice(&piece);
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
    while let Some(piece) = reader.next_piece().await? {
        if buffer.len() + piece.len() > max_bytes {
            return Err(too_large_error(max_bytes));
        }
        buffer.extend_from_slice(&piece);
    }
    Ok(buffer)
}

/// Returns the length that the `Content-Length` header announces.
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

/// An incoming body, with its minimum rate enforced.
struct BodyReader {
    body: Body,
    started_at: Instant,
    received_bytes: u64,
    /// If set, this limit on the gap between two pieces replaces the default limit and the minimum
    /// rate.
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

    async fn next_piece(&mut self) -> Result<Option<Bytes>, Problem> {
        loop {
            // Poll once first, so that a frame that is ready needs no timer.
            let polled = std::future::poll_fn(|context| {
                Poll::Ready(Pin::new(&mut self.body).poll_frame(context))
            });
            let frame = match polled.await {
                Poll::Ready(frame) => frame,
                Poll::Pending => timeout(self.next_timeout(), self.body.frame())
                    .await
                    .map_err(|_elapsed| too_slow_error())?,
            };
            let Some(frame) = frame else { return Ok(None) };

            // Trailers are ignored, and empty frames are not progress.
            if let Ok(bytes) = frame.map_err(read_error_to_problem)?.into_data()
                && !bytes.is_empty()
            {
                self.received_bytes += bytes.len() as u64;
                return Ok(Some(bytes));
            }
        }
    }

    /// Returns how long to wait for the next piece. The result is zero if the body is already below
    /// the minimum rate.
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

/// Forwards a body piece by piece through a bounded channel. `stall_timeout` is the longest gap
/// between two pieces.
pub fn forward_to_channel(
    body: Body,
    stall_timeout: Duration,
) -> mpsc::Receiver<Result<Bytes, io::Error>> {
    let (sender, pieces) = mpsc::channel(BUFFERED_PIECES_MAX);
    worker::spawn_producer("upload", sender.clone(), async move {
        let mut reader = BodyReader {
            stall_timeout: Some(stall_timeout),
            ..BodyReader::new(body)
        };
        loop {
            // Fault injection for tests.
            drill::maybe_panic_in_body_producer();
            let piece = match reader.next_piece().await {
                Ok(Some(bytes)) => Ok(bytes),
                Ok(None) => return,
                // `BUSY` means that the whole body has arrived but no request slot is free. Treat
                // that as the normal end, because the consumer is a long-running job that has its
                // own permit and needs no slot.
                Err(problem) if problem.code == BUSY => return,
                Err(problem) => Err(io::Error::other(problem.detail)),
            };

            let is_last = piece.is_err();
            if sender.send(piece).await.is_err() || is_last {
                return;
            }
        }
    });
    pieces
}

/// Reads a JSON request document. Fails with 413, with a 400 that gives line and column of invalid
/// JSON, or with a 422 that names an unknown or mistyped field.
pub async fn read_json<T: DeserializeOwned>(
    node: &Node,
    headers: &HeaderMap,
    body: Body,
) -> Result<T, Problem> {
    let whole_body = read_all(node, headers, body, DOCUMENT_BYTES_MAX).await?;
    let bytes = if whole_body.bytes.is_empty() {
        &b"{}"[..]
    } else {
        &whole_body.bytes
    };
    check_no_nul(bytes)?;
    from_json(bytes)
}

/// Parses a JSON request document. Fails like [`read_json`].
pub fn from_json<'b, T: Deserialize<'b>>(bytes: &'b [u8]) -> Result<T, Problem> {
    check_depth(bytes)?;
    serde_json::from_slice(bytes).map_err(|error| {
        // serde_json reports a repeated field as a data error. Such a document is ambiguous, so it
        // is treated as a syntax error here.
        let is_duplicate = error.to_string().starts_with("duplicate field");
        // serde_json reports a value of the wrong type in place of an enum's name as a syntax
        // error, although the JSON is valid.
        let is_wrong_type = || {
            error.to_string().starts_with("expected value")
                && serde_json::from_slice::<IgnoredAny>(bytes).is_ok()
        };

        if (error.is_data() || is_wrong_type()) && !is_duplicate {
            let text = error.to_string();
            // The messages for missing and unknown fields already name them.
            let lacks_field_name = ["invalid", "unknown variant", "expected"]
                .iter()
                .any(|prefix| text.starts_with(prefix));
            let field = match field_name_at(bytes, error.line(), error.column()) {
                Some(name) if lacks_field_name => format!("`{name}`: "),
                Some(_) | None => String::new(),
            };
            Problem::unprocessable(
                "bad_document",
                format!("{field}{text}; nothing was changed"),
            )
        } else {
            Problem::bad_request("bad_json", format!("{error}; nothing was changed"))
        }
    })
}

/// Returns the name of the JSON field at this line and column: the last field name before that
/// position.
fn field_name_at(bytes: &[u8], line: usize, column: usize) -> Option<String> {
    let line_offset: usize = bytes
        .split_inclusive(|byte| *byte == b'\n')
        .take(line.saturating_sub(1))
        .map(<[u8]>::len)
        .sum();
    let preceding_bytes = bytes.get(..(line_offset + column).min(bytes.len()))?;

    let colons = bytes_outside_strings(preceding_bytes).filter(|(_, byte)| *byte == b':');
    let (colon, _) = colons.last()?;
    let name = preceding_bytes
        .get(..colon)?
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

/// Refuses NULs in the strings of a request document, because a reader written in C would truncate
/// such a name.
fn check_no_nul(bytes: &[u8]) -> Result<(), Problem> {
    const NUL_ESCAPE: &[u8] = b"\\u0000";
    // This also matches `u0000` after an escaped backslash, which is not valid in a name either.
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
