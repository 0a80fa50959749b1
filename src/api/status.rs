//! Health probes, metrics, the node's status, and the integrity check of stored data.

use axum::Json;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};

use crate::describe;
use crate::describe::Content;
use crate::endpoint::{Describe, Routes};
use ringfort_cluster::durability::LossView;
use ringfort_diagnostics::doctor::Examination;
use ringfort_diagnostics::status::Status;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::part::Drain;

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get("/healthz", Need::Nothing, "Liveness probe", healthz)
                .described(|| describe::from_responses(&[(200, "The process is alive", Content::Text)])),
            Route::get("/readyz", Need::Nothing, "Readiness probe; 503 while the node drains", readyz).described(
                || {
                    describe::from_responses(&[
                        (200, "The node accepts requests", Content::Text),
                        (503, "The node is draining or not ready; use another", Content::Problem),
                    ])
                },
            ),
            Route::get("/metrics", Need::Metrics, "Get Prometheus metrics; no token needed on loopback", metrics)
                .described(|| {
                    describe::from_responses(&[(200, "Metrics in the Prometheus text format", Content::Text)])
                }),
            Route::get("/v1/status", Need::Observe, "Get this node's status", status)
                .described(|| describe::ok::<Status>("The node's status")),
            Route::get("/v1/doctor", Need::Observe, "Read and verify all stored data", doctor).described(|| {
                describe::from_responses(&[
                    (200, "The findings", Content::json::<Examination>()),
                    (500, "The check could not be completed", Content::Problem),
                ])
            }),
        ],
        in_path: Vec::new(),
    }
}

/// `GET /healthz` succeeds whenever the process can respond.
pub async fn healthz() -> &'static str {
    "ok\n"
}

/// `GET /readyz` succeeds if clients should send requests to this node.
pub async fn readyz(State(node): State<Node>) -> Response {
    if node.stopping.has_begun() {
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, "draining", "this node is stopping; use another").into_response()
    } else if let Some(Drain { reason, .. }) = node.cluster.diverted() {
        let detail = format!("this node is drained ({reason}); it answers, but use another");
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, "draining", detail).into_response()
    } else if !node.cluster.is_serving() || !node.cluster.has_met() {
        let detail = match node.durability.loss() {
            Some(LossView { why: Some(why), merged, partitions, .. }) => format!(
                "this node gets back what it lost ({why}): {merged} of {partitions} partitions are merged; use another"
            ),
            Some(LossView { why: None, .. }) => {
                "this node asks the others whether it has lost anything; use another".to_owned()
            }
            None => "this node has not caught up with its cluster; use another".to_owned(),
        };
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, "recovering", detail).into_response()
    } else if let missing = node.cluster.misses()
        && !missing.is_empty()
    {
        let names: Vec<String> = missing.iter().map(|node| format!("node {node}")).collect();
        let detail = format!(
            "this node does not reach {}, which the others do: it refuses requests that others take; use another",
            names.join(" and ")
        );
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, "no_quorum", detail).into_response()
    } else {
        "ready\n".into_response()
    }
}

pub async fn metrics(State(node): State<Node>) -> Response {
    let text = node.status.metrics() + &node.trends.prometheus();
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response()
}

pub async fn status(State(node): State<Node>) -> Json<Status> {
    Json(node.status.view())
}

pub async fn doctor(State(node): State<Node>) -> Result<Json<Examination>, Problem> {
    Ok(Json(node.doctor.examine().await?))
}
