//! Renders a console page from within another request, the *original request*. Live updates use
//! this, and so does showing a refused form again.
//!
//! The page's normal handler runs with the original caller's rights, so the result is what a reload
//! would show.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::uri::PathAndQuery;
use axum::http::{Extensions, HeaderMap, StatusCode, Uri, header};
use axum::response::Response;
use tower_service::Service;

use crate::data::imports::Imports;
use crate::page::{Refused, RequestContext, SnapshotUrl};
use crate::settings::backups;
use crate::{data, login, logs, page};
use ringfort_http::peer::Peer;
use ringfort_http::problem::Problem;
use ringfort_http::reach;
use ringfort_http::route::{self, Route};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;

/// The routes that must not be rendered from within another request. A `GET` on them signs the user
/// in or holds a stream open.
const NON_PAGE_ROUTES: [&str; 5] = [
    page::LIVE_PATH,
    "/data/{bucket}/changes",
    login::LINK_PATH,
    "/sign-in/oidc",
    login::sign_on::CALLBACK_PATH,
];
/// The routes that return a file instead of a page.
const DOWNLOAD_ROUTES: [&str; 7] = [
    logs::DOWNLOAD_PATH,
    backups::DOWNLOAD_PATH,
    data::RAW_VALUE_PATH,
    data::IMPORT_ERRORS_PATH,
    data::export::PATH,
    "/settings/about/sbom",
    "/settings/about/notices",
];

/// Calls the console's handlers directly. It bypasses both the access control middleware and the
/// console's own middleware.
pub struct Dispatcher {
    router: Router,
    /// The registry of data imports, which handlers expect as a request extension.
    imports: Arc<Imports>,
}

/// The parts of the original request that the rendered page's handler receives.
pub struct OriginalRequest {
    pub context: RequestContext,
    uri: Uri,
    headers: HeaderMap,
    peer: Option<Peer>,
}

impl OriginalRequest {
    pub fn of(parts: &Parts) -> Self {
        Self {
            context: RequestContext::of(&parts.uri, &parts.headers, &parts.extensions),
            uri: parts.uri.clone(),
            headers: parts.headers.clone(),
            peer: parts.extensions.get().copied(),
        }
    }
}

impl Dispatcher {
    pub fn new(node: &Node, imports: Arc<Imports>) -> Self {
        Self {
            router: route::router_of(crate::route_set().routes).with_state(node.clone()),
            imports,
        }
    }

    /// Renders the page at `url` in its current state.
    pub async fn render(
        &self,
        original_request: &OriginalRequest,
        url: &str,
    ) -> Result<String, Problem> {
        self.call_handler(original_request, url, Extensions::new())
            .await
    }

    /// Like [`Self::render`], but turns the page's live updates off.
    pub async fn render_snapshot(
        &self,
        original_request: &OriginalRequest,
        url: &str,
    ) -> Result<String, Problem> {
        let mut extensions = Extensions::new();
        extensions.insert(SnapshotUrl(url.to_owned()));
        self.call_handler(original_request, url, extensions).await
    }

    async fn call_handler(
        &self,
        original_request: &OriginalRequest,
        url: &str,
        mut extensions: Extensions,
    ) -> Result<String, Problem> {
        let caller = &original_request.context.caller;
        check_access(caller, renderable_route(url).ok_or_else(not_a_page_error)?)?;

        // Keep the original URI's authority (host and port), because an HTTP/2 request has no
        // `Host` header.
        let mut uri_parts = original_request.uri.clone().into_parts();
        uri_parts.path_and_query = Some(
            url.parse::<PathAndQuery>()
                .map_err(|_invalid| not_a_page_error())?,
        );
        extensions.insert(caller.clone());
        extensions.insert(Arc::clone(&self.imports));
        if let Some(peer) = original_request.peer {
            extensions.insert(peer);
        }

        let mut request = Request::new(Body::empty());
        *request.uri_mut() = Uri::from_parts(uri_parts).map_err(|_invalid| not_a_page_error())?;
        *request.headers_mut() = original_request.headers.clone();
        *request.extensions_mut() = extensions;

        let Ok(mut response) = self.router.clone().call(request).await;
        match response.extensions_mut().remove() {
            Some(Refused(problem)) => Err(problem),
            None if is_html(&response) => read_html(response.into_body()).await,
            None => Err(not_a_page_error()),
        }
    }
}

/// Finds the route that matches a URL. As in the router, a literal path segment takes precedence
/// over a parameter such as `{id}`.
pub fn route_of(method: &str, url: &str) -> Option<&'static Route> {
    let path = url.split(['?', '#']).next().unwrap_or_default();
    let matches_path = |pattern: &str| {
        let mut segments = pattern.split('/').zip(path.split('/'));
        pattern.split('/').count() == path.split('/').count()
            && segments.all(|(expected, actual)| expected == actual || expected.starts_with('{'))
    };

    let routes = crate::route_set()
        .routes
        .iter()
        .filter(|route| matches_path(route.path));
    let best_match = routes
        .clone()
        .min_by_key(|route| route.path.matches('{').count())?;
    routes
        .into_iter()
        .find(|route| route.path == best_match.path && route.method == method)
}

/// Finds a URL's route, if its page may be rendered from within another request.
pub fn renderable_route(url: &str) -> Option<&'static Route> {
    route_of("GET", url).filter(|route| {
        !NON_PAGE_ROUTES.contains(&route.path) && !DOWNLOAD_ROUTES.contains(&route.path)
    })
}

pub fn is_download(url: &str) -> bool {
    route_of("GET", url).is_some_and(|route| DOWNLOAD_ROUTES.contains(&route.path))
}

/// Checks the caller's rights for a route, as the access control middleware does.
pub fn check_access(caller: &Caller, route: &Route) -> Result<(), Problem> {
    if route.required_rights == Need::Nothing {
        return Ok(());
    }
    caller.check(route.required_rights)?;
    // Pass a placeholder URI. The URI matters only if the caller is restricted to certain buckets
    // or keys, and no console route admits such a caller.
    reach::check_data_limits(
        caller,
        route.required_rights,
        route.accessed_data,
        &Uri::default(),
    )
}

pub fn is_html(response: &Response) -> bool {
    response
        .headers()
        .get(header::CONTENT_TYPE)
        .is_some_and(|value| value.as_bytes().starts_with(b"text/html"))
}

/// Reads a response body as HTML text.
pub async fn read_html(body: Body) -> Result<String, Problem> {
    let internal_error =
        |error: String| Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "internal", error);
    let bytes = axum::body::to_bytes(body, usize::MAX)
        .await
        .map_err(|error| internal_error(error.to_string()))?;
    String::from_utf8(bytes.into()).map_err(|error| internal_error(error.to_string()))
}

fn not_a_page_error() -> Problem {
    Problem::bad_parameter("this is no page of the console")
}
