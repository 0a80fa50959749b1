//! `/v1/ring`, `/v1/plan`, `/v1/convergence` and `/v1/where`: who owns what, how that changes, and where a key is.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri};
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::describe;
use crate::describe::{Content, Described};
use crate::endpoint::{Describe, Routes};
use ringfort_base::id::NodeId;
use ringfort_base::schema;
use ringfort_cluster::locate::KeyLocation;
use ringfort_cluster::plan::PlansView;
use ringfort_cluster::repair::view::Convergence;
use ringfort_cluster::ring::RingView;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::route::Route;
use ringfort_http::{body, path, query};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;

/// How long handoff is paused where nobody says: a busy hour.
const HANDOFF_PAUSE: Duration = Duration::from_secs(3600);

/// Where a key is, as axum matches it.
const WHERE_KEY: &str = "/v1/where/{bucket}/{*key}";
/// The same with an empty key.
const WHERE_EMPTY: &str = "/v1/where/{bucket}/";

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            // Observing, not reading: it takes the key's name and shows sizes and digests, never a value, so that whoever operates
            // the cluster can look for a copy without being let into the data. Devices do not see how the cluster lies.
            Route::get(WHERE_KEY, Need::Observe, "A key's owners, and what each of them holds", key_location)
                .described(|| {
                    describe::plain(&[
                        (200, "Its owners; those that do not answer in time are named", Content::json::<KeyLocation>()),
                        (400, "The key or a parameter is invalid", Content::Problem),
                        (404, "There is no such bucket", Content::Problem),
                        (414, "The key is longer than 1 KiB", Content::Problem),
                    ])
                }),
            Route::get(WHERE_EMPTY, Need::Observe, "An empty key is refused", key_location)
                .described(Described::default),
            Route::get("/v1/ring", Need::Observe, "Who owns what, and how far a change of it has come", ring)
                .described(|| describe::ok::<RingView>("The layout as this node knows it")),
            Route::get(
                "/v1/convergence",
                Need::Observe,
                "Whether the owners of each partition hold the same, and whether all nodes agree",
                convergence,
            )
            .described(|| {
                describe::ok::<Convergence>(
                    "How equal the owners' copies are, as this node knows, and what every node says of itself",
                )
            }),
            Route::post(
                "/v1/ring/pause",
                Need::Operate,
                "Let partitions on their way wait, on all nodes, for a time",
                pause,
            )
            .described(describe_pause),
            Route::post("/v1/ring/resume", Need::Operate, "Let them go on", resume)
                .described(|| describe::change().with(&[(204, "They go on, or did so already", Content::Nothing)]))
                .without_body(),
            Route::get("/v1/plan", Need::Observe, "The plan that is staged: what moves where", plans)
                .described(|| describe::ok::<PlansView>("What is staged; `plan` is null where nothing is")),
            Route::post("/v1/plan", Need::Operate, "Stage a plan for all nodes", stage_plan)
                .described(|| {
                    describe::ordered::<PlansView>(201, "Staged under the number that it shows").without(&[400, 404])
                })
                .without_body(),
            Route::delete("/v1/plan", Need::Operate, "Drop what is staged", clear_plan)
                .described(|| describe::change().with(&[(204, "Nothing is staged", Content::Nothing)])),
            Route::post("/v1/plan/commit", Need::Operate, "Begin what is staged under this number", commit_plan)
                .described(|| {
                    let example = json!({ "version": 3, "accept_loss": [] });
                    describe::ordered::<Committed>(200, "It has begun")
                        .without(&[404])
                        .document::<CommitDocument>(example)
                }),
        ],
        in_path: Vec::new(),
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Committed {
    pub committed: u64,
    pub layout: u64,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "PauseWish")]
pub struct PauseDocument {
    pub reason: Option<String>,
    #[serde(rename = "for")]
    #[schemars(transform = schema::duration)]
    pub lasts: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Commit")]
pub struct CommitDocument {
    pub version: u64,
    #[serde(default)]
    pub accept_loss: BTreeSet<NodeId>,
}

pub async fn ring(State(node): State<Node>) -> Json<RingView> {
    Json(node.ring.view())
}

pub async fn convergence(State(node): State<Node>) -> Json<Convergence> {
    Json(node.repair.convergence())
}

pub async fn pause(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<StatusCode, Problem> {
    let (parts, body) = request.into_parts();
    let PauseDocument { reason, lasts } = body::document(&node, &parts.headers, body).await?;
    let lasts = lasts.as_deref().map(|lasts| query::ttl_ms("for", lasts)).transpose()?.map(Duration::from_millis);
    let reason = reason.unwrap_or_else(|| "no reason given".to_owned());
    node.handoff.set_pause(&caller, Some((reason, lasts.unwrap_or(HANDOFF_PAUSE)))).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn resume(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Result<StatusCode, Problem> {
    node.handoff.set_pause(&caller, None).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn plans(State(node): State<Node>) -> Json<PlansView> {
    Json(node.ring.plans())
}

pub async fn stage_plan(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Result<(StatusCode, Json<PlansView>), Problem> {
    Ok((StatusCode::CREATED, Json(node.ring.stage_plan(&caller).await?)))
}

pub async fn clear_plan(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Result<StatusCode, Problem> {
    node.ring.clear_plan(&caller).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn commit_plan(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Json<Committed>, Problem> {
    let (parts, body) = request.into_parts();
    let CommitDocument { version, accept_loss } = body::document(&node, &parts.headers, body).await?;
    let layout = node.ring.commit_plan(&caller, version, accept_loss).await?;
    Ok(Json(Committed { committed: version, layout }))
}

pub async fn key_location(State(node): State<Node>, uri: Uri) -> Result<Json<KeyLocation>, Problem> {
    let (bucket, key) = path::bucket_and_key_of_where(uri.path())?;
    Query::parse(&uri, &[])?;
    Ok(Json(node.ring.key_location(&bucket, &key).await?))
}

fn describe_pause() -> Described {
    let example = json!({ "reason": "the line is needed for a backup", "for": "1h" });
    let done = (204, "Partitions on their way wait", Content::Nothing);
    describe::change().with(&[done]).document::<PauseDocument>(example).optional()
}
