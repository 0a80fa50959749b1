//! Gives each request a slot, but only once its whole body has arrived. Otherwise a thousand
//! clients that send byte by byte would keep everyone else out. A body fails if its sender loses
//! access or exceeds its share while it arrives.

use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::Method;
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use hyper::body::{Frame, SizeHint};
use parking_lot::Mutex;

use crate::problem::Problem;
use crate::route::Route;
use ringfort_base::limits::SMALL_BYTES;
use ringfort_base::time;
use ringfort_node::Node;
use ringfort_proto::access::credential::Credential;
use ringfort_runtime::admission::Slot;
use ringfort_runtime::admission::share::{Part, Pool, Share};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

pub mod download;

/// What a request holds until its response is ready.
pub struct Held {
    _slot: Option<Slot>,
    /// Receives the slot at the end of the body, which may be after this struct is dropped.
    shelf: Option<Shelf>,
    _open: Option<Part>,
    in_line: Duration,
}

/// Holds the slot once the body has arrived, with the body's part of a share and the [`Waits`].
type Shelf = Arc<Mutex<Option<(Slot, Option<Metered>, Waits)>>>;

/// How long a request has waited for its slot, and for its body. The clock is read only if it did
/// wait.
type Waits = (Duration, Duration);

impl Held {
    pub(super) fn release(mut self) -> Waits {
        let arrived = self.shelf.take().and_then(|shelf| shelf.lock().take());
        arrived.map_or((self.in_line, Duration::ZERO), |(.., waits)| waits)
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        if let Some(shelf) = &self.shelf {
            drop(shelf.lock().take());
        }
    }
}

/// Takes a slot for a request: at once if it has no body, or else at the end of the body. The body
/// then fails with [`NodeError::Busy`] if no slot is free in time.
pub async fn take_slot(
    node: &Node,
    route: &Route,
    request: &mut Request,
) -> Result<Held, NodeError> {
    let share = request
        .extensions()
        .get()
        .and_then(|caller: &Caller| caller.share.clone());
    let open = share
        .as_ref()
        .map(|share| share.take(Pool::Requests, 1))
        .transpose()?;
    if let Some(share) = share.as_ref().filter(|_| route.method != "GET") {
        // The response to a write cannot be refused, so earlier ones may have overdrawn the share.
        share.take(Pool::Answers, 0)?;
        if !share.is_of_device() {
            share.set_volume(node.configuration.now().token_volume);
        }
    }
    let writer = share.as_ref().filter(|_| route.stores);
    let key_bytes = request.uri().path().len();
    if route.takes_file {
        return Ok(Held {
            _slot: None,
            shelf: None,
            _open: open,
            in_line: Duration::ZERO,
        });
    }
    let reads_no_body = [Method::GET, Method::HEAD, Method::DELETE].contains(request.method());
    if reads_no_body || request.body().is_end_stream() {
        writer.map_or(Ok(()), |share| share.admit_write(key_bytes))?;
        let (slot, in_line) = match node.permits.enter(share.as_deref()) {
            Some(slot) => (slot, Duration::ZERO),
            None => {
                let began = time::mono();
                (
                    Box::pin(node.permits.clone().wait_to_enter(share)).await?,
                    began.elapsed(),
                )
            }
        };
        return Ok(Held {
            _slot: Some(slot),
            shelf: None,
            _open: open,
            in_line,
        });
    }
    // Both are checked again at the end of the body. This early check saves the client from sending
    // it in vain.
    writer.map_or(Ok(()), Share::check_volume)?;
    if node.permits.is_full() {
        return Err(NodeError::Busy);
    }
    let shelf = Shelf::default();
    let arriving = Arriving {
        node: node.clone(),
        body: std::mem::take(request.body_mut()),
        shelf: Arc::clone(&shelf),
        in_line: None,
        arrived: false,
        credential: request.extensions().get().and_then(Caller::credential),
        waits_since: None,
        in_line_since: None,
        metered: share.map(|share| Metered::new(share, route.stores.then_some(key_bytes))),
    };
    *request.body_mut() = Body::new(arriving);
    Ok(Held {
        _slot: None,
        shelf: Some(shelf),
        _open: open,
        in_line: Duration::ZERO,
    })
}

/// A large response's part of a share. It is held until the client has read the last byte.
#[derive(Clone)]
pub(super) struct AnswerPart {
    _part: Arc<Part>,
}

