//! These routes show how well the cluster serves its clients. They report its overall health
//! (`/v1/verdict`), the counts of successful and failed requests (`/v1/outcomes`), the load, the
//! refused requests and the availability. This module also serves the MIB file that defines
//! Ringfort's SNMP notifications.

use axum::extract::State;
use axum::{Extension, Json};

use crate::describe::{self, Content, OperationSpec};
use crate::endpoint::{Describe, Routes};
use ringfort_admin::access::refusals::table::RefusalsView;
use ringfort_diagnostics::history::availability::AvailabilityView;
use ringfort_diagnostics::history::trends::load::LoadView;
use ringfort_diagnostics::history::trends::view::OutcomesView;
use ringfort_diagnostics::notifications::snmp;
use ringfort_diagnostics::verdict::Verdict;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/verdict",
                Need::Observe,
                "Get whether the site works for its callers",
                show_verdict,
            )
            .described(|| {
                describe::ok::<Verdict>("The verdict of the overview and of `ringfort status`")
            }),
            Route::get(
                "/v1/outcomes",
                Need::Observe,
                "Get request outcomes and their lasting changes",
                show_outcomes,
            )
            .described(|| describe::ok::<OutcomesView>("Outcomes on all machines over 15 days")),
            Route::get(
                "/v1/requests",
                Need::Observe,
                "Get slow requests, busy keys and pool usage",
                show_request_load,
            )
            .described(|| describe::ok::<LoadView>("The load on all machines")),
            Route::get(
                "/v1/refused",
                Need::Observe,
                "Count refused requests by code, token and bucket",
                list_refusals,
            )
            .described(|| {
                describe::ok::<RefusalsView>("Counts from all machines, each since it started")
            }),
            Route::get(
                "/v1/availability",
                Need::Observe,
                "Get the cluster's availability",
                show_availability,
            )
            .described(describe_availability),
            Route::get(
                "/v1/snmp/mib",
                Need::Observe,
                "Download this release's SNMP MIB",
                async || snmp::MIB,
            )
            .described(|| describe::from_responses(&[(200, "RINGFORT-MIB", Content::Text)])),
        ],
        path_parameters: Vec::new(),
    }
}

async fn list_refusals(State(node): State<Node>) -> Json<RefusalsView> {
    Json(node.refusals.cluster_refusals().await)
}

async fn show_availability(State(node): State<Node>) -> Json<AvailabilityView> {
    Json(node.availability.view().await)
}

async fn show_verdict(State(node): State<Node>) -> Json<Verdict> {
    Json(node.health_assessor.current_verdict().await)
}

async fn show_outcomes(State(node): State<Node>) -> Result<Json<OutcomesView>, Problem> {
    Ok(Json(node.trends.view().await?))
}

async fn show_request_load(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Json<LoadView> {
    Json(node.trends.cluster_load(&caller).await)
}

fn describe_availability() -> OperationSpec {
    describe::ok::<AvailabilityView>(
        "The share of 30 days in which all data was readable and writable, and the latest outages",
    )
}
