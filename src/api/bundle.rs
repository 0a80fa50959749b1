//! `/v1/debug/bundle`: all that is known of the cluster in one file, for people who cannot reach it.

use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json, routing};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::describe::{Content, Described};
use crate::endpoint::{Endpoint, Routes};
use crate::{describe, schema};
use ringfort_diagnostics::bundle::{Bundle, BundleOptions, BundleView};
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::route::Route;
use ringfort_http::{body, path};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;

pub(crate) static ROUTES: Routes = Routes {
    endpoints: &[
        Endpoint::new(
            Route::new(
                "POST",
                "/v1/debug/bundle",
                Need::Observe,
                "Put all that is known of the cluster into one file",
                || routing::post(make),
            ),
            || {
                let example = json!({ "small": false, "hide_names": true });
                let responses = vec![
                    (201, "It is kept in memory until two later ones are made", Content::Json("Bundle")),
                    (400, "Not JSON", Content::Problem),
                    (408, "The body came too slowly", Content::Problem),
                    (413, "The body is too long", Content::Problem),
                    (422, "A field is unknown, or a secret would be in it", Content::Problem),
                ];
                let body = describe::body(false, &[("application/json", schema::reference("BundleWish"), example)]);
                Described { parameters: Vec::new(), body, responses }
            },
        ),
        Endpoint::new(
            Route::new(
                "GET",
                "/v1/debug/bundles",
                Need::Observe,
                "Files of that kind that this node made lately",
                || routing::get(list),
            ),
            || Described {
                responses: vec![(200, "The newest first", Content::Json("Bundles"))],
                ..Described::default()
            },
        ),
        Endpoint::new(
            Route::new("GET", "/v1/debug/bundles/{id}", Need::Observe, "One of them, or a file in it", || {
                routing::get(fetch)
            }),
            || {
                let parameters =
                    vec![describe::query("file", "Only this file, as text", describe::text(256), "report.html")];
                let responses = vec![
                    (200, "A ZIP file, or with `file` one file of it as text", Content::Stored),
                    (404, "It is not kept any more", Content::Problem),
                ];
                Described { parameters, body: None, responses }
            },
        ),
        Endpoint::new(
            Route::new("POST", "/v1/debug/bundles/{id}/send", Need::Operate, "Send one to the vendor", || {
                routing::post(send)
            }),
            || {
                let responses = vec![
                    (204, "It arrived", Content::Nothing),
                    (404, "It is not kept any more", Content::Problem),
                    (422, "It may not be sent from here, or did not arrive", Content::Problem),
                ];
                let number = json!({ "type": "integer", "minimum": 1, "maximum": 999 });
                Described {
                    parameters: vec![describe::query("part", "Mail only this part again", number, 1)],
                    body: None,
                    responses,
                }
            },
        )
        .without_body(),
        Endpoint::new(
            Route::new(
                "POST",
                "/v1/mail/test",
                Need::Operate,
                "Send a mail, to see whether alarms would arrive",
                || routing::post(test_mail),
            ),
            || {
                let responses = vec![
                    (204, "The relay took it", Content::Nothing),
                    (422, "It did not, or there is none; says why", Content::Problem),
                ];
                Described { responses, ..Described::default() }
            },
        )
        .without_body(),
    ],
    schemas: SCHEMAS,
};

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
struct OptionsDocument {
    small: bool,
    hide_names: bool,
}

/// What a body asks for, where no node runs that could read it.
pub(super) fn options(body: &[u8]) -> Result<BundleOptions, Problem> {
    let OptionsDocument { small, hide_names } = body::from_json(if body.is_empty() { b"{}" } else { body })?;
    Ok(BundleOptions { small, hide_names })
}

/// `POST /v1/debug/bundle`.
pub async fn make(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<(StatusCode, Json<BundleView>), Problem> {
    let (parts, body) = request.into_parts();
    let OptionsDocument { small, hide_names } = body::document(&node, &parts.headers, body).await?;
    let bundle = node.bundles.make(&caller, BundleOptions { small, hide_names }).await?;
    Ok((StatusCode::CREATED, Json(bundle.view_for(&caller))))
}

/// `POST /v1/debug/bundles/{id}/send?part=`: to the vendor.
pub async fn send(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    let part = Query::parse(&uri, &["part"])?.number("part")?;
    node.mailer.send_bundle(&caller, &path::segment(uri.path(), 3)?, part).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /v1/mail/test`.
pub async fn test_mail(State(node): State<Node>) -> Result<StatusCode, Problem> {
    node.mailer.test().await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `GET /v1/debug/bundles`.
pub async fn list(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Json<Value> {
    let bundles: Vec<_> = node.bundles.list().iter().map(|bundle| bundle.view_for(&caller)).collect();
    Json(
        json!({ "bundles": bundles, "history": node.bundles.history().await, "sends_to": node.mailer.bundle_destination() }),
    )
}

/// `GET /v1/debug/bundles/{id}?file=`: the bundle, or one of its files as text.
pub async fn fetch(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, Problem> {
    let id = path::segment(uri.path(), 3)?;
    let bundle = node.bundles.get(&id)?;
    // The answer comes first, so that only the name of a real file gets into the audit.
    let response = answer(&bundle, &uri)?;
    node.bundles.note_download(&caller, &id, Query::parse(&uri, &["file"])?.text("file")?).await;
    Ok(response)
}

/// A bundle, or one of its files as text.
pub(super) fn answer(bundle: &Bundle, uri: &Uri) -> Result<Response, Problem> {
    let query = Query::parse(uri, &["file"])?;
    Ok(match query.text("file")? {
        Some(name) => {
            let missing = || Problem::new(StatusCode::NOT_FOUND, "not_found", "the bundle has no such file");
            let bytes = bundle.file(name).ok_or_else(missing)?;
            ([(header::CONTENT_TYPE, "text/plain; charset=utf-8".to_owned())], bytes).into_response()
        }
        None => {
            let name = format!("attachment; filename=\"{}\"", bundle.name());
            let headers = [(header::CONTENT_TYPE, "application/zip".to_owned()), (header::CONTENT_DISPOSITION, name)];
            (headers, bundle.bytes.clone()).into_response()
        }
    })
}

const SCHEMAS: &str = r"
Bundle = { id: text, made: time, bytes: count, encrypted: flag, files: [{ path: text, bytes: count, sha256: text, took_ms: count,
    source: text, missing: text | null }], names: { *: text } }
BundleWish = { hide_names?: flag, small?: flag }
Bundles = { bundles: [Bundle], sends_to: { to: text, is_vendor: flag } | null,
  history: [{ at: time, by: text, from: text | null, what: text }] }
";
