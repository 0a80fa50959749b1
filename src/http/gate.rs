//! The access middleware runs before every handler. It checks the host, identifies the caller,
//! checks the caller's rights, and acquires one of the slots that limit concurrent requests. After
//! the handler, it records the response in the metrics.
//!
//! Access is denied by default: a route is served only if it is in the route table. The caller is
//! identified once, after routing, by the first of these that applies: the local control socket (a
//! Unix socket for operators), a bearer token, a session cookie.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use axum::body::HttpBody;
use axum::extract::{MatchedPath, Request, State};
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use ringfort_apps::call::WebCaller;
use ringfort_apps::host::NestedCaller;
use ringfort_features::fleets;
use ringfort_features::fleets::AdmissionError;

use crate::admission::RequestPermits;
use crate::count::{self, RequestTracker};
use crate::peer::{self, Peer, bearer_token};
use crate::problem::Problem;

use crate::route::{DirectHandler, RefusedRequest, Route, RouteEntry, RouteTable, is_value_route};
use crate::{admission, cookie, cors, host, long_poll, origin, path, reach};
use ringfort_admin::access::CredentialError;
use ringfort_base::{flight, time};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::standby::Closure;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::drill;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::share::{Pool, SharePermit};
use ringfort_runtime::telemetry::Operation;

/// The delay before a 429 response. It slows down a device that ignores `Retry-After` and retries
/// in a tight loop. Without the delay, refusing such a device would cost as much as serving it.
pub(super) const RATE_LIMIT_DELAY: Duration = Duration::from_millis(200);
/// How long a rate-limited range request may wait to be admitted. Firmware updaters read a file in
/// small ranges and abort at the first 429, so such a request is delayed before it is refused.
const RANGE_WAIT_MAX: Duration = Duration::from_secs(10);
/// The maximum number of nodes in [`NODES_HEADER`]. With this many, at least one listed node is
/// likely to be up, and the header still fits any client's size limit.
const NODES_LISTED_MAX: usize = 4;

/// This header holds the milliseconds since the node's last contact with the Raft group, and so the
/// age of its copy of the tokens and users. It is sent only while that copy is stale.
const CONTROL_AGE_HEADER: HeaderName = HeaderName::from_static("ringfort-control-age-ms");

/// A draining or stopping node sends this header to devices. It lists the other nodes as
/// comma-separated URLs, best first.
const NODES_HEADER: HeaderName = HeaderName::from_static("ringfort-nodes");

#[derive(Clone)]
pub struct AccessMiddleware {
    pub node: Node,
    pub route_table: RouteTable,
}

/// The middleware's entry point. Checks the host and looks up the route, then admits and runs the
/// request.
pub async fn handle_request(
    State(middleware): State<AccessMiddleware>,
    mut request: Request,
    next: Next,
) -> Response {
    // `GET` handlers also serve `HEAD`, but HTTP defines `Range` only for `GET`.
    if request.method() == axum::http::Method::HEAD {
        request.headers_mut().remove(header::RANGE);
    }
    let started_at = time::mono();
    if let Err(problem) = host::check(&middleware.node, &request) {
        return wrong_host_response(problem);
    }

    let Some(matched_path) = request.extensions().get::<MatchedPath>().cloned() else {
        return no_such_path_response(&middleware, &request);
    };
    let Some(entry) = middleware
        .route_table
        .find(request.method(), matched_path.as_str())
    else {
        return method_not_allowed_response(&middleware, matched_path.as_str(), &request);
    };
    middleware
        .admit_and_run(entry, started_at, request, |request| next.run(request))
        .await
}

