//! The `/v1/hub` routes manage communication with the hub, a separate cluster run by the vendor of
//! this installation. The local cluster periodically sends the hub a status summary (a check-in).
//!
//! With these routes, an operator can:
//! - see the state of check-ins, or check in at once;
//! - accept or decline the vendor's requests for a support bundle (a diagnostic archive);
//! - verify and install the Ringfort releases and app packages that the vendor offers.

use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri};
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::describe::{self, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::json_body::JsonBody;
use crate::parameter::{self, ParameterType};
use crate::refusal::not_found;
use ringfort_diagnostics::summary::Summary;
use ringfort_http::body;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_hub::offers::{OfferAction, TakenOffer};
use ringfort_hub::view::HubView;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::hub::OfferKind;
use ringfort_runtime::caller::Caller;

const SEND_BUNDLE_PATH: &str = "/v1/hub/requests/{request}/send";
const DECLINE_BUNDLE_PATH: &str = "/v1/hub/requests/{request}/decline";
const VERIFY_OFFER_PATH: &str = "/v1/hub/offers/{kind}/check";
const INSTALL_OFFER_PATH: &str = "/v1/hub/offers/{kind}/install";
const REQUEST_ID_PARAM: Param = Param::from_pattern("/v1/hub/requests/{request}");
const OFFER_KIND_PARAM: Param = Param::from_pattern("/v1/hub/offers/{kind}");

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SendBundleRequest {
    /// The id of a support bundle that this machine has created.
    #[serde(rename = "bundle")]
    pub bundle_id: String,
}

/// The expected version and SHA-256 of the vendor's offer. The request fails if the current offer
/// differs.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct OfferCondition {
    pub version: Option<String>,
    pub sha256: Option<String>,
}

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/hub",
                Need::Observe,
                "Get the last check-in, and the vendor's requests and offers",
                show_hub,
            )
            .described(|| describe::ok::<HubView>("The state of check-ins")),
            Route::get(
                "/v1/hub/summary",
                Need::Observe,
                "Get the summary that a check-in sends",
                show_summary,
            )
            .described(|| describe::ok::<Summary>("The summary as of now")),
            Route::post(
                "/v1/hub/check-in",
                Need::Operate,
                "Check in with the vendor now",
                check_in,
            )
            .described(|| {
                describe::from_responses(&[
                    response::json::<HubView>(200, "The state after the check-in"),
                    response::problem(409, "Neither `hub_url` nor `update_url` is set"),
                    response::problem(422, "The check-in failed; see `detail`"),
                ])
            })
            .without_body(),
            Route::post(
                SEND_BUNDLE_PATH,
                Need::Operate,
                "Send a bundle for the hub's request",
                send_bundle,
            )
            .described(|| {
                describe_send_or_decline()
                    .json_body::<SendBundleRequest>(json!({ "bundle": "n1-1780000000000" }))
            }),
            Route::post(
                DECLINE_BUNDLE_PATH,
                Need::Operate,
                "Decline the hub's request for a bundle",
                decline_bundle_request,
            )
            .described(describe_send_or_decline)
            .without_body(),
            Route::post(
                VERIFY_OFFER_PATH,
                Need::Admin,
                "Download and verify an offer, without installing it",
                verify_offer,
            )
            .described(describe_offer_action),
            Route::post(
                INSTALL_OFFER_PATH,
                Need::Admin,
                "Download, verify and install an offer",
                install_offer,
            )
            .described(describe_offer_action),
        ],
        path_parameters: vec![
            parameter::path(
                "request",
                "The `id` of the request",
                ParameterType::Text,
                "20270104-093000",
            ),
            parameter::path(
                "kind",
                "What is offered",
                ParameterType::OneOf(&["release", "app"]),
                "app",
            ),
        ],
    }
}

fn describe_send_or_decline() -> OperationSpec {
    describe::from_responses(&[
        response::empty(204, "The request is decided"),
        response::problem(404, "There is no such request or bundle"),
        response::problem(409, "The request is no longer open"),
        response::problem(422, "The upload failed, and the request stays open"),
    ])
}

fn describe_offer_action() -> OperationSpec {
    let responses = [
        response::json::<TakenOffer>(200, "The package's plan, or the state of the update"),
        response::problem(404, "The vendor has no such offer"),
        response::problem(
            409,
            "The offer has changed or is no upgrade, or another update is running",
        ),
        response::problem(422, "The vendor is unreachable, or its file was refused"),
    ];
    describe::from_responses(&responses)
        .json_body::<OfferCondition>(json!({ "version": "1.1.0" }))
        .optional_body()
}

async fn show_hub(State(node): State<Node>) -> Json<HubView> {
    Json(node.vendor_hub.view().await)
}

async fn show_summary(State(node): State<Node>) -> Json<Summary> {
    Json(node.vendor_hub.summary().await)
}

async fn check_in(State(node): State<Node>) -> Result<Json<HubView>, Problem> {
    Box::pin(node.vendor_hub.check_in_now()).await?;
    Ok(Json(node.vendor_hub.view().await))
}

async fn send_bundle(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    JsonBody(SendBundleRequest { bundle_id }): JsonBody<SendBundleRequest>,
) -> Result<StatusCode, Problem> {
    node.vendor_hub
        .send_bundle(&caller, &REQUEST_ID_PARAM.extract(&uri)?, &bundle_id)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn decline_bundle_request(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    node.vendor_hub
        .decline_request(&caller, &REQUEST_ID_PARAM.extract(&uri)?)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn verify_offer(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Json<TakenOffer>, Problem> {
    check_or_install_offer(&node, &caller, request, OfferAction::Check).await
}

async fn install_offer(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Json<TakenOffer>, Problem> {
    check_or_install_offer(&node, &caller, request, OfferAction::Install).await
}

/// Downloads and verifies the vendor's offer, and installs it if `action` is `Install`. The URL
/// path selects the kind of offer: `release` or `app`.
async fn check_or_install_offer(
    node: &Node,
    caller: &Caller,
    request: Request,
    action: OfferAction,
) -> Result<Json<TakenOffer>, Problem> {
    let (parts, body) = request.into_parts();
    let Some(kind) = OfferKind::from_name(&OFFER_KIND_PARAM.extract(&parts.uri)?) else {
        return Err(not_found(
            "not_found",
            "an offer is a `release` or an `app`",
        ));
    };

    let OfferCondition { version, sha256 } = body::read_json(node, &parts.headers, body).await?;
    let expected_offer = (version.as_deref(), sha256.as_deref());
    Ok(Json(
        Box::pin(
            node.vendor_hub
                .check_or_install_offer(caller, kind, action, expected_offer),
        )
        .await?,
    ))
}
