//! The web console. Pages are rendered on the server, and a small script keeps them up to date. A
//! handler parses the request, calls `Node` and renders the result. Handlers hold no business
//! logic. Each page has one handler file and one template.

use std::sync::{Arc, OnceLock};

use axum::{Extension, Router, middleware};

use crate::data::imports::Imports;
use crate::respond::Responder;
use ringfort_http::route::{Route, RouteSet};
use ringfort_node::Node;

pub mod activity;
mod advice;
pub mod alarms;
mod app;
pub mod asset;
pub mod chart;
pub mod check_ins;
pub mod crashes;
mod curves;
pub mod data;
mod definition;
mod devices;
pub mod diagnostics;
mod dispatch;
pub mod documents;
mod filter_form;
mod fleets;
pub mod form;
mod html;
pub mod live;
pub mod login;
pub mod logs;
mod machine_charts;
pub mod manual;
pub mod members;
mod monitoring;
mod navigation;
mod outcomes;
pub mod overview;
pub mod page;
mod parts;
pub mod presence;
mod queues;
pub mod rescue;
mod respond;
pub mod ring;
mod routes;
pub mod settings;
pub mod show;
pub mod sinks;
pub mod site;
pub mod sources;
pub mod standby;
pub mod support;
pub mod tasks;
pub mod theme;
mod under_path;
pub mod upload;

/// The console's routes and middleware, for the HTTP server.
pub fn route_set() -> RouteSet {
    static ROUTES: OnceLock<Vec<Route>> = OnceLock::new();
    RouteSet {
        routes: ROUTES.get_or_init(routes::all),
        add_layers: add_middleware,
        render_refusal: page::rejection_response,
        path_prefix: "/",
    }
}

fn add_middleware(node: &Node, router: Router<Node>) -> Router<Node> {
    let imports = Arc::<Imports>::default();
    let responder = Arc::new(Responder::new(node, Arc::clone(&imports)));

    let router = router.layer(Extension(imports));
    let router = router.layer(middleware::from_fn_with_state(
        responder,
        respond::middleware,
    ));
    router.layer(middleware::from_fn(under_path::add_prefix))
}
