//! `/v1/sources`.

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::{Extension, Json, routing};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::describe;
use crate::describe::{Content, Described};
use crate::endpoint::{Endpoint, Routes};
use ringfort_features::sources::may_define;
use ringfort_features::sources::view::SourceView;
use ringfort_features::tasks::TaskAction;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_http::{body, path};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;

const SOURCE: describe::Answer = (200, "The source", Content::Json("Source"));

pub(crate) static ROUTES: Routes = Routes {
    endpoints: &[
        Endpoint::new(
            Route::new("GET", "/v1/sources", Need::Observe, "All sources, with their last run", || routing::get(list)),
            || describe::plain(vec![(200, "All sources by name", Content::Json("Sources"))]),
        ),
        Endpoint::new(
            Route::new("GET", "/v1/sources/{name}", Need::Observe, "One source, with its last 20 runs", || {
                routing::get(show)
            }),
            || {
                describe::plain(vec![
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
                describe::made("SourceDefinition", "Source", example)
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
            || {
                let mut described = describe::made("SourceApproval", "Source", json!({ "sha256": "0".repeat(64) }));
                described.responses.retain(|(status, ..)| *status != 201);
                described
            },
        ),
    ],
    schemas: SCHEMAS,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Approval {
    sha256: String,
}

fn name(uri: &Uri) -> Result<String, Problem> {
    path::segment(uri.path(), 2)
}

async fn list(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Json<Value> {
    std::future::ready(Json(json!({ "sources": node.sources.views(1, may_define(&caller)) }))).await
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
    let Approval { sha256 } = body::document(&node, &headers, body).await?;
    node.sources.approve(&caller, &name, &sha256).await?;
    Ok(Json(node.sources.view(&name, true).await?))
}

fn describe_action() -> Described {
    let mut described = describe::removed();
    described.responses.retain(|(status, ..)| *status >= 400);
    described.responses.push(SOURCE);
    described
}

const SCHEMAS: &str = r#"
Source = { name: bucket_name, definition: SourceDefinition, has_secret: flag, schedule: text,
    state: "running" | "retrying" | "due" | "paused" | "idle", paused: flag, next: time | null, running_on: text | null,
    failure: text | null, held: text | null, runs: [SourceRun; ..20] }
SourceApproval = { sha256: text }
SourceDefinition = { from: text, bucket: bucket_name, key?: text | null, every?: duration | null, cron?: text | null,
    zone?: text | null, mode?: "add" | "mirror" | null, format?: "csv" | "ndjson" | null, encoding?: text | null,
    separator?: text | null, sheet?: text | null, skip_lines?: count | null, max_removed?: count | null,
    secret?: text | null }
SourceRun = { tick: time, by: text, took_ms: count, outcome: "ok" | "failed" | "missed", added: count, changed: count,
    removed: count, unchanged: count, rejected: count, same_file: flag, failure: text | null, detail: text | null }
Sources = { sources: [Source] }
"#;