impl AccessMiddleware {
    /// Handles a request like [`handle_request`], but bypasses the router.
    pub(super) fn handle_without_router<'g>(
        &'g self,
        entry: &'g RouteEntry,
        request: Request,
        handler: DirectHandler,
    ) -> BoxFuture<'g, Response> {
        let started_at = time::mono();
        match host::check(&self.node, &request) {
            Ok(()) => Box::pin(
                self.admit_and_run(entry, started_at, request, move |request| {
                    handler(self.node.clone(), request)
                }),
            ),
            Err(problem) => Box::pin(std::future::ready(wrong_host_response(problem))),
        }
    }

    /// Admits the caller, runs the handler and counts the response.
    async fn admit_and_run<F: Future<Output = Response>>(
        &self,
        entry: &RouteEntry,
        started_at: Instant,
        mut request: Request,
        run_handler: impl FnOnce(Request) -> F,
    ) -> Response {
        let route = entry.route;
        let mut tracker = RequestTracker::new(&self.node, entry, started_at);
        if let Some(NestedCaller(caller)) = request.extensions().get() {
            tracker.record_app_sender(&request, caller);
            let mut response = match authorize_app_request(&mut request, route) {
                Ok(()) => run_handler(request).await,
                Err(problem) => problem.into_response(),
            };
            tracker.finish(&mut response, Duration::ZERO);
            return response;
        }

        let operation_guard = flight::begin_operation(route.operation as usize);
        // Fault injection for tests.
        drill::maybe_panic_in_request();
        let peer_ip = peer::socket_ip(&request);

        // The time spent in a rate-limit delay or a long poll. It does not count as latency.
        let mut deliberate_wait = Duration::ZERO;
        let (slot_requirement, is_admitted) =
            if let Some(caller) = request.extensions().get::<WebCaller>() {
                // The request arrived at the web port, which serves the deployed app's pages. That
                // port's handler has already authorized the caller, so `admit` is skipped.
                tracker.record_browser_sender(&request, caller);
                (Ok(SlotRequirement::Required), false)
            } else {
                let slot_requirement =
                    admit(&self.node, &mut request, route, &mut deliberate_wait).await;
                tracker.record_sender(&request);
                let is_admitted = slot_requirement.is_ok();
                (slot_requirement, is_admitted)
            };

        // A closed site's tokens and blocks may be stale, and a client does not fail over after a 401.
        let slot_requirement = if route.required_rights.concerns_data()
            && let Err(closure) = self.node.control.check_site_is_open()
        {
            Err(closure.into())
        } else {
            slot_requirement
        };

        let permits = match slot_requirement {
            Ok(SlotRequirement::Exempt) => Ok(None),
            Ok(SlotRequirement::Required) => {
                admission::acquire_slot(&self.node, route, &mut request)
                    .await
                    .map(Some)
                    .map_err(Problem::from)
            }
            Err(problem) => Err(problem),
        };
        let mut response = match permits {
            Ok(permits) => {
                let caller = request.extensions().get::<Caller>();
                let credential = caller.and_then(Caller::credential);
                // A share is the caller's quota of this node's capacity.
                let share = caller.and_then(|caller| caller.share.clone());
                let mut response = run_handler(request).await;
                (tracker.slot_wait, tracker.body_wait) =
                    permits.map(RequestPermits::release).unwrap_or_default();

                if let Some(deferred_response) = long_poll::take_deferred(&response) {
                    let wait_start = time::mono();
                    drop(operation_guard);
                    tracker.is_long_poll = true;
                    response = deferred_response.await;
                    deliberate_wait = wait_start.elapsed();
                }

                if let Some(share) = share {
                    response = admission::charge_response_to_share(&share, route, response);
                }
                admission::download::abort_on_access_loss(&self.node, credential, response)
            }
            Err(problem) => {
                (entry.render_refusal)(&self.node, problem, &RefusedRequest::of(&request))
            }
        };

        add_headers(&self.node, route, (peer_ip, is_admitted), &mut response);
        tracker.finish(&mut response, deliberate_wait);
        response
    }
}

fn add_headers(
    node: &Node,
    route: &Route,
    (peer_ip, is_admitted): (Option<IpAddr>, bool),
    response: &mut Response,
) {
    add_security_headers(response, cache_control(route));
    if node.cluster.is_draining_or_stopping() {
        steer_to_other_nodes(
            node,
            peer_ip,
            is_admitted && is_value_route(route.required_rights),
            response,
        );
    }
    if is_admitted
        && response.status() == StatusCode::SERVICE_UNAVAILABLE
        && let Err(NodeError::SiteClosed(Closure::Passive { primary_urls })) =
            node.control.check_site_is_open()
    {
        add_nodes_header(primary_urls, response);
    }
    if route.required_rights != Need::Nothing {
        add_control_age_header(node, response);
    }
}

