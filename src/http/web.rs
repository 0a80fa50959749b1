//! Serves the web port, on which browsers reach the app (the JavaScript package deployed on the
//! cluster). The port serves the app's static files, its `/app/` handlers, and the redirect to the
//! console's sign-in. It is a separate browser origin, and serves neither the console nor `/v1`
//! (ADR 51).

mod files;
pub mod sign_in;

use std::borrow::Cow;
use std::net::Ipv4Addr;

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};

use crate::gate::{self, AccessMiddleware};
use crate::problem::{Problem, ProblemSummary};
use crate::route::accepts_html;
use crate::{cors, host, path, peer, readiness};
use ringfort_apps::call::{CallError, WebCaller};
use ringfort_apps::manifest::web::{RESERVED_PREFIX, is_handler_path, normalize};
use ringfort_apps::pages::{Pages, Target};
use ringfort_features::fleets;
use ringfort_node::Node;
use ringfort_observe::outcomes::SeriesKind;
use ringfort_observe::outcomes::{APP_CALLS, SeriesResult};
use ringfort_proto::resource::{USERS_LABEL, VISITORS_LABEL};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::outcomes::Outcome;

const HANDLER_METHODS: &str = "GET, HEAD, POST, PUT, PATCH, DELETE";
const READY_PATH: &str = "/_ringfort/ready";

/// The `Content-Security-Policy` for the app's responses. It is passed to handlers as a request
/// extension, and only on the web port.
#[derive(Clone)]
pub struct PageCsp(pub HeaderValue);

