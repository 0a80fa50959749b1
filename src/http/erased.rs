//! Erases a handler's type before the handler is added to the router, to reduce compile time.
//!
//! axum instantiates its service stack for each handler type. In each layer of each stack, the
//! compiler must prove that the handler's future is `Send`. With one handler type for all routes,
//! the stack is compiled only once.

use std::sync::Arc;

use axum::extract::Request;
use axum::handler::Handler;
use axum::response::Response;
use futures_util::future::BoxFuture;

#[derive(Clone)]
pub(crate) struct ErasedHandler<S>(
    Arc<dyn Fn(Request, S) -> BoxFuture<'static, Response> + Send + Sync>,
);

impl<S> ErasedHandler<S> {
    pub(crate) fn new<T>(handler: impl Handler<T, S>) -> Self {
        Self(Arc::new(move |request, state| {
            Box::pin(handler.clone().call(request, state))
        }))
    }
}

impl<S: Clone + 'static> Handler<(), S> for ErasedHandler<S> {
    type Future = BoxFuture<'static, Response>;

    fn call(self, request: Request, state: S) -> Self::Future {
        (self.0)(request, state)
    }
}
