//! Admission control: a request needs one of the node's limited request slots. It acquires the slot
//! only after its whole body has arrived, so that slow senders cannot occupy all slots.
//!
//! A "share" is one caller's quota of the node's resources. Reading a body fails if the sender
//! exceeds its share, or loses access during the upload.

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

use crate::path::APP_PREFIX;
use crate::problem::Problem;
use crate::route::Route;
use ringfort_apps::served::MayHaveWritten;
use ringfort_base::limits::SMALL_BODY_BYTES_MAX;
use ringfort_base::time;
use ringfort_node::Node;
use ringfort_proto::control::credential::Credential;
use ringfort_runtime::admission::RequestSlot;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::share::{Pool, Share, SharePermit};

pub mod download;

/// The permits that a request holds until its response is ready.
pub struct RequestPermits {
    _slot: Option<RequestSlot>,
    /// Receives the slot from [`AdmittingBody`] once the body has arrived. `None` if the slot is
    /// not acquired that way. The body may outlive `RequestPermits`.
    slot_cell: Option<SlotCell>,
    _request_count_permit: Option<SharePermit>,
    slot_wait: Duration,
}

/// Empty until the body has arrived. Then it holds the slot, the meter that charges the body to the
/// caller's share, and the [`WaitTimes`].
type SlotCell = Arc<Mutex<Option<(RequestSlot, Option<BodyMeter>, WaitTimes)>>>;

/// How long a request waited for its slot, and how long for its body. Each is zero if there was no
/// wait.
type WaitTimes = (Duration, Duration);

impl RequestPermits {
    /// Releases the permits, and returns how long the request has waited.
    pub(super) fn release(mut self) -> WaitTimes {
        let cell_contents = self
            .slot_cell
            .take()
            .and_then(|slot_cell| slot_cell.lock().take());
        cell_contents.map_or((self.slot_wait, Duration::ZERO), |(.., wait_times)| {
            wait_times
        })
    }
}

impl Drop for RequestPermits {
    fn drop(&mut self) {
        if let Some(slot_cell) = &self.slot_cell {
            drop(slot_cell.lock().take());
        }
    }
}

/// Acquires a slot for a request. A file upload needs no slot.
///
/// If the request has a body, the slot is acquired later, when the body has been read. That read
/// fails with [`NodeError::Busy`] if no slot becomes free in time.
pub async fn acquire_slot(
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

    // The deployed app's handlers may write even in a `GET` request.
    let may_write =
        route.method != "GET" || route.path == "/app" || route.path.starts_with(APP_PREFIX);
    if let Some(share) = &share
        && may_write
    {
        // Taking zero bytes fails only if the caller's unread responses already exceed its share.
        // Check this now, because once a write has taken effect, its response must be sent.
        share.take(Pool::Responses, 0)?;
        if !share.is_single_client() {
            share.set_write_quota(node.configuration.current().token_bytes_per_hour);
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

    let ignores_body = [Method::GET, Method::HEAD, Method::DELETE].contains(request.method());
    if ignores_body || request.body().is_end_stream() {
        if let Some(share) = write_quota_share {
            share.admit_write(path_bytes)?;
        }

        let (slot, slot_wait) = match node.permits.try_acquire_slot(share.as_deref()) {
            Some(slot) => (slot, Duration::ZERO),
            None => {
                let wait_start = time::mono();
                (
                    Box::pin(node.permits.clone().wait_for_slot(share)).await?,
                    wait_start.elapsed(),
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

    // Fail early, so that the client does not send the body in vain. The write quota and the slot
    // availability are checked again at the end of the body.
    if let Some(share) = write_quota_share {
        Share::check_write_quota(share)?;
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

/// Counts a large response's size against the caller's share. The charge lasts until the client has
/// read the last byte.
#[derive(Clone)]
pub(super) struct ResponseCharge {
    _permit: Arc<SharePermit>,
}

/// Charges a large response to the caller's share. If the share is exhausted, the response to a
/// read is replaced with an error. Any other response overdraws the share, because its request has
/// already taken effect.
pub(super) fn charge_response_to_share(
    share: &Arc<Share>,
    route: &Route,
    mut response: Response,
) -> Response {
    let body_bytes = response
        .body()
        .size_hint()
        .exact()
        .and_then(|body_bytes| usize::try_from(body_bytes).ok());
    let Some(body_bytes) = body_bytes.filter(|body_bytes| *body_bytes > SMALL_BODY_BYTES_MAX)
    else {
        return response;
    };

    let is_read = route.method == "GET" && response.extensions().get::<MayHaveWritten>().is_none();
    let permit = if is_read {
        share.take(Pool::Responses, body_bytes)
    } else {
        Ok(share.overdraw(Pool::Responses, body_bytes))
    };
    match permit {
        Ok(permit) => drop(response.extensions_mut().insert(ResponseCharge {
            _permit: Arc::new(permit),
        })),
        Err(error) => response = Problem::from(error).into_response(),
    }
    response
}

/// Charges a request body to its sender's share.
struct BodyMeter {
    share: Arc<Share>,
    small_body_permit: SharePermit,
    large_body_permit: SharePermit,
    received_bytes: usize,
    /// The length of the URL path. The write quota is charged for the body plus this length, which
    /// approximates the key's size. `None` if the request is not a write, or has already been
    /// charged.
    path_bytes: Option<usize>,
}

impl BodyMeter {
    fn new(share: Arc<Share>, path_bytes: Option<usize>) -> Self {
        let small_body_permit = share.overdraw(Pool::SmallBodies, 0);
        let large_body_permit = share.overdraw(Pool::LargeBodies, 0);
        Self {
            share,
            small_body_permit,
            large_body_permit,
            received_bytes: 0,
            path_bytes,
        }
    }

    fn add(&mut self, bytes: usize) -> Result<(), NodeError> {
        self.received_bytes += bytes;
        if Pool::of_body(self.received_bytes) == Pool::SmallBodies {
            self.small_body_permit.grow(bytes)
        } else {
            self.large_body_permit.grow(bytes)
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

/// A request body that acquires the request's slot when its last byte has arrived.
struct AdmittingBody {
    node: Node,
    body: Body,
    slot_cell: SlotCell,
    /// The future that waits for a slot. It is set if no slot is free when the body ends.
    slot_future: Option<BoxFuture<'static, Result<RequestSlot, NodeError>>>,
    has_fully_arrived: bool,
    credential: Option<Credential>,
    /// When the request started to wait for its body. Once this is set, each poll checks
    /// `credential` again, because the credential may be revoked during the wait.
    body_wait_since: Option<Instant>,
    slot_wait_since: Option<Instant>,
    body_meter: Option<BodyMeter>,
}

impl AdmittingBody {
    fn poll_slot(&mut self, context: &mut Context<'_>) -> Poll<Result<RequestSlot, NodeError>> {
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
        let wait_for_slot = || self.node.permits.clone().wait_for_slot(share.cloned());
        self.slot_future
            .get_or_insert_with(|| Box::pin(wait_for_slot()))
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

        let frame_poll = if self.slot_future.is_some() {
            Poll::Ready(None)
        } else {
            Pin::new(&mut self.body).poll_frame(context)
        };
        if frame_poll.is_pending() {
            self.body_wait_since.get_or_insert_with(time::mono);
        }

        let frame = ready!(frame_poll)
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
