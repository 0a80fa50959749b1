//! `/v1/sources`.

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::describe;
use crate::describe::{Content, Described};
use crate::endpoint::{Endpoint, Routes};
use crate::parameter::{self, Form};
use ringfort_features::sources::may_define;
use ringfort_features::sources::view::SourceView;
use ringfort_features::tasks::TaskAction;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_http::{body, path, routing};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::sources::definition::Document;
use ringfort_runtime::caller::Caller;

const SOURCE: describe::Answer = (200, "The source", Content::json::<SourceView>());

pub(crate) const ROUTES: Routes = Routes {
    endpoints: &[
        Endpoint::new(
            Route::new("GET", "/v1/sources", Need::Observe, "All sources, with their last run", || routing::get(list)),
            || describe::ok::<Sources>("All sources by name"),
        ),
        Endpoint::new(
            Route::new("GET", "/v1/sources/{name}", Need::Observe, "One source, with its last 20 runs", || {
                routing::get(show)
            }),
            || {
                describe::plain(&[
                    SOURCE,
                    (400, "The name is not understood", Content::Problem),
                    (404, "There is no such source", Content::Problem),
                ])
            },
        ),
        Endpoint::new(
            Route::new(
                "PUT",
                "/v1/sources/{name}",
                Need::Operate,
                "Make or replace a source; needs `data` too",
                || routing::put(define),
            ),
            || {
                let example = json!({ "from": "stations.csv", "bucket": "stations", "key": "icao", "every": "10m" });
                describe::made::<Document, SourceView>(example)
            },
        ),
        Endpoint::new(
            Route::new("DELETE", "/v1/sources/{name}", Need::Operate, "Remove a source; its bucket stays", || {
                routing::delete(remove)
            }),
            describe::removed,
        ),
        Endpoint::new(
            Route::new("POST", "/v1/sources/{name}/run", Need::Operate, "Import now", || routing::post(act)),
            describe_action,
        )
        .without_body(),
        Endpoint::new(
            Route::new("POST", "/v1/sources/{name}/pause", Need::Operate, "Start no further runs", || {
                routing::post(act)
            }),
            describe_action,
        )
        .without_body(),
        Endpoint::new(
            Route::new("POST", "/v1/sources/{name}/resume", Need::Operate, "End a pause", || routing::post(act)),
            describe_action,
        )
        .without_body(),
        Endpoint::new(
            Route::new(
                "POST",
                "/v1/sources/{name}/approve",
                Need::Operate,
                "Accept a held file; needs `data` too",
                || routing::post(approve),
            ),
            || describe::made::<SourceApproval, SourceView>(json!({ "sha256": "0".repeat(64) })).without(&[201]),
        ),
    ],
    in_path: &[parameter::path("name", "The source", Form::BUCKET_NAME, "stations")],
};

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Sources {
    pub sources: Vec<SourceView>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SourceApproval {
    pub sha256: String,
}

fn name(uri: &Uri) -> Result<String, Problem> {
    path::segment(uri.path(), 2)
}

async fn list(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Json<Sources> {
    Json(Sources { sources: node.sources.views(1, may_define(&caller)) })
}

async fn show(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<SourceView>, Problem> {
    Ok(Json(node.sources.view(&name(&uri)?, may_define(&caller)).await?))
}

async fn define(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, Json<SourceView>), Problem> {
    let name = name(&uri)?;
    let document = body::document(&node, &headers, body).await?;
    let status = if node.sources.put(&caller, &name, document).await? { StatusCode::CREATED } else { StatusCode::OK };
    Ok((status, Json(node.sources.view(&name, true).await?)))
}

async fn remove(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    node.sources.act(&caller, &name(&uri)?, TaskAction::Remove).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn act(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<SourceView>, Problem> {
    let name = name(&uri)?;
    node.sources.act(&caller, &name, TaskAction::named(&path::segment(uri.path(), 3)?)?).await?;
    Ok(Json(node.sources.view(&name, may_define(&caller)).await?))
}

async fn approve(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<SourceView>, Problem> {
    let name = name(&uri)?;
    let SourceApproval { sha256 } = body::document(&node, &headers, body).await?;
    node.sources.approve(&caller, &name, &sha256).await?;
    Ok(Json(node.sources.view(&name, true).await?))
}

fn describe_action() -> Described {
    describe::removed().without(&[204]).with(&[SOURCE])
}
