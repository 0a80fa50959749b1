//! Reads a request's JSON body, and parses duration fields such as `ttl`.

use axum::extract::{FromRequest, Request};
use serde::de::DeserializeOwned;

use ringfort_http::problem::Problem;
use ringfort_http::{body, query};
use ringfort_node::Node;

/// An axum extractor that reads the body with [`body::read_json`] before the handler runs. Some
/// handlers must refuse a bad path or query before the body is read. They cannot use this
/// extractor, and call `body::read_json` themselves.
pub struct JsonBody<T>(pub T);

impl<T: DeserializeOwned + Send> FromRequest<Node> for JsonBody<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, node: &Node) -> Result<Self, Problem> {
        let (parts, body) = request.into_parts();
        body::read_json(node, &parts.headers, body).await.map(Self)
    }
}

/// Parses an optional duration, such as `10m`, into milliseconds with [`query::ttl_ms`].
/// `field_name` appears in the error message.
pub(crate) fn ttl_ms(field_name: &'static str, text: Option<&str>) -> Result<Option<u64>, Problem> {
    text.map(|text| query::ttl_ms(field_name, text)).transpose()
}
