//! The route table, which lists each route's handler, required rights, metric and summary. The API
//! and the console each supply their routes and an error format.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::handler::Handler;
use axum::http::{HeaderMap, Method, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{self, MethodRouter};
use futures_util::future::BoxFuture;

use crate::activity::Activity;
use crate::erased::ErasedHandler;
use crate::path;
use crate::problem::Problem;
use crate::reach::AccessedData;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::telemetry::Operation;

/// One route of the table. `S` is the state that its handler receives. That state is a [`Node`],
/// except in the rescue console (the diagnostics pages of a node that cannot start).
#[derive(Clone)]
pub struct Route<S: 'static = Node> {
    /// `GET` also serves `HEAD`.
    pub method: &'static str,
    /// The path with its parameters in braces, as axum matches it.
    pub path: &'static str,
    /// The rights that the caller must have.
    pub required_rights: Need,
    /// The data that the route accesses; see [`Self::accessing`].
    pub accessed_data: AccessedData,
    /// The operation label of the route's requests in the latency metrics.
    pub operation: Operation,
    /// Whether a request counts against the caller's write quota (bytes per hour).
    pub uses_write_quota: bool,
    /// Whether the request body is a file. If so, the handler itself limits the body's size and
    /// charges it to the write quota, and the request is exempt from the node's limit on concurrent
    /// requests.
    pub has_file_body: bool,
    /// A one-line description, which appears in the OpenAPI document.
    pub summary: &'static str,
    handler: MethodRouter<S>,
    /// A fast path to the same handler that bypasses the router. Only the most frequent requests
    /// have one.
    pub direct_handler: Option<DirectHandler>,
}

/// A handler that is called without the router, after the access middleware has admitted the
/// request.
pub type DirectHandler = fn(Node, Request) -> BoxFuture<'static, Response>;

/// The path prefixes of the per-key routes that have a [`Route::direct_handler`]. The flag is true
/// if the key may contain slashes.
const DIRECT_PREFIXES: [(&str, bool); 2] = [("/v1/kv/", true), (path::REGISTER_PREFIX, false)];

impl<S: Clone + Send + Sync> Route<S> {
    pub fn get<T>(
        path: &'static str,
        required_rights: Need,
        summary: &'static str,
        handler: impl Handler<T, S>,
    ) -> Self {
        let handler = routing::get(ErasedHandler::new(handler));
        Self::new("GET", path, required_rights, summary, handler)
    }

    pub fn post<T>(
        path: &'static str,
        required_rights: Need,
        summary: &'static str,
        handler: impl Handler<T, S>,
    ) -> Self {
        let handler = routing::post(ErasedHandler::new(handler));
        Self::new("POST", path, required_rights, summary, handler)
    }

    pub fn put<T>(
        path: &'static str,
        required_rights: Need,
        summary: &'static str,
        handler: impl Handler<T, S>,
    ) -> Self {
        let handler = routing::put(ErasedHandler::new(handler));
        Self::new("PUT", path, required_rights, summary, handler)
    }

    pub fn patch<T>(
        path: &'static str,
        required_rights: Need,
        summary: &'static str,
        handler: impl Handler<T, S>,
    ) -> Self {
        let handler = routing::patch(ErasedHandler::new(handler));
        Self::new("PATCH", path, required_rights, summary, handler)
    }

    pub fn delete<T>(
        path: &'static str,
        required_rights: Need,
        summary: &'static str,
        handler: impl Handler<T, S>,
    ) -> Self {
        let handler = routing::delete(ErasedHandler::new(handler));
        Self::new("DELETE", path, required_rights, summary, handler)
    }

    fn new(
        method: &'static str,
        path: &'static str,
        required_rights: Need,
        summary: &'static str,
        handler: MethodRouter<S>,
    ) -> Self {
        let accessed_data = AccessedData::Everything;
        let operation = Operation::Other;
        let uses_write_quota = matches!(required_rights, Need::WriteValues);
        Self {
            method,
            path,
            required_rights,
            accessed_data,
            operation,
            uses_write_quota,
            has_file_body: false,
            summary,
            handler,
            direct_handler: None,
        }
    }

