//! Admission control: gives each request one of the node's limited request slots, but only once its
//! whole body has arrived. Otherwise a thousand clients that send byte by byte would keep everyone
//! else out. Reading a body fails if its sender loses access meanwhile, or exceeds its share (the
//! per-caller quota of the node's resources).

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
use ringfort_base::limits::SMALL_BODY_BYTES_MAX;
use ringfort_base::time;
use ringfort_node::Node;
use ringfort_proto::control::credential::Credential;
use ringfort_runtime::admission::Slot;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::share::{Pool, Share, SharePermit};

pub mod download;

/// The permits that a request holds until its response is ready.
pub struct RequestPermits {
    _slot: Option<Slot>,
    /// [`AdmittingBody`] stores the slot here when the last byte of the body arrives, which may be
    /// after this struct is dropped.
    slot_cell: Option<SlotCell>,
    _request_count_permit: Option<SharePermit>,
    slot_wait: Duration,
}

/// Holds the slot once the body has arrived, together with the body's charge against the caller's
/// share, and the [`WaitTimes`].
type SlotCell = Arc<Mutex<Option<(Slot, Option<BodyMeter>, WaitTimes)>>>;

/// How long a request has waited for its slot, and how long for its body. The clock is read only if
/// the request did wait.
type WaitTimes = (Duration, Duration);

impl RequestPermits {
    /// Releases the permits, and returns how long the request has waited.
    pub(super) fn release(mut self) -> WaitTimes {
        let cell_contents = self
            .slot_cell
            .take()
            .and_then(|slot_cell| slot_cell.lock().take());
        cell_contents.map_or((self.slot_wait, Duration::ZERO), |(.., waits)| waits)
    }
}

impl Drop for RequestPermits {
    fn drop(&mut self) {
        if let Some(slot_cell) = &self.slot_cell {
            drop(slot_cell.lock().take());
        }
    }
}

/// Takes a slot for a request: at once if it has no body, or else at the end of the body. The body
/// then fails with [`NodeError::Busy`] if no slot is free in time.
pub async fn take_slot(
    node: &Node,
    route: &Route,
    request: &mut Request,
) -> Result<RequestPermits, NodeError> {
    let share = request
        .extensions()
        .get()
        .and_then(|caller: &Caller| caller.share.clone());
    let request_count_permit = share
        .as_ref()
        .map(|share| share.take(Pool::Requests, 1))
        .transpose()?;

    if let Some(share) = &share
        && route.method != "GET"
    {
        // The response to a write is always sent, even if it exceeds the caller's share of response
        // memory. Refuse a new write while that share is exceeded: taking zero bytes fails exactly
        // then.
        share.take(Pool::Responses, 0)?;
        if !share.is_single_client() {
            share.set_volume(node.configuration.current().token_bytes_per_hour);
        }
    }

    let write_quota_share = if route.uses_write_quota {
        share.as_ref()
    } else {
        None
    };
    let path_bytes = request.uri().path().len();
    if route.has_file_body {
        return Ok(RequestPermits {
            _slot: None,
            slot_cell: None,
            _request_count_permit: request_count_permit,
            slot_wait: Duration::ZERO,
        });
    }

    let reads_no_body = [Method::GET, Method::HEAD, Method::DELETE].contains(request.method());
    if reads_no_body || request.body().is_end_stream() {
        if let Some(share) = write_quota_share {
            share.admit_write(path_bytes)?;
        }

        let (slot, slot_wait) = match node.permits.try_acquire_slot(share.as_deref()) {
            Some(slot) => (slot, Duration::ZERO),
            None => {
                let started = time::mono();
                (
                    Box::pin(node.permits.clone().wait_for_slot(share)).await?,
                    started.elapsed(),
                )
            }
        };
        return Ok(RequestPermits {
            _slot: Some(slot),
            slot_cell: None,
            _request_count_permit: request_count_permit,
            slot_wait,
        });
    }

    // The write quota and the free slots are checked again at the end of the body. This early check
    // saves the client from sending the body in vain.
    if let Some(share) = write_quota_share {
        Share::check_volume(share)?;
    }
    if node.permits.is_queue_full() {
        return Err(NodeError::Busy);
    }

    let slot_cell = SlotCell::default();
    let admitting_body = AdmittingBody {
        node: node.clone(),
        body: std::mem::take(request.body_mut()),
        slot_cell: Arc::clone(&slot_cell),
        slot_future: None,
        has_fully_arrived: false,
        credential: request.extensions().get().and_then(Caller::credential),
        body_wait_since: None,
        slot_wait_since: None,
        body_meter: share
            .map(|share| BodyMeter::new(share, route.uses_write_quota.then_some(path_bytes))),
    };
    *request.body_mut() = Body::new(admitting_body);
    Ok(RequestPermits {
        _slot: None,
        slot_cell: Some(slot_cell),
        _request_count_permit: request_count_permit,
        slot_wait: Duration::ZERO,
    })
}

/// A large response's usage of the caller's share. It is held until the client has read the last
/// byte.
#[derive(Clone)]
pub(super) struct ResponseUsage {
    _usage: Arc<SharePermit>,
}

