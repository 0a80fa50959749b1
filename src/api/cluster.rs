//! `/v1/members`, `/v1/invites`, `/v1/where`, `/v1/ring`, `/v1/convergence` and `/v1/plan`: who is in the cluster, how nodes
//! come and go, who owns what, and where a key is.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri};
use axum::{Extension, Json};
use serde::Deserialize;
use serde_json::{Value, json};

use ringfort_base::id::NodeId;
use ringfort_base::limits::{HANDOFF_PAUSE, INVITE_TTL};
use ringfort_base::time;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::{body, path, query};
use ringfort_node::Node;
use ringfort_node::access::Caller;
use ringfort_node::cluster::locate::KeyLocation;
use ringfort_node::cluster::plan::{PartView, PlansView, Removal};
use ringfort_node::cluster::repair::view::Convergence;
use ringfort_node::cluster::ring::RingView;
use ringfort_node::diagnostics::blackbox::last_minutes::InsideView;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct InviteDocument {
    ttl: Option<String>,
    replaces: Option<String>,
    #[serde(default)]
    gone_for_good: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SearchDocument {
    addresses: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RemovalDocument {
    #[serde(default)]
    accept_loss: bool,
    #[serde(default)]
    gone_for_good: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReplacementDocument {
    by: NodeId,
    #[serde(default)]
    gone_for_good: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DrainDocument {
    reason: Option<String>,
    #[serde(rename = "for")]
    lasts: Option<String>,
}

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

/// `GET /v1/members`.
pub async fn members(State(node): State<Node>) -> Json<Value> {
    let members = node.members();
    std::future::ready(Json(json!({ "members": members }))).await
}

/// `POST /v1/members/find`.
pub async fn find(State(node): State<Node>, request: Request) -> Result<Json<Value>, Problem> {
    let (parts, body) = request.into_parts();
    let SearchDocument { addresses } = body::document(&node, &parts.headers, body).await?;
    Ok(Json(json!({ "addresses": node.find_members(&addresses).await? })))
}

/// `POST /v1/invites`: the token is shown once.
pub async fn invite(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<(StatusCode, Json<Value>), Problem> {
    let (parts, body) = request.into_parts();
    let document: InviteDocument = body::document(&node, &parts.headers, body).await?;
    let ttl = document.ttl.as_deref().map(|ttl| query::ttl_ms("ttl", ttl)).transpose()?;
    let ttl = ttl.map_or(INVITE_TTL, Duration::from_millis);
    let invitation = node.invite(&caller, ttl, document.replaces.as_deref(), document.gone_for_good).await?;
    let made = json!({
        "id": invitation.id,
        "token": invitation.token,
        "expires_at": time::rfc3339(invitation.expires_ms),
        "seeds": invitation.seeds,
        "command": invitation.command,
        "devices": invitation.devices,
    });
    Ok((StatusCode::CREATED, Json(made)))
}

/// `GET /v1/invites`.
pub async fn list_invites(State(node): State<Node>) -> Result<Json<Value>, Problem> {
    Ok(Json(json!({ "invites": node.invites().list().await? })))
}

/// `DELETE /v1/invites/{id}`.
pub async fn remove_invite(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    node.invites().remove(&caller, &path::segment(uri.path(), 2)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /v1/members/{id}/leave`.
pub async fn leave(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<PartView>, Problem> {
    Ok(Json(node.leave(&caller, &path::segment(uri.path(), 2)?).await?))
}

/// `POST /v1/members/{id}/remove`.
pub async fn remove(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Json<PartView>, Problem> {
    let (parts, body) = request.into_parts();
    let RemovalDocument { accept_loss, gone_for_good } = body::document(&node, &parts.headers, body).await?;
    let removal = Removal { accept_loss, gone_for_good };
    Ok(Json(node.remove(&caller, &path::segment(parts.uri.path(), 2)?, removal).await?))
}

/// `POST /v1/members/{id}/replace`.
pub async fn replace(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Json<PartView>, Problem> {
    let (parts, body) = request.into_parts();
    let ReplacementDocument { by, gone_for_good } = body::document(&node, &parts.headers, body).await?;
    Ok(Json(node.replace(&caller, &path::segment(parts.uri.path(), 2)?, by, gone_for_good).await?))
}

/// `POST /v1/members/{id}/drain`.
pub async fn drain(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Json<PartView>, Problem> {
    let (parts, body) = request.into_parts();
    let DrainDocument { reason, lasts } = body::document(&node, &parts.headers, body).await?;
    let lasts = lasts.as_deref().map(|lasts| query::ttl_ms("for", lasts)).transpose()?.map(Duration::from_millis);
    let reason = reason.unwrap_or_else(|| "no reason given".to_owned());
    Ok(Json(node.divert(&caller, &path::segment(parts.uri.path(), 2)?, Some((reason, lasts))).await?))
}

/// `POST /v1/members/{id}/undrain`.
pub async fn undrain(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<PartView>, Problem> {
    Ok(Json(node.divert(&caller, &path::segment(uri.path(), 2)?, None).await?))
}

/// `GET /v1/ring`.
pub async fn ring(State(node): State<Node>) -> Json<RingView> {
    std::future::ready(Json(node.ring())).await
}

/// `GET /v1/members/{id}/inside`: of any node, from any node; of one that is gone, its last minutes.
pub async fn inside(State(node): State<Node>, uri: Uri) -> Result<Json<InsideView>, Problem> {
    Ok(Json(node.inside(&path::segment(uri.path(), 2)?).await?))
}

/// `GET /v1/convergence`.
pub async fn convergence(State(node): State<Node>) -> Json<Convergence> {
    std::future::ready(Json(node.convergence())).await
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
    node.pause_handoff(&caller, Some((reason, lasts.unwrap_or(HANDOFF_PAUSE)))).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /v1/ring/resume`.
pub async fn resume(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Result<StatusCode, Problem> {
    node.pause_handoff(&caller, None).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `GET /v1/plan`.
pub async fn plans(State(node): State<Node>) -> Json<PlansView> {
    std::future::ready(Json(node.plans())).await
}

/// `POST /v1/plan`.
pub async fn stage_plan(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Result<(StatusCode, Json<PlansView>), Problem> {
    Ok((StatusCode::CREATED, Json(node.stage_plan(&caller).await?)))
}

/// `DELETE /v1/plan`.
pub async fn clear_plan(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Result<StatusCode, Problem> {
    node.clear_plan(&caller).await?;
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
    let layout = node.commit_plan(&caller, version, accept_loss).await?;
    Ok(Json(json!({ "committed": version, "layout": layout })))
}

/// `GET /v1/where/{bucket}/{key}`.
pub async fn key_location(State(node): State<Node>, uri: Uri) -> Result<Json<KeyLocation>, Problem> {
    let (bucket, key) = path::bucket_and_key_of_where(uri.path())?;
    Query::parse(&uri, &[])?;
    Ok(Json(node.key_location(&bucket, &key).await?))
}
