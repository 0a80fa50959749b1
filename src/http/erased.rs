//! Erases a handler's type before the router gets it, to shorten the build.
//!
//! axum instantiates its stack of services for each handler type, and the compiler proves in each
//! layer that the handler's future is `Send`. With one type for all routes, that stack is compiled
//! once.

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
