//! Handles the requests of one connection. Both request parsers use this module: hyper, and the
//! fast path (this crate's own parser for simple requests).

use std::cell::RefCell;

use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use axum::body::Body;
use axum::http::{HeaderValue, Request, Response, StatusCode, header};
use axum::response::IntoResponse;
use futures_util::future::{self, FutureExt};

use tokio::sync::watch;

use crate::answer::ResponseBody;
use crate::connection::OpenConnection;
use crate::connections::ConnectionTable;
use crate::peer::Peer;
use crate::problem::Problem;
use crate::served::ServedRoutes;
use crate::{answer, cors, tls};
use ringfort_base::pulse;
use ringfort_base::time::WallTime;
use ringfort_runtime::worker;

/// The end of the year 9999, in Unix milliseconds. The `Date` header cannot express a later time.
const DATE_MS_MAX: u64 = 253_402_300_799_999;

/// What all requests of a connection have in common.
pub(super) struct ConnectionContext {
    pub(super) routes: Arc<ServedRoutes>,
    pub(super) connection_table: ConnectionTable,
    pub(super) connection: Arc<OpenConnection>,
    pub(super) peer: Peer,
    /// How many pauses (suspensions of the whole process) had occurred when the connection was
    /// accepted.
    pub(super) pause_count_at_accept: u64,
}

impl ConnectionContext {
    /// Handles one request. The connection records the start of the request at once, before the
    /// future is polled.
    pub(super) fn respond(
        &self,
        mut request: Request<Body>,
    ) -> impl Future<Output = io::Result<Response<ResponseBody>>> + Send + use<> {
        // Drop the request if the process has been paused since it accepted the connection, because
        // the client has probably timed out by now. The control socket is exempt: its client is an
        // operator, who keeps waiting.
        let may_predate_pause =
            self.peer != Peer::ControlSocket && pulse::pause_count() != self.pause_count_at_accept;

        let open_request = self.connection.begin_request();
        let version = request.version();
        let is_read = request.method().is_safe();
        let peer = self.peer;
        request.extensions_mut().insert(peer);
        let routes = Arc::clone(&self.routes);
        let connections = self.connection_table.clone();

        async move {
            if may_predate_pause {
                return Err(io::Error::other(
                    "this process stood still; its connections of before are dropped",
                ));
            }

            let cors_origin = routes
                .node()
                .and_then(|node| cors::allowed_origin(node, &request, routes.is_web_port));
            let response_future = future::lazy(|_| routes.respond(request)).flatten();
            let response = response_or_500(
                AssertUnwindSafe(worker::with_name("request", response_future))
                    .catch_unwind()
                    .await,
            );

            // `wrap_response` may replace the response, so the headers are added only
            // afterwards.
            let mut response =
                answer::wrap_response(&connections, open_request, version, is_read, response).await;
            if let Some(cors_origin) = cors_origin {
                cors::add_allow_headers(response.headers_mut(), cors_origin);
            }
            response.headers_mut().insert(header::DATE, date_header());
            if peer.is_tls() && !peer.is_loopback() {
                response
                    .headers_mut()
                    .insert(header::STRICT_TRANSPORT_SECURITY, tls::HSTS_HEADER_VALUE);
            }
            Ok(response)
        }
    }
}

/// Returns the `Date` header. hyper's built-in date cache is not used, because it freezes after the
/// system clock is set back, until the clock has caught up.
fn date_header() -> HeaderValue {
    thread_local! {
        static CACHED_DATE: RefCell<(u64, HeaderValue)> = const { RefCell::new((0, HeaderValue::from_static(""))) };
    }
    let now_s = WallTime::now().as_millis().min(DATE_MS_MAX) / 1000;
    CACHED_DATE.with_borrow_mut(|(cached_second, date)| {
        if *cached_second != now_s {
            let text = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(now_s));
            (*cached_second, *date) = (
                now_s,
                HeaderValue::try_from(text).unwrap_or(HeaderValue::from_static("")),
            );
        }
        date.clone()
    })
}

/// Turns a handler's panic into a 500 response, so that the other requests of the connection
/// continue.
pub(super) fn response_or_500(
    handler_result: std::thread::Result<Response<Body>>,
) -> Response<Body> {
    match handler_result {
        Ok(response) => response,
        Err(_panic) => {
            let detail = "this node failed over the request, and reports why; whether anything was changed is not known; \
                          a second try may succeed, best on another node";
            Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "panicked", detail).into_response()
        }
    }
}

/// Waits until `stop` becomes true or its sender is dropped.
pub(super) async fn wait_for_stop(stop: &mut watch::Receiver<bool>) {
    let _wait_result = stop.wait_for(|stop| *stop).await;
}
