//! The access middleware of the rescue console: the diagnostics pages that a node serves after all
//! attempts to start have failed. The console uses the same listeners as a running node, and checks
//! the host, caller and rights in the same way. Only operators can sign in. A request for a route
//! outside the console gets a 503 that advises using another node.

use std::sync::Arc;

use axum::extract::{MatchedPath, Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::{Router, middleware};

use crate::peer::Peer;
use crate::problem::{Problem, RESCUE_MODE_CODE};
use crate::route::{RefusedRequest, Route};
use crate::{cookie, gate, host, route};
use ringfort_diagnostics::rescue::Rescue;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;

/// The `Retry-After` of a refusal. It is long, so that a client tries another node instead of
/// waiting.
const RESCUE_RETRY_AFTER_S: u32 = 30;
/// Renders an error from the access middleware in the format of one route set.
pub type RescueRefusalRenderer = fn(&Rescue, Problem, &RefusedRequest) -> Response;

/// The routes of the rescue console for one audience, such as the API or browsers.
pub struct RouteSet {
    pub routes: &'static [Route<Rescue>],
    /// Adds the middleware that all handlers of this set share.
    pub add_layers: fn(&Rescue, Router<Rescue>) -> Router<Rescue>,
    pub render_refusal: RescueRefusalRenderer,
}

type RouteWithRenderer = (&'static Route<Rescue>, RescueRefusalRenderer);

#[derive(Clone)]
struct RescueMiddleware {
    rescue: Rescue,
    route_renderers: Arc<[RouteWithRenderer]>,
    /// Renders the error page that a browser gets for an unknown route.
    render_unknown_route: RescueRefusalRenderer,
}

/// Joins the route sets into one router behind the access middleware. The last set renders the
/// error page for unknown routes.
pub fn assemble_routes(rescue: Rescue, sets: Vec<RouteSet>) -> Router {
    let route_renderers = sets
        .iter()
        .flat_map(|set| set.routes.iter().map(|route| (route, set.render_refusal)));
    let render_unknown_route = sets
        .last()
        .map_or(refuse_as_document as RescueRefusalRenderer, |set| {
            set.render_refusal
        });
    let rescue_middleware = RescueMiddleware {
        rescue: rescue.clone(),
        route_renderers: route_renderers.collect(),
        render_unknown_route,
    };

    let router = sets.into_iter().fold(Router::new(), |router, set| {
        router.merge((set.add_layers)(&rescue, route::router_of(set.routes)))
    });
    let router = router
        .route_layer(middleware::from_fn_with_state(
            rescue_middleware.clone(),
            handle_request,
        ))
        .with_state(rescue);
    router.merge(
        Router::new()
            .fallback(unknown_path_fallback)
            .with_state(rescue_middleware),
    )
}

/// Renders a refusal as an RFC 9457 problem document (JSON), which devices and programs expect.
pub fn refuse_as_document(
    _rescue: &Rescue,
    problem: Problem,
    _request: &RefusedRequest,
) -> Response {
    problem.into_response()
}

async fn handle_request(
    State(rescue_middleware): State<RescueMiddleware>,
    mut request: Request,
    next: Next,
) -> Response {
    if let Err(problem) = host::check_with_names(&request, |name| {
        rescue_middleware.rescue.has_host_name(name)
    }) {
        return gate::wrong_host_response(problem);
    }

    let matched_path = request
        .extensions()
        .get::<MatchedPath>()
        .map(|path| path.as_str().to_owned());
    let method = if request.method() == "HEAD" {
        "GET"
    } else {
        request.method().as_str()
    };
    let is_match = |(route, _): &&RouteWithRenderer| {
        route.method == method && Some(route.path) == matched_path.as_deref()
    };
    let Some((route, render_refusal)) = rescue_middleware
        .route_renderers
        .iter()
        .find(is_match)
        .copied()
    else {
        return refuse_unknown_route(&rescue_middleware, &request);
    };

    let mut response = match admit(
        &rescue_middleware.rescue,
        &mut request,
        route.required_rights,
    ) {
        Ok(()) => next.run(request).await,
        Err(problem) => render_refusal(
            &rescue_middleware.rescue,
            problem,
            &RefusedRequest::of(&request),
        ),
    };
    gate::add_security_headers(
        &mut response,
        (route.required_rights != Need::Nothing)
            .then_some(axum::http::HeaderValue::from_static("no-store")),
    );
    response
}

/// Authenticates the caller and checks its rights. The caller is attached to the request even if it
/// lacks the rights, because the error page uses it.
fn admit(rescue: &Rescue, request: &mut Request, required_rights: Need) -> Result<(), Problem> {
    let caller = authenticate(rescue, request, required_rights)?;
    let is_allowed = caller.may(required_rights);
    request.extensions_mut().insert(caller);
    if is_allowed {
        return Ok(());
    }

    let detail = "this user may not do it; whoever is at this machine's terminal may, with `ringfort rescue --again`";
    Err(Problem::new(StatusCode::FORBIDDEN, "forbidden", detail))
}

fn authenticate(
    rescue: &Rescue,
    request: &Request,
    required_rights: Need,
) -> Result<Caller, Problem> {
    let peer = request.extensions().get::<Peer>().copied();
    if peer == Some(Peer::ControlSocket) {
        return Ok(Caller::local());
    }

    let peer_ip = peer.and_then(Peer::ip);
    let is_https = crate::peer::uses_https(peer, request.headers());
    if !request.method().is_safe() {
        gate::check_origin(request, is_https)?;
    }
    if required_rights == Need::Nothing {
        return Ok(Caller::anonymous(peer_ip));
    }

    let sign_in_hint = "a rescue console takes no tokens; sign in as an operator at / in a browser, or use `ringfort rescue` on \
                      this machine";
    let session_secret = cookie::read_rescue_session(request.headers(), is_https, rescue.cluster());
    let caller =
        session_secret.and_then(|session_secret| rescue.caller_of_session(session_secret, peer_ip));
    caller.ok_or_else(|| gate::unauthorized(sign_in_hint))
}

async fn unknown_path_fallback(
    State(rescue_middleware): State<RescueMiddleware>,
    request: Request,
) -> Response {
    match host::check_with_names(&request, |name| {
        rescue_middleware.rescue.has_host_name(name)
    }) {
        Ok(()) => refuse_unknown_route(&rescue_middleware, &request),
        Err(problem) => gate::wrong_host_response(problem),
    }
}

/// Refuses a request for a route that the rescue console does not serve.
fn refuse_unknown_route(rescue_middleware: &RescueMiddleware, request: &Request) -> Response {
    let refused_request = RefusedRequest::of(request);
    let is_api_path = ["/v1/", "/d/", "/metrics"]
        .iter()
        .any(|path| refused_request.path_and_query.starts_with(path));
    let render_refusal = if is_api_path || !refused_request.accepts_html {
        refuse_as_document
    } else {
        rescue_middleware.render_unknown_route
    };

    let mut response = render_refusal(
        &rescue_middleware.rescue,
        rescue_mode_error(),
        &refused_request,
    );
    gate::add_security_headers(&mut response, None);
    response
}

/// Returns the 503 of a node in rescue mode. Unauthenticated clients get it too, so it omits the
/// cause of the failure.
pub fn rescue_mode_error() -> Problem {
    let detail = "this machine failed at every start and serves nothing but its rescue console; nothing was stored or changed by \
                  this request; use another machine; operators find the reason at / in a browser, or with `ringfort rescue`";
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, RESCUE_MODE_CODE, detail)
        .with_outcome("failed")
        .with_retry_after(RESCUE_RETRY_AFTER_S)
}
