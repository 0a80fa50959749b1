//! `/v1/site` manages replication with a second site, which is a separate Ringfort cluster. One
//! site creates an invite, and the other accepts it to set up the replication link. The module also
//! has the internal route that receives the other site's messages.

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde_json::json;

use crate::describe::{self, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::json_body::JsonBody;
use crate::parameter::{self, Parameter, ParameterType};
use ringfort_features::site::view::{Comparison, InviteRequest, Invited, LinkRequest, SiteView};
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_http::{body, peer};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::site::exchange;
use ringfort_runtime::caller::Caller;

const SITE_RESPONSE: describe::ResponseSpec =
    response::json::<SiteView>(200, "The link and the open invite");
const NO_SECOND_SITE_RESPONSE: describe::ResponseSpec =
    response::problem(404, "There is no second site");
const OTHER_SITE_FAILED_RESPONSE: describe::ResponseSpec =
    response::problem(502, "The other site refused or is unreachable");
const OCTET_STREAM_TYPE: &str = "application/octet-stream";

const REMOVE_LINK_PARAMETERS: &[Parameter] = &[parameter::query(
    "accept_loss",
    "Remove the link even if changes are waiting",
    ParameterType::Boolean,
    "true",
)];

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/site",
                Need::Observe,
                "Get the link to the second site and its backlog",
                show_link,
            )
            .described(|| describe::from_responses(&[SITE_RESPONSE])),
            Route::delete(
                "/v1/site",
                Need::Operate,
                "Remove the link and an open invite; needs `data` too",
                remove_link,
            )
            .described(|| describe::removal().with_parameters(REMOVE_LINK_PARAMETERS)),
            Route::post(
                "/v1/site/invite",
                Need::Operate,
                "Invite a second site; needs `data` too",
                create_invite,
            )
            .described(describe_create_invite),
            Route::post(
                "/v1/site/link",
                Need::Operate,
                "Accept a site's invite; needs `data` too",
                accept_invite,
            )
            .described(describe_accept_invite),
            Route::post(
                "/v1/site/copy",
                Need::Operate,
                "Resend all linked keys to the other site",
                resend_all_keys,
            )
            .described(|| {
                describe::removal()
                    .without_statuses(&[204])
                    .with_responses(&[SITE_RESPONSE])
            })
            .without_body(),
            Route::post(
                "/v1/site/compare",
                Need::ReadData,
                "Compare the values at both sites",
                compare_sites,
            )
            .described(describe_compare)
            .without_body(),
            Route::post(
                exchange::EXCHANGE_PATH,
                Need::SecondSite,
                "Exchange messages with the other site (internal)",
                handle_site_message,
            )
            .described(describe_site_message),
        ],
        path_parameters: Vec::new(),
    }
}

async fn show_link(State(node): State<Node>) -> Json<SiteView> {
    Json(node.second_site.view().await)
}

async fn remove_link(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    let accept_loss = parameter::parse(&uri, REMOVE_LINK_PARAMETERS)?.flag("accept_loss")?;
    node.second_site.remove_link(&caller, accept_loss).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn create_invite(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    JsonBody(request): JsonBody<InviteRequest>,
) -> Result<(StatusCode, Json<Invited>), Problem> {
    let created_invite = node
        .second_site
        .create_invite(&caller, request, &node.authority.get())
        .await?;
    Ok((StatusCode::CREATED, Json(created_invite)))
}

async fn accept_invite(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    JsonBody(request): JsonBody<LinkRequest>,
) -> Result<(StatusCode, Json<SiteView>), Problem> {
    node.second_site.create_link(&caller, request).await?;
    Ok((StatusCode::CREATED, Json(node.second_site.view().await)))
}

async fn resend_all_keys(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<SiteView>, Problem> {
    node.second_site.resend_all_keys(&caller).await?;
    Ok(Json(node.second_site.view().await))
}

async fn compare_sites(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<Comparison>, Problem> {
    Ok(Json(node.second_site.compare(&caller).await?))
}

/// Handles one message from the other site. That site authenticates with a secret, which it sends
/// as a bearer token.
async fn handle_site_message(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let message =
        body::read_all_at_any_rate(&node, &headers, body, exchange::MESSAGE_BYTES_MAX).await?;
    let reply = node
        .second_site
        .handle_request(
            peer::bearer_token(&headers).unwrap_or_default(),
            caller.client_ip,
            &message.bytes,
        )
        .await?;
    Ok(([(header::CONTENT_TYPE, OCTET_STREAM_TYPE)], reply).into_response())
}

fn describe_create_invite() -> OperationSpec {
    describe::create_or_update::<InviteRequest, Invited>(json!({ "buckets": ["orders"] }))
        .without_statuses(&[200])
}

fn describe_accept_invite() -> OperationSpec {
    let example =
        json!({ "invite": "ringfort-site-AQ", "buckets": ["orders"], "direction": "both" });
    describe::create_or_update::<LinkRequest, SiteView>(example)
        .without_statuses(&[200])
        .with_responses(&[OTHER_SITE_FAILED_RESPONSE])
}

fn describe_compare() -> OperationSpec {
    describe::from_responses(&[
        response::json::<Comparison>(200, "The result for each bucket"),
        NO_SECOND_SITE_RESPONSE,
        OTHER_SITE_FAILED_RESPONSE,
    ])
}

pub(crate) fn describe_site_message() -> OperationSpec {
    describe::from_responses(&[
        response::stored_value(200, "The response, in an internal format"),
        response::problem(409, "The request conflicts with this site's state"),
        response::problem(413, "The request is too large"),
        response::problem(422, "The request is malformed"),
        response::problem(507, "The disk or the change log is full"),
    ])
    .body(OCTET_STREAM_TYPE, describe::BYTES_SCHEMA, json!(""))
}
