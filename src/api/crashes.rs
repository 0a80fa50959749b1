//! `/v1/crashes`: what failed in the cluster, and each report. Any node answers for all.

use axum::Json;
use axum::extract::State;
use axum::http::Uri;

use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::{crashes, path};
use ringfort_node::Node;
use ringfort_node::diagnostics::crashes::view::CrashesView;
use ringfort_proto::diagnostics::crash::Report;

/// `GET /v1/crashes?kind=&node=&since=&until=&text=&regex=`.
pub async fn list(State(node): State<Node>, uri: Uri) -> Result<Json<CrashesView>, Problem> {
    let query = crashes::read(&Query::parse(&uri, &crashes::PARAMETERS)?)?;
    Ok(Json(node.crashes_of(&query).await))
}

/// `GET /v1/crashes/{id}`.
pub async fn one(State(node): State<Node>, uri: Uri) -> Result<Json<Report>, Problem> {
    Ok(Json(node.crash(&path::segment(uri.path(), 2)?).await?))
}
