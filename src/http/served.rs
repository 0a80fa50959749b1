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
    /// `None` for the rescue console (the diagnostics pages of a node that cannot start), whose
    /// router contains its own access middleware.
    access_middleware: Option<AccessMiddleware>,
    /// Whether the listener serves the web pages of the deployed app, instead of the API and the
    /// console.
    pub(super) is_web_port: bool,
}

impl From<Router> for ServedRoutes {
    fn from(router: Router) -> Self {
        Self {
            router,
            access_middleware: None,
            is_web_port: false,
        }
    }
}

impl ServedRoutes {
    pub(super) fn for_web_port(&self) -> Self {
        Self {
            router: Router::new(),
            access_middleware: self.access_middleware.clone(),
            is_web_port: true,
        }
    }

    pub(super) fn node(&self) -> Option<&Node> {
        self.access_middleware
            .as_ref()
            .map(|access_middleware| &access_middleware.node)
    }

    /// Handles a request. This is not an `async fn`, which would store another copy of the request
    /// in its future and so make the future larger.
    pub fn respond(&self, request: Request) -> BoxFuture<'_, Response> {
        if self.is_web_port
            && let Some(access_middleware) = &self.access_middleware
        {
            return Box::pin(web::respond(access_middleware, request));
        }

        // A direct route has a handler that can be called without going through the router.
        let direct_route = self
            .access_middleware
            .as_ref()
            .and_then(|access_middleware| {
                Some((
                    access_middleware,
                    access_middleware.route_table.find_direct(&request)?,
                ))
            });
        match direct_route {
            Some((access_middleware, (entry, handler))) => {
                access_middleware.handle_without_router(entry, request, *handler)
            }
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
    let access_middleware = AccessMiddleware {
        node: node.clone(),
        route_table: RouteTable::of(&sets),
    };

    let router = sets.into_iter().fold(Router::new(), |router, set| {
        router.merge((set.add_layers)(&node, router_of(set.routes)))
    });
    let router = router
        .route_layer(middleware::from_fn_with_state(
            access_middleware.clone(),
            gate::handle_request,
        ))
        .with_state(node);
    let router = router.merge(
        Router::new()
            .fallback(gate::unknown_path_fallback)
            .with_state(access_middleware.clone()),
    );

    ServedRoutes {
        router,
        access_middleware: Some(access_middleware),
        is_web_port: false,
    }
}