pub(super) async fn respond(
    access_middleware: &AccessMiddleware,
    mut request: Request,
) -> Response {
    let node = &access_middleware.node;
    if let Err(problem) = host::check(node, &request) {
        return gate::wrong_host_response(problem);
    }

    let is_head = request.method() == Method::HEAD;
    if is_head {
        request.headers_mut().remove(header::RANGE);
    }

    let mut response = dispatch(access_middleware, &mut request)
        .await
        .unwrap_or_else(|problem| {
            count_refusal(node, &request, &problem);
            sign_in::render_refusal(node, &request, problem)
        });

    gate::add_security_headers(&mut response, None);
    if node.cluster.is_draining_or_stopping() {
        response
            .headers_mut()
            .insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    if is_head {
        remove_body(&mut response);
    }
    response
}

/// Counts a request that this module refuses. The access middleware counts the requests that reach
/// the app's handlers, but never sees these refusals.
fn count_refusal(node: &Node, request: &Request, problem: &Problem) {
    if request.uri().path() == READY_PATH {
        return;
    }

    node.web.count_refusal();
    // Record the outcome of server errors, and of a 401 that a non-browser client gets on a handler
    // path. That client may be a webhook sender whose path is no longer public. For a browser, a
    // 401 is just the start of a sign-in.
    let is_api_client_unauthorized = problem.status == StatusCode::UNAUTHORIZED
        && is_handler_path(request.uri().path())
        && !is_shown_in_browser(request);
    if problem.status.is_server_error() || is_api_client_unauthorized {
        let caller_label = if sign_in::authorize(node, request).is_ok() {
            USERS_LABEL
        } else {
            VISITORS_LABEL
        };
        node.request_outcomes.add(
            &Outcome {
                token_name: caller_label,
                ..Outcome::new(
                    APP_CALLS,
                    (SeriesKind::None, ""),
                    SeriesResult::from_name(problem.code),
                )
            },
            1,
        );
    }
}

async fn dispatch(
    access_middleware: &AccessMiddleware,
    request: &mut Request,
) -> Result<Response, Problem> {
    let node = &access_middleware.node;
    node.control.check_membership()?;
    node.control.check_site_is_open()?;
    normalize_path(request)?;

    let path = request.uri().path();
    if path == READY_PATH {
        readiness::check_ready(node)?;
        if node.web.pages().is_none() {
            return Err(app_unavailable_error());
        }
        return Ok(readiness::READY_BODY.into_response());
    }
    if path.starts_with(RESERVED_PREFIX) {
        return Box::pin(sign_in::respond(node, request)).await;
    }

    // If this node's version of the app lacks the path, check for a newer version. The browser may
    // have loaded its page from a node that switched to that version a moment earlier.
    let is_navigation = is_navigation(request);
    let has_path = |pages: &Pages| {
        is_handler_path(path) || !matches!(pages.find(path, is_navigation).target, Target::Missing)
    };
    let pages = match node.web.pages() {
        Some(pages) if has_path(&pages) => pages,
        Some(_) | None => Box::pin(node.web.latest_pages())
            .await
            .map_err(|error| pages_error_to_problem(&error))?,
    };

    if is_handler_path(path) {
        return Box::pin(call_handler(access_middleware, &pages, request)).await;
    }

    let resolved_path = pages.find(path, is_navigation);
    if !resolved_path.is_public {
        sign_in::authorize(node, request)?;
    }
    files::respond(request, &resolved_path, pages.content_security_policy())
        .inspect(|_| node.web.count_served_file())
}

async fn call_handler(
    access_middleware: &AccessMiddleware,
    pages: &Pages,
    request: &mut Request,
) -> Result<Response, Problem> {
    let node = &access_middleware.node;
    let route_entry = access_middleware
        .route_table
        .find(request.method(), path::APP_PREFIX);
    let Some((route_entry, handler)) =
        route_entry.and_then(|route_entry| Some((route_entry, route_entry.route.direct_handler?)))
    else {
        return Ok(cors::preflight_response(node, request, HANDLER_METHODS)
            .unwrap_or_else(|| wrong_method_response(HANDLER_METHODS)));
    };

    // A request with a token goes to the access middleware, which checks the token as on any other
    // port. Device tokens are the exception: this port refuses them.
    let token = peer::token(request.headers());
    if token.as_deref().is_some_and(fleets::is_device_token) {
        let detail =
            "the port of the app's pages takes no token of a device; use the port of the API";
        return Err(Problem::new(StatusCode::FORBIDDEN, "forbidden", detail));
    }
    if token.is_none() {
        let (mut caller, web_caller) = identify_web_caller(node, pages, request)?;
        match node.web.admit_call(&web_caller).await {
            Ok(caller_quota) => caller.share = Some(caller_quota),
            Err(wait_s) => {
                Box::pin(tokio::time::sleep(gate::RATE_LIMIT_DELAY)).await;
                return Err(too_many_calls_error(wait_s));
            }
        }
        request.extensions_mut().insert(caller);
        request.extensions_mut().insert(web_caller);
    }

    request
        .extensions_mut()
        .insert(PageCsp(pages.content_security_policy().clone()));
    let needs_error_page =
        is_shown_in_browser(request) && !request.headers().contains_key(header::AUTHORIZATION);
    let mut response = access_middleware
        .handle_without_router(route_entry, std::mem::take(request), handler)
        .await;

    if needs_error_page
        && let Some(ProblemSummary { code, detail, .. }) = response.extensions().get()
    {
        let (error_page_head, body) =
            sign_in::render_notice(&Problem::new(response.status(), code, detail.clone()), None)
                .into_parts();
        response.headers_mut().extend(error_page_head.headers);
        *response.body_mut() = body;
    }
    Ok(response)
}

/// Identifies the caller as a signed-in user. On a public path, any other caller is an anonymous
/// visitor, for example a webhook sender or a cross-site form post.
fn identify_web_caller(
    node: &Node,
    pages: &Pages,
    request: &Request,
) -> Result<(Caller, WebCaller), Problem> {
    match sign_in::authorize(node, request) {
        Ok(caller) => {
            let user = WebCaller::user(&node.control.state(), &caller.name)
                .ok_or_else(sign_in::sign_in_required_error)?;
            Ok((caller, user))
        }
        Err(_) if pages.is_public(request.uri().path()) => {
            let address = peer::client_ip(node, request)
                .unwrap_or(Ipv4Addr::LOCALHOST.into())
                .to_canonical();
            Ok((
                Caller::anonymous(Some(address)),
                WebCaller::Visitor { address },
            ))
        }
        Err(problem) => Err(problem),
    }
}

fn normalize_path(request: &mut Request) -> Result<(), Problem> {
    let invalid_path_error = || {
        let detail =
            "this path has `.`, `..`, `//`, a backslash, a control character or an invalid escape";
        Problem::bad_request("bad_path", detail)
    };
    let Cow::Owned(path) = normalize(request.uri().path()).ok_or_else(invalid_path_error)? else {
        return Ok(());
    };

    let mut parts = request.uri().clone().into_parts();
    parts.path_and_query = Some(
        with_query(path, request.uri())
            .parse()
            .map_err(|_too_long| invalid_path_error())?,
    );
    *request.uri_mut() = Uri::from_parts(parts).map_err(|_incomplete| invalid_path_error())?;
    Ok(())
}

fn with_query(path: String, uri: &Uri) -> String {
    uri.query()
        .map(|query| format!("{path}?{query}"))
        .unwrap_or(path)
}

fn is_get_or_head(request: &Request) -> bool {
    [Method::GET, Method::HEAD].contains(request.method())
}

/// Whether the browser is loading a whole page. Requests for scripts and images, and `fetch` calls,
/// do not list HTML in `Accept`.
fn is_navigation(request: &Request) -> bool {
    is_get_or_head(request) && accepts_html(request)
}

/// Whether a browser displays the response as a page, as after a navigation or a form submission.
fn is_shown_in_browser(request: &Request) -> bool {
    is_navigation(request)
        || request
            .headers()
            .get("sec-fetch-mode")
            .is_some_and(|mode| mode == "navigate")
}

fn remove_body(response: &mut Response) {
    let length = std::mem::replace(response.body_mut(), Body::empty())
        .size_hint()
        .exact();
    if let Some(length) = length.filter(|length| *length > 0) {
        response
            .headers_mut()
            .insert(header::CONTENT_LENGTH, length.into());
    }
}

fn wrong_method_response(allowed_methods: &'static str) -> Response {
    let detail = format!("this path takes {allowed_methods}; nothing was changed");
    (
        [(header::ALLOW, allowed_methods)],
        Problem::new(StatusCode::METHOD_NOT_ALLOWED, "no_such_method", detail),
    )
        .into_response()
}

fn too_many_calls_error(wait_s: u64) -> Problem {
    let detail = format!(
        "a user or visitor may make {} calls a second; nothing was changed",
        ringfort_apps::web::CALLS_PER_SECOND
    );
    let problem = Problem::new(StatusCode::TOO_MANY_REQUESTS, "too_many_requests", detail);
    Problem {
        retry_after_s: wait_s.try_into().ok(),
        ..problem
    }
}

fn pages_error_to_problem(error: &CallError) -> Problem {
    if matches!(error, CallError::NoApp) {
        return Problem::new(
            StatusCode::NOT_FOUND,
            "no_app",
            "this cluster has no app with web pages",
        );
    }
    app_unavailable_error()
}

fn app_unavailable_error() -> Problem {
    let detail = "the app does not run on this machine yet; nothing was changed; try again";
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, "app_unavailable", detail)
        .with_outcome("failed")
        .with_retry_after(1)
}
