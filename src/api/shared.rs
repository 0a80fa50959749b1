//! `/v1/shared` is a diagnostic report on the state that the nodes of a cluster share. For each
//! component of that state, it shows the consistency mechanism, the size in entries and bytes, and
//! the features that depend on the component.

use axum::Json;
use axum::extract::State;

use crate::describe;
use crate::endpoint::{Describe, Routes};
use ringfort_diagnostics::shared::SharedView;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/shared",
                Need::Observe,
                "List shared state, its cost and what depends on it",
                list_shared_state,
            )
            .described(|| {
                describe::ok::<SharedView>("Each item of shared state, with this node's part of it")
            }),
        ],
        path_parameters: Vec::new(),
    }
}

pub async fn list_shared_state(State(node): State<Node>) -> Json<SharedView> {
    Json(node.shared_state_reporter.view())
}
