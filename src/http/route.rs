//! The route table gives each route its handler, required access, metric and summary. The API and the console each
//! supply rows and an error format.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderMap, Method, header};
use axum::response::{IntoResponse, Response};
use axum::routing::MethodRouter;
use futures_util::future::BoxFuture;

use crate::path;
use crate::problem::Problem;
use crate::reach::Touches;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::telemetry::Operation;

/// One row of the table. `S` is the state of its handlers: a node, or the rescue console of one.
#[derive(Clone)]
pub struct Route<S: 'static = Node> {
    /// The method; `HEAD` goes with `GET`.
    pub method: &'static str,
    /// The path with its parameters in braces, as axum matches it.
    pub path: &'static str,
    pub need: Need,
    pub touches: Touches,
    pub operation: Operation,
    /// Whether it counts against the volume that a device may write.
    pub stores: bool,
    /// For people and the OpenAPI document.
    pub summary: &'static str,
    pub handler: fn() -> MethodRouter<S>,
    /// The same handler without the router, for what devices ask all the time.
    pub direct: Option<Direct>,
}

/// Answers a request that the gate has let in.
pub type Direct = fn(Node, Request) -> BoxFuture<'static, Response>;

/// Below these are the rows that have [`Route::direct`], each with whether its key may span several segments.
const DIRECT: [(&str, bool); 2] = [("/v1/kv/", true), (path::REGISTER, false)];

impl<S> Route<S> {
    #[must_use]
    pub const fn new(
        method: &'static str,
        path: &'static str,
        need: Need,
        summary: &'static str,
        handler: fn() -> MethodRouter<S>,
    ) -> Self {
        let touches = Touches::Everything;
        let operation = Operation::Other;
        let stores = matches!(need, Need::WriteValues);
        Self { method, path, need, touches, operation, stores, summary, handler, direct: None }
    }

    /// The same row for a write that leaves nothing on disk for long.
    #[must_use]
    pub const fn storing_nothing(self) -> Self {
        Self { stores: false, ..self }
    }

    /// The same row with a counter of its own in the metrics.
    #[must_use]
    pub const fn counted_as(self, operation: Operation) -> Self {
        Self { operation, ..self }
    }

    /// The same row, answered without the router too.
    #[must_use]
    pub const fn answered_by(self, direct: Direct) -> Self {
        Self { direct: Some(direct), ..self }
    }

    /// The same row for callers who reach only a part of the data, too.
    #[must_use]
    pub const fn touching(self, touches: Touches) -> Self {
        Self { touches, ..self }
    }
}

/// The handlers of all rows.
pub fn router_of<S: Clone + Send + Sync + 'static>(rows: &[Route<S>]) -> Router<S> {
    rows.iter().fold(Router::new(), |router, row| router.route(row.path, (row.handler)()))
}

/// What a route set may want to know of a request that is refused in front of its handlers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedRequest {
    pub method: Method,
    /// Where it wanted to go, with its query, raw.
    pub path_and_query: String,
    /// Whether whoever sent it prefers a page to read.
    pub accepts_html: bool,
    /// Everything else that it says, such as the theme that a browser keeps.
    pub headers: HeaderMap,
    /// Who sent it, where that is known.
    pub caller: Option<Caller>,
}

impl RefusedRequest {
    /// What it says.
    #[must_use]
    pub fn of(request: &Request) -> Self {
        let path_and_query = request.uri().path_and_query().map_or("/", |path| path.as_str()).to_owned();
        let accept = request.headers().get(header::ACCEPT).and_then(|accept| accept.to_str().ok());
        let accepts_html = accept.is_some_and(|accept| accept.contains("text/html"));
        Self {
            method: request.method().clone(),
            path_and_query,
            accepts_html,
            headers: request.headers().clone(),
            caller: request.extensions().get().cloned(),
        }
    }
}

/// How a route set answers what is refused in front of its handlers.
pub type Refuse = fn(&Node, Problem, &RefusedRequest) -> Response;

/// For devices and programs: the problem document, whatever was asked for.
pub fn refuse_as_document(_node: &Node, problem: Problem, _request: &RefusedRequest) -> Response {
    problem.into_response()
}

/// What is served to one audience.
pub struct RouteSet {
    pub rows: &'static [Route],
    /// Puts around its handlers what all of them have in common.
    pub layers: fn(&Node, Router<Node>) -> Router<Node>,
    /// What its refusals look like.
    pub refuse: Refuse,
    /// Under which path it also answers for what is not there; the longest that fits wins.
    pub under: &'static str,
}

/// A row with its route set's refusals.
#[derive(Clone, Copy)]
pub struct Row {
    pub route: &'static Route,
    pub refuse: Refuse,
}

/// The rows of all route sets.
#[derive(Clone)]
pub struct Table {
    rows: Arc<[Row]>,
    under: Arc<[(&'static str, Refuse)]>,
}

impl Table {
    pub(crate) fn of(sets: &[RouteSet]) -> Self {
        let rows = |set: &RouteSet| {
            let refuse = set.refuse;
            set.rows.iter().map(move |route| Row { route, refuse })
        };
        let under = sets.iter().map(|set| (set.under, set.refuse));
        Self { rows: sets.iter().flat_map(rows).collect(), under: under.collect() }
    }

    /// The row for a request whose path matched.
    #[must_use]
    pub fn find(&self, method: &Method, path: &str) -> Option<&Row> {
        let method = if method == Method::HEAD { "GET" } else { method.as_str() };
        self.rows.iter().find(|row| row.route.method == method && row.route.path == path)
    }

    /// The row of a request that needs no router, and what answers it.
    pub(crate) fn direct(&self, request: &Request) -> Option<(Row, Direct)> {
        let path = request.uri().path();
        let (start, spans) = DIRECT.into_iter().find(|(start, _)| path.starts_with(start))?;
        let (bucket, key) = path.strip_prefix(start)?.split_once('/')?;
        if bucket.is_empty() || key.is_empty() || (!spans && key.contains('/')) {
            return None;
        }
        let method = request.method().as_str();
        let mut rows = self.rows.iter().filter_map(|row| Some((*row, row.route.direct?)));
        rows.find(|(row, _)| row.route.method == method && row.route.path.starts_with(start))
    }

    /// What a path takes.
    #[must_use]
    pub fn methods(&self, path: &str) -> Vec<&'static str> {
        let rows = self.rows.iter().map(|row| row.route).filter(|route| route.path == path);
        rows.flat_map(|route| if route.method == "GET" { vec!["GET", "HEAD"] } else { vec![route.method] }).collect()
    }

    /// The refusals of the route set whose path matched.
    #[must_use]
    pub fn refuse_of(&self, path: &str) -> Refuse {
        self.rows.iter().find(|row| row.route.path == path).map_or(refuse_as_document, |row| row.refuse)
    }

    /// The refusals of the route set that answers for a path where nothing is.
    #[must_use]
    pub fn refuse_under(&self, path: &str) -> Refuse {
        let fitting = self.under.iter().filter(|(under, _)| path.starts_with(under));
        fitting.max_by_key(|(under, _)| under.len()).map_or(refuse_as_document, |(_, refuse)| *refuse)
    }
}

pub(super) fn is_for_devices(need: Need) -> bool {
    matches!(need, Need::ReadValues | Need::WriteValues | Need::AnyValues)
}
