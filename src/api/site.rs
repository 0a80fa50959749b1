//! `/v1/site`: the link to a second site, and the one route that the other site calls.

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json, routing};
use serde_json::json;

use crate::describe::{self, Content, Described};
use crate::endpoint::{Endpoint, Routes};
use ringfort_features::site::view::{Comparison, Invited, SiteView};
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::route::Route;
use ringfort_http::{body, peer};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::site::exchange;
use ringfort_runtime::caller::Caller;

const SITE: describe::Answer = (200, "The link and the open invite", Content::Json("Site"));
const NO_LINK: describe::Answer = (404, "There is no second site", Content::Problem);
const OTHER_SITE: describe::Answer = (502, "The other site refused, or was not reached", Content::Problem);
const BYTES: &str = "application/octet-stream";

pub(crate) static ROUTES: Routes = Routes {
    endpoints: &[
        Endpoint::new(
            Route::new("GET", "/v1/site", Need::Observe, "The second site, with its backlog", || routing::get(show)),
            || describe::plain(vec![SITE]),
        ),
        Endpoint::new(
            Route::new(
                "DELETE",
                "/v1/site",
                Need::Operate,
                "Remove the link and an open invite; needs `data` too",
                || routing::delete(remove),
            ),
            || {
                let text = "Remove it although changes wait";
                let parameters = vec![describe::query("accept_loss", text, json!({ "type": "boolean" }), true)];
                Described { parameters, ..describe::removed() }
            },
        ),
        Endpoint::new(
            Route::new(
                "POST",
                "/v1/site/invite",
                Need::Operate,
                "Make the line for a second site; needs `data` too",
                || routing::post(invite),
            ),
            || without(200, describe::made("SiteInviteRequest", "SiteInvite", json!({ "buckets": ["orders"] }))),
        ),
        Endpoint::new(
            Route::new(
                "POST",
                "/v1/site/link",
                Need::Operate,
                "Link to the site that invites; needs `data` too",
                || routing::post(link),
            ),
            || {
                let example = json!({ "invite": "ringfort-site-AQ", "buckets": ["orders"], "direction": "both" });
                let mut described = without(200, describe::made("SiteLinkRequest", "Site", example));
                described.responses.push(OTHER_SITE);
                described
            },
        ),
        Endpoint::new(
            Route::new("POST", "/v1/site/copy", Need::Operate, "Send all linked keys again", || routing::post(copy)),
            || {
                let mut described = without(204, describe::removed());
                described.responses.push(SITE);
                described
            },
        )
        .without_body(),
        Endpoint::new(
            Route::new("POST", "/v1/site/compare", Need::ReadData, "Whether both sites hold the same values", || {
                routing::post(compare)
            }),
            || {
                describe::plain(vec![
                    (200, "The result for each bucket", Content::Json("SiteComparison")),
                    NO_LINK,
                    OTHER_SITE,
                ])
            },
        )
        .without_body(),
        Endpoint::new(
            Route::new(
                "POST",
                exchange::PATH,
                Need::Site,
                "Only for the other site: its calls, in a private format",
                || routing::post(answer),
            ),
            || Described {
                body: describe::body(true, &[(BYTES, json!({ "type": "string", "format": "binary" }), json!(""))]),
                ..describe::plain(vec![
                    (200, "The reply", Content::Stored),
                    (409, "The call does not fit this site", Content::Problem),
                    (413, "The call is too large", Content::Problem),
                    (422, "The call is not understood", Content::Problem),
                    (507, "The disk or the change log is full", Content::Problem),
                ])
            },
        ),
    ],
    schemas: SCHEMAS,
};

fn without(status: u16, mut described: Described) -> Described {
    described.responses.retain(|(other, ..)| *other != status);
    described
}

async fn show(State(node): State<Node>) -> Json<SiteView> {
    Json(node.site.view().await)
}

async fn remove(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    let accept_loss = match Query::parse(&uri, &["accept_loss"])?.text("accept_loss")? {
        None | Some("false") => false,
        Some("true") => true,
        Some(_) => return Err(Problem::bad_request("bad_parameter", "`accept_loss` is true or false")),
    };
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
    Ok((StatusCode::CREATED, Json(node.site.invite(&caller, asked, &node.authority).await?)))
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

const SCHEMAS: &str = r#"
Site = { link: SiteLink | null, invite: { buckets: [bucket_name], direction: SiteDirection, expires: time } | null }
SiteBacklog = { waiting: count, oldest: time | null }
SiteComparison = { equal: flag, buckets: [{ bucket: bucket_name, keys_here: count, keys_there: count, differing: count,
    examples: [{ key: text, how: "only here" | "only there" | "other version" }; ..10] }] }
SiteDirection = "both" | "send" | "receive"
SiteInvite = { line: text, expires: time }
SiteInviteRequest = { buckets: [bucket_name; ..64], direction?: "both" | "send" | "receive" | null, addresses?: [text; ..16],
    ttl?: duration | null, behind?: duration | null }
SiteLink = { cluster: text, buckets: [bucket_name], direction: SiteDirection, since: time, addresses: [text],
    state: "connecting" | "failing" | "copying" | "sending" | "idle", outgoing: SiteBacklog | null,
    incoming: SiteBacklog | null, parked: count, last_contact: time | null, last_error: text | null,
    last_error_at: time | null, clock_skew_ms: count }
SiteLinkRequest = { invite: text, buckets: [bucket_name; ..64], direction: SiteDirection, addresses?: [text; ..16], merge?: flag }
"#;
