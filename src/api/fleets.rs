//! `/v1/fleets`: devices with tokens of their own, and the ids that are blocked.

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::{Extension, Json, routing};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::describe::{self, Content, Described};
use crate::endpoint::{Endpoint, Routes};
use ringfort_features::fleets::manage::{DeviceView, FleetView};
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::route::Route;
use ringfort_http::{body, path};
use ringfort_node::Node;
use ringfort_proto::access::fleet::ID_BYTES_MAX;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::fleets::IDS_AT_ONCE;
use ringfort_runtime::caller::Caller;

const ONE: &str = "/v1/fleets/{name}";
const EXAMPLE_KEY: &str = "-----BEGIN PUBLIC KEY-----\nMCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=\n-----END PUBLIC KEY-----\n";

pub(crate) static ROUTES: Routes = Routes {
    endpoints: &[
        Endpoint::new(Route::new("GET", "/v1/fleets", Need::Admin, "All fleets", || routing::get(list)), || {
            describe::plain(vec![(200, "By name", Content::Json("Fleets"))])
        }),
        Endpoint::new(Route::new("GET", ONE, Need::Admin, "One fleet", || routing::get(show)), || {
            describe_read("Its keys and patterns", "Fleet")
        }),
        Endpoint::new(
            Route::new(
                "PUT",
                ONE,
                Need::Admin,
                "Create a fleet, or replace its definition; blocked ids stay blocked",
                || routing::put(define),
            ),
            || {
                describe::made(
                    "FleetWish",
                    "Fleet",
                    json!({ "keys": [EXAMPLE_KEY], "read": ["config/{id}/"], "write": ["readings/{id}/"] }),
                )
            },
        ),
        Endpoint::new(
            Route::new("DELETE", ONE, Need::Admin, "Remove a fleet; its data stays", || routing::delete(remove)),
            describe::removed,
        ),
        Endpoint::new(
            Route::new("POST", "/v1/fleets/{name}/block", Need::Admin, "Shut devices out", || routing::post(block)),
            describe_block,
        ),
        Endpoint::new(
            Route::new("POST", "/v1/fleets/{name}/unblock", Need::Admin, "Let devices in again", || {
                routing::post(block)
            }),
            describe_block,
        ),
        Endpoint::new(
            Route::new("GET", "/v1/fleets/{name}/blocked", Need::Admin, "The blocked ids", || routing::get(blocked)),
            || Described {
                parameters: vec![describe::query(
                    "after",
                    "The `next` of the page before",
                    describe::text(ID_BYTES_MAX),
                    "meter-7",
                )],
                ..describe_read("Up to 1,000, in order", "BlockedDevices")
            },
        ),
        Endpoint::new(
            Route::new(
                "GET",
                "/v1/fleets/{name}/devices/{id}",
                Need::Admin,
                "One device: its keys, and whether it is present or blocked",
                || routing::get(device),
            ),
            || {
                let mut described = describe_read("Any valid id is a device", "FleetDevice");
                described.responses.push((422, "The id breaks its rule", Content::Problem));
                described
            },
        ),
    ],
    schemas: SCHEMAS,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Ids {
    ids: Vec<String>,
}

fn name(uri: &Uri) -> Result<String, Problem> {
    path::segment(uri.path(), 2)
}

async fn list(State(node): State<Node>) -> Json<Value> {
    std::future::ready(Json(json!({ "fleets": node.fleets.views() }))).await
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
    let Ids { ids } = body::document(&node, &headers, body).await?;
    node.fleets.set_blocked(&caller, &name(&uri)?, ids, uri.path().ends_with("/block")).await?;
    show(State(node), uri).await
}

async fn blocked(State(node): State<Node>, uri: Uri) -> Result<Json<Value>, Problem> {
    let query = Query::parse(&uri, &["after"])?;
    let (ids, more) = node.fleets.blocked(&name(&uri)?, query.text("after")?.unwrap_or_default(), IDS_AT_ONCE).await?;
    Ok(Json(json!({ "next": ids.last().filter(|_| more), "ids": ids })))
}

async fn device(State(node): State<Node>, uri: Uri) -> Result<Json<DeviceView>, Problem> {
    Ok(Json(node.fleets.device(&name(&uri)?, &path::segment(uri.path(), 4)?).await?))
}

fn describe_read(meaning: &'static str, schema: &'static str) -> Described {
    describe::plain(vec![
        (200, meaning, Content::Json(schema)),
        (400, "A name or a parameter is not understood", Content::Problem),
        (404, "There is no such fleet", Content::Problem),
    ])
}

fn describe_block() -> Described {
    let mut described = describe::made("DeviceIds", "Fleet", json!({ "ids": ["meter-7"] }));
    described.responses.retain(|(status, ..)| *status != 201);
    described
}

const SCHEMAS: &str = r"
BlockedDevices = { ids: [text; ..1000], next: text | null }
DeviceIds = { ids: [text; ..1000] }
Fleet = { name: text, keys: [text], fingerprints: [text], read: [text], write: [text], rate: positive, volume: count,
  blocked: count, warnings: [text] }
FleetDevice = { fleet: text, id: text, blocked: flag, parts: [{ bucket: text, prefix: text, is_one_key: flag, read: flag, write: flag,
  keys: [{ key: text, size: count, written: time }], more: flag, present: [Present], error: text | null }] }
FleetWish = { keys: [text; ..8], read?: [text; ..16], write?: [text; ..16], rate?: positive | null, volume?: count | null }
Fleets = { fleets: [Fleet] }
";
