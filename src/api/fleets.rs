//! `/v1/fleets` manages fleets and blocks single devices. A fleet is a group of devices with common access rules, in
//! which each device has its own token.

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::describe::{self, Content, Described};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Form, Parameter};
use ringfort_features::fleets::manage::{DeviceView, Document, FleetView};
use ringfort_http::body;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::fleet::ID_BYTES_MAX;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::fleets::IDS_AT_ONCE;
use ringfort_runtime::caller::Caller;

const FLEET_PARAM: Param = Param::at(FLEET_PATH);
const DEVICE_PARAM: Param = Param::at("/v1/fleets/{name}/devices/{id}");

const FLEET_PATH: &str = "/v1/fleets/{name}";
const AFTER: Parameter =
    parameter::query("after", "`next` from the previous page", Form::TextUpTo(ID_BYTES_MAX), "meter-7");
const EXAMPLE_KEY: &str = "-----BEGIN PUBLIC KEY-----\n\
    MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=\n-----END PUBLIC KEY-----\n";

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get("/v1/fleets", Need::Admin, "List fleets", list)
                .described(|| describe::ok::<Fleets>("All fleets, sorted by name")),
            Route::get(FLEET_PATH, Need::Admin, "Get a fleet", show)
                .described(|| describe_read::<FleetView>("The fleet's public keys and access patterns")),
            Route::put(FLEET_PATH, Need::Admin, "Create or replace a fleet; blocked devices stay blocked", define)
                .described(|| {
                    describe::made::<Document, FleetView>(
                        json!({ "keys": [EXAMPLE_KEY], "read": ["config/{id}/"], "write": ["readings/{id}/"] }),
                    )
                }),
            Route::delete(FLEET_PATH, Need::Admin, "Remove a fleet, keeping its data", remove)
                .described(describe::removed),
            Route::post("/v1/fleets/{name}/block", Need::Admin, "Block devices", block).described(describe_block),
            Route::post("/v1/fleets/{name}/unblock", Need::Admin, "Unblock devices", block).described(describe_block),
            Route::get("/v1/fleets/{name}/blocked", Need::Admin, "List blocked device ids", blocked)
                .described(|| describe_read::<BlockedDevices>("Up to 1,000 ids, sorted").taking(&[AFTER])),
            Route::get("/v1/fleets/{name}/devices/{id}", Need::Admin, "Get a device's keys and status", device)
                .described(|| {
                    describe_read::<DeviceView>("The device, and whether it is present or blocked; any valid id works")
                        .with(&[(422, "The device id is invalid", Content::Problem)])
                }),
        ],
        in_path: vec![
            parameter::path("name", "The fleet", Form::BUCKET_NAME, "meters"),
            parameter::path("id", "The device", Form::Text, "meter-7"),
        ],
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Fleets {
    pub fleets: Vec<FleetView>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct BlockedDevices {
    pub ids: Vec<String>,
    pub next: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeviceIds {
    #[schemars(length(max = 1000))]
    pub ids: Vec<String>,
}

fn name(uri: &Uri) -> Result<String, Problem> {
    FLEET_PARAM.of(uri)
}

async fn list(State(node): State<Node>) -> Json<Fleets> {
    Json(Fleets { fleets: node.fleets.views() })
}

async fn show(State(node): State<Node>, uri: Uri) -> Result<Json<FleetView>, Problem> {
    Ok(Json(node.fleets.view(&name(&uri)?).await?))
}

async fn define(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, Json<FleetView>), Problem> {
    let is_new = node.fleets.put(&caller, &name(&uri)?, &body::document(&node, &headers, body).await?).await?;
    Ok((if is_new { StatusCode::CREATED } else { StatusCode::OK }, show(State(node), uri).await?))
}

async fn remove(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    node.fleets.remove(&caller, &name(&uri)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn block(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<FleetView>, Problem> {
    let DeviceIds { ids } = body::document(&node, &headers, body).await?;
    node.fleets.set_blocked(&caller, &name(&uri)?, ids, uri.path().ends_with("/block")).await?;
    show(State(node), uri).await
}

async fn blocked(State(node): State<Node>, uri: Uri) -> Result<Json<BlockedDevices>, Problem> {
    let query = parameter::parse(&uri, &[AFTER])?;
    let (ids, more) = node.fleets.blocked(&name(&uri)?, query.text("after")?.unwrap_or_default(), IDS_AT_ONCE).await?;
    let next = if more { ids.last().cloned() } else { None };
    Ok(Json(BlockedDevices { ids, next }))
}

async fn device(State(node): State<Node>, uri: Uri) -> Result<Json<DeviceView>, Problem> {
    Ok(Json(node.fleets.device(&name(&uri)?, &DEVICE_PARAM.of(&uri)?).await?))
}

fn describe_read<T: JsonSchema>(meaning: &'static str) -> Described {
    describe::plain(&[
        (200, meaning, Content::json::<T>()),
        (400, "A name or a parameter is invalid", Content::Problem),
        (404, "There is no such fleet", Content::Problem),
    ])
}

fn describe_block() -> Described {
    describe::made::<DeviceIds, FleetView>(json!({ "ids": ["meter-7"] })).without(&[201])
}
