//! Serves long polls, which are requests that wait for a change. A long poll must not hold one of
//! the node's limited request slots, because waiting devices could then occupy all slots. Its
//! handler therefore returns a placeholder response. The access middleware releases the slot, and
//! then waits for the real response.

use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::problem::Problem;
use crate::query::Query;
use ringfort_base::{rng, units};
use ringfort_node::Node;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::share_owner::ShareOwner;

/// The longest wait. Proxies and NAT gateways drop connections that are idle for longer.
const WAIT_MS_MAX: u64 = 5 * 60_000;
/// The status of the placeholder response. It is never sent to a client.
const PLACEHOLDER_STATUS: StatusCode = StatusCode::PROCESSING;

#[derive(Clone)]
struct DeferredResponse(Arc<Mutex<Option<BoxFuture<'static, Response>>>>);

/// Returns the wait that the client requests by `?wait=60s` or `Prefer: wait=60` (RFC 7240). The
/// wait is shortened by a random jitter of up to 5 %, so that devices do not all poll again at the
/// same moment. Fails with a 422 if `?wait=` is invalid or too long.
pub fn requested_wait(query: &Query, headers: &HeaderMap) -> Result<Option<Duration>, Problem> {
    let out_of_range =
        |reason: &str| Problem::unprocessable("out_of_range", format!("wait: {reason}"));
    let wait_ms = match query.text("wait")? {
        Some(text) => {
            units::parse_duration_ms(text).map_err(|error| out_of_range(&error.to_string()))?
        }
        None => preferred_wait_s(headers)
            .unwrap_or(0)
            .saturating_mul(1000)
            .min(WAIT_MS_MAX),
    };
    if wait_ms > WAIT_MS_MAX {
        return Err(out_of_range("5m is the longest"));
    }

    let jitter_ms = || rng::nonzero_u64().unwrap_or(0) % (wait_ms / 20 + 1);
    Ok((wait_ms > 0).then(|| Duration::from_millis(wait_ms - jitter_ms())))
}

fn preferred_wait_s(headers: &HeaderMap) -> Option<u64> {
    let header_values = headers
        .get_all("prefer")
        .into_iter()
        .filter_map(|header_value| header_value.to_str().ok());
    let mut preferences = header_values
        .flat_map(|header_value| header_value.split(','))
        .filter_map(|preference| preference.split(';').next()?.split_once('='));
    let (_, seconds) = preferences.find(|(name, _)| name.trim().eq_ignore_ascii_case("wait"))?;
    seconds.trim().trim_matches('"').parse().ok()
}

/// Starts a long poll that responds with `deferred_response`, except in two cases:
/// - If too many requests already wait, or this node is draining or stopping, responds with
///   `immediate_response` and a `Retry-After` header.
/// - If a device has used up its own quota of long polls, responds with an error.
pub fn respond(
    node: &Node,
    caller: &Caller,
    mut immediate_response: Response,
    deferred_response: impl Future<Output = Result<Response, Problem>> + Send + 'static,
) -> Response {
    let permit = match node.permits.acquire_long_poll(caller) {
        Ok(permit) if !node.cluster.is_draining_or_stopping() => permit,
        Err(
            error @ NodeError::ShareUsedUp {
                owner: ShareOwner::Device(_),
                ..
            },
        ) => {
            return Problem::from(error).into_response();
        }
        Ok(_) | Err(_) => {
            immediate_response
                .headers_mut()
                .insert(header::RETRY_AFTER, HeaderValue::from_static("5"));
            return immediate_response;
        }
    };

    respond_without_slot(Box::pin(async move {
        let _permit = permit;
        deferred_response.await.into_response()
    }))
}

/// Responds with `deferred_response` after the request's slot is released. This function takes no
/// permit, so the calling code must limit the number of waiting requests.
pub fn respond_without_slot(deferred_response: BoxFuture<'static, Response>) -> Response {
    let mut placeholder = PLACEHOLDER_STATUS.into_response();
    placeholder
        .extensions_mut()
        .insert(DeferredResponse(Arc::new(Mutex::new(Some(
            deferred_response,
        )))));
    placeholder
}

/// Removes and returns the future that a placeholder response carries. Returns `None` for any other
/// response.
pub(super) fn take_deferred(response: &Response) -> Option<BoxFuture<'static, Response>> {
    if response.status() != PLACEHOLDER_STATUS {
        return None;
    }
    response
        .extensions()
        .get::<DeferredResponse>()?
        .0
        .lock()
        .take()
}
