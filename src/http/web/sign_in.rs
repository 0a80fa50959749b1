//! Signs users in on the web port, which serves the pages of the deployed app. Users sign in on the
//! admin console, so they never type a password on an origin where the app's scripts run. The
//! console's session also works here, because browsers send a host's cookies to all of its ports.
//! The browser takes this route:
//!
//! ```text
//! private page, 401 -> console /sign-in/app (-> /sign-in) -> /_ringfort/return -> the page
//! ```
//!
//! The 401 response and `/sign-in/app` each forward the browser with an HTML page. An HTTP redirect
//! would fail in two ways:
//! - If the user arrives by a link in an email, the redirected request would not carry the
//!   `SameSite=Strict` session cookie.
//! - The console's content security policy (`form-action`) would block a redirect from the sign-in
//!   form to another port.

use askama::Template;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{Html, IntoResponse, Response};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::{is_get_or_head, is_navigation, is_shown_in_browser, wrong_method_response};
use crate::peer::{self, Peer};
use crate::problem::Problem;
use crate::{cookie, gate, host, origin, query};
use ringfort_node::Node;
use ringfort_proto::access::scope;
use ringfort_runtime::addresses::WebListener;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::settings::web::without_port;

/// The path of the console page that sends a signed-in user back to the app.
pub const CONSOLE_SIGN_IN_PATH: &str = "/sign-in/app";
/// The path on the web port that checks the new session, and redirects to the requested page.
const RETURN_PATH: &str = "/_ringfort/return";

/// The script that forwards the browser from `NoticePage` to the sign-in. It appends the current
/// URL's fragment (`#...`) to the page's sign-in link, and follows the link. Only the browser knows
/// the fragment, and the app's client-side router may need it.
const FORWARD_TO_SIGN_IN_SCRIPT: &str =
    "location.replace(document.links[0].href + encodeURIComponent(location.hash));\n";
const NOTICE_PAGE_CSP: &str =
    "default-src 'none'; script-src 'self'; style-src 'unsafe-inline'; frame-ancestors 'none'";

/// The HTML page that shows an error, or forwards the browser to the sign-in.
#[derive(Template)]
#[template(path = "web/notice.html")]
struct NoticePage<'n> {
    problem: &'n Problem,
    sign_in_url: Option<String>,
}

pub(super) fn sign_in_required_error() -> Problem {
    gate::unauthorized("this needs a sign-in")
}

/// Returns the signed-in user. Fails if there is none, if the request fails the CSRF check, or if
/// the user has no scope that permits the request.
pub(super) fn authorize(node: &Node, request: &Request) -> Result<Caller, Problem> {
    let caller = session_user(node, request).ok_or_else(sign_in_required_error)?;
    check_origin(request)?;

    let needed_scopes = scope::scopes_for_app_pages(is_get_or_head(request));
    if needed_scopes
        .iter()
        .any(|scope| caller.scopes.contains(scope))
    {
        return Ok(caller);
    }

    let (needed_scopes, granted_scopes) = (
        scope::describe_alternatives(needed_scopes),
        scope::describe(&caller.scopes),
    );
    let detail = format!(
        "this needs the scope {needed_scopes}; you have {granted_scopes}; an admin can change that"
    );
    Err(Problem::new(StatusCode::FORBIDDEN, "forbidden", detail))
}

fn is_https(request: &Request) -> bool {
    peer::uses_https(request.extensions().get().copied(), request.headers())
}

fn session_cookie<'r>(node: &Node, request: &'r Request) -> Option<&'r str> {
    cookie::read_session(
        request.headers(),
        is_https(request),
        node.cluster.identity.cluster,
    )
}

fn session_user(node: &Node, request: &Request) -> Option<Caller> {
    let client_ip = peer::client_ip(node, request);
    node.access
        .authenticate_session(session_cookie(node, request)?, client_ip)
        .ok()
}

