//! `/v1/shared`: every piece of shared state, of which kind it is, what it costs, and what stops without it.

use axum::extract::State;
use axum::{Json, routing};

use crate::describe;
use crate::describe::Content;
use crate::endpoint::{Endpoint, Routes};
use ringfort_diagnostics::shared::SharedView;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;

pub(crate) static ROUTES: Routes = Routes {
    endpoints: &[Endpoint::new(
        Route::new(
            "GET",
            "/v1/shared",
            Need::Observe,
            "Every piece of shared state: its kind, its cost, what stops without it",
            || routing::get(shared),
        ),
        || describe::plain(vec![(200, "Every piece, with what this node holds of it", Content::Json("Shared"))]),
    )],
    schemas: SCHEMAS,
};

/// `GET /v1/shared`.
pub async fn shared(State(node): State<Node>) -> Json<SharedView> {
    std::future::ready(Json(node.shared_state.view())).await
}

const SCHEMAS: &str = r#"
Shared = { node: count, kinds: [{ kind: "consensus" | "quorum" | "gossip" | "local", meaning: text, cost: text,
    pieces: count, now: text }], pieces: [{ name: text, kind: "consensus" | "quorum" | "gossip" | "local", what: text,
    why: text, stops: text, goes_on: text, entries: count | null, bytes: count | null }] }
"#;
