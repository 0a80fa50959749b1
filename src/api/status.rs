//! Serves health probes, metrics, the node's status, and the integrity check of stored data.

use axum::Json;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};

use crate::describe::{self, Content, response};
use crate::endpoint::{Describe, Routes};
use ringfort_diagnostics::doctor::Examination;
use ringfort_diagnostics::status::Status;
use ringfort_http::problem::Problem;
use ringfort_http::readiness;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get("/healthz", Need::Nothing, "Liveness probe", healthz).described(|| {
                describe::from_responses(&[(200, "The process is alive", Content::Text)])
            }),
            Route::get(
                "/readyz",
                Need::Nothing,
                "Readiness probe; 503 while the node drains",
                readyz,
            )
            .described(|| {
                describe::from_responses(&[
                    (200, "The node accepts requests", Content::Text),
                    response::problem(503, "The node is draining or not ready; use another"),
                ])
            }),
            Route::get(
                "/metrics",
                Need::Metrics,
                "Get Prometheus metrics; no token needed on loopback",
                metrics,
            )
            .described(|| {
                describe::from_responses(&[(
                    200,
                    "Metrics in the Prometheus text format",
                    Content::Text,
                )])
            }),
            Route::get(
                "/v1/status",
                Need::Observe,
                "Get this node's status",
                show_status,
            )
            .described(|| describe::ok::<Status>("The node's status")),
            Route::get(
                "/v1/doctor",
                Need::Observe,
                "Read and verify all stored data",
                verify_stored_data,
            )
            .described(|| {
                describe::from_responses(&[
                    response::json::<Examination>(200, "The findings"),
                    response::problem(500, "The check could not be completed"),
                ])
            }),
        ],
        path_parameters: Vec::new(),
    }
}

/// `GET /healthz` succeeds whenever the process can respond.
pub async fn healthz() -> &'static str {
    "ok\n"
}

/// `GET /readyz` succeeds if clients should send requests to this node.
pub async fn readyz(State(node): State<Node>) -> Result<&'static str, Problem> {
    readiness::check_ready(&node).map(|()| readiness::READY_BODY)
}

pub async fn metrics(State(node): State<Node>) -> Response {
    let health_metrics = node.health_assessor.render_prometheus().await;
    let metrics_text = node.status_reporter.prometheus_metrics()
        + &node.trends.prometheus_metrics()
        + &health_metrics;
    (
        [(
            header::CONTENT_TYPE,
            "text/plain; version=0.0.4; charset=utf-8",
        )],
        metrics_text,
    )
        .into_response()
}

pub async fn show_status(State(node): State<Node>) -> Json<Status> {
    Json(node.status_reporter.view())
}

pub async fn verify_stored_data(State(node): State<Node>) -> Result<Json<Examination>, Problem> {
    Ok(Json(node.doctor.examine().await?))
}
