//! Lets frequently used routes skip axum's router, which saves time per request. It adapts their
//! handlers to [`Route::with_direct_handler`](ringfort_http::route::Route::with_direct_handler).

use axum::Extension;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use futures_util::future::{BoxFuture, FutureExt};

use ringfort_node::Node;
use ringfort_runtime::caller::Caller;

/// Calls a handler directly, bypassing axum's router, and builds the arguments that axum would
/// extract.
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
