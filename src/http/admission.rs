//! A request takes a slot only when its whole body has arrived: a thousand clients that send theirs byte by byte would
//! otherwise keep everyone else out. A body fails if its sender loses access while it arrives.

use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::Method;
use futures_util::future::BoxFuture;
use hyper::body::{Frame, SizeHint};
use parking_lot::{Mutex, MutexGuard};

use ringfort_node::Node;
use ringfort_node::access::Caller;
use ringfort_node::error::NodeError;
use ringfort_node::kv::admission::Permit;
use ringfort_proto::access::credential::Credential;

pub mod download;

/// The place of a request, until its answer is made.
pub enum Held {
    /// It was taken before the handler began.
    Now(Permit),
    /// It is taken with the end of the body, which may be after this is gone.
    WithBody(PermitSlot),
}

/// Where the place is put once the body has come.
#[derive(Clone, Default)]
pub struct PermitSlot(Arc<Mutex<Option<Permit>>>);

impl PermitSlot {
    fn lock(&self) -> MutexGuard<'_, Option<Permit>> {
        self.0.lock()
    }
}

impl Held {
    /// The answer is made.
    pub fn release(self) {
        if let Self::WithBody(shelf) = self {
            drop(shelf.lock().take());
        }
    }
}

/// Takes a slot for a request: now if it has no body to wait for, else at the end of the body, which then fails with
/// [`NodeError::Busy`] if no slot comes free in time.
///
/// # Errors
/// [`NodeError::Busy`].
pub async fn take_slot(node: &Node, request: &mut Request) -> Result<Held, NodeError> {
    let reads_no_body = [Method::GET, Method::HEAD, Method::DELETE].contains(request.method());
    if reads_no_body || request.body().is_end_stream() {
        if let Ok(permit) = node.permits().enter() {
            return Ok(Held::Now(permit));
        }
        return Box::pin(node.permits().clone().wait_to_enter()).await.map(Held::Now);
    }
    // Asked again when the body has come; now, because nobody should send one for nothing.
    if node.permits().is_full() {
        return Err(NodeError::Busy);
    }
    let (shelf, body) = (PermitSlot::default(), std::mem::take(request.body_mut()));
    let credential = request.extensions().get().and_then(Caller::credential);
    let arriving = Arriving {
        node: node.clone(),
        body,
        shelf: shelf.clone(),
        in_line: None,
        arrived: false,
        credential,
        waited: false,
    };
    *request.body_mut() = Body::new(arriving);
    Ok(Held::WithBody(shelf))
}

struct Arriving {
    node: Node,
    body: Body,
    shelf: PermitSlot,
    /// The body has ended, and the request waits for a slot.
    in_line: Option<BoxFuture<'static, Result<Permit, NodeError>>>,
    arrived: bool,
    credential: Option<Credential>,
    /// The body did not arrive with the head, so the gate's check may be out of date.
    waited: bool,
}

impl Arriving {
    fn poll_permit(&mut self, context: &mut Context<'_>) -> Poll<Result<Permit, NodeError>> {
        if self.in_line.is_none()
            && let Ok(permit) = self.node.permits().enter()
        {
            return Poll::Ready(Ok(permit));
        }
        self.in_line.get_or_insert_with(|| Box::pin(self.node.permits().clone().wait_to_enter())).as_mut().poll(context)
    }
}

impl HttpBody for Arriving {
    type Data = Bytes;
    type Error = Box<dyn Error + Send + Sync>;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if self.waited
            && let Some(credential) = &self.credential
            && let Err(error) = self.node.control().check_credential(credential)
        {
            return Poll::Ready(Some(Err(error.into())));
        }
        let polled =
            if self.in_line.is_some() { Poll::Ready(None) } else { Pin::new(&mut self.body).poll_frame(context) };
        self.waited |= polled.is_pending();
        let frame = ready!(polled);
        if frame.is_none() && !self.arrived {
            let permit = ready!(self.poll_permit(context));
            self.arrived = true;
            match permit {
                Ok(place) => *self.shelf.lock() = Some(place),
                Err(busy) => return Poll::Ready(Some(Err(busy.into()))),
            }
        }
        Poll::Ready(frame.map(|frame| frame.map_err(axum::Error::into_inner)))
    }

    fn is_end_stream(&self) -> bool {
        self.arrived && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