/// Counts a large response in the caller's share. Only a read can be refused here, because anything
/// else has taken effect.
pub(super) fn meter_answer(share: &Arc<Share>, route: &Route, mut response: Response) -> Response {
    let bytes = response
        .body()
        .size_hint()
        .exact()
        .and_then(|bytes| usize::try_from(bytes).ok());
    let Some(bytes) = bytes.filter(|bytes| *bytes > SMALL_BYTES) else {
        return response;
    };
    let part = if route.method == "GET" {
        share.take(Pool::Answers, bytes)
    } else {
        Ok(share.overdraw(Pool::Answers, bytes))
    };
    match part {
        Ok(part) => drop(response.extensions_mut().insert(AnswerPart {
            _part: Arc::new(part),
        })),
        Err(error) => response = Problem::from(error).into_response(),
    }
    response
}

/// Counts a body in its sender's share.
struct Metered {
    share: Arc<Share>,
    small: Part,
    large: Part,
    bytes: usize,
    /// Set for a write that has not been counted against the volume yet.
    key_bytes: Option<usize>,
}

impl Metered {
    fn new(share: Arc<Share>, key_bytes: Option<usize>) -> Self {
        let small = share.overdraw(Pool::SmallBodies, 0);
        let large = share.overdraw(Pool::Bodies, 0);
        Self {
            share,
            small,
            large,
            bytes: 0,
            key_bytes,
        }
    }

    fn add(&mut self, bytes: usize) -> Result<(), NodeError> {
        self.bytes += bytes;
        if Pool::of_body(self.bytes) == Pool::SmallBodies {
            self.small.grow(bytes)
        } else {
            self.large.grow(bytes)
        }
    }

    fn end(&mut self) -> Result<(), NodeError> {
        self.key_bytes.take().map_or(Ok(()), |key_bytes| {
            self.share.admit_write(key_bytes + self.bytes)
        })
    }
}

type BodyError = Box<dyn Error + Send + Sync>;

struct Arriving {
    node: Node,
    body: Body,
    shelf: Shelf,
    /// The body has ended, and the request waits for a slot.
    in_line: Option<BoxFuture<'static, Result<Slot, NodeError>>>,
    arrived: bool,
    credential: Option<Credential>,
    /// The body did not arrive with the head, so the gate's check may be out of date.
    waits_since: Option<Instant>,
    in_line_since: Option<Instant>,
    metered: Option<Metered>,
}

impl Arriving {
    fn poll_slot(&mut self, context: &mut Context<'_>) -> Poll<Result<Slot, NodeError>> {
        self.metered.as_mut().map_or(Ok(()), Metered::end)?;
        let share = self.metered.as_ref().map(|metered| &metered.share);
        if self.in_line.is_none()
            && let Some(slot) = self.node.permits.enter(share.map(Arc::as_ref))
        {
            return Poll::Ready(Ok(slot));
        }
        self.in_line_since.get_or_insert_with(time::mono);
        let wait = || self.node.permits.clone().wait_to_enter(share.cloned());
        self.in_line
            .get_or_insert_with(|| Box::pin(wait()))
            .as_mut()
            .poll(context)
    }

    fn poll_next(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<Frame<Bytes>>, BodyError>> {
        if self.waits_since.is_some()
            && let Some(credential) = &self.credential
        {
            self.node.control.check_credential(credential)?;
        }
        let polled = if self.in_line.is_some() {
            Poll::Ready(None)
        } else {
            Pin::new(&mut self.body).poll_frame(context)
        };
        if polled.is_pending() {
            self.waits_since.get_or_insert_with(time::mono);
        }
        let frame = ready!(polled)
            .transpose()
            .map_err(axum::Error::into_inner)?;
        if let Some((metered, bytes)) = self
            .metered
            .as_mut()
            .zip(frame.as_ref().and_then(Frame::data_ref))
        {
            metered.add(bytes.len())?;
        }
        if frame.is_none() && !self.arrived {
            let slot = ready!(self.poll_slot(context));
            self.arrived = true;
            let in_line = self
                .in_line_since
                .map(|since| since.elapsed())
                .unwrap_or_default();
            let body = self
                .waits_since
                .map(|since| since.elapsed().saturating_sub(in_line))
                .unwrap_or_default();
            *self.shelf.lock() = Some((slot?, self.metered.take(), (in_line, body)));
        }
        Poll::Ready(Ok(frame))
    }
}

impl HttpBody for Arriving {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        self.poll_next(context).map(Result::transpose)
    }

    fn is_end_stream(&self) -> bool {
        self.arrived && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