/// Charges a large response to the caller's share. Only a read can be refused here, because any
/// other request has already taken effect.
pub(super) fn charge_response_to_share(
    share: &Arc<Share>,
    route: &Route,
    mut response: Response,
) -> Response {
    let bytes = response
        .body()
        .size_hint()
        .exact()
        .and_then(|bytes| usize::try_from(bytes).ok());
    let Some(bytes) = bytes.filter(|bytes| *bytes > SMALL_BODY_BYTES_MAX) else {
        return response;
    };

    let usage = if route.method == "GET" {
        share.take(Pool::Responses, bytes)
    } else {
        Ok(share.overdraw(Pool::Responses, bytes))
    };
    match usage {
        Ok(usage) => drop(response.extensions_mut().insert(ResponseUsage {
            _usage: Arc::new(usage),
        })),
        Err(error) => response = Problem::from(error).into_response(),
    }
    response
}

/// Charges a request body to its sender's share.
struct BodyMeter {
    share: Arc<Share>,
    small_body_usage: SharePermit,
    large_body_usage: SharePermit,
    received_bytes: usize,
    /// The length of the URL path, which stands in for the key's size. `None` unless the request is
    /// a write that has yet to be charged to the write quota.
    path_bytes: Option<usize>,
}

impl BodyMeter {
    fn new(share: Arc<Share>, path_bytes: Option<usize>) -> Self {
        let small_body_usage = share.overdraw(Pool::SmallBodies, 0);
        let large_body_usage = share.overdraw(Pool::Bodies, 0);
        Self {
            share,
            small_body_usage,
            large_body_usage,
            received_bytes: 0,
            path_bytes,
        }
    }

    fn add(&mut self, bytes: usize) -> Result<(), NodeError> {
        self.received_bytes += bytes;
        if Pool::of_body(self.received_bytes) == Pool::SmallBodies {
            self.small_body_usage.grow(bytes)
        } else {
            self.large_body_usage.grow(bytes)
        }
    }

    fn charge_write(&mut self) -> Result<(), NodeError> {
        match self.path_bytes.take() {
            Some(path_bytes) => self.share.admit_write(path_bytes + self.received_bytes),
            None => Ok(()),
        }
    }
}

type BodyError = Box<dyn Error + Send + Sync>;

/// A request body that takes the request's slot when its last byte has arrived.
struct AdmittingBody {
    node: Node,
    body: Body,
    slot_cell: SlotCell,
    /// The wait for a slot, which begins when the body has ended and no slot is free.
    slot_future: Option<BoxFuture<'static, Result<Slot, NodeError>>>,
    has_fully_arrived: bool,
    credential: Option<Credential>,
    /// When the request began to wait for its body. From then on the credential is checked again at
    /// each poll, because it may have been revoked during the wait.
    body_wait_since: Option<Instant>,
    slot_wait_since: Option<Instant>,
    body_meter: Option<BodyMeter>,
}

impl AdmittingBody {
    fn poll_slot(&mut self, context: &mut Context<'_>) -> Poll<Result<Slot, NodeError>> {
        if let Some(body_meter) = &mut self.body_meter {
            body_meter.charge_write()?;
        }

        let share = self.body_meter.as_ref().map(|body_meter| &body_meter.share);
        if self.slot_future.is_none()
            && let Some(slot) = self.node.permits.try_acquire_slot(share.map(Arc::as_ref))
        {
            return Poll::Ready(Ok(slot));
        }

        self.slot_wait_since.get_or_insert_with(time::mono);
        let wait = || self.node.permits.clone().wait_for_slot(share.cloned());
        self.slot_future
            .get_or_insert_with(|| Box::pin(wait()))
            .as_mut()
            .poll(context)
    }

    fn poll_next(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<Frame<Bytes>>, BodyError>> {
        if self.body_wait_since.is_some()
            && let Some(credential) = &self.credential
        {
            self.node.control.check_credential(credential)?;
        }

        let polled = if self.slot_future.is_some() {
            Poll::Ready(None)
        } else {
            Pin::new(&mut self.body).poll_frame(context)
        };
        if polled.is_pending() {
            self.body_wait_since.get_or_insert_with(time::mono);
        }

        let frame = ready!(polled)
            .transpose()
            .map_err(axum::Error::into_inner)?;
        if let Some(body_meter) = &mut self.body_meter
            && let Some(bytes) = frame.as_ref().and_then(Frame::data_ref)
        {
            body_meter.add(bytes.len())?;
        }

        if frame.is_none() && !self.has_fully_arrived {
            let slot = ready!(self.poll_slot(context));
            self.has_fully_arrived = true;

            let slot_wait = self
                .slot_wait_since
                .map(|since| since.elapsed())
                .unwrap_or_default();
            let body_wait = self
                .body_wait_since
                .map(|since| since.elapsed().saturating_sub(slot_wait))
                .unwrap_or_default();
            *self.slot_cell.lock() = Some((slot?, self.body_meter.take(), (slot_wait, body_wait)));
        }
        Poll::Ready(Ok(frame))
    }
}

impl HttpBody for AdmittingBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        self.poll_next(context).map(Result::transpose)
    }

    fn is_end_stream(&self) -> bool {
        self.has_fully_arrived && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
