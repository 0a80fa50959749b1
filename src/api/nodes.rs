//! `/v1/nodes` lists the cluster nodes that a device (a client) may send its requests to.

use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::describe::{self, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Parameter, ParameterType};
use ringfort_base::limits::NAME_BYTES_MAX;
use ringfort_base::{checksum, codec};
use ringfort_cluster::redirect::DeviceNode;
use ringfort_http::etag;
use ringfort_http::problem::Problem;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;

/// How long a device may cache the list of nodes. A list of this age is still usable, because a
/// change of the cluster's membership takes minutes.
const CACHE_MAX_AGE: Duration = Duration::from_secs(5);

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/nodes",
                Need::AnyValues,
                "List the nodes that a device may use, best first",
                list_nodes,
            )
            .accessing(AccessedData::Nothing)
            .described(describe_nodes),
        ],
        path_parameters: Vec::new(),
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Nodes {
    pub nodes: Vec<DeviceNode>,
    /// The URLs of the standby site, if there is one. Try them when none of `nodes` serves.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub standby: Vec<String>,
}

/// Lists the nodes for the calling device. Each device gets its own order, so the response is
/// marked `private` to keep it out of shared caches.
pub async fn list_nodes(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Response, Problem> {
    let query = parameter::parse(&uri, NODES_PARAMETERS)?;
    let body = json!(Nodes {
        nodes: node
            .membership
            .nodes_for_device(caller.client_ip, query.text("zone")?),
        standby: node
            .control
            .state()
            .sections
            .standby
            .pair
            .as_ref()
            .map_or_default(|pair| pair.remote.addresses.clone()),
    })
    .to_string();
    let etag = format!(
        "\"{}\"",
        codec::hex(&checksum::sha256_16(&[body.as_bytes()]))
    );

    let mut response = if etag::matches_if_none_match(&headers, etag.as_bytes()) {
        StatusCode::NOT_MODIFIED.into_response()
    } else {
        ([(header::CONTENT_TYPE, "application/json")], body).into_response()
    };
    for (name, value) in [
        (
            header::CACHE_CONTROL,
            format!("private, max-age={}", CACHE_MAX_AGE.as_secs()),
        ),
        (header::ETAG, etag),
    ] {
        if let Ok(value) = HeaderValue::try_from(value) {
            response.headers_mut().insert(name, value);
        }
    }
    Ok(response)
}

const NODES_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "zone",
        "The device's zone [default: this node's zone]",
        ParameterType::TextUpTo(NAME_BYTES_MAX),
        "west",
    ),
    parameter::header(
        "If-None-Match",
        "Respond with 304 if one of these ETags matches",
        ParameterType::TextUpTo(4096),
        "\"5d41402abc4b2a76b9719d911017c592\"",
    ),
];

fn describe_nodes() -> OperationSpec {
    let success_description = "Serving nodes, sorted by zone (the device's first) and then by load; ties are ordered differently \
        for each device. Cache the list for `Cache-Control: max-age`, and revalidate it with its `ETag`. A drained or \
        stopping node closes a device's connection after responding, and sends `Ringfort-Nodes`: up to four \
        comma-separated URLs, best first. Send the next request to the first that responds";
    let responses = [
        response::json::<Nodes>(200, success_description),
        response::empty(304, "The list still matches `If-None-Match`"),
    ];
    describe::from_responses(&responses).with_parameters(NODES_PARAMETERS)
}