    /// Exempts the route from the caller's write quota. Use it for routes that store only
    /// short-lived data, such as a device's online status.
    #[must_use]
    pub fn without_write_quota(self) -> Self {
        Self {
            uses_write_quota: false,
            ..self
        }
    }

    /// Marks the route as a file upload; see [`Self::has_file_body`].
    #[must_use]
    pub fn with_file_body(self) -> Self {
        Self {
            has_file_body: true,
            ..self
        }
    }

    /// Sets the operation label under which the metrics count the route's requests.
    #[must_use]
    pub fn with_operation(self, operation: Operation) -> Self {
        Self { operation, ..self }
    }

    /// Adds a handler that bypasses the router.
    #[must_use]
    pub fn with_direct_handler(self, handler: DirectHandler) -> Self {
        Self {
            direct_handler: Some(handler),
            ..self
        }
    }

    /// Declares which data the route accesses. Without this declaration, the route refuses callers
    /// that are limited to part of the data.
    #[must_use]
    pub fn accessing(self, accessed_data: AccessedData) -> Self {
        Self {
            accessed_data,
            ..self
        }
    }
}

pub fn router_of<S: Clone + Send + Sync + 'static>(routes: &[Route<S>]) -> Router<S> {
    routes.iter().fold(Router::new(), |router, route| {
        router.route(route.path, route.handler.clone())
    })
}

/// The parts of a refused request that a [`RefusalRenderer`] needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedRequest {
    pub method: Method,
    /// The request target, still percent-encoded.
    pub path_and_query: String,
    pub accepts_html: bool,
    /// The request's headers. An error page reads the browser's theme from them, for example.
    pub headers: HeaderMap,
    /// `None` if the caller was not identified.
    pub caller: Option<Caller>,
}

impl RefusedRequest {
    pub fn of(request: &Request) -> Self {
        let path_and_query = request
            .uri()
            .path_and_query()
            .map_or("/", |path| path.as_str())
            .to_owned();
        Self {
            method: request.method().clone(),
            path_and_query,
            accepts_html: accepts_html(request),
            headers: request.headers().clone(),
            caller: request.extensions().get().cloned(),
        }
    }
}

pub(crate) fn accepts_html(request: &Request) -> bool {
    let accept = request.headers().get(header::ACCEPT);
    let accept = accept.and_then(|accept| accept.to_str().ok());
    accept.is_some_and(|accept| accept.contains("text/html"))
}

/// Renders an error from the middleware in the format of one [`RouteSet`], such as JSON or an HTML
/// page.
pub type RefusalRenderer = fn(&Node, Problem, &RefusedRequest) -> Response;

/// Renders every refusal as an RFC 9457 problem document, which is what devices and programs
/// expect.
pub fn refuse_as_json(_node: &Node, problem: Problem, _request: &RefusedRequest) -> Response {
    problem.into_response()
}

/// The routes for one audience, such as the API or the console.
pub struct RouteSet {
    pub routes: &'static [Route],
    /// Adds the middleware that all handlers of this set share.
    pub add_layers: fn(&Node, Router<Node>) -> Router<Node>,
    pub render_refusal: RefusalRenderer,
    /// This set renders the 404 for unknown paths below this prefix. The set with the longest
    /// matching prefix wins.
    pub path_prefix: &'static str,
}

/// A route, with the error renderer of its route set and its activity label for statistics (such as
/// "reads").
#[derive(Clone, Copy)]
pub struct RouteEntry {
    pub route: &'static Route,
    pub render_refusal: RefusalRenderer,
    pub activity: Option<Activity>,
}

