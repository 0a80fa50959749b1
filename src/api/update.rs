//! `/v1/update`: releases in the cluster, and the update to another one.

use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri};
use axum::{Extension, Json};
use serde_json::json;

use crate::describe;
use crate::describe::{Content, Described};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Form, Parameter};
use ringfort_admin::update::Order;
use ringfort_admin::update::view::UpdateView;
use ringfort_base::limits::IMPORT_STALL_TIMEOUT;
use ringfort_http::body;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::vendor::Channel;

const ACTION_PARAM: Param = Param::at("/v1/update/{order}");

const ORDER_PARAMETERS: &[Parameter] =
    &[parameter::query("pre_releases", "For `fetch`: take a pre-release too", Form::Flag, "false")];

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get("/v1/update", Need::Observe, "Which release runs where, and how the last update stands", show)
                .described(|| describe::ok::<UpdateView>("`update` is null before the first one")),
            Route::post("/v1/update", Need::Admin, "Update all machines to this signed release, one by one", apply)
                .described(describe_release),
            Route::post("/v1/update/{order}", Need::Admin, "Order something of the update, or fetch one", order)
                .described(|| {
                    describe::plain(&[
                        (200, "How the update stands now", Content::json::<UpdateView>()),
                        (404, "There is no such order", Content::Problem),
                        (409, "It does not fit how the update stands", Content::Problem),
                        (422, "The vendor is not reached, or its release is not taken", Content::Problem),
                    ])
                    .taking(ORDER_PARAMETERS)
                })
                .without_body(),
        ],
        in_path: vec![parameter::path(
            "order",
            "What is to become of it",
            Form::OneOf(&["fetch", "pause", "resume", "cancel", "rollback", "finish", "raise"]),
            "pause",
        )],
    }
}

pub async fn show(State(node): State<Node>) -> Json<UpdateView> {
    Json(node.updates.view())
}

/// `POST /v1/update?wait=`: a signed release.
pub async fn apply(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<(StatusCode, Json<UpdateView>), Problem> {
    let (parts, body) = request.into_parts();
    let waits = parameter::parse(&parts.uri, APPLY_PARAMETERS)?.text("wait")?.is_some_and(|wait| wait != "false");
    let offered = node.updates.offer_release(&caller, body::stream(body, IMPORT_STALL_TIMEOUT), waits).await?;
    Ok((StatusCode::ACCEPTED, Json(offered)))
}

/// `POST /v1/update/{order}`: what becomes of it; `fetch` asks the vendor for one.
pub async fn order(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<UpdateView>, Problem> {
    let name = ACTION_PARAM.of(&uri)?;
    if name == "fetch" {
        let asked =
            parameter::parse(&uri, ORDER_PARAMETERS)?.text("pre_releases")?.is_some_and(|asked| asked != "false");
        let channel = if asked { Channel::PreReleases } else { Channel::Stable };
        let offered = node.updates.fetch_release(&caller, channel, false).await?;
        return Ok(Json(offered.unwrap_or_else(|| node.updates.view())));
    }
    let known =
        "an update takes the orders fetch, pause, resume, cancel, rollback, finish and raise; nothing was changed";
    let order = Order::named(&name).ok_or_else(|| Problem::new(StatusCode::NOT_FOUND, "not_found", known))?;
    Ok(Json(node.updates.order(&caller, order).await?))
}

const APPLY_PARAMETERS: &[Parameter] =
    &[parameter::query("wait", "Take it in, and let it wait for `resume`", Form::Flag, "true")];

fn describe_release() -> Described {
    let responses = [
        (202, "The machines get it, and restart one after the other", Content::json::<UpdateView>()),
        (409, "It is no update for this cluster, or another one is on its way", Content::Problem),
        (422, "It is no release that this machine takes", Content::Problem),
    ];
    describe::plain(&responses).taking(APPLY_PARAMETERS).body("application/gzip", describe::BYTES, json!(""))
}
