//! `/v1/shared`: every piece of shared state, of which kind it is, what it costs, and what stops without it.

use axum::Json;
use axum::extract::State;

use crate::describe;
use crate::endpoint::{Endpoint, Routes};
use ringfort_diagnostics::shared::SharedView;
use ringfort_http::route::Route;
use ringfort_http::routing;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;

pub(crate) const ROUTES: Routes = Routes {
    endpoints: &[Endpoint::new(
        Route::new(
            "GET",
            "/v1/shared",
            Need::Observe,
            "Every piece of shared state: its kind, its cost, what stops without it",
            || routing::get(shared),
        ),
        || describe::ok::<SharedView>("Every piece, with what this node holds of it"),
    )],
    in_path: &[],
};

pub async fn shared(State(node): State<Node>) -> Json<SharedView> {
    Json(node.shared_state.view())
}
