//! Joins the routes of the API and the console into one router, behind the access middleware.

use axum::extract::Request;
use axum::response::Response;
use axum::{Router, middleware};
use futures_util::future::{BoxFuture, FutureExt};
use tower_service::Service;

use crate::gate::AccessMiddleware;
use crate::route::{RouteSet, RouteTable, router_of};
use crate::{gate, web};
use ringfort_node::Node;

/// The routes that a listener serves.
#[derive(Clone)]
pub struct ServedRoutes {
    router: Router,
    /// This is `None` for the rescue console, which a node serves when it cannot start. Its router
    /// has its own access middleware.
    gate: Option<AccessMiddleware>,
    /// Whether the listener serves the web pages of the deployed app, instead of the API and the
    /// console.
    pub(super) is_web_port: bool,
}

impl From<Router> for ServedRoutes {
    fn from(router: Router) -> Self {
        Self {
            router,
            gate: None,
            is_web_port: false,
        }
    }
}

impl ServedRoutes {
    pub(super) fn for_web_port(&self) -> Self {
        Self {
            router: Router::new(),
            gate: self.gate.clone(),
            is_web_port: true,
        }
    }

    pub(super) fn node(&self) -> Option<&Node> {
        self.gate.as_ref().map(|gate| &gate.node)
    }

    /// Handles a request. This is not an `async fn`, because each nested `async fn` stores another
    /// copy of the request in its future.
    pub fn respond(&self, request: Request) -> BoxFuture<'_, Response> {
        if self.is_web_port
            && let Some(gate) = &self.gate
        {
            return Box::pin(web::respond(gate, request));
        }

        let direct_route = self
            .gate
            .as_ref()
            .and_then(|gate| Some((gate, gate.route_table.find_direct(&request)?)));
        match direct_route {
            Some((gate, (entry, handler))) => gate.handle_without_router(entry, request, *handler),
            None => Box::pin(
                self.router
                    .clone()
                    .call(request)
                    .map(|Ok(response)| response),
            ),
        }
    }
}

pub fn assemble_routes(node: Node, sets: Vec<RouteSet>) -> ServedRoutes {
    let gate = AccessMiddleware {
        node: node.clone(),
        route_table: RouteTable::of(&sets),
    };

    let router = sets.into_iter().fold(Router::new(), |router, set| {
        router.merge((set.add_layers)(&node, router_of(set.routes)))
    });
    let router = router
        .route_layer(middleware::from_fn_with_state(
            gate.clone(),
            gate::handle_request,
        ))
        .with_state(node);
    let router = router.merge(
        Router::new()
            .fallback(gate::unknown_path_fallback)
            .with_state(gate.clone()),
    );

    ServedRoutes {
        router,
        gate: Some(gate),
        is_web_port: false,
    }
}
