//! Sends a response in chunks, and tracks the client's reading progress, so that a stalled client
//! can be disconnected. A large response counts against a memory budget until the client has read
//! it.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes, HttpBody};
use axum::http::{Response, StatusCode, Version};
use axum::response::IntoResponse;
use hyper::body::{Frame, SizeHint};
use tokio::sync::OwnedSemaphorePermit;

use crate::admission::ResponseCharge;
use crate::admission::download::FileBodyMarker;
use crate::connection::OpenRequest;
use crate::connections::ConnectionTable;
use crate::problem::Problem;
use ringfort_apps::served::MayHaveWritten;
use ringfort_base::limits::{H1_CHUNK_BYTES, H2_CHUNK_BYTES, SMALL_BODY_BYTES_MAX};
use ringfort_runtime::error::NodeError;

/// Marks a response whose body is permanently in memory and shared among responses, such as a
/// static file of the deployed app. Such a body does not count against the response memory budget.
#[derive(Clone, Copy)]
pub(super) struct SharedBodyMarker;

/// A response body that is sent in chunks, and that holds its memory permits until it is dropped.
pub struct ResponseBody {
    body: Body,
    /// Bytes read from `body` and not yet passed on.
    unsent: Bytes,
    max_chunk_bytes: usize,
    /// Records the client's reading progress.
    open_request: OpenRequest,
    _memory_permit: Option<OwnedSemaphorePermit>,
    /// Counts the response against the caller's own memory quota.
    _response_charge: Option<ResponseCharge>,
}

/// Reserves memory for a response and wraps its body. If no memory becomes available in time,
/// replaces the response with an error. `is_read_only` is true for a method such as `GET`.
pub async fn wrap_response(
    connections: &ConnectionTable,
    open_request: OpenRequest,
    version: Version,
    is_read_only: bool,
    response: Response<Body>,
) -> Response<ResponseBody> {
    let max_chunk_bytes = if version == Version::HTTP_2 {
        H2_CHUNK_BYTES
    } else {
        H1_CHUNK_BYTES
    };
    let body_bytes = response
        .body()
        .size_hint()
        .exact()
        .and_then(|body_bytes| usize::try_from(body_bytes).ok())
        .unwrap_or(0);

    if body_bytes == 0 && response.extensions().get::<FileBodyMarker>().is_some() {
        open_request.mark_as_file_download();
    }

    let mut response = response;
    let mut memory_permit = None;
    let mut response_charge = None;
    if body_bytes > SMALL_BODY_BYTES_MAX
        && response.extensions().get::<SharedBodyMarker>().is_none()
    {
        response_charge = response.extensions_mut().remove::<ResponseCharge>();
        memory_permit = Box::pin(connections.reserve_response_memory(body_bytes)).await;
        if memory_permit.is_none() {
            let is_read_only =
                is_read_only && response.extensions().get::<MayHaveWritten>().is_none();
            response = out_of_memory_problem(is_read_only).into_response();
        }
    }

    response.map(|body| ResponseBody {
        body,
        unsent: Bytes::new(),
        max_chunk_bytes,
        open_request,
        _memory_permit: memory_permit,
        _response_charge: response_charge,
    })
}

fn out_of_memory_problem(is_read_only: bool) -> Problem {
    if is_read_only {
        return NodeError::Busy.into();
    }

    // A 503 would tell the client that nothing was changed, but the handler has already run.
    let detail = "the request was handled, but this node has no memory left for its response; it may have taken effect";
    Problem::new(StatusCode::GATEWAY_TIMEOUT, "outcome_unknown", detail).with_outcome("unknown")
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        this.open_request.record_read();

        if this.unsent.is_empty() {
            match ready!(Pin::new(&mut this.body).poll_frame(context)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(bytes) if bytes.len() <= this.max_chunk_bytes => {
                        this.open_request.record_ready_bytes(bytes.len() as u64);
                        return Poll::Ready(Some(Ok(Frame::data(bytes))));
                    }
                    Ok(bytes) => this.unsent = bytes,
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                other => return Poll::Ready(other),
            }
        }

        let chunk = if this.unsent.len() > this.max_chunk_bytes {
            this.unsent.split_to(this.max_chunk_bytes)
        } else {
            // Copy the last chunk. A slice would keep the whole body's buffer alive until the chunk
            // is sent.
            Bytes::copy_from_slice(&std::mem::take(&mut this.unsent))
        };
        this.open_request.record_ready_bytes(chunk.len() as u64);
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.unsent.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let mut hint = self.body.size_hint();
        let unsent_len = self.unsent.len() as u64;
        if let Some(upper) = hint.upper() {
            hint.set_upper(upper + unsent_len);
        }
        hint.set_lower(hint.lower() + unsent_len);
        hint
    }
}
