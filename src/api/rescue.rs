//! `/v1/rescue`: whether a node had to be rescued. A node that runs says that it is well; the rescue console says
//! everything, and answers the probes and what devices ask.

use std::sync::OnceLock;

use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::endpoint::{Describe, Routes};
use crate::{bundle, describe};
use ringfort_base::release;
use ringfort_diagnostics::bundle::BundleView;
use ringfort_diagnostics::crashes::view::CrashesView;
use ringfort_diagnostics::rescue::Rescue;
use ringfort_diagnostics::rescue::look::{Overview, State as How, Well};
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::rescue::RouteSet;
use ringfort_http::route::Route;
use ringfort_http::{crashes, rescue};
use ringfort_node::Node;
use ringfort_observe::crash::Report;
use ringfort_proto::access::scope::Need;

const REPORT_PARAM: Param = Param::at("/v1/crashes/{id}");
const BUNDLE_PARAM: Param = Param::at("/v1/debug/bundles/{id}");

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get("/v1/rescue", Need::Observe, "Whether this node runs, or had to be rescued", well).described(
                || {
                    describe::ok::<RescueView>(
                        "The node runs; where it had to be rescued its rescue console answers with more, \
                 through the control socket and for \
             operators who signed in to it",
                    )
                },
            ),
        ],
        in_path: Vec::new(),
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
#[schemars(rename = "Rescue")]
pub enum RescueView {
    Rescued(Box<Overview>),
    Well(Well),
}

pub async fn well(State(node): State<Node>) -> Json<Well> {
    let who = &node.cluster.who;
    let release = release::own();
    Json(Well { state: How::Well, node: who.node, name: who.name.clone(), release: release.to_owned() })
}

/// What a rescue console serves to programs.
fn rescue_routes() -> Vec<Route<Rescue>> {
    vec![
        Route::get("/healthz", Need::Nothing, "Whether the process lives", healthz),
        Route::get("/readyz", Need::Nothing, "It takes no requests: always 503", readyz),
        Route::get("/v1/rescue", Need::Observe, "Everything in one view", overview),
        Route::post("/v1/rescue/again", Need::Operate, "Try a worker now", again),
        Route::post("/v1/rescue/back", Need::Admin, "Go back to the previous release", back),
        Route::get("/v1/crashes", Need::Observe, "Crash reports that this machine keeps", crashes),
        Route::get("/v1/crashes/{id}", Need::Observe, "One of them", crash),
        Route::post("/v1/debug/bundle", Need::Observe, "Put all that this machine tells into one file", make_bundle),
        Route::get("/v1/debug/bundles/{id}", Need::Observe, "That file, or a file in it", fetch_bundle),
    ]
}

/// What a rescue console serves to programs.
#[must_use]
pub fn route_set() -> RouteSet {
    static ROWS: OnceLock<Vec<Route<Rescue>>> = OnceLock::new();
    RouteSet { rows: ROWS.get_or_init(rescue_routes), layers: |_, router| router, refuse: rescue::as_document }
}

/// `GET /healthz`: the process answers. Whoever would restart it for another word would only disturb it.
async fn healthz() -> &'static str {
    "rescue: this process answers, the node does not serve\n"
}

async fn readyz() -> Response {
    rescue::in_rescue().into_response()
}

async fn overview(State(rescue): State<Rescue>) -> Result<Json<Overview>, Problem> {
    Ok(Json(rescue.overview().await?))
}

async fn again(State(rescue): State<Rescue>) -> Result<StatusCode, Problem> {
    rescue.start_again().await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn back(State(rescue): State<Rescue>) -> Result<StatusCode, Problem> {
    rescue.go_back().await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn crashes(State(rescue): State<Rescue>, uri: Uri) -> Result<Json<CrashesView>, Problem> {
    let meant = crashes::read(&Query::parse(&uri, &crashes::PARAMETERS)?)?;
    Ok(Json(rescue.crashes(meant).await?))
}

async fn crash(State(rescue): State<Rescue>, uri: Uri) -> Result<Json<Report>, Problem> {
    Ok(Json(rescue.crash(&REPORT_PARAM.of(&uri)?).await?))
}

async fn make_bundle(State(rescue): State<Rescue>, body: Bytes) -> Result<(StatusCode, Json<BundleView>), Problem> {
    let bundle = rescue.make_bundle(bundle::options(&body)?).await?;
    Ok((StatusCode::CREATED, Json(bundle.view.clone())))
}

async fn fetch_bundle(State(rescue): State<Rescue>, uri: Uri) -> Result<Response, Problem> {
    let found = rescue.bundle(&BUNDLE_PARAM.of(&uri)?)?;
    bundle::answer(&found, &uri)
}
