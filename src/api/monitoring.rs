//! What tells how the cluster serves its users: refused requests, availability, and the MIB for SNMP.

use axum::extract::State;
use axum::{Json, routing};

use crate::describe::{self, Content};
use crate::endpoint::{Endpoint, Routes};
use ringfort_admin::access::refusals::table::RefusalsView;
use ringfort_diagnostics::availability::AvailabilityView;
use ringfort_diagnostics::snmp;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;

pub(crate) static ROUTES: Routes = Routes {
    endpoints: &[
        Endpoint::new(
            Route::new("GET", "/v1/refused", Need::Observe, "Refused requests by code, token and bucket", || {
                routing::get(refused)
            }),
            || describe::plain(vec![(200, "Of all machines, each since its start", Content::Json("RefusedRequests"))]),
        ),
        Endpoint::new(
            Route::new(
                "GET",
                "/v1/availability",
                Need::Observe,
                "The share of time in which all data could be read and written",
                || routing::get(availability),
            ),
            || describe::plain(vec![(200, "Over 30 days, with the latest outages", Content::Json("Availability"))]),
        ),
        Endpoint::new(
            Route::new("GET", "/v1/snmp/mib", Need::Observe, "The MIB of this release", || {
                routing::get(async || snmp::MIB)
            }),
            || describe::plain(vec![(200, "RINGFORT-MIB", Content::Text)]),
        ),
    ],
    schemas: SCHEMAS,
};

async fn refused(State(node): State<Node>) -> Json<RefusalsView> {
    Json(node.refusals.view().await)
}

async fn availability(State(node): State<Node>) -> Json<AvailabilityView> {
    Json(node.availability.view().await)
}

const SCHEMAS: &str = r#"
Availability = { percent: amount, since: time, until: time, down_s: count, outage_count: count,
  outages: [{ at: time, seconds: count, cause: text }], unanswered: [SilentMachine] }
RefusedRequests = { refused: [{ code: text, token: text | null, token_state: "none" | "unknown" | "removed" | "expired" | "valid",
  bucket: text | null, count: count, first: time, last: time, from: text | null, keeps_failing: flag, machines: [text] }],
  unanswered: [SilentMachine] }
"#;
