//! `/v1/nodes`: where a device may go.

use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::describe;
use crate::describe::{Content, Described};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Form, Parameter};
use ringfort_base::limits::NAME_BYTES_MAX;
use ringfort_base::{checksum, codec};
use ringfort_cluster::redirect::DeviceNode;
use ringfort_http::etag;
use ringfort_http::problem::Problem;
use ringfort_http::reach::Touches;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;

/// How long a device may keep the list of nodes: nodes come and go in minutes, and a cache in front should help.
const NODES_FRESH: Duration = Duration::from_secs(5);

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get("/v1/nodes", Need::AnyValues, "Where a device may go: nodes that serve, the best first", nodes)
                .touching(Touches::Nothing)
                .described(describe_nodes),
        ],
        in_path: Vec::new(),
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Nodes {
    pub nodes: Vec<DeviceNode>,
}

/// `GET /v1/nodes`: it differs by device, so that only the device itself may keep it.
pub async fn nodes(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Response, Problem> {
    let query = parameter::parse(&uri, NODES_PARAMETERS)?;
    let body = json!(Nodes { nodes: node.membership.nodes_for(caller.from, query.text("zone")?) }).to_string();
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
    Ok(response)
}

const NODES_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "zone",
        "Where the device is [default: where the node is that is asked]",
        Form::TextUpTo(NAME_BYTES_MAX),
        "west",
    ),
    parameter::header(
        "If-None-Match",
        "ETags: 304 where one still fits",
        Form::TextUpTo(4096),
        "\"5d41402abc4b2a76b9719d911017c592\"",
    ),
];

fn describe_nodes() -> Described {
    let listed = "Nodes that serve: those of the zone first, of these the less busy; each device has an order of its own \
                  among equals. It may be kept for `Cache-Control: max-age` and asked for again by its `ETag`. While a node \
                  is drained or stops, its answers to devices carry `Ringfort-Nodes`, up to four URLs separated by commas, \
                  the best first, and end their connection: the next request goes to the first that answers";
    let responses =
        [(200, listed, Content::json::<Nodes>()), (304, "The list is still the one with this ETag", Content::Nothing)];
    describe::plain(&responses).taking(NODES_PARAMETERS)
}