/// Refuses a cross-origin request, unless it is a top-level navigation with `GET` or `HEAD`, such
/// as following a link.
fn check_origin(request: &Request) -> Result<(), Problem> {
    let headers = request.headers();
    let is_allowed = if is_get_or_head(request) {
        !origin::is_cross_origin(headers) || origin::is_top_level_navigation(headers)
    } else {
        origin::is_same_origin(headers, request.uri(), is_https(request))
    };

    if is_allowed {
        return Ok(());
    }

    let detail =
        "this was not sent by a page of the app; nothing was changed; programs use a token instead";
    Err(Problem::new(StatusCode::FORBIDDEN, "cross_origin", detail))
}

/// Serves the paths below `/_ringfort/`. `request` is `&mut` only because a `&Request` is not
/// `Send`, and the future must be.
pub(super) async fn respond(node: &Node, request: &mut Request) -> Result<Response, Problem> {
    match request.uri().path() {
        "/_ringfort/sign-out" if is_navigation(request) => Err(Problem::bad_request(
            "bad_request",
            "a link cannot sign you out; the page must send a POST",
        )),
        "/_ringfort/sign-out" if request.method() != Method::POST => {
            Ok(wrong_method_response("POST"))
        }
        "/_ringfort/sign-out" => {
            check_origin(request)?;
            let mut response = see_other_redirect("/");
            if let Some(caller) = session_user(node, request)
                && let Err(error) = node.access.sign_out(&caller).await
            {
                let detail =
                    "this browser is signed out, but the cluster could not end the session itself"
                        .to_owned();
                response = render_refusal(
                    node,
                    request,
                    Problem {
                        detail,
                        ..error.into()
                    },
                );
            }

            // The cookie is cleared even if the cluster could not end the session, because someone
            // else may use this browser next.
            let clearing_cookie =
                cookie::clear_session(is_https(request), node.cluster.identity.cluster);
            Ok(([(header::SET_COOKIE, clearing_cookie)], response).into_response())
        }
        _ if !is_get_or_head(request) => Ok(wrong_method_response("GET, HEAD")),
        "/_ringfort/continue.js" => Ok((
            [(header::CONTENT_TYPE, "text/javascript")],
            FORWARD_TO_SIGN_IN_SCRIPT,
        )
            .into_response()),
        "/_ringfort/sign-in" => Ok(render_notice(
            &sign_in_required_error(),
            Some(sign_in_url(
                node,
                request,
                &parse_next_parameter(request.uri())?,
            )?),
        )),
        RETURN_PATH => {
            // Behind a load balancer, the session may have begun at another node a moment ago.
            // Catch up with the Raft log before treating the session as unknown.
            if session_cookie(node, request).is_some() && session_user(node, request).is_none() {
                node.control.catch_up_if_possible().await;
            }

            // Without a session, fail here, because another redirect to the console would loop.
            let detail = "the console's sign-in does not reach these pages; both need the same scheme and host name";
            session_user(node, request)
                .ok_or_else(|| Problem::new(StatusCode::CONFLICT, "no_session", detail))?;
            Ok(see_other_redirect(&parse_next_parameter(request.uri())?))
        }
        _ => Err(Problem::new(
            StatusCode::NOT_FOUND,
            "no_such_path",
            "nothing is served under this path",
        )),
    }
}

/// Renders a refusal as an HTML page for a navigation or a form submission, and as a JSON problem
/// document for a script.
pub(super) fn render_refusal(node: &Node, request: &Request, problem: Problem) -> Response {
    if !is_shown_in_browser(request) {
        return problem.into_response();
    }
    if problem.status != StatusCode::UNAUTHORIZED {
        return render_notice(&problem, None);
    }

    // A form cannot be sent again after the sign-in, so tell the user that the submission was lost.
    if !is_get_or_head(request) {
        return render_notice(
            &gate::unauthorized("you are not signed in, so nothing was changed"),
            None,
        );
    }
    match sign_in_url(
        node,
        request,
        request
            .uri()
            .path_and_query()
            .map_or("/", |target| target.as_str()),
    ) {
        Ok(url) => render_notice(&problem, Some(url)),
        Err(problem) => render_notice(&problem, None),
    }
}

