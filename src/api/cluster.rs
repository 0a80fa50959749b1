//! `/v1/members` lists, drains, replaces and removes the cluster's nodes. Draining a node directs
//! its clients to other nodes. `/v1/invites` manages invites. An invite is a secret that lets one
//! new machine join the cluster.

use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::describe::{self, response};
use crate::endpoint::{Describe, Routes};
use crate::json_body::{self, JsonBody};
use crate::parameter::{self, ParameterType};
use ringfort_base::id::NodeId;
use ringfort_base::schema;
use ringfort_cluster::find::FoundView;
use ringfort_cluster::invites::InviteView;
use ringfort_cluster::join::Invitation;
use ringfort_cluster::members::MemberView;
use ringfort_cluster::plan::{MemberChange, Removal};
use ringfort_diagnostics::inside::last_minutes::InsideView;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;

const INVITE_PARAM: Param = Param::from_pattern("/v1/invites/{id}");
const MEMBER_PARAM: Param = Param::from_pattern("/v1/members/{id}");

/// The default lifetime of an invite. It is long enough to create the invite on one day and use it
/// on the next.
const INVITE_TTL_DEFAULT: Duration = Duration::from_secs(24 * 3600);

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get("/v1/members", Need::Observe, "List members with their state", list_members)
                .described(|| describe::ok::<Members>("All nodes except removed ones")),
            Route::post("/v1/members/find", Need::NodeOwner, "Find members whose addresses have changed", find_members).described(
                || {
                    let example = json!({ "addresses": ["10.0.0.2", "10.0.0.3:7400"] });
                    let responses = [
                        response::json::<FindMembersResponse>(
                            200,
                            "The node at each address; a member found there is contacted there from now on",
                        ),
                        response::problem(422, "An address is invalid, or the list is empty or too long"),
                    ];
                    describe::from_responses(&responses).json_body::<FindMembersRequest>(example)
                },
            ),
            Route::post(
                "/v1/invites",
                Need::Admin,
                "Create an invite for one machine; it is shown once",
                create_invite,
            )
            .described(|| {
                describe::create_or_update::<CreateInviteRequest, Invitation>(json!({ "ttl": "24h" }))
                    .without_statuses(&[200])
            }),
            Route::get("/v1/invites", Need::Admin, "List open invites, without their secrets", list_invites)
                .described(|| describe::ok::<Invites>("Open invites, oldest first")),
            Route::delete("/v1/invites/{id}", Need::Admin, "Remove an invite by number", remove_invite).described(
                || {
                    describe::removal()
                        .without_statuses(&[409])
                        .with_responses(&[response::problem(422, "The invite was already used")])
                },
            ),
            Route::post("/v1/members/{id}/leave", Need::Operate, "Hand off a node's data, then remove it", leave)
                .described(|| {
                    describe::topology_change::<MemberChange>(200, "The node is leaving, or has already left")
                })
                .without_body(),
            Route::post("/v1/members/{id}/remove", Need::Operate, "Remove a permanently lost node", remove).described(
                || {
                    let example = json!({ "accept_loss": false, "gone_for_good": false });
                    let conflict_description = "The node is up, is restarting, or was seen within the last hour and \
                        `gone_for_good` is not set; or acknowledged writes would be lost, or too few voters would \
                        remain; nothing was changed";
                    describe::topology_change::<MemberChange>(200, "The node is removed, or already was")
                        .with_responses(&[response::problem(409, conflict_description)])
                        .json_body::<Removal>(example)
                        .optional_body()
                },
            ),
            Route::post("/v1/members/{id}/replace", Need::Operate, "Replace a node with a new one", replace).described(
                || {
                    describe::topology_change::<MemberChange>(200, "The new node takes over the old node's partitions")
                        .json_body::<ReplaceMemberRequest>(json!({ "by": 4 }))
                },
            ),
            Route::post("/v1/members/{id}/drain", Need::Operate, "Drain a node; it keeps its partitions", drain)
                .described(|| {
                    let example = json!({ "reason": "a new power supply", "for": "1h" });
                    describe::topology_change::<MemberChange>(
                        200,
                        "Devices are directed to other nodes, or already were",
                    )
                    .json_body::<DrainRequest>(example)
                    .optional_body()
                }),
            Route::post("/v1/members/{id}/undrain", Need::Operate, "Let devices use a drained node again", undrain)
                .described(|| describe::topology_change::<MemberChange>(200, "The node is not drained"))
                .without_body(),
            Route::get("/v1/members/{id}/inside", Need::Observe, "Inspect the internals of a node", show_internals)
                .described(|| {
                    describe::from_responses(&[
                        response::json::<InsideView>(
                            200,
                            "Process, tasks, disk and configuration; for a lost node, its last recorded minutes",
                        ),
                        response::problem(400, "The name is invalid"),
                        response::problem(404, "There is no such node"),
                        response::problem(503, "The node does not respond, and no other node has a record of it"),
                    ])
                }),
        ],
        path_parameters: vec![parameter::path(
            "id",
            "The node's number or name, or the invite's number",
            ParameterType::Text,
            "7",
        )],
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Members {
    pub members: Vec<MemberView>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Found")]
pub struct FindMembersResponse {
    pub addresses: Vec<FoundView>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Invites {
    pub invites: Vec<InviteView>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateInviteRequest {
    #[schemars(transform = schema::duration)]
    pub ttl: Option<String>,
    /// The existing node that the invited machine will replace, if any.
    #[serde(rename = "replaces")]
    pub replaced_node: Option<String>,
    /// Confirms that the replaced node will never return, although it was up recently.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub gone_for_good: bool,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Search")]
pub struct FindMembersRequest {
    /// The addresses to probe for members whose address has changed.
    pub addresses: Vec<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Replacement")]
pub struct ReplaceMemberRequest {
    /// The id of the new node.
    #[serde(rename = "by")]
    pub new_node_id: NodeId,
    /// Confirms that the replaced node will never return, although it was up recently.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub gone_for_good: bool,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainRequest {
    pub reason: Option<String>,
    /// How long the node stays drained. If omitted, the drain has no time limit.
    #[serde(rename = "for")]
    #[schemars(transform = schema::duration)]
    pub lasts: Option<String>,
}

pub async fn list_members(State(node): State<Node>) -> Json<Members> {
    let members = node.membership.list();
    Json(Members { members })
}

pub async fn find_members(
    State(node): State<Node>,
    JsonBody(FindMembersRequest { addresses }): JsonBody<FindMembersRequest>,
) -> Result<Json<FindMembersResponse>, Problem> {
    Ok(Json(FindMembersResponse {
        addresses: node.membership.find_members(&addresses).await?,
    }))
}

/// `POST /v1/invites` creates an invite. Only this response contains its secret.
pub async fn create_invite(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    JsonBody(request): JsonBody<CreateInviteRequest>,
) -> Result<(StatusCode, Json<Invitation>), Problem> {
    let ttl_ms = json_body::ttl_ms("ttl", request.ttl.as_deref())?;
    let ttl = ttl_ms.map_or(INVITE_TTL_DEFAULT, Duration::from_millis);

    let invitation = node
        .join_service
        .invite(
            &caller,
            ttl,
            request.replaced_node.as_deref(),
            request.gone_for_good,
        )
        .await?;
    Ok((StatusCode::CREATED, Json(invitation)))
}

pub async fn list_invites(State(node): State<Node>) -> Result<Json<Invites>, Problem> {
    Ok(Json(Invites {
        invites: node.join_service.invites().list().await?,
    }))
}

pub async fn remove_invite(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    node.join_service
        .invites()
        .remove(&caller, &INVITE_PARAM.extract(&uri)?)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn leave(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<MemberChange>, Problem> {
    let id_or_name = MEMBER_PARAM.extract(&uri)?;
    Ok(Json(node.ring.leave(&caller, &id_or_name).await?))
}

pub async fn remove(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    JsonBody(removal): JsonBody<Removal>,
) -> Result<Json<MemberChange>, Problem> {
    let id_or_name = MEMBER_PARAM.extract(&uri)?;

    Ok(Json(node.ring.remove(&caller, &id_or_name, removal).await?))
}

pub async fn replace(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    JsonBody(ReplaceMemberRequest {
        new_node_id,
        gone_for_good,
    }): JsonBody<ReplaceMemberRequest>,
) -> Result<Json<MemberChange>, Problem> {
    let id_or_name = MEMBER_PARAM.extract(&uri)?;

    let change = node
        .ring
        .replace(&caller, &id_or_name, new_node_id, gone_for_good)
        .await?;
    Ok(Json(change))
}

pub async fn drain(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    JsonBody(DrainRequest {
        reason,
        lasts: duration_text,
    }): JsonBody<DrainRequest>,
) -> Result<Json<MemberChange>, Problem> {
    let duration = json_body::ttl_ms("for", duration_text.as_deref())?.map(Duration::from_millis);
    let reason = reason.unwrap_or_else(|| "no reason given".to_owned());
    let id_or_name = MEMBER_PARAM.extract(&uri)?;

    let change = node
        .ring
        .set_drain(&caller, &id_or_name, Some((reason, duration)))
        .await?;
    Ok(Json(change))
}

pub async fn undrain(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<MemberChange>, Problem> {
    let id_or_name = MEMBER_PARAM.extract(&uri)?;
    Ok(Json(node.ring.set_drain(&caller, &id_or_name, None).await?))
}

/// `GET /v1/members/{id}/inside` returns a node's internal state. The request can be sent to any
/// node. If node `{id}` is down, the response contains what its peers recorded about its last
/// minutes.
pub async fn show_internals(
    State(node): State<Node>,
    uri: Uri,
) -> Result<Json<InsideView>, Problem> {
    Ok(Json(
        node.last_minutes
            .internal_state(&MEMBER_PARAM.extract(&uri)?)
            .await?,
    ))
}
