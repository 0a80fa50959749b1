//! `/v1/fleets` manages fleets, and blocks individual devices. A fleet is a group of devices with
//! common access rules. Each device has its own token.

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::definitions::{NamedDefinition, put_status};
use crate::describe::{self, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::json_body::JsonBody;
use crate::parameter::{self, Parameter, ParameterType};
use ringfort_apps::devices::DeviceRow;
use ringfort_features::fleets::manage::{DeviceView, Document, FleetView};
use ringfort_http::body;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::fleet::ID_BYTES_MAX;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::editable::Editable;
use ringfort_proto::control::fleets::IDS_PER_COMMAND_MAX;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::queries::Unanswered;

const FLEET_PARAM: Param = Param::from_pattern(FLEET_PATH);
const DEVICE_PARAM: Param = Param::from_pattern("/v1/fleets/{name}/devices/{id}");

const FLEET_PATH: &str = "/v1/fleets/{name}";
const AFTER_PARAMETER: Parameter = parameter::query(
    "after",
    "`next` from the previous page",
    ParameterType::TextUpTo(ID_BYTES_MAX),
    "meter-7",
);
const EXAMPLE_PUBLIC_KEY: &str = "-----BEGIN PUBLIC KEY-----\n\
    MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=\n-----END PUBLIC KEY-----\n";

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "FleetDevice")]
pub struct DeviceDetails {
    #[serde(flatten)]
    pub device: DeviceView,
    /// The device's entry as listed by `/v1/devices`, including its last contact with the cluster.
    /// Null if the responding machine runs a release before 0.5.0.
    pub contact: Option<DeviceRow>,
    /// The machines that did not respond. `contact` does not reflect the device's requests to these
    /// machines.
    #[serde(default)]
    #[serde(rename = "unanswered")]
    pub unresponsive_machines: Vec<Unanswered>,
}

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get("/v1/fleets", Need::Admin, "List fleets", list)
                .described(|| describe::ok::<Fleets>("All fleets, sorted by name")),
            Route::get(FLEET_PATH, Need::Admin, "Get a fleet", show)
                .described(|| describe_read::<FleetView>("The fleet's public keys and access patterns")),
            Route::put(FLEET_PATH, Need::Admin, "Create or replace a fleet; blocked devices stay blocked", create_or_replace)
                .described(|| {
                    describe::create_or_update::<Document, FleetView>(
                        json!({ "keys": [EXAMPLE_PUBLIC_KEY], "read": ["config/{id}/"], "write": ["readings/{id}/"] }),
                    )
                    .with_preconditions()
                }),
            Route::delete(FLEET_PATH, Need::Admin, "Remove a fleet, keeping its data", remove)
                .described(|| describe::removal().with_preconditions()),
            Route::post("/v1/fleets/{name}/block", Need::Admin, "Block devices", block_or_unblock)
                .described(describe_block),
            Route::post("/v1/fleets/{name}/unblock", Need::Admin, "Unblock devices", block_or_unblock)
                .described(describe_block),
            Route::get("/v1/fleets/{name}/blocked", Need::Admin, "List blocked device ids", list_blocked).described(
                || describe_read::<BlockedDevices>("Up to 1,000 ids, sorted").with_parameters(&[AFTER_PARAMETER]),
            ),
            Route::get("/v1/fleets/{name}/devices/{id}", Need::Admin, "Get a device's keys and status", show_device)
                .described(|| {
                    describe_read::<DeviceDetails>("The device's state, alarms and keys; any valid id works")
                        .with_responses(&[response::problem(422, "The device id is invalid")])
                }),
            Route::delete(
                "/v1/fleets/{name}/devices/{id}",
                Need::Admin,
                "Remove a device from the list until its next request",
                remove_device_from_list,
            )
            .described(describe::removal),
        ],
        path_parameters: vec![
            parameter::path("name", "The fleet", ParameterType::BUCKET_NAME, "meters"),
            parameter::path("id", "The device", ParameterType::Text, "meter-7"),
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
    /// The value to pass as `after` to get the next page; null on the last page.
    pub next: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeviceIds {
    #[schemars(length(max = 1000))]
    pub ids: Vec<String>,
}

fn fleet_name(uri: &Uri) -> Result<String, Problem> {
    FLEET_PARAM.extract(uri)
}

async fn list(State(node): State<Node>) -> Json<Fleets> {
    Json(Fleets {
        fleets: node.fleets.views(),
    })
}

async fn show(State(node): State<Node>, uri: Uri) -> Result<Response, Problem> {
    let name = fleet_name(&uri)?;
    NamedDefinition::new(&node, Editable::Fleet, &name)
        .respond_with_etag(|| node.fleets.view(&name))
        .await
}

async fn create_or_replace(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, Json<FleetView>), Problem> {
    let (node, name) = (&node, &fleet_name(&uri)?);
    let definition: &Document = &body::read_json(node, &headers, body).await?;
    let is_new = NamedDefinition::new(node, Editable::Fleet, name)
        .write_if_conditions_hold(&caller, &headers, |caller_with_version| async move {
            node.fleets
                .put(&caller_with_version, name, definition)
                .await
        })
        .await?;

    Ok((put_status(is_new), Json(node.fleets.view(name).await?)))
}

async fn remove(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<StatusCode, Problem> {
    let (node, name) = (&node, &fleet_name(&uri)?);
    NamedDefinition::new(node, Editable::Fleet, name)
        .write_if_conditions_hold(&caller, &headers, |caller_with_version| async move {
            node.fleets.remove(&caller_with_version, name).await
        })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn block_or_unblock(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    JsonBody(DeviceIds { ids }): JsonBody<DeviceIds>,
) -> Result<Json<FleetView>, Problem> {
    let name = fleet_name(&uri)?;
    let should_block = uri.path().ends_with("/block");

    node.fleets
        .set_blocked(&caller, &name, ids, should_block)
        .await?;
    Ok(Json(node.fleets.view(&name).await?))
}

async fn list_blocked(State(node): State<Node>, uri: Uri) -> Result<Json<BlockedDevices>, Problem> {
    let query = parameter::parse(&uri, &[AFTER_PARAMETER])?;
    let (ids, has_more) = node
        .fleets
        .list_blocked_ids(
            &fleet_name(&uri)?,
            query.text("after")?.unwrap_or_default(),
            IDS_PER_COMMAND_MAX,
        )
        .await?;

    let next = if has_more { ids.last().cloned() } else { None };
    Ok(Json(BlockedDevices { ids, next }))
}

async fn show_device(State(node): State<Node>, uri: Uri) -> Result<Json<DeviceDetails>, Problem> {
    let device = node
        .fleets
        .device_view(&fleet_name(&uri)?, &DEVICE_PARAM.extract(&uri)?)
        .await?;

    let (mut device_row, unresponsive_machines) =
        node.devices.get_row(&device.fleet, &device.id).await;
    node.devices
        .add_alarms_and_presence(std::slice::from_mut(&mut device_row))
        .await;

    Ok(Json(DeviceDetails {
        device,
        contact: Some(device_row),
        unresponsive_machines,
    }))
}

async fn remove_device_from_list(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    node.devices
        .remove_from_list(&caller, &fleet_name(&uri)?, &DEVICE_PARAM.extract(&uri)?)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

fn describe_read<T: JsonSchema>(description: &'static str) -> OperationSpec {
    describe::from_responses(&[
        response::json::<T>(200, description),
        response::problem(400, "A name or a parameter is invalid"),
        response::problem(404, "There is no such fleet"),
    ])
}

fn describe_block() -> OperationSpec {
    describe::create_or_update::<DeviceIds, FleetView>(json!({ "ids": ["meter-7"] }))
        .without_statuses(&[201])
}
