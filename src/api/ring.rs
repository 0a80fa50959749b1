//! `/v1/ring`, `/v1/plan`, `/v1/convergence` and `/v1/where`: who owns what, how that changes, and where a key is.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri};
use axum::{Extension, Json, routing};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::describe::{Content, Described};
use crate::endpoint::{Endpoint, Routes};
use crate::{describe, schema};
use ringfort_base::id::NodeId;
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

pub(crate) static ROUTES: Routes = Routes {
    endpoints: &[
        // Observing, not reading: it takes the key's name and shows sizes and digests, never a value, so that whoever operates
        // the cluster can look for a copy without being let into the data. Devices do not see how the cluster lies.
        Endpoint::new(
            Route::new("GET", WHERE_KEY, Need::Observe, "A key's owners, and what each of them holds", || {
                routing::get(key_location)
            }),
            || {
                describe::plain(vec![
                    (200, "Its owners; those that do not answer in time are named", Content::Json("Whereabouts")),
                    (400, "The key or a parameter is not one", Content::Problem),
                    (404, "There is no such bucket", Content::Problem),
                    (414, "The key is longer than 1 KiB", Content::Problem),
                ])
            },
        ),
        Endpoint::new(
            Route::new("GET", WHERE_EMPTY, Need::Observe, "An empty key is refused", || routing::get(key_location)),
            Described::default,
        ),
        Endpoint::new(
            Route::new("GET", "/v1/ring", Need::Observe, "Who owns what, and how far a change of it has come", || {
                routing::get(ring)
            }),
            || describe::plain(vec![(200, "The layout as this node knows it", Content::Json("Ring"))]),
        ),
        Endpoint::new(
            Route::new(
                "GET",
                "/v1/convergence",
                Need::Observe,
                "Whether the owners of each partition hold the same, and whether all nodes agree, as far as this node knows",
                || routing::get(convergence),
            ),
            || {
                describe::plain(vec![(
                    200,
                    "How equal the owners' copies are, as this node knows, and what every node says of itself",
                    Content::Json("Convergence"),
                )])
            },
        ),
        Endpoint::new(
            Route::new(
                "POST",
                "/v1/ring/pause",
                Need::Operate,
                "Let partitions on their way wait, on all nodes, for a time",
                || routing::post(pause),
            ),
            describe_pause,
        ),
        Endpoint::new(
            Route::new("POST", "/v1/ring/resume", Need::Operate, "Let them go on", || routing::post(resume)),
            || {
                describe::plain(vec![
                    (204, "They go on, or did so already", Content::Nothing),
                    (504, "Whether the change took effect is unknown", Content::Problem),
                    (507, "The disk is full; nothing was changed", Content::Problem),
                ])
            },
        )
        .without_body(),
        Endpoint::new(
            Route::new("GET", "/v1/plan", Need::Observe, "The plan that is staged: what moves where", || {
                routing::get(plans)
            }),
            || describe::plain(vec![(200, "What is staged; `plan` is null where nothing is", Content::Json("Plans"))]),
        ),
        Endpoint::new(
            Route::new("POST", "/v1/plan", Need::Operate, "Stage a plan for all nodes", || routing::post(stage_plan)),
            || {
                let mut stage = describe::ordered(201, "Staged under the number that it shows", "Plans", None);
                stage.responses.retain(|(status, ..)| ![400, 404, 408, 413, 422].contains(status));
                stage
            },
        )
        .without_body(),
        Endpoint::new(
            Route::new("DELETE", "/v1/plan", Need::Operate, "Drop what is staged", || routing::delete(clear_plan)),
            || {
                describe::plain(vec![
                    (204, "Nothing is staged", Content::Nothing),
                    (504, "Whether the change took effect is unknown", Content::Problem),
                    (507, "The disk is full; nothing was changed", Content::Problem),
                ])
            },
        ),
        Endpoint::new(
            Route::new("POST", "/v1/plan/commit", Need::Operate, "Begin what is staged under this number", || {
                routing::post(commit_plan)
            }),
            || {
                let example = json!({ "version": 3, "accept_loss": [] });
                let body = describe::body(true, &[("application/json", schema::reference("Commit"), example)]);
                let mut commit = describe::ordered(200, "It has begun", "Committed", body);
                commit.responses.retain(|(status, ..)| *status != 404);
                commit
            },
        ),
    ],
    schemas: SCHEMAS,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PauseDocument {
    reason: Option<String>,
    #[serde(rename = "for")]
    lasts: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CommitDocument {
    version: u64,
    #[serde(default)]
    accept_loss: BTreeSet<NodeId>,
}

/// `GET /v1/ring`.
pub async fn ring(State(node): State<Node>) -> Json<RingView> {
    std::future::ready(Json(node.ring.view())).await
}

/// `GET /v1/convergence`.
pub async fn convergence(State(node): State<Node>) -> Json<Convergence> {
    std::future::ready(Json(node.repair.convergence())).await
}

/// `POST /v1/ring/pause`.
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

/// `POST /v1/ring/resume`.
pub async fn resume(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Result<StatusCode, Problem> {
    node.handoff.set_pause(&caller, None).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `GET /v1/plan`.
pub async fn plans(State(node): State<Node>) -> Json<PlansView> {
    std::future::ready(Json(node.ring.plans())).await
}

/// `POST /v1/plan`.
pub async fn stage_plan(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Result<(StatusCode, Json<PlansView>), Problem> {
    Ok((StatusCode::CREATED, Json(node.ring.stage_plan(&caller).await?)))
}

/// `DELETE /v1/plan`.
pub async fn clear_plan(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Result<StatusCode, Problem> {
    node.ring.clear_plan(&caller).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /v1/plan/commit`.
pub async fn commit_plan(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Json<Value>, Problem> {
    let (parts, body) = request.into_parts();
    let CommitDocument { version, accept_loss } = body::document(&node, &parts.headers, body).await?;
    let layout = node.ring.commit_plan(&caller, version, accept_loss).await?;
    Ok(Json(json!({ "committed": version, "layout": layout })))
}

/// `GET /v1/where/{bucket}/{key}`.
pub async fn key_location(State(node): State<Node>, uri: Uri) -> Result<Json<KeyLocation>, Problem> {
    let (bucket, key) = path::bucket_and_key_of_where(uri.path())?;
    Query::parse(&uri, &[])?;
    Ok(Json(node.ring.key_location(&bucket, &key).await?))
}

fn describe_pause() -> Described {
    let example = json!({ "reason": "the line is needed for a backup", "for": "1h" });
    let body = describe::body(false, &[("application/json", schema::reference("PauseWish"), example)]);
    let mut pause = describe::ordered(204, "", "Part", body);
    pause.responses.retain(|(status, ..)| ![204, 404, 409].contains(status));
    pause.responses.push((204, "Partitions on their way wait", Content::Nothing));
    pause
}

const SCHEMAS: &str = r#"
Commit = { version: count, accept_loss?: [count] }
Committed = { committed: count, layout: count }
Convergence = { node: count, digest: digest | null, differing: count, oldest_s: count | null, unsettled: count,
    heals_s: count | null, healed_s: count | null, nodes: [{ id: count, name: text,
    verdict: "same" | "behind" | "differs" | "silent", differs_in: ["control" | "layout" | "members" | "data"],
    behind: count, said_s: count | null, applied: count | null, digested: count | null, control: digest | null,
    layout_version: count | null, layout: digest | null, members: digest | null, data: digest | null,
    differing: count | null, oldest_s: count | null, unsettled: count | null, heals_s: count | null }], done: {
    compared: count, differing: count, brought: count, sent: count, bytes: count }, partitions: [{ id: count,
    owners: [count], root: digest | null, settled: flag, keys: count, others: [{ node: count, same_s: count | null,
    differs_s: count | null }] }] }
PauseWish = { for?: duration, reason?: text }
Plans = { commit: "auto" | "manual", removed: [count], plan: { version: count, nodes: [{ id: count, name: text,
    before: count, after: count, gains: count, loses: count }], moves: [{ partition: count, to: count }],
    bytes: count | null, seconds: count | null, before: { machines: count | null, zones: count | null }, during: {
    machines: count | null, zones: count | null }, after: { machines: count | null, zones: count | null } } | null }
Ring = { version: count, planned: count, at_rest: flag, phases: { settled: count, both: count, read_next: count },
    nodes: [{ id: count, name: text, zone: text, owns: count, comes: count, adopted: count | null }], partitions: [{
    id: count, epoch: count, phase: "settled" | "both" | "read_next", strict: "whole" | "below" | "lost" | null,
    weak: "whole" | "below" | "lost" | null, now: { owners: [count], synced: [count], struck: flag }, next: {
    owners: [count], synced: [count], struck: flag } | null }], handoff: { node: count, partitions: count,
    bytes: count, eta_s: count | null }, strict: { whole: count, below: count, lost: count } | null, weak: {
    whole: count, below: count, lost: count } | null, transfers: [{ to: count, name: text, up: flag,
    partitions: count, bytes: count | null, bytes_per_s: count | null, eta_s: count | null }], pause: { reason: text,
    since: time, until: time } | null }
Whereabouts = { hash: text, partition: count, epoch: count, phase: "settled" | "both" | "read_next", owners: [{
    node: count, name: text, lists: ["now" | "next"], synced: flag, holds: { context: text | null, size: count,
    values: count } | null, why: text | null, hint_pending: flag }] }
"#;
