//! `/v1/update`: releases in the cluster, and the update to another one.

use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri};
use axum::{Extension, Json, routing};
use serde_json::json;

use crate::describe;
use crate::describe::{Content, Described};
use crate::endpoint::{Endpoint, Routes};
use ringfort_admin::update::Order;
use ringfort_admin::update::view::UpdateView;
use ringfort_base::limits::IMPORT_STALL_TIMEOUT;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::route::Route;
use ringfort_http::{body, path};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::vendor::Channel;

pub(crate) static ROUTES: Routes = Routes {
    endpoints: &[
        Endpoint::new(
            Route::new(
                "GET",
                "/v1/update",
                Need::Observe,
                "Which release runs where, and how the last update stands",
                || routing::get(show),
            ),
            || describe::plain(vec![(200, "`update` is null before the first one", Content::Json("Update"))]),
        ),
        Endpoint::new(
            Route::new(
                "POST",
                "/v1/update",
                Need::Admin,
                "Update all machines to this signed release, one by one",
                || routing::post(apply),
            ),
            describe_release,
        ),
        Endpoint::new(
            Route::new(
                "POST",
                "/v1/update/{order}",
                Need::Admin,
                "Order something of the update, or fetch one",
                || routing::post(order),
            ),
            || {
                let text = "For `fetch`: take a pre-release too";
                Described {
                    parameters: vec![describe::query("pre_releases", text, json!({ "type": "boolean" }), false)],
                    ..describe::plain(vec![
                        (200, "How the update stands now", Content::Json("Update")),
                        (404, "There is no such order", Content::Problem),
                        (409, "It does not fit how the update stands", Content::Problem),
                        (422, "The vendor is not reached, or its release is not taken", Content::Problem),
                    ])
                }
            },
        )
        .without_body(),
    ],
    schemas: SCHEMAS,
};

/// `GET /v1/update`.
pub async fn show(State(node): State<Node>) -> Json<UpdateView> {
    std::future::ready(Json(node.updates.view())).await
}

/// `POST /v1/update?wait=`: a signed release.
pub async fn apply(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<(StatusCode, Json<UpdateView>), Problem> {
    let (parts, body) = request.into_parts();
    let waits = Query::parse(&parts.uri, &["wait"])?.text("wait")?.is_some_and(|wait| wait != "false");
    let offered = node.updates.offer_release(&caller, body::stream(body, IMPORT_STALL_TIMEOUT), waits).await?;
    Ok((StatusCode::ACCEPTED, Json(offered)))
}

/// `POST /v1/update/{order}`: what becomes of it; `fetch` asks the vendor for one.
pub async fn order(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<UpdateView>, Problem> {
    let name = path::segment(uri.path(), 2)?;
    if name == "fetch" {
        let asked = Query::parse(&uri, &["pre_releases"])?.text("pre_releases")?.is_some_and(|asked| asked != "false");
        let channel = if asked { Channel::PreReleases } else { Channel::Stable };
        let offered = node.updates.fetch_release(&caller, channel, false).await?;
        return Ok(Json(offered.unwrap_or_else(|| node.updates.view())));
    }
    let known =
        "an update takes the orders fetch, pause, resume, cancel, rollback, finish and raise; nothing was changed";
    let order = Order::named(&name).ok_or_else(|| Problem::new(StatusCode::NOT_FOUND, "not_found", known))?;
    Ok(Json(node.updates.order(&caller, order).await?))
}

fn describe_release() -> Described {
    let parameters =
        vec![describe::query("wait", "Take it in, and let it wait for `resume`", json!({ "type": "boolean" }), true)];
    let file = [("application/gzip", json!({ "type": "string", "format": "binary" }), json!(""))];
    let responses = vec![
        (202, "The machines get it, and restart one after the other", Content::Json("Update")),
        (409, "It is no update for this cluster, or another one is on its way", Content::Problem),
        (422, "It is no release that this machine takes", Content::Problem),
    ];
    Described { parameters, body: describe::body(true, &file), responses }
}

const SCHEMAS: &str = r#"
Update = { release: text, formats: text, level: count, way_back: text | null, asks_vendor: flag,
    update: { release: text, before: text, begun: time, is_rollback: flag, is_preview: flag,
    state: "waiting" | "going" | "stopped" | "complete" | "finished", waits_for: text | null, seconds_left: count, machines: [{ id: count,
    name: text, release: text, state: "preparing" | "ready" | "restarting" | "updated" | "failed",
    away_ms: count | null, failed_requests: count | null, reason: text | null }] } | null }
"#;
