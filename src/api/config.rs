//! `/v1/config`, what it says and reading it anew, and `/v1/ca`.

use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::describe;
use crate::describe::Content;
use crate::endpoint::{Describe, Routes};
use ringfort_admin::access::trust::AuthorityStatus;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::trust::Step;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::certificate::CertificateView;
use ringfort_runtime::settings::{ConfigEntry, Reloaded};

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get("/v1/config", Need::Observe, "The configuration, and where each value came from", show)
                .described(|| describe::ok::<Configuration>("Every key, and what HTTPS shows")),
            Route::post(
                "/v1/config/reload",
                Need::Admin,
                "Read configuration and certificate anew; on any error everything stays as it was",
                reload,
            )
            .described(|| {
                describe::plain(&[
                    (200, "What changed", Content::json::<Reloaded>()),
                    (422, "The configuration or certificate is wrong; everything stays as it was", Content::Problem),
                ])
            })
            .without_body(),
            Route::get("/v1/ca", Need::Nothing, "The certificate of the cluster's authority", authority).described(
                || {
                    describe::plain(&[(
                        200,
                        "The certificate in PEM; during a replacement, the other one follows",
                        Content::Pem,
                    )])
                },
            ),
            Route::get("/v1/ca/status", Need::Observe, "The pins, and the replacement of the authority", status)
                .described(|| describe::ok::<AuthorityStatus>("As this machine knows it")),
            Route::post("/v1/ca/prepare", Need::Admin, "Make a new authority, and trust both", |node, caller| {
                replace(node, caller, Step::Prepare)
            })
            .described(describe_step)
            .without_body(),
            Route::post("/v1/ca/switch", Need::Admin, "Use the new authority", |node, caller| {
                replace(node, caller, Step::Switch)
            })
            .described(describe_step)
            .without_body(),
            Route::post("/v1/ca/finish", Need::Admin, "Stop trusting the old authority", |node, caller| {
                replace(node, caller, Step::Finish)
            })
            .described(describe_step)
            .without_body(),
            Route::post("/v1/ca/cancel", Need::Admin, "Forget a prepared authority", |node, caller| {
                replace(node, caller, Step::Cancel)
            })
            .described(describe_step)
            .without_body(),
            Route::get("/v1/ca/new", Need::Observe, "Only the newest authority", newest).described(|| {
                describe::plain(&[
                    (200, "The prepared certificate in PEM, or else the one in use", Content::Pem),
                    (422, "This machine has yet to get it", Content::Problem),
                ])
            }),
        ],
        in_path: Vec::new(),
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Configuration {
    pub config: Vec<ConfigEntry>,
    pub certificate: Option<CertificateView>,
    pub authority: AuthorityView,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct AuthorityView {
    pub fingerprint: String,
}

pub async fn show(State(node): State<Node>) -> Json<Configuration> {
    let settings = node.configuration.now();
    let answer = Configuration {
        config: settings.config.clone(),
        certificate: settings.certificate.clone(),
        authority: AuthorityView { fingerprint: node.authority.now().fingerprint.clone() },
    };
    Json(answer)
}

pub async fn reload(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Result<Json<Reloaded>, Problem> {
    Ok(Json(node.reloads.reload(&caller).await?))
}

/// `GET /v1/ca`: the authority's certificate, for whoever wants to trust it.
pub async fn authority(State(node): State<Node>) -> Response {
    let authority = node.authority.now();
    let pem = authority.pem.clone() + authority.other.as_deref().unwrap_or_default();
    ([(header::CONTENT_TYPE, "application/x-pem-file")], pem).into_response()
}

/// Some trust stores import only the first certificate of a file.
async fn newest(State(node): State<Node>) -> Result<Response, Problem> {
    Ok(([(header::CONTENT_TYPE, "application/x-pem-file")], node.trust.newest().await?).into_response())
}

async fn status(State(node): State<Node>) -> Json<AuthorityStatus> {
    node.control.catch_up_if_possible().await;
    Json(node.trust.status())
}

async fn replace(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    step: Step,
) -> Result<Json<AuthorityStatus>, Problem> {
    Ok(Json(Box::pin(node.trust.order(&caller, step)).await?))
}

fn describe_step() -> describe::Described {
    describe::change().with(&[
        (200, "The step has begun. It is complete if `waiting_for` is empty", Content::json::<AuthorityStatus>()),
        (409, "It is not the next step, or a machine has yet to do the previous one", Content::Problem),
        (500, "The new key cannot be stored", Content::Problem),
    ])
}
