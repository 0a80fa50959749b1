//! Replacements for `axum::routing::get` and its siblings that erase the handler's type first.
//!
//! axum instantiates its stack of services for each handler type, and the compiler proves in each layer that the
//! handler's future is `Send`. With one type for all routes, that stack is compiled once.

use std::sync::Arc;

use axum::extract::Request;
use axum::handler::Handler;
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter};
use futures_util::future::BoxFuture;

/// Also serves `HEAD`.
pub fn get<T, S: Clone + Send + Sync + 'static>(handler: impl Handler<T, S>) -> MethodRouter<S> {
    axum::routing::on(MethodFilter::GET, ErasedHandler::new(handler))
}

pub fn post<T, S: Clone + Send + Sync + 'static>(handler: impl Handler<T, S>) -> MethodRouter<S> {
    axum::routing::on(MethodFilter::POST, ErasedHandler::new(handler))
}

pub fn put<T, S: Clone + Send + Sync + 'static>(handler: impl Handler<T, S>) -> MethodRouter<S> {
    axum::routing::on(MethodFilter::PUT, ErasedHandler::new(handler))
}

pub fn patch<T, S: Clone + Send + Sync + 'static>(handler: impl Handler<T, S>) -> MethodRouter<S> {
    axum::routing::on(MethodFilter::PATCH, ErasedHandler::new(handler))
}

pub fn delete<T, S: Clone + Send + Sync + 'static>(handler: impl Handler<T, S>) -> MethodRouter<S> {
    axum::routing::on(MethodFilter::DELETE, ErasedHandler::new(handler))
}

#[derive(Clone)]
struct ErasedHandler<S>(Arc<dyn Fn(Request, S) -> BoxFuture<'static, Response> + Send + Sync>);

impl<S> ErasedHandler<S> {
    fn new<T>(handler: impl Handler<T, S>) -> Self {
        Self(Arc::new(move |request, state| Box::pin(handler.clone().call(request, state))))
    }
}

impl<S: Clone + 'static> Handler<(), S> for ErasedHandler<S> {
    type Future = BoxFuture<'static, Response>;

    fn call(self, request: Request, state: S) -> Self::Future {
        (self.0)(request, state)
    }
}
