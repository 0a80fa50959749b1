//! What tells how the cluster serves its users: outcomes, refused requests, availability, and the MIB for SNMP.

use axum::extract::State;
use axum::{Extension, Json};

use crate::describe::{self, Content};
use crate::endpoint::{Describe, Routes};
use ringfort_admin::access::refusals::table::RefusalsView;
use ringfort_diagnostics::availability::AvailabilityView;
use ringfort_diagnostics::snmp;
use ringfort_diagnostics::trends::load::LoadView;
use ringfort_diagnostics::trends::view::OutcomesView;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get("/v1/outcomes", Need::Observe, "What clients get, and its lasting changes", outcomes)
                .described(|| describe::ok::<OutcomesView>("Of all machines, over 15 days")),
            Route::get("/v1/requests", Need::Observe, "The slowest requests, the busiest keys and the pools", requests)
                .described(|| describe::ok::<LoadView>("Of all machines")),
            Route::get("/v1/refused", Need::Observe, "Refused requests by code, token and bucket", refused)
                .described(|| describe::ok::<RefusalsView>("Of all machines, each since its start")),
            Route::get(
                "/v1/availability",
                Need::Observe,
                "The share of time in which all data could be read and written",
                availability,
            )
            .described(|| describe::ok::<AvailabilityView>("Over 30 days, with the latest outages")),
            Route::get("/v1/snmp/mib", Need::Observe, "The MIB of this release", async || snmp::MIB)
                .described(|| describe::plain(&[(200, "RINGFORT-MIB", Content::Text)])),
        ],
        in_path: Vec::new(),
    }
}

async fn refused(State(node): State<Node>) -> Json<RefusalsView> {
    Json(node.refusals.view().await)
}

async fn availability(State(node): State<Node>) -> Json<AvailabilityView> {
    Json(node.availability.view().await)
}

async fn outcomes(State(node): State<Node>) -> Result<Json<OutcomesView>, Problem> {
    Ok(Json(node.trends.view().await?))
}

async fn requests(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Json<LoadView> {
    Json(node.trends.load(&caller).await)
}