/// The routes of all route sets.
#[derive(Clone)]
pub struct RouteTable {
    entries: Arc<[RouteEntry]>,
    direct_entries: Arc<[(RouteEntry, DirectHandler)]>,
    renderers_by_prefix: Arc<[(&'static str, RefusalRenderer)]>,
}

impl RouteTable {
    pub(crate) fn of(sets: &[RouteSet]) -> Self {
        let entries_of = |set: &RouteSet| {
            let render_refusal = set.render_refusal;
            set.routes.iter().map(move |route| RouteEntry {
                route,
                render_refusal,
                activity: Activity::for_route(route.method, route.path, route.required_rights),
            })
        };

        let renderers = sets.iter().map(|set| (set.path_prefix, set.render_refusal));
        let entries: Arc<[RouteEntry]> = sets.iter().flat_map(entries_of).collect();
        let direct_entries = entries
            .iter()
            .filter_map(|entry| Some((*entry, entry.route.direct_handler?)))
            .collect();
        Self {
            entries,
            direct_entries,
            renderers_by_prefix: renderers.collect(),
        }
    }

    /// Returns the entry for a method and a route pattern. `path` is the pattern that the router
    /// matched, with its parameters in braces.
    pub fn find(&self, method: &Method, path: &str) -> Option<&RouteEntry> {
        let method = if method == Method::HEAD {
            "GET"
        } else {
            method.as_str()
        };
        self.entries
            .iter()
            .find(|entry| entry.route.method == method && entry.route.path == path)
    }

    /// Returns the route and direct handler for a request that can bypass the router.
    pub(crate) fn find_direct(&self, request: &Request) -> Option<&(RouteEntry, DirectHandler)> {
        let path = request.uri().path();
        let method = request.method().as_str();
        if let Some(action) = queue_action(path) {
            return self.direct_entries.iter().find(|(entry, _)| {
                entry.route.method == method && queue_action(entry.route.path) == Some(action)
            });
        }

        let prefix = match path {
            path::OBJECT_CALL_PATH => path::OBJECT_CALL_PATH,
            _ if path.starts_with(path::APP_PREFIX) => path::APP_PREFIX,
            _ => direct_prefix(path)?,
        };
        self.direct_entries
            .iter()
            .find(|(entry, _)| entry.route.method == method && entry.route.path.starts_with(prefix))
    }

    /// The methods that the route pattern `path` accepts.
    pub fn methods(&self, path: &str) -> Vec<&'static str> {
        let routes = self
            .entries
            .iter()
            .map(|entry| entry.route)
            .filter(|route| route.path == path);
        routes
            .flat_map(|route| {
                if route.method == "GET" {
                    vec!["GET", "HEAD"]
                } else {
                    vec![route.method]
                }
            })
            .collect()
    }

    /// The error renderer of the route set that contains the route pattern `path`.
    pub fn renderer_for_route(&self, path: &str) -> RefusalRenderer {
        self.entries
            .iter()
            .find(|entry| entry.route.path == path)
            .map_or(refuse_as_json, |entry| entry.render_refusal)
    }

    /// The error renderer for an unknown path.
    pub fn renderer_for_unknown_path(&self, path: &str) -> RefusalRenderer {
        let matching_renderers = self
            .renderers_by_prefix
            .iter()
            .filter(|(prefix, _)| path.starts_with(prefix));
        matching_renderers
            .max_by_key(|(prefix, _)| prefix.len())
            .map_or(refuse_as_json, |(_, renderer)| *renderer)
    }
}

/// Returns what follows the queue's name in a path: `/take` for `/v1/queue/NAME/take`. `None` if
/// the path names no queue.
fn queue_action(path: &str) -> Option<&str> {
    let rest = path.strip_prefix("/v1/queue/")?;
    let (queue_name, action) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    (!queue_name.is_empty()).then_some(action)
}

/// Returns the matching prefix from [`DIRECT_PREFIXES`], if the path has the form
/// `<prefix>BUCKET/KEY`. Returns `None` for a key with a slash, unless the prefix allows slashes.
fn direct_prefix(path: &str) -> Option<&'static str> {
    let (prefix, allows_slashes) = DIRECT_PREFIXES
        .into_iter()
        .find(|(prefix, _)| path.starts_with(prefix))?;
    let (bucket, key) = path.strip_prefix(prefix)?.split_once('/')?;
    (!bucket.is_empty() && !key.is_empty() && (allows_slashes || !key.contains('/')))
        .then_some(prefix)
}

/// Whether a route with these required rights reads or writes values.
pub(super) fn is_value_route(required_rights: Need) -> bool {
    matches!(
        required_rights,
        Need::ReadValues | Need::WriteValues | Need::AnyValues
    )
}
