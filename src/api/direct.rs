//! Frequently used routes skip axum's router, to save time on each request. This module adapts
//! their handlers to the signature that
//! [`Route::with_direct_handler`](ringfort_http::route::Route::with_direct_handler) expects.

use axum::Extension;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use futures_util::future::{BoxFuture, FutureExt};

use ringfort_node::Node;
use ringfort_runtime::caller::Caller;

/// Calls `handler` without axum's router. Builds the handler's arguments as axum's extractors
/// would.
pub(crate) fn call_without_router<F: Future<Output: IntoResponse> + Send + 'static>(
    handler: fn(State<Node>, Extension<Caller>, Request) -> F,
    node: Node,
    mut request: Request,
) -> BoxFuture<'static, Response> {
    let caller = request
        .extensions_mut()
        .remove()
        .unwrap_or_else(|| Caller::anonymous(None));
    Box::pin(handler(State(node), Extension(caller), request).map(IntoResponse::into_response))
}
