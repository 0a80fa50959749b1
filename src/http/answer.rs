//! Sends a response in chunks. The bytes that a slow reader has not taken are counted and limited,
//! and the response can be cut off.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes, HttpBody};
use axum::http::{Response, Version};
use axum::response::IntoResponse;
use hyper::body::{Frame, SizeHint};
use tokio::sync::OwnedSemaphorePermit;

use crate::admission::AnswerPart;
use crate::admission::download::FileBody;
use crate::connection::Exchange;
use crate::connections::ConnectionTable;
use crate::problem::Problem;
use ringfort_base::limits::{ANSWER_PIECE_BYTES, H2_PIECE_BYTES, SMALL_BYTES};
use ringfort_runtime::error::NodeError;

/// Marks a response whose body stays in memory anyway, so that it needs none of the budget for
/// responses.
#[derive(Clone, Copy)]
pub(super) struct SharedBody;

/// The body of a response.
pub struct Answer {
    body: Body,
    /// Bytes read from `body` and not yet passed on.
    rest: Bytes,
    piece_bytes: usize,
    exchange: Exchange,
    _room: Option<OwnedSemaphorePermit>,
    _of_share: Option<AnswerPart>,
}

/// Reserves memory for a response and wraps its body. Returns a 503 instead if there is no memory.
pub async fn hand_over(
    connections: &ConnectionTable,
    exchange: Exchange,
    version: Version,
    response: Response<Body>,
) -> Response<Answer> {
    let piece_bytes = if version == Version::HTTP_2 {
        H2_PIECE_BYTES
    } else {
        ANSWER_PIECE_BYTES
    };
    let bytes = response
        .body()
        .size_hint()
        .exact()
        .and_then(|bytes| usize::try_from(bytes).ok())
        .unwrap_or(0);
    if bytes == 0 && response.extensions().get::<FileBody>().is_some() {
        exchange.mark_as_file();
    }
    let mut response = response;
    let mut room = None;
    let mut of_share = None;
    if bytes > SMALL_BYTES && response.extensions().get::<SharedBody>().is_none() {
        of_share = response.extensions_mut().remove::<AnswerPart>();
        room = Box::pin(connections.room_for(bytes)).await;
        if room.is_none() {
            response = busy();
        }
    }
    response.map(|body| Answer {
        body,
        rest: Bytes::new(),
        piece_bytes,
        exchange,
        _room: room,
        _of_share: of_share,
    })
}

fn busy() -> Response<Body> {
    // A write's receipt is small: this can only be a read.
    Problem::from(NodeError::Busy).into_response()
}

impl HttpBody for Answer {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        this.exchange.taken();
        if this.rest.is_empty() {
            match ready!(Pin::new(&mut this.body).poll_frame(context)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(bytes) if bytes.len() <= this.piece_bytes => {
                        this.exchange.hand_out(bytes.len() as u64);
                        return Poll::Ready(Some(Ok(Frame::data(bytes))));
                    }
                    Ok(bytes) => this.rest = bytes,
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                other => return Poll::Ready(other),
            }
        }
        let piece = if this.rest.len() > this.piece_bytes {
            this.rest.split_to(this.piece_bytes)
        } else {
            // Copied, so that the last piece does not keep all others in memory.
            Bytes::copy_from_slice(&std::mem::take(&mut this.rest))
        };
        this.exchange.hand_out(piece.len() as u64);
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let mut hint = self.body.size_hint();
        let rest = self.rest.len() as u64;
        if let Some(upper) = hint.upper() {
            hint.set_upper(upper + rest);
        }
        hint.set_lower(hint.lower() + rest);
        hint
    }
}
