//! `/v1/members` and `/v1/invites`: who is in the cluster, and how nodes come and go.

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
use ringfort_base::time;
use ringfort_cluster::plan::{PartView, Removal};
use ringfort_diagnostics::blackbox::last_minutes::InsideView;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_http::{body, path, query};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;

/// How long an invite opens the cluster where nothing else is said: a working day and a night.
const INVITE_TTL: Duration = Duration::from_secs(24 * 3600);

pub(crate) static ROUTES: Routes = Routes {
    endpoints: &[
        Endpoint::new(
            Route::new("GET", "/v1/members", Need::Observe, "Every node, whether it is there and serves", || {
                routing::get(members)
            }),
            || describe::plain(vec![(200, "Every node that is not removed", Content::Json("Members"))]),
        ),
        Endpoint::new(
            Route::new(
                "POST",
                "/v1/members/find",
                Need::Owner,
                "Look for members at these addresses, where they got other ones and are not found",
                || routing::post(find),
            ),
            || {
                let example = json!({ "addresses": ["10.0.0.2", "10.0.0.3:7400"] });
                let body = describe::body(true, &[("application/json", schema::reference("Search"), example)]);
                let responses = vec![
                    (
                        200,
                        "Who is at each of them; a member that is there is called there from now on",
                        Content::Json("Found"),
                    ),
                    (400, "Not JSON", Content::Problem),
                    (408, "The body came too slowly", Content::Problem),
                    (413, "The document is larger than 64 KiB", Content::Problem),
                    (422, "One of them is no address, or there are none or too many", Content::Problem),
                ];
                Described { parameters: Vec::new(), body, responses }
            },
        ),
        Endpoint::new(
            Route::new("POST", "/v1/invites", Need::Admin, "An invite for one machine; shown once", || {
                routing::post(invite)
            }),
            describe_make_invite,
        ),
        Endpoint::new(
            Route::new("GET", "/v1/invites", Need::Admin, "Open invites, without their secrets", || {
                routing::get(list_invites)
            }),
            || describe::plain(vec![(200, "Open invites, oldest first", Content::Json("Invites"))]),
        ),
        Endpoint::new(
            Route::new("DELETE", "/v1/invites/{id}", Need::Admin, "Remove an invite by number", || {
                routing::delete(remove_invite)
            }),
            describe_remove_invite,
        ),
        Endpoint::new(
            Route::new(
                "POST",
                "/v1/members/{id}/leave",
                Need::Operate,
                "Let a node give away what it owns and go",
                || routing::post(leave),
            ),
            || {
                let mut leave = describe::ordered(200, "It gives away what it owns, or did so already", "Part", None);
                leave.responses.retain(|(status, ..)| ![400, 408, 413, 422].contains(status));
                leave.responses.push((400, "The name is not one", Content::Problem));
                leave
            },
        )
        .without_body(),
        Endpoint::new(
            Route::new(
                "POST",
                "/v1/members/{id}/remove",
                Need::Operate,
                "Strike off a node that is gone for ever",
                || routing::post(remove),
            ),
            || {
                let example = json!({ "accept_loss": false, "gone_for_good": false });
                let body = describe::body(false, &[("application/json", schema::reference("Removal"), example)]);
                let mut remove =
                    describe::ordered(200, "Nobody waits for it any more, or did so already", "Part", body);
                remove.responses.retain(|(status, ..)| *status != 409);
                let may_return = "It is up, restarts, or was there within the last hour and `gone_for_good` is not said; or acked \
                writes would be lost, or too few voters left; nothing was changed";
                remove.responses.push((409, may_return, Content::Problem));
                remove
            },
        ),
        Endpoint::new(
            Route::new(
                "POST",
                "/v1/members/{id}/replace",
                Need::Operate,
                "Put a new node in the places of another",
                || routing::post(replace),
            ),
            || {
                let body =
                    describe::body(true, &[("application/json", schema::reference("Replacement"), json!({ "by": 4 }))]);
                describe::ordered(200, "The new one takes its places", "Part", body)
            },
        ),
        Endpoint::new(
            Route::new(
                "POST",
                "/v1/members/{id}/drain",
                Need::Operate,
                "Ask devices to use other nodes; the node keeps what it owns",
                || routing::post(drain),
            ),
            || {
                let example = json!({ "reason": "a new power supply", "for": "1h" });
                let body = describe::body(false, &[("application/json", schema::reference("DrainWish"), example)]);
                describe::ordered(200, "Devices are asked to go elsewhere, or were so already", "Part", body)
            },
        ),
        Endpoint::new(
            Route::new("POST", "/v1/members/{id}/undrain", Need::Operate, "Let devices use a node again", || {
                routing::post(undrain)
            }),
            || {
                let mut undrain =
                    describe::ordered(200, "Devices are not asked to go elsewhere, or were not", "Part", None);
                undrain.responses.retain(|(status, ..)| ![400, 408, 413, 422].contains(status));
                undrain.responses.push((400, "The name is not one", Content::Problem));
                undrain
            },
        )
        .without_body(),
        Endpoint::new(
            Route::new(
                "GET",
                "/v1/members/{id}/inside",
                Need::Observe,
                "How a node is inside: process, tasks, threads, disk, configuration in force; of one that is gone, its last minutes",
                || routing::get(inside),
            ),
            || {
                describe::plain(vec![
                    (
                        200,
                        "How it is within; of a node that is gone, its last minutes as others keep them",
                        Content::Json("InsideOrLast"),
                    ),
                    (400, "The name is not one", Content::Problem),
                    (404, "There is no such node", Content::Problem),
                    (503, "It does not answer, and nobody has anything of it", Content::Problem),
                ])
            },
        ),
    ],
    schemas: SCHEMAS,
};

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

