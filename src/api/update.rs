//! `/v1/update`: releases in the cluster, and the update to another one.

use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri};
use axum::{Extension, Json};

use ringfort_base::limits::IMPORT_STALL_TIMEOUT;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::{body, path};
use ringfort_node::Node;
use ringfort_node::access::Caller;
use ringfort_node::update::Order;
use ringfort_node::update::view::UpdateView;

/// `GET /v1/update`.
pub async fn show(State(node): State<Node>) -> Json<UpdateView> {
    std::future::ready(Json(node.update_view())).await
}

/// `POST /v1/update?wait=`: a signed release.
pub async fn apply(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<(StatusCode, Json<UpdateView>), Problem> {
    let (parts, body) = request.into_parts();
    let waits = Query::parse(&parts.uri, &["wait"])?.text("wait")?.is_some_and(|wait| wait != "false");
    let offered = node.offer_release(&caller, body::stream(body, IMPORT_STALL_TIMEOUT), waits).await?;
    Ok((StatusCode::ACCEPTED, Json(offered)))
}

/// `POST /v1/update/{order}`: what becomes of it; `fetch` asks the vendor for one.
pub async fn order(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<UpdateView>, Problem> {
    let name = path::segment(uri.path(), 2)?;
    if name == "fetch" {
        let offered = node.fetch_release(&caller, false).await?;
        return Ok(Json(offered.unwrap_or_else(|| node.update_view())));
    }
    let known = "an update takes the orders fetch, pause, resume, rollback and finish; nothing was changed";
    let order = Order::named(&name).ok_or_else(|| Problem::new(StatusCode::NOT_FOUND, "not_found", known))?;
    Ok(Json(node.order_update(&caller, order).await?))
}
