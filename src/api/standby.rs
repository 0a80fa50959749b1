//! `/v1/standby` pairs this cluster with a standby, and changes their roles. The module also has the
//! internal route that receives the other site's messages.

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
use ringfort_features::site::view::Invited;
use ringfort_features::standby::view::{InviteRequest, LinkRequest, StandbyView};
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_http::{attachment, body, peer};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::site::exchange::MESSAGE_BYTES_MAX;
use ringfort_proto::standby::exchange::EXCHANGE_PATH;
use ringfort_runtime::caller::Caller;

pub const PATH: &str = "/v1/standby";
pub const UNSENT_PATH: &str = "/v1/standby/unsent";

const PAIR_RESPONSE: describe::ResponseSpec =
    response::json::<StandbyView>(200, "This site's role, and the standby's lag");
const OTHER_SITE_FAILED_RESPONSE: describe::ResponseSpec =
    response::problem(502, "The other site refused or is unreachable");
const OCTET_STREAM_TYPE: &str = "application/octet-stream";

const PROMOTE_PARAMETERS: &[Parameter] = &[parameter::query(
    "force",
    "Take over even if the primary responds",
    ParameterType::Boolean,
    "true",
)];

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                PATH,
                Need::Observe,
                "Get this site's role, and the standby's lag",
                show,
            )
            .described(|| describe::from_responses(&[PAIR_RESPONSE])),
            Route::delete(
                PATH,
                Need::Admin,
                "Remove the standby and an open invite",
                remove,
            )
            .described(describe::removal),
            Route::post(
                "/v1/standby/invite",
                Need::Admin,
                "Invite a standby",
                create_invite,
            )
            .described(|| {
                describe::create_or_update::<InviteRequest, Invited>(json!({}))
                    .without_statuses(&[200])
            }),
            Route::post(
                "/v1/standby/link",
                Need::Admin,
                "Make this empty cluster a standby",
                link,
            )
            .described(|| {
                describe::create_or_update::<LinkRequest, StandbyView>(
                    json!({ "invite": "ringfort-standby-AQ" }),
                )
                .without_statuses(&[200])
                .with_responses(&[OTHER_SITE_FAILED_RESPONSE])
            }),
            Route::post(
                "/v1/standby/switch",
                Need::Admin,
                "Take over from the running primary, without a loss",
                switch,
            )
            .described(|| describe_change_of_role().with_responses(&[OTHER_SITE_FAILED_RESPONSE]))
            .without_body(),
            Route::post(
                "/v1/standby/promote",
                Need::Admin,
                "Take over from a lost primary",
                promote,
            )
            .described(|| describe_change_of_role().with_parameters(PROMOTE_PARAMETERS))
            .without_body(),
            Route::post(
                "/v1/standby/continue",
                Need::Admin,
                "Open a primary that waits for its standby",
                continue_as_primary,
            )
            .described(describe_change_of_role)
            .without_body(),
            Route::post(
                "/v1/standby/rejoin",
                Need::Admin,
                "Make this former primary the standby",
                rejoin,
            )
            .described(describe_change_of_role)
            .without_body(),
            Route::get(
                UNSENT_PATH,
                Need::Admin,
                "Export the writes that the new primary never received",
                export_unsent,
            )
            .described(|| {
                describe::from_responses(&[response::stored_value(
                    200,
                    "One JSON line for each key",
                )])
            }),
            Route::delete(
                UNSENT_PATH,
                Need::Admin,
                "Drop the unsent writes",
                drop_unsent,
            )
            .described(describe::removal),
            Route::post(
                EXCHANGE_PATH,
                Need::SecondSite,
                "Exchange messages with the other site of the pair (internal)",
                handle_message,
            )
            .described(crate::site::describe_site_message),
        ],
        path_parameters: Vec::new(),
    }
}

fn describe_change_of_role() -> OperationSpec {
    describe::removal()
        .without_statuses(&[204])
        .with_responses(&[PAIR_RESPONSE])
}

async fn show(State(node): State<Node>) -> Json<StandbyView> {
    Json(node.standby.view().await)
}

async fn remove(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Result<StatusCode, Problem> {
    node.standby.remove(&caller).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn create_invite(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    JsonBody(request): JsonBody<InviteRequest>,
) -> Result<(StatusCode, Json<Invited>), Problem> {
    let invite = node.standby.create_invite(&caller, request).await?;
    Ok((StatusCode::CREATED, Json(invite)))
}

async fn link(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    JsonBody(request): JsonBody<LinkRequest>,
) -> Result<(StatusCode, Json<StandbyView>), Problem> {
    Box::pin(node.standby.link(&caller, request)).await?;
    Ok((StatusCode::CREATED, Json(node.standby.local_view())))
}

async fn switch(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<StandbyView>, Problem> {
    node.standby.switch(&caller).await?;
    Ok(Json(node.standby.local_view()))
}

async fn promote(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<StandbyView>, Problem> {
    let is_forced = parameter::parse(&uri, PROMOTE_PARAMETERS)?.flag("force")?;
    Box::pin(node.standby.promote(&caller, is_forced)).await?;
    Ok(Json(node.standby.local_view()))
}

async fn continue_as_primary(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<StandbyView>, Problem> {
    Box::pin(node.standby.continue_as_primary(&caller)).await?;
    Ok(Json(node.standby.local_view()))
}

async fn rejoin(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<StandbyView>, Problem> {
    node.standby.begin_rejoin(&caller).await?;
    Ok(Json(node.standby.local_view()))
}

async fn export_unsent(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Result<Response, Problem> {
    let chunks = node.standby.export_unsent(&caller).await?;
    Ok(attachment::stream_as_download(
        "unsent.ndjson",
        "application/x-ndjson",
        chunks,
    ))
}

async fn drop_unsent(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Result<StatusCode, Problem> {
    Box::pin(node.standby.drop_unsent(&caller)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// The other site sends its secret as a bearer token.
async fn handle_message(
    State(node): State<Node>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let message = body::read_all_at_any_rate(&node, &headers, body, MESSAGE_BYTES_MAX).await?;
    let secret = peer::bearer_token(&headers).unwrap_or_default();
    let reply = Box::pin(node.standby.handle_request(secret, &message.bytes)).await?;
    Ok(([(header::CONTENT_TYPE, OCTET_STREAM_TYPE)], reply).into_response())
}