/// `GET /v1/members`.
pub async fn members(State(node): State<Node>) -> Json<Value> {
    let members = node.membership.list();
    std::future::ready(Json(json!({ "members": members }))).await
}

/// `POST /v1/members/find`.
pub async fn find(State(node): State<Node>, request: Request) -> Result<Json<Value>, Problem> {
    let (parts, body) = request.into_parts();
    let SearchDocument { addresses } = body::document(&node, &parts.headers, body).await?;
    Ok(Json(json!({ "addresses": node.membership.find_members(&addresses).await? })))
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
    let invitation = node.joins.invite(&caller, ttl, document.replaces.as_deref(), document.gone_for_good).await?;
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
    Ok(Json(json!({ "invites": node.joins.invites().list().await? })))
}

/// `DELETE /v1/invites/{id}`.
pub async fn remove_invite(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    node.joins.invites().remove(&caller, &path::segment(uri.path(), 2)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /v1/members/{id}/leave`.
pub async fn leave(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<PartView>, Problem> {
    Ok(Json(node.ring.leave(&caller, &path::segment(uri.path(), 2)?).await?))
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
    Ok(Json(node.ring.remove(&caller, &path::segment(parts.uri.path(), 2)?, removal).await?))
}

/// `POST /v1/members/{id}/replace`.
pub async fn replace(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Json<PartView>, Problem> {
    let (parts, body) = request.into_parts();
    let ReplacementDocument { by, gone_for_good } = body::document(&node, &parts.headers, body).await?;
    Ok(Json(node.ring.replace(&caller, &path::segment(parts.uri.path(), 2)?, by, gone_for_good).await?))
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
    Ok(Json(node.ring.divert(&caller, &path::segment(parts.uri.path(), 2)?, Some((reason, lasts))).await?))
}

/// `POST /v1/members/{id}/undrain`.
pub async fn undrain(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<PartView>, Problem> {
    Ok(Json(node.ring.divert(&caller, &path::segment(uri.path(), 2)?, None).await?))
}

/// `GET /v1/members/{id}/inside`: of any node, from any node; of one that is gone, its last minutes.
pub async fn inside(State(node): State<Node>, uri: Uri) -> Result<Json<InsideView>, Problem> {
    Ok(Json(node.last_minutes.inside(&path::segment(uri.path(), 2)?).await?))
}

fn describe_make_invite() -> Described {
    let mut invite = describe::made("InviteWish", "Invite", json!({ "ttl": "24h" }));
    invite.responses.retain(|(status, ..)| *status != 200);
    invite
}

fn describe_remove_invite() -> Described {
    let mut remove = describe::removed();
    remove.responses.retain(|(status, ..)| ![409, 422].contains(status));
    remove.responses.push((422, "A machine has already joined with this invite", Content::Problem));
    remove
}

const SCHEMAS: &str = r#"
BoxKept = { node: count, name: text, bytes: count, bytes_max: count, newest: text | null }
CrashInShort = { id: text, node: count, name: text, at: time, kind: crash_kind, reason: text, fatal: flag,
    fingerprint: text, release: text, task: text | null, repeats: count, kept_on: [count], rescue?: flag }
DrainWish = { for?: duration, reason?: text }
Found = { addresses: [{ address: text, node: count | null, name: text | null, reason: text | null }] }
Inside = { node: count, name: text, release: text, at: time, process: { pid: count, supervisor_pid: integer | null,
    uptime_s: count, memory: integer | null, memory_peak: integer | null, memory_limit: integer | null,
    machine_free: integer | null, open_files: count, open_files_max: count, sockets: count,
    cpu_limit_percent: integer | null, late_percent: integer | null }, window_s: count,
    peers: [{ node: count, name: text, state: text, round_trip_ms: integer | null, pings: count, pings_late: count,
    breaks: count, connect: text | null, detail: text | null }],
    threads: [{ name: text, count: count, state: text, cpu_ms: count }], tasks: [{ name: text,
    kind: "kept" | "vital" | "once" | "blocking", running: count, begun: count, failed: count, begun_again: count,
    since: text | null, failed_at: text | null, failure: text | null, busy_ms: count, busy_percent: amount,
    longest_ms: amount }], askers: [{ from: text, name: text, requests: count, percent: count }], disk: { path: text,
    free: integer | null, total: integer | null, parts: [[text | integer; 2]] }, config: [{ key: text, value: text,
    source: text, pending: text | null }], boxes: { kept_by: [BoxKept], keeps: [BoxKept] } }
InsideOrLast = Inside | LastMinutes
Invite = { id: count, token: text, expires_at: time, seeds: [text], command: text, devices: text }
Invites = { invites: [{ id: count, by: text, via: "local" | "token" | "session", made: time, expires: time, replaces: count | null }] }
InviteWish = { replaces?: text, ttl?: duration, gone_for_good?: flag }
LastMinutes = { node: count, name: text, why: text, heard: text | null, kept_by: [BoxKept], figures: [{ at: time,
    batch_per_s?: number, delete_per_s?: number, disk_free_bytes?: number, disk_free_bytes_per_s?: number,
    failed_per_s?: number, get_p50_us?: number, get_p99_us?: number, get_per_s?: number, lag_ms?: number,
    lanes_bytes?: number, list_per_s?: number, load_percent?: number, machine_free_bytes?: number,
    memory_bytes?: number, open_files?: number, other_per_s?: number, overlay_bytes?: number, put_p50_us?: number,
    put_p99_us?: number, put_per_s?: number, refused_per_s?: number, requests_inside?: number, sync_p99_ms?: number,
    tasks?: number }], log: [LogLine], timeline: [TimelineEntry], crashes: [CrashInShort] }
LogLine = { at: time, name: text, stamp: text, node: count, n: count, level: level, target: text, message: text,
    fields?: { *: text }, spans?: [text] }
Member = { id: count, name: text, zone: text, weight: count, state: "up" | "suspect" | "down" | "leaving" | "gone",
    part: "joining" | "member" | "leaving" | "removed", serving: "yes" | "draining" | "recovering" | "no",
    link: "good" | "broken" | "unknown", release: text, since: time, reason: text, addresses: [text],
    url: text | null, loopback_only: flag, voter: flag, drain: { reason: text, until: text | null } | null, figures: {
    load: count, requests_per_s: count, disk_free: count, disk_total: count, stored: count } | null }
Members = { members: [Member] }
Part = { id: count, name: text, part: "joining" | "member" | "leaving" | "removed", reason: text, plan: count | null }
Removal = { accept_loss?: flag, gone_for_good?: flag }
Replacement = { by: count, gone_for_good?: flag }
Search = { addresses: [text] }
TimelineEntry = { id: text, at: time, kind: text, node: integer | null, code: text | null, by: text | null,
    text: text, told_by: [count], cause: text | null, cause_text: text | null, ends: text | null }
"#;
