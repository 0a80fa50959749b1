//! Reads the JSON body of a request, and parses the duration fields that several bodies have.

use axum::extract::{FromRequest, Request};
use serde::de::DeserializeOwned;

use ringfort_http::problem::Problem;
use ringfort_http::{body, query};
use ringfort_node::Node;

/// An extractor that reads the body with [`body::read_json`] before the handler runs. A handler that
/// must refuse a bad path or query before reading the body cannot use this extractor, and calls
/// `body::read_json` itself.
pub struct JsonBody<T>(pub T);

impl<T: DeserializeOwned + Send> FromRequest<Node> for JsonBody<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, node: &Node) -> Result<Self, Problem> {
        let (parts, body) = request.into_parts();
        body::read_json(node, &parts.headers, body).await.map(Self)
    }
}

/// Parses an optional duration field into milliseconds, with [`query::ttl_ms`].
pub(crate) fn ttl_ms(field: &'static str, text: Option<&str>) -> Result<Option<u64>, Problem> {
    text.map(|text| query::ttl_ms(field, text)).transpose()
}
