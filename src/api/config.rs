//! `/v1/config`, what it says and reading it anew, and `/v1/ca`.

use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json, routing};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::describe;
use crate::describe::Content;
use crate::endpoint::{Endpoint, Routes};
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::certificate::CertificateView;
use ringfort_runtime::settings::{ConfigEntry, Reloaded};

pub(crate) const ROUTES: Routes = Routes {
    endpoints: &[
        Endpoint::new(
            Route::new("GET", "/v1/config", Need::Observe, "The configuration, and where each value came from", || {
                routing::get(show)
            }),
            || describe::ok::<Configuration>("Every key, and what HTTPS shows"),
        ),
        Endpoint::new(
            Route::new(
                "POST",
                "/v1/config/reload",
                Need::Admin,
                "Read configuration and certificate anew; on any error everything stays as it was",
                || routing::post(reload),
            ),
            || {
                describe::plain(&[
                    (200, "What changed", Content::json::<Reloaded>()),
                    (422, "The configuration or certificate is wrong; everything stays as it was", Content::Problem),
                ])
            },
        )
        .without_body(),
        Endpoint::new(
            Route::new("GET", "/v1/ca", Need::Nothing, "The certificate of the cluster's authority", || {
                routing::get(authority)
            }),
            || describe::plain(&[(200, "The certificate in PEM", Content::Pem)]),
        ),
    ],
    in_path: &[],
};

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
        authority: AuthorityView { fingerprint: node.authority.fingerprint.clone() },
    };
    Json(answer)
}

pub async fn reload(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Result<Json<Reloaded>, Problem> {
    Ok(Json(node.reloads.reload(&caller).await?))
}

/// `GET /v1/ca`: the authority's certificate, for whoever wants to trust it.
pub async fn authority(State(node): State<Node>) -> Response {
    let pem = node.authority.pem.clone();
    ([(header::CONTENT_TYPE, "application/x-pem-file")], pem).into_response()
}