pub(super) fn render_notice(problem: &Problem, sign_in_url: Option<String>) -> Response {
    let Ok(html) = (NoticePage {
        problem,
        sign_in_url,
    })
    .render() else {
        return problem.clone().into_response();
    };

    let mut response = (
        problem.status,
        [(header::CONTENT_SECURITY_POLICY, NOTICE_PAGE_CSP)],
        Html(html),
    )
        .into_response();
    response.headers_mut().extend(
        problem
            .retry_after_s
            .map(|seconds| (header::RETRY_AFTER, HeaderValue::from(seconds))),
    );
    response
}

fn sign_in_url(node: &Node, request: &Request, return_path: &str) -> Result<String, Problem> {
    let settings = node.configuration.current();
    let configured_url = settings.web.console_url.clone();
    let peer = request.extensions().get().copied();
    let console_url = base_url(
        node,
        configured_url,
        (peer, request.headers(), request.uri()),
        |listener| listener.console_port,
    )?;
    Ok(format!(
        "{console_url}{CONSOLE_SIGN_IN_PATH}?next={}",
        utf8_percent_encode(return_path, NON_ALPHANUMERIC)
    ))
}

/// Returns the URL on the web port to which the console sends a user after the sign-in. It leads to
/// the path in the request's `next` parameter, usually by way of `RETURN_PATH`.
pub fn return_url(
    node: &Node,
    peer: Option<Peer>,
    headers: &HeaderMap,
    uri: &Uri,
) -> Result<String, Problem> {
    let return_path = parse_next_parameter(uri)?;
    let configured_url = node.configuration.current().web.url.clone();
    let pages_url = base_url(node, configured_url, (peer, headers, uri), |listener| {
        listener.listen.address.port()
    })?;

    // If the app's pages use another scheme or host than this request, the session cookie does not
    // reach them and `RETURN_PATH` would fail. In that case, link directly to the page, which
    // starts its own sign-in.
    let settings = node.configuration.current();
    let needs_separate_sign_in = match settings.web.host() {
        Some(host) => host::url_safe_host(headers, uri)
            .is_some_and(|request_host| !without_port(request_host).eq_ignore_ascii_case(host)),
        None => pages_url.starts_with("https:") && !peer::uses_https(peer, headers),
    };
    if needs_separate_sign_in {
        return Ok(format!("{pages_url}{return_path}"));
    }
    Ok(format!(
        "{pages_url}{RETURN_PATH}?next={}",
        utf8_percent_encode(&return_path, NON_ALPHANUMERIC)
    ))
}

/// Returns the base URL of the console or of the app's pages. That is `configured_url` if it is
/// set. Otherwise it is the request's host with the port that `port_of` selects.
fn base_url(
    node: &Node,
    configured_url: Option<String>,
    (peer, headers, uri): (Option<Peer>, &HeaderMap, &Uri),
    port_of: fn(&WebListener) -> u16,
) -> Result<String, Problem> {
    let conflict_error = |detail| Problem::new(StatusCode::CONFLICT, "conflict", detail);
    node.configuration
        .current()
        .web
        .check_urls()
        .map_err(conflict_error)?;
    if let Some(url) = configured_url {
        return Ok(url);
    }

    let listeners = node.addresses.web_listeners.borrow();
    let listener = listeners
        .bound_listeners
        .iter()
        .min_by_key(|listener| listener.listen.tls != peer.is_some_and(Peer::is_tls));
    let listener = listener.ok_or_else(|| {
        conflict_error("this machine does not serve the app's pages; an admin sets `web_port`")
    })?;

    let host = host::url_safe_host(headers, uri)
        .ok_or_else(|| Problem::bad_request("bad_request", "`Host` is invalid"))?;
    let scheme = if listener.listen.tls || peer::uses_https(peer, headers) {
        "https"
    } else {
        "http"
    };
    Ok(format!(
        "{scheme}://{}:{}",
        without_port(host),
        port_of(listener)
    ))
}

fn parse_next_parameter(uri: &Uri) -> Result<String, Problem> {
    let next = query::parameter_bytes(uri, "next")?.unwrap_or_default();
    Ok(origin::safe_redirect_path(&String::from_utf8_lossy(&next)).to_owned())
}

fn see_other_redirect(path: &str) -> Response {
    (StatusCode::SEE_OTHER, [(header::LOCATION, path)]).into_response()
}
