//! `/v1/site`: the link to a second site, and the one route that the other site calls.

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde_json::json;

use crate::describe::{self, Content};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Form, Parameter};
use ringfort_features::site::view::{Comparison, InviteRequest, Invited, LinkRequest, SiteView};
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_http::{body, peer};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::site::exchange;
use ringfort_runtime::caller::Caller;

const SITE: describe::Answer = (200, "The link and the open invite", Content::json::<SiteView>());
const NO_LINK: describe::Answer = (404, "There is no second site", Content::Problem);
const OTHER_SITE: describe::Answer = (502, "The other site refused, or was not reached", Content::Problem);
const BYTES: &str = "application/octet-stream";

const REMOVE_PARAMETERS: &[Parameter] =
    &[parameter::query("accept_loss", "Remove it although changes wait", Form::Flag, "true")];

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get("/v1/site", Need::Observe, "The second site, with its backlog", show)
                .described(|| describe::plain(&[SITE])),
            Route::delete("/v1/site", Need::Operate, "Remove the link and an open invite; needs `data` too", remove)
                .described(|| describe::removed().taking(REMOVE_PARAMETERS)),
            Route::post("/v1/site/invite", Need::Operate, "Make the line for a second site; needs `data` too", invite)
                .described(|| {
                    describe::made::<InviteRequest, Invited>(json!({ "buckets": ["orders"] })).without(&[200])
                }),
            Route::post("/v1/site/link", Need::Operate, "Link to the site that invites; needs `data` too", link)
                .described(|| {
                    let example = json!({ "invite": "ringfort-site-AQ", "buckets": ["orders"], "direction": "both" });
                    describe::made::<LinkRequest, SiteView>(example).without(&[200]).with(&[OTHER_SITE])
                }),
            Route::post("/v1/site/copy", Need::Operate, "Send all linked keys again", copy)
                .described(|| describe::removed().without(&[204]).with(&[SITE]))
                .without_body(),
            Route::post("/v1/site/compare", Need::ReadData, "Whether both sites hold the same values", compare)
                .described(|| {
                    describe::plain(&[
                        (200, "The result for each bucket", Content::json::<Comparison>()),
                        NO_LINK,
                        OTHER_SITE,
                    ])
                })
                .without_body(),
            Route::post(exchange::PATH, Need::Site, "Only for the other site: its calls, in a private format", answer)
                .described(|| {
                    describe::plain(&[
                        (200, "The reply", Content::Stored),
                        (409, "The call does not fit this site", Content::Problem),
                        (413, "The call is too large", Content::Problem),
                        (422, "The call is not understood", Content::Problem),
                        (507, "The disk or the change log is full", Content::Problem),
                    ])
                    .body(BYTES, describe::BYTES, json!(""))
                }),
        ],
        in_path: Vec::new(),
    }
}

async fn show(State(node): State<Node>) -> Json<SiteView> {
    Json(node.site.view().await)
}

async fn remove(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    let accept_loss = parameter::parse(&uri, REMOVE_PARAMETERS)?.flag("accept_loss")?;
    node.site.remove(&caller, accept_loss).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn invite(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, Json<Invited>), Problem> {
    let asked = body::document(&node, &headers, body).await?;
    Ok((StatusCode::CREATED, Json(node.site.invite(&caller, asked, &node.authority.now()).await?)))
}

async fn link(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, Json<SiteView>), Problem> {
    node.site.link(&caller, body::document(&node, &headers, body).await?).await?;
    Ok((StatusCode::CREATED, Json(node.site.view().await)))
}

async fn copy(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Result<Json<SiteView>, Problem> {
    node.site.copy(&caller).await?;
    Ok(Json(node.site.view().await))
}

async fn compare(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Result<Json<Comparison>, Problem> {
    Ok(Json(node.site.compare(&caller).await?))
}

async fn answer(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let call = body::whole_at_any_rate(&node, &headers, body, exchange::MESSAGE_BYTES_MAX).await?;
    let reply = node.site.answer(peer::bearer(&headers).unwrap_or_default(), caller.from, &call.bytes).await?;
    Ok(([(header::CONTENT_TYPE, BYTES)], reply).into_response())
}
