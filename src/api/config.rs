//! `/v1/config`, what it says and reading it anew, and `/v1/ca`.

use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json, routing};
use serde_json::{Value, json};

use crate::describe;
use crate::describe::Content;
use crate::endpoint::{Endpoint, Routes};
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::settings::Reloaded;

pub(crate) static ROUTES: Routes = Routes {
    endpoints: &[
        Endpoint::new(
            Route::new("GET", "/v1/config", Need::Observe, "The configuration, and where each value came from", || {
                routing::get(show)
            }),
            || describe::plain(vec![(200, "Every key, and what HTTPS shows", Content::Json("Configuration"))]),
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
                describe::plain(vec![
                    (200, "What changed", Content::Json("Reloaded")),
                    (422, "The configuration or certificate is wrong; everything stays as it was", Content::Problem),
                ])
            },
        )
        .without_body(),
        Endpoint::new(
            Route::new("GET", "/v1/ca", Need::Nothing, "The certificate of the cluster's authority", || {
                routing::get(authority)
            }),
            || describe::plain(vec![(200, "The certificate in PEM", Content::Pem)]),
        ),
    ],
    schemas: SCHEMAS,
};

/// `GET /v1/config`.
pub async fn show(State(node): State<Node>) -> Json<Value> {
    let settings = node.configuration.now();
    let answer = json!({
        "config": settings.config,
        "certificate": settings.certificate,
        "authority": { "fingerprint": node.authority.fingerprint },
    });
    std::future::ready(Json(answer)).await
}

/// `POST /v1/config/reload`.
pub async fn reload(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Result<Json<Reloaded>, Problem> {
    Ok(Json(node.reloads.reload(&caller).await?))
}

/// `GET /v1/ca`: the authority's certificate, for whoever wants to trust it.
pub async fn authority(State(node): State<Node>) -> Response {
    let pem = node.authority.pem.clone();
    std::future::ready(([(header::CONTENT_TYPE, "application/x-pem-file")], pem).into_response()).await
}

const SCHEMAS: &str = r#"
Configuration = { config: [{ key: text, value: text, source: text, pending: text | null, live: flag, help: text }],
    certificate: { origin: "own" | "file" | "uploaded", names: [text], issuer: text, not_before_ms: count, not_after_ms: count,
  fingerprint: text } | null, authority: { fingerprint: text } }
Reloaded = { changed: [text], needs_restart: [text], certificate_changed: flag, warnings: [text] }
"#;
