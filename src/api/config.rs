//! `/v1/config` shows and reloads the configuration. `/v1/ca` serves and replaces the cluster's
//! certificate authority (CA).

use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::describe::{self, Content, response};
use crate::endpoint::{Describe, Routes};
use ringfort_admin::access::trust::AuthorityStatus;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::trust::TrustStep;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::certificate::CertificateView;
use ringfort_runtime::settings::{ConfigEntry, Reloaded};

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get("/v1/config", Need::Observe, "Get the configuration and the origin of each value", show)
                .described(|| describe::ok::<Configuration>("All configuration keys, and the HTTPS certificate")),
            Route::post("/v1/config/reload", Need::Admin, "Reload the configuration and certificate", reload)
                .described(|| {
                    describe::from_responses(&[
                        response::json::<Reloaded>(200, "The changes that the reload found"),
                        response::problem(422, "The configuration or certificate is invalid; nothing was changed"),
                    ])
                })
                .without_body(),
            Route::get("/v1/ca", Need::Nothing, "Get the cluster's CA certificate", ca_certificates).described(|| {
                describe::from_responses(&[(
                    200,
                    "The CA certificate in PEM; during a replacement, the other CA's certificate follows",
                    Content::Pem,
                )])
            }),
            Route::get("/v1/ca/status", Need::Observe, "Get the CA's pins and replacement status", ca_status)
                .described(|| describe::ok::<AuthorityStatus>("The status as this machine knows it")),
            Route::post("/v1/ca/prepare", Need::Admin, "Create a new CA and trust both CAs", |node, caller| {
                run_ca_replacement_step(node, caller, TrustStep::Prepare)
            })
            .described(describe_ca_replacement_step)
            .without_body(),
            Route::post("/v1/ca/switch", Need::Admin, "Switch to the new CA", |node, caller| {
                run_ca_replacement_step(node, caller, TrustStep::Switch)
            })
            .described(describe_ca_replacement_step)
            .without_body(),
            Route::post("/v1/ca/finish", Need::Admin, "Stop trusting the old CA", |node, caller| {
                run_ca_replacement_step(node, caller, TrustStep::Finish)
            })
            .described(describe_ca_replacement_step)
            .without_body(),
            Route::post("/v1/ca/cancel", Need::Admin, "Discard the prepared CA", |node, caller| {
                run_ca_replacement_step(node, caller, TrustStep::Cancel)
            })
            .described(describe_ca_replacement_step)
            .without_body(),
            Route::get("/v1/ca/new", Need::Observe, "Get only the newest CA certificate", newest_ca_certificate)
                .described(|| {
                    describe::from_responses(&[
                        (200, "The prepared certificate in PEM, or else the one in use", Content::Pem),
                        response::problem(422, "This machine has not received the certificate yet"),
                    ])
                }),
        ],
        path_parameters: Vec::new(),
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Configuration {
    pub config: Vec<ConfigEntry>,
    pub certificate: Option<CertificateView>,
    pub authority: AuthorityView,
}

/// The cluster's certificate authority.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct AuthorityView {
    pub fingerprint: String,
}

pub async fn show(State(node): State<Node>) -> Json<Configuration> {
    let settings = node.configuration.current();
    let response = Configuration {
        config: settings.config.clone(),
        certificate: settings.certificate.clone(),
        authority: AuthorityView {
            fingerprint: node.authority.get().fingerprint.clone(),
        },
    };
    Json(response)
}

pub async fn reload(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<Reloaded>, Problem> {
    Ok(Json(node.config_reloader.reload(&caller).await?))
}

/// `GET /v1/ca` returns the CA certificate, for clients to add to their trust stores. While the CA
/// is being replaced, it returns both the old and the new certificate.
pub async fn ca_certificates(State(node): State<Node>) -> Response {
    let authority = node.authority.get();
    let pem = authority.pem.clone() + authority.secondary_pem.as_deref().unwrap_or_default();
    ([(header::CONTENT_TYPE, "application/x-pem-file")], pem).into_response()
}

/// Returns only the newest CA certificate, even while two CAs are trusted. This route exists
/// because some trust stores import only the first certificate of a file, and would miss the second
/// CA in `GET /v1/ca`.
async fn newest_ca_certificate(State(node): State<Node>) -> Result<Response, Problem> {
    let pem = node.trust.newest_certificate().await?;
    Ok(([(header::CONTENT_TYPE, "application/x-pem-file")], pem).into_response())
}

async fn ca_status(State(node): State<Node>) -> Json<AuthorityStatus> {
    node.control.catch_up_if_possible().await;
    Json(node.trust.status())
}

async fn run_ca_replacement_step(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    step: TrustStep,
) -> Result<Json<AuthorityStatus>, Problem> {
    Ok(Json(Box::pin(node.trust.begin_step(&caller, step)).await?))
}

fn describe_ca_replacement_step() -> describe::OperationSpec {
    describe::mutation().with_responses(&[
        response::json::<AuthorityStatus>(
            200,
            "The step has begun. It is complete if `waiting_for` is empty",
        ),
        response::problem(
            409,
            "The step is out of order, or a machine has not finished the previous step",
        ),
        response::problem(500, "The new key cannot be stored"),
    ])
}
