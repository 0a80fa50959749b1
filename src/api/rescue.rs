//! Serves `/v1/rescue`, and the API of a node in rescue mode.
//!
//! A node enters rescue mode if its worker process repeatedly fails to start. The node then serves
//! no data, and a small HTTP server, the rescue console, responds in its place. The console's
//! routes provide a diagnosis, crash reports, support bundles, health probes and recovery actions.
//!
//! On a running node, `/v1/rescue` only reports that the node is not in rescue mode.

use std::sync::OnceLock;

use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::describe::OperationSpec;
use crate::endpoint::{Describe, Routes};
use crate::{bundle, describe};
use ringfort_base::release;
use ringfort_diagnostics::bundle::BundleView;
use ringfort_diagnostics::crashes::view::CrashesView;
use ringfort_diagnostics::rescue::Rescue;
use ringfort_diagnostics::rescue::summary::{Overview, RescueState, Well};
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::rescue::RouteSet;
use ringfort_http::route::Route;
use ringfort_http::{crashes, rescue};
use ringfort_node::Node;
use ringfort_observe::crash::Report;
use ringfort_proto::access::scope::Need;

const CRASH_REPORT_PARAM: Param = Param::from_pattern("/v1/crashes/{id}");
const BUNDLE_PARAM: Param = Param::from_pattern("/v1/debug/bundles/{id}");

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/rescue",
                Need::Observe,
                "Check whether this node is in rescue mode",
                show_running_state,
            )
            .described(describe_rescue_state),
        ],
        path_parameters: Vec::new(),
    }
}

fn describe_rescue_state() -> OperationSpec {
    describe::ok::<RescueView>(
        "The node's state. In rescue mode, the rescue console returns a full diagnosis, through the \
         control socket and to operators who signed in to it",
    )
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
#[schemars(rename = "Rescue")]
pub enum RescueView {
    /// The node is in rescue mode, with this diagnosis.
    Rescued(Box<Overview>),
    /// The node is running normally.
    Well(Well),
}

/// Handles `GET /v1/rescue` on a running node, by reporting that it is not in rescue mode.
pub async fn show_running_state(State(node): State<Node>) -> Json<Well> {
    let identity = &node.cluster.identity;
    let release = release::own();
    Json(Well {
        state: RescueState::Well,
        node: identity.node,
        name: identity.name.clone(),
        release: release.to_owned(),
    })
}

/// The API routes of the rescue console.
fn rescue_console_routes() -> Vec<Route<Rescue>> {
    vec![
        Route::get("/healthz", Need::Nothing, "Liveness probe", healthz),
        Route::get(
            "/readyz",
            Need::Nothing,
            "Readiness probe; always 503 in rescue mode",
            readyz,
        ),
        Route::get(
            "/v1/rescue",
            Need::Observe,
            "Get the rescue diagnosis",
            show_diagnosis,
        ),
        Route::post(
            "/v1/rescue/again",
            Need::Operate,
            "Start the worker process now",
            restart_worker,
        ),
        Route::post(
            "/v1/rescue/back",
            Need::Admin,
            "Go back to the previous release",
            roll_back_release,
        ),
        Route::get(
            "/v1/crashes",
            Need::Observe,
            "List this machine's crash reports",
            list_crashes,
        ),
        Route::get(
            "/v1/crashes/{id}",
            Need::Observe,
            "Get a crash report",
            show_crash,
        ),
        Route::post(
            "/v1/debug/bundle",
            Need::Observe,
            "Create a support bundle for this machine",
            create_bundle,
        ),
        Route::get(
            "/v1/debug/bundles/{id}",
            Need::Observe,
            "Download a support bundle or its files",
            download_bundle,
        ),
    ]
}

/// The API that the rescue console serves.
pub fn route_set() -> RouteSet {
    static ROUTE_TABLE: OnceLock<Vec<Route<Rescue>>> = OnceLock::new();
    RouteSet {
        routes: ROUTE_TABLE.get_or_init(rescue_console_routes),
        add_layers: |_, router| router,
        render_refusal: rescue::refuse_as_document,
    }
}

/// `GET /healthz` succeeds even in rescue mode. If it failed, the external monitor that sends this
/// liveness probe would restart the process. The restart would fix nothing, and would interrupt the
/// rescue console.
async fn healthz() -> &'static str {
    "rescue: this process answers, the node does not serve\n"
}

async fn readyz() -> Response {
    rescue::rescue_mode_error().into_response()
}

async fn show_diagnosis(State(rescue): State<Rescue>) -> Result<Json<Overview>, Problem> {
    Ok(Json(rescue.overview().await?))
}

async fn restart_worker(State(rescue): State<Rescue>) -> Result<StatusCode, Problem> {
    rescue.restart_worker().await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn roll_back_release(State(rescue): State<Rescue>) -> Result<StatusCode, Problem> {
    rescue.roll_back_release().await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn list_crashes(
    State(rescue): State<Rescue>,
    uri: Uri,
) -> Result<Json<CrashesView>, Problem> {
    let filter = crashes::parse_filter(&Query::parse(&uri, &crashes::PARAMETERS)?)?;
    Ok(Json(rescue.crashes(filter).await?))
}

async fn show_crash(State(rescue): State<Rescue>, uri: Uri) -> Result<Json<Report>, Problem> {
    Ok(Json(
        rescue
            .crash_report(&CRASH_REPORT_PARAM.extract(&uri)?)
            .await?,
    ))
}

async fn create_bundle(
    State(rescue): State<Rescue>,
    body: Bytes,
) -> Result<(StatusCode, Json<BundleView>), Problem> {
    let bundle = rescue.create_bundle(bundle::parse_options(&body)?).await?;
    Ok((StatusCode::CREATED, Json(bundle.view.clone())))
}

async fn download_bundle(State(rescue): State<Rescue>, uri: Uri) -> Result<Response, Problem> {
    let archive = rescue.bundle(&BUNDLE_PARAM.extract(&uri)?)?;
    bundle::download_response(&archive, &uri)
}