/// Whether a request needs one of the node's request slots.
enum SlotRequirement {
    /// The route is public, or the request came through the control socket.
    Exempt,
    Required,
}

fn is_rate_limited(problem: &Problem) -> bool {
    problem.status == StatusCode::TOO_MANY_REQUESTS
}

/// Acquires a permit from the device's quota of waiting requests. Returns `None` if the quota is
/// used up.
fn acquire_wait_permit(node: &Node, request: &Request) -> Option<SharePermit> {
    node.fleets
        .quota_of(&peer::token(request.headers())?)?
        .take(Pool::Waits, 1)
        .ok()
}

/// Identifies the caller, checks its rights, and attaches the [`Caller`] to the request. Adds any
/// rate-limit delay to `deliberate_wait`. Returns whether the request needs a slot.
async fn admit(
    node: &Node,
    request: &mut Request,
    route: &Route,
    deliberate_wait: &mut Duration,
) -> Result<SlotRequirement, Problem> {
    let peer = request.extensions().get::<Peer>().copied();
    if route.required_rights == Need::SecondSite
        && bearer_token(request.headers()).is_some_and(|secret| {
            node.second_site.is_valid_secret(secret) || node.standby.is_valid_secret(secret)
        })
    {
        request
            .extensions_mut()
            .insert(Caller::anonymous(peer.and_then(Peer::ip)));
        return Ok(SlotRequirement::Required);
    }

    let is_local_metrics_scrape =
        route.required_rights == Need::Metrics && peer::is_from_this_machine(request);
    let required_rights = if is_local_metrics_scrape {
        Need::Nothing
    } else {
        route.required_rights
    };
    // Catch up with the Raft log before refusing an unknown session. Behind a load balancer,
    // another node may have created the session a moment ago.
    if required_rights != Need::Nothing && has_unknown_session(node, request, peer) {
        node.control.catch_up_if_possible().await;
    }

    let caller = loop {
        let problem = match authenticate(node, request, peer, required_rights) {
            Err(problem) if is_rate_limited(&problem) => problem,
            caller => break caller?,
        };

        let is_range_request =
            route.method == "GET" && request.headers().contains_key(header::RANGE);
        let wait_permit = if is_range_request {
            acquire_wait_permit(node, request)
        } else {
            None
        };
        Box::pin(tokio::time::sleep(RATE_LIMIT_DELAY)).await;
        *deliberate_wait += RATE_LIMIT_DELAY;
        if *deliberate_wait >= RANGE_WAIT_MAX || wait_permit.is_none() {
            return Err(problem);
        }
    };

    let rights_check = check_rights(node, &caller, required_rights, route, request);
    let authorization = match rights_check {
        Ok(()) => node
            .control
            .check_contact(&caller, required_rights)
            .await
            .map_err(Problem::from),
        Err(problem) => {
            log_forbidden(node, &caller, route);
            Err(problem)
        }
    };

    request.extensions_mut().insert(caller);
    authorization?;

    // Health probes on public routes and operators on the control socket must be served even when
    // all request slots are taken.
    let is_exempt = route.required_rights == Need::Nothing || peer == Some(Peer::ControlSocket);
    Ok(if is_exempt {
        SlotRequirement::Exempt
    } else {
        SlotRequirement::Required
    })
}

/// Checks that the caller has `required_rights`, and may access the data that the request names.
fn check_rights(
    node: &Node,
    caller: &Caller,
    required_rights: Need,
    route: &Route,
    request: &Request,
) -> Result<(), Problem> {
    caller
        .check(required_rights)
        .map_err(|error| Problem::from(error).safe_for_support())?;
    reach::check_data_limits(
        caller,
        route.required_rights,
        route.accessed_data,
        request.uri(),
    )?;
    reach::check_raw_access_in_path(
        node,
        caller,
        route.required_rights,
        route.accessed_data,
        request.uri(),
    )
}

