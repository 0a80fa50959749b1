//! `/v1/shared`: every piece of shared state, of which kind it is, what it costs, and what stops without it.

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
                "Every piece of shared state: its kind, its cost, what stops without it",
                shared,
            )
            .described(|| describe::ok::<SharedView>("Every piece, with what this node holds of it")),
        ],
        in_path: Vec::new(),
    }
}

pub async fn shared(State(node): State<Node>) -> Json<SharedView> {
    Json(node.shared_state.view())
}
