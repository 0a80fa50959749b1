//! The routes for data placement. `/v1/ring` shows which nodes own which partitions. `/v1/plan`
//! changes that ownership: a change is first staged as a plan, and then committed.
//! `/v1/convergence` checks whether replicas agree, and `/v1/where` locates a key's replicas.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::describe::{self, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::json_body::JsonBody;
use ringfort_base::id::NodeId;
use ringfort_base::schema;
use ringfort_cluster::locate::KeyLocation;
use ringfort_cluster::plan::PlansView;
use ringfort_cluster::repair::view::Convergence;
use ringfort_cluster::ring::RingView;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::route::Route;
use ringfort_http::{path, query};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;

/// How long handoff (moving partitions to their new owners) stays paused if the request has no
/// duration. An hour is enough to cover a period of peak load.
const HANDOFF_PAUSE_DEFAULT: Duration = Duration::from_secs(3600);

/// The axum pattern of the route that locates a key's replicas.
const LOCATE_KEY_PATH: &str = "/v1/where/{bucket}/{*key}";
/// The same route with an empty key. It needs a pattern of its own, because the wildcard in
/// [`LOCATE_KEY_PATH`] does not match an empty string.
const LOCATE_EMPTY_KEY_PATH: &str = "/v1/where/{bucket}/";

#[expect(clippy::too_many_lines, reason = "a table")]
pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            // This route shows placement, sizes and digests, but never a value. It therefore
            // requires the scope `observe` instead of read access. Operators can use it without
            // access to the data, and clients with only read access cannot learn which nodes store
            // a key.
            Route::get(
                LOCATE_KEY_PATH,
                Need::Observe,
                "Locate a key's replicas and show what each holds",
                locate_key,
            )
            .described(|| {
                describe::from_responses(&[
                    response::json::<KeyLocation>(
                        200,
                        "The key's replicas, including those that timed out",
                    ),
                    response::problem(400, "The key or a parameter is invalid"),
                    response::problem(404, "There is no such bucket"),
                    response::problem(414, "The key is longer than 1 KiB"),
                ])
            }),
            Route::get(
                LOCATE_EMPTY_KEY_PATH,
                Need::Observe,
                "An empty key is refused",
                locate_key,
            )
            .described(OperationSpec::default),
            Route::get(
                "/v1/ring",
                Need::Observe,
                "Get partition ownership and handoff progress",
                show_ring,
            )
            .described(|| describe::ok::<RingView>("The layout as this node knows it")),
            Route::get(
                "/v1/convergence",
                Need::Observe,
                "Check whether replicas and nodes agree",
                show_convergence,
            )
            .described(|| {
                describe::ok::<Convergence>(
                    "How far the replicas match, as this node knows it, and each node's own report",
                )
            }),
            Route::post(
                "/v1/ring/pause",
                Need::Operate,
                "Pause handoff on all nodes for a time",
                pause_handoff,
            )
            .described(describe_pause),
            Route::post(
                "/v1/ring/resume",
                Need::Operate,
                "Resume handoff",
                resume_handoff,
            )
            .described(|| {
                describe::mutation()
                    .with_responses(&[response::empty(204, "Handoff is not paused")])
            })
            .without_body(),
            Route::get(
                "/v1/plan",
                Need::Observe,
                "Get the staged plan of partition moves",
                show_plan,
            )
            .described(|| {
                describe::ok::<PlansView>("The staged plan; `plan` is null if there is none")
            }),
            Route::post(
                "/v1/plan",
                Need::Operate,
                "Stage a plan for all nodes",
                stage_plan,
            )
            .described(|| {
                describe::topology_change::<PlansView>(201, "The staged plan, with its version")
                    .without_statuses(&[400, 404])
            })
            .without_body(),
            Route::delete(
                "/v1/plan",
                Need::Operate,
                "Discard the staged plan",
                discard_plan,
            )
            .described(|| {
                describe::mutation()
                    .with_responses(&[response::empty(204, "No plan is staged now")])
            }),
            Route::post(
                "/v1/plan/commit",
                Need::Operate,
                "Commit the staged plan by its version",
                commit_plan,
            )
            .described(|| {
                let example = json!({ "version": 3, "accept_loss": [] });
                describe::topology_change::<CommitPlanResponse>(
                    200,
                    "The plan is committed, and the layout change has begun",
                )
                .without_statuses(&[404])
                .json_body::<CommitPlanRequest>(example)
            }),
        ],
        path_parameters: Vec::new(),
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Committed")]
pub struct CommitPlanResponse {
    /// The version of the plan that was committed.
    #[serde(rename = "committed")]
    pub plan_version: u64,
    /// The resulting version of the layout, which assigns partitions to nodes.
    #[serde(rename = "layout")]
    pub layout_version: u64,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PauseRequest {
    pub reason: Option<String>,
    /// How long handoff stays paused; default 1h.
    #[serde(rename = "for")]
    #[schemars(transform = schema::duration)]
    pub lasts: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Commit")]
pub struct CommitPlanRequest {
    /// The version of the staged plan to commit.
    pub version: u64,
    /// The ids of removed nodes whose data may be lost. The plan is committed even if some data
    /// exists only on these nodes.
    #[serde(default)]
    pub accept_loss: BTreeSet<NodeId>,
}

pub async fn show_ring(State(node): State<Node>) -> Json<RingView> {
    Json(node.ring.view())
}

pub async fn show_convergence(State(node): State<Node>) -> Json<Convergence> {
    Json(node.repair.convergence())
}

pub async fn pause_handoff(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    JsonBody(PauseRequest {
        reason,
        lasts: duration_text,
    }): JsonBody<PauseRequest>,
) -> Result<StatusCode, Problem> {
    let duration = match duration_text {
        Some(text) => Duration::from_millis(query::ttl_ms("for", &text)?),
        None => HANDOFF_PAUSE_DEFAULT,
    };
    let reason = reason.unwrap_or_else(|| "no reason given".to_owned());

    node.handoff
        .set_pause(&caller, Some((reason, duration)))
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn resume_handoff(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Result<StatusCode, Problem> {
    node.handoff.set_pause(&caller, None).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn show_plan(State(node): State<Node>) -> Json<PlansView> {
    Json(node.ring.plans())
}

pub async fn stage_plan(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Result<(StatusCode, Json<PlansView>), Problem> {
    Ok((
        StatusCode::CREATED,
        Json(node.ring.stage_plan(&caller).await?),
    ))
}

pub async fn discard_plan(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Result<StatusCode, Problem> {
    node.ring.clear_plan(&caller).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn commit_plan(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    JsonBody(request): JsonBody<CommitPlanRequest>,
) -> Result<Json<CommitPlanResponse>, Problem> {
    let layout_version = node
        .ring
        .commit_plan(&caller, request.version, request.accept_loss)
        .await?;
    Ok(Json(CommitPlanResponse {
        plan_version: request.version,
        layout_version,
    }))
}

pub async fn locate_key(State(node): State<Node>, uri: Uri) -> Result<Json<KeyLocation>, Problem> {
    let (bucket, key) = path::parse_where_path(uri.path())?;
    Query::parse(&uri, &[])?;
    Ok(Json(node.ring.key_location(&bucket, &key).await?))
}

fn describe_pause() -> OperationSpec {
    let example = json!({ "reason": "the line is needed for a backup", "for": "1h" });
    let success_response = response::empty(204, "Handoff is paused");
    describe::mutation()
        .with_responses(&[success_response])
        .json_body::<PauseRequest>(example)
        .optional_body()
}