/// Authorizes a request that the deployed app sends to its own node. The request needs no slot,
/// because the app's JavaScript engine limits concurrency itself. Writes are charged to the device
/// that called the app.
fn authorize_app_request(request: &mut Request, route: &Route) -> Result<(), Problem> {
    let NestedCaller(caller) = request
        .extensions_mut()
        .remove()
        .ok_or_else(|| unauthorized("this needs a token"))?;
    caller.check(route.required_rights)?;
    reach::check_data_limits(
        &caller,
        route.required_rights,
        route.accessed_data,
        request.uri(),
    )?;

    // `Need::Data` routes are not marked `uses_write_quota`, because devices cannot call them
    // directly. Charge their writes anyway, because a device can reach them through the app. The
    // handlers of batches and file uploads charge the quota themselves.
    let uses_write_quota =
        route.uses_write_quota || (route.required_rights == Need::Data && route.method != "GET");
    if uses_write_quota
        && !route.has_file_body
        && let Some(share) = &caller.share
    {
        share.admit_write(
            request.uri().path().len()
                + usize::try_from(request.body().size_hint().lower()).unwrap_or(0),
        )?;
    }
    request.extensions_mut().insert(caller);
    Ok(())
}

/// If this node cannot reach the Raft group, adds a header that reports how stale the local copy of
/// tokens and users is.
fn add_control_age_header(node: &Node, response: &mut Response) {
    if let Some(age) = node.control.contact_age_if_stale() {
        // Rounded up, so that the header never understates the age.
        let age_ms = u64::try_from(age.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
        response
            .headers_mut()
            .insert(CONTROL_AGE_HEADER, HeaderValue::from(age_ms));
    }
}

/// Moves a client away from a node that is draining or stopping. The response closes the
/// connection, so that the client reconnects through its load balancer.
///
/// With `include_node_urls`, the response also lists other nodes. Unauthenticated clients must not
/// learn those URLs.
fn steer_to_other_nodes(
    node: &Node,
    peer_ip: Option<IpAddr>,
    include_node_urls: bool,
    response: &mut Response,
) {
    response
        .headers_mut()
        .insert(header::CONNECTION, HeaderValue::from_static("close"));
    if !include_node_urls {
        return;
    }

    let nodes = node.membership.nodes_for_device(peer_ip, None);
    add_nodes_header(nodes.into_iter().map(|node| node.url), response);
}

fn add_nodes_header(urls: impl IntoIterator<Item = String>, response: &mut Response) {
    let urls = urls.into_iter().filter(|url| !url.contains(','));
    let urls: Vec<String> = urls.take(NODES_LISTED_MAX).collect();
    if !urls.is_empty()
        && let Ok(value) = HeaderValue::try_from(urls.join(", "))
    {
        response.headers_mut().insert(NODES_HEADER, value);
    }
}

fn has_unknown_session(node: &Node, request: &Request, peer: Option<Peer>) -> bool {
    let headers = request.headers();
    headers.contains_key(header::COOKIE)
        && !headers.contains_key(header::AUTHORIZATION)
        && cookie::read_session(
            headers,
            peer::uses_https(peer, headers),
            node.cluster.identity.cluster,
        )
        .is_some_and(|secret| node.access.authenticate_session(secret, None).is_err())
}

/// Authenticates the caller. A modifying request must also pass the CSRF check if it uses a session
/// cookie or targets a public route.
fn authenticate(
    node: &Node,
    request: &Request,
    peer: Option<Peer>,
    required_rights: Need,
) -> Result<Caller, Problem> {
    if peer == Some(Peer::ControlSocket) {
        return Ok(Caller::local());
    }

    let headers = request.headers();
    let client_ip = peer::client_ip(node, request);
    let is_https = || peer::uses_https(peer, headers);
    let is_modifying = !request.method().is_safe();
    if required_rights == Need::Nothing {
        // Public routes need CSRF protection too: another site must not be able to submit the
        // sign-in form through a user's browser.
        if is_modifying {
            check_origin(request, is_https())?;
        }
        return Ok(Caller::anonymous(client_ip));
    }

    let no_token_error = || unauthorized("this needs a token: `Authorization: Bearer …`");
    if headers.contains_key(header::AUTHORIZATION) {
        let token = &peer::token(headers).ok_or_else(no_token_error)?;
        if fleets::is_device_token(token) {
            return node
                .fleets
                .admit(token, client_ip)
                .map_err(|reason| device_refusal(node, reason));
        }
        return node
            .access
            .authenticate_token(token, client_ip)
            .map_err(|reason| reject_credential(node, reason, "this token is not valid here"));
    }

    let secret = cookie::read_session(headers, is_https(), node.cluster.identity.cluster)
        .ok_or_else(no_token_error)?;
    let caller = node.access.authenticate_session(secret, client_ip);
    let caller = caller.map_err(|reason| {
        reject_credential(node, reason, "this session has ended; sign in again")
    })?;
    if is_modifying {
        check_origin(request, is_https())?;
    }

    // A page from another origin may link to a console page. However, it must not use the session
    // to embed data or to start a download.
    if origin::is_cross_origin(headers)
        && (!origin::is_top_level_navigation(headers) || request.uri().path().starts_with("/v1/"))
    {
        let detail = "a page of another origin cannot use the console's session; programs use a token instead";
        return Err(Problem::new(StatusCode::FORBIDDEN, "cross_origin", detail));
    }
    Ok(caller)
}

pub(super) fn unauthorized(detail: &str) -> Problem {
    Problem::new(StatusCode::UNAUTHORIZED, "unauthorized", detail.to_owned()).safe_for_support()
}

fn reject_credential(node: &Node, reason: CredentialError, detail: &str) -> Problem {
    if let Some(suppressed_lines) = node
        .refusals
        .unknown_credential_log_limiter
        .admit(time::mono())
    {
        tracing::info!(
            ?reason,
            dropped = suppressed_lines,
            "a token or session was refused"
        );
    }
    unauthorized(detail)
}

/// Builds the error response for a device that is not admitted.
pub fn device_refusal(node: &Node, reason: AdmissionError) -> Problem {
    match reason {
        AdmissionError::InvalidToken(reason) => {
            reject_credential(node, CredentialError::Unknown, &reason.to_string())
        }
        AdmissionError::Blocked => Problem::new(
            StatusCode::UNAUTHORIZED,
            "device_blocked",
            "an admin has blocked this device",
        ),
        AdmissionError::RateLimited { rate, wait_s } => {
            let detail =
                format!("this device may send {rate} requests a second; nothing was changed");
            Problem {
                retry_after_s: wait_s.try_into().ok(),
                ..Problem::new(StatusCode::TOO_MANY_REQUESTS, "too_many_requests", detail)
                    .safe_for_support()
            }
        }
    }
}

fn log_forbidden(node: &Node, caller: &Caller, route: &Route) {
    let Route {
        method,
        path,
        required_rights: need,
        ..
    } = route;

    if let Some(suppressed_lines) = node.refusals.forbidden_log_limiter.admit(time::mono()) {
        let via = caller.via;
        let caller = &*caller.name;
        tracing::info!(
            caller,
            ?via,
            method,
            path,
            ?need,
            dropped = suppressed_lines,
            "a caller's rights were not enough"
        );
    }
}

/// Prevents CSRF. A modifying request without a token must come from a page of this node. Its body
/// must be a form or a JSON document.
pub(super) fn check_origin(request: &Request, is_https: bool) -> Result<(), Problem> {
    let has_body = !request.body().is_end_stream();
    let refuse_cross_origin =
        |detail| Err(Problem::new(StatusCode::FORBIDDEN, "cross_origin", detail));
    if !origin::is_same_origin(request.headers(), request.uri(), is_https) {
        return refuse_cross_origin(
            "this was not sent by a page of this node; nothing was changed; programs use a token instead",
        );
    }
    if !origin::has_allowed_body_type(request.headers(), has_body) {
        return refuse_cross_origin(
            "a browser must send a form or a JSON document; nothing was changed",
        );
    }
    Ok(())
}

/// Adds the default security headers, unless the handler has set them: no type sniffing, no
/// referrer for other sites, and `cache_policy` as `Cache-Control`. A response other than a 2xx or
/// 304 gets `no-store` instead of `cache_policy`.
pub(super) fn add_security_headers(response: &mut Response, cache_policy: Option<HeaderValue>) {
    // A 304 gets the same `Cache-Control` as a 200, because its headers replace those of the
    // client's cached response.
    let is_cacheable =
        response.status().is_success() || response.status() == StatusCode::NOT_MODIFIED;
    let cache_policy = if is_cacheable {
        cache_policy
    } else {
        Some(const { HeaderValue::from_static("no-store") })
    };

    let headers = response.headers_mut();
    headers
        .entry(header::X_CONTENT_TYPE_OPTIONS)
        .or_insert(const { HeaderValue::from_static("nosniff") });
    // A response with a content security policy needs no default referrer policy. It is either a
    // console page, which sets its own, or a stored value, which may not load other resources.
    if !headers.contains_key(header::CONTENT_SECURITY_POLICY) {
        headers
            .entry(header::REFERRER_POLICY)
            .or_insert(const { HeaderValue::from_static("same-origin") });
    }
    if let Some(cache_policy) = cache_policy {
        headers.entry(header::CACHE_CONTROL).or_insert(cache_policy);
    }
}

fn cache_control(route: &Route) -> Option<HeaderValue> {
    if route.required_rights == Need::Nothing {
        None
    } else if route.operation == Operation::Get {
        // A client may cache a stored value, but must revalidate it by its ETag.
        Some(const { HeaderValue::from_static("private, no-cache") })
    } else {
        Some(const { HeaderValue::from_static("no-store") })
    }
}

/// The fallback for unknown paths.
pub async fn unknown_path_fallback(
    State(middleware): State<AccessMiddleware>,
    request: Request,
) -> Response {
    match host::check(&middleware.node, &request) {
        Ok(()) => no_such_path_response(&middleware, &request),
        Err(problem) => wrong_host_response(problem),
    }
}

fn no_such_path_response(middleware: &AccessMiddleware, request: &Request) -> Response {
    let detail = if request.uri().path().starts_with(path::REGISTER_PREFIX) {
        "nothing is served under this path; the id of a register is one path segment, so write a slash in it as %2F"
    } else {
        "nothing is served under this path; see /v1/openapi.json"
    };
    let problem = Problem::new(StatusCode::NOT_FOUND, "no_such_path", detail);
    count::record_unrouted(&middleware.node, request, problem.code, "");

    let render_refusal = middleware
        .route_table
        .renderer_for_unknown_path(request.uri().path());
    let mut response = render_refusal(&middleware.node, problem, &RefusedRequest::of(request));
    add_security_headers(&mut response, None);
    response
}

/// The response to a request that names a host other than this node. It is always a JSON problem
/// document, because an HTML page would run in that other host's origin.
pub(super) fn wrong_host_response(problem: Problem) -> Response {
    let mut response = problem.into_response();
    add_security_headers(&mut response, None);
    response
}

/// The response for a known path with the wrong method.
fn method_not_allowed_response(
    middleware: &AccessMiddleware,
    path: &str,
    request: &Request,
) -> Response {
    let methods = middleware.route_table.methods(path).join(", ");
    if let Some(response) = cors::preflight_response(&middleware.node, request, &methods) {
        return response;
    }

    let detail = format!("this path takes {methods}; nothing was changed; see /v1/openapi.json");
    let problem = Problem::new(StatusCode::METHOD_NOT_ALLOWED, "no_such_method", detail);
    count::record_unrouted(
        &middleware.node,
        request,
        problem.code,
        &format!("(`{path}` takes {methods})"),
    );
    let mut response = middleware.route_table.renderer_for_route(path)(
        &middleware.node,
        problem,
        &RefusedRequest::of(request),
    );
    if let Ok(methods) = HeaderValue::from_str(&methods) {
        response.headers_mut().insert(header::ALLOW, methods);
    }
    add_security_headers(&mut response, None);
    response
}
