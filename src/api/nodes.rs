//! `/v1/nodes`: where a device may go.

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use serde_json::json;

use ringfort_base::limits::NODES_FRESH;
use ringfort_base::{checksum, codec};
use ringfort_http::etag;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_node::access::Caller;

/// `GET /v1/nodes`: it differs by device, so that only the device itself may keep it.
pub async fn nodes(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Response, Problem> {
    let query = Query::parse(&uri, &["zone"])?;
    let body = json!({ "nodes": node.nodes_for(caller.from, query.text("zone")?) }).to_string();
    let etag = format!("\"{}\"", codec::hex(&checksum::sha256_16(&[body.as_bytes()])));
    let mut response = if etag::is_known(&headers, etag.as_bytes()) {
        StatusCode::NOT_MODIFIED.into_response()
    } else {
        ([(header::CONTENT_TYPE, "application/json")], body).into_response()
    };
    for (name, value) in
        [(header::CACHE_CONTROL, format!("private, max-age={}", NODES_FRESH.as_secs())), (header::ETAG, etag)]
    {
        response.headers_mut().extend(HeaderValue::try_from(value).ok().map(|value| (name, value)));
    }
    std::future::ready(Ok(response)).await
}
