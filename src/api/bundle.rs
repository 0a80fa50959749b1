//! `/v1/debug/bundle` creates a support bundle: one file with the cluster's diagnostics, for
//! support staff who cannot reach the cluster.

use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::describe::{self, response};
use crate::endpoint::{Describe, Routes};
use crate::json_body::JsonBody;
use crate::parameter::{self, Parameter, ParameterType};
use crate::refusal::not_found;
use ringfort_diagnostics::bundle::history::BundleStep;
use ringfort_diagnostics::bundle::{Bundle, BundleOptions, BundleView};
use ringfort_diagnostics::support::Destination;
use ringfort_http::body;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;

const BUNDLE_PARAM: Param = Param::from_pattern("/v1/debug/bundles/{id}");

/// The Content-Security-Policy of a bundle's `report.html`. The report contains log lines, and
/// needs a script to search them. The `sandbox` directive gives the report its own origin, so that
/// no script in it can use the reader's admin console session.
const REPORT_CSP: &str = "sandbox allow-scripts; default-src 'none'; style-src 'unsafe-inline'; \
     script-src 'unsafe-inline'; form-action 'none'; frame-ancestors 'none'; base-uri 'none'";

const DOWNLOAD_PARAMETERS: &[Parameter] = &[parameter::query(
    "file",
    "Return only this file of the bundle, as text",
    ParameterType::TextUpTo(256),
    "report.html",
)];

const SEND_PARAMETERS: &[Parameter] = &[parameter::query(
    "part",
    "Resend only this mail part",
    ParameterType::IntegerUpTo(999),
    "1",
)];

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::post(
                "/v1/debug/bundle",
                Need::Observe,
                "Create a support bundle",
                create,
            )
            .described(|| {
                let example = json!({ "small": false, "hide_names": true });
                let responses = [
                    response::json::<BundleView>(
                        201,
                        "The bundle, kept in memory until two newer ones exist",
                    ),
                    response::problem(
                        422,
                        "A field is unknown, or the bundle would contain a secret",
                    ),
                ];

                describe::from_responses(&responses)
                    .json_body::<BundleOptions>(example)
                    .optional_body()
            }),
            Route::get(
                "/v1/debug/bundles",
                Need::Observe,
                "List this node's recent support bundles",
                list,
            )
            .described(|| describe::ok::<Bundles>("Bundles, newest first")),
            Route::get(
                "/v1/debug/bundles/{id}",
                Need::Observe,
                "Download a support bundle or one of its files",
                download,
            )
            .described(|| {
                let responses = [
                    response::stored_value(
                        200,
                        "The ZIP archive, or the text file that `file` selects",
                    ),
                    response::problem(404, "The bundle is no longer available"),
                ];
                describe::from_responses(&responses).with_parameters(DOWNLOAD_PARAMETERS)
            }),
            Route::post(
                "/v1/debug/bundles/{id}/send",
                Need::Operate,
                "Send a support bundle to the vendor",
                send,
            )
            .described(|| {
                let responses = [
                    response::empty(204, "The bundle was delivered"),
                    response::problem(404, "The bundle is no longer available"),
                    response::problem(422, "Sending from here is not allowed, or delivery failed"),
                ];
                describe::from_responses(&responses).with_parameters(SEND_PARAMETERS)
            })
            .without_body(),
            Route::post(
                "/v1/mail/test",
                Need::Operate,
                "Send a test mail to check alarm delivery",
                send_test_mail,
            )
            .described(|| {
                let responses = [
                    response::empty(204, "The relay accepted the mail"),
                    response::problem(
                        422,
                        "Sending failed, or no relay is configured; see `detail`",
                    ),
                ];
                describe::from_responses(&responses)
            })
            .without_body(),
        ],
        path_parameters: vec![parameter::path(
            "id",
            "The `id` of the bundle",
            ParameterType::Text,
            "7",
        )],
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Bundles {
    pub bundles: Vec<BundleView>,
    /// The record of who created, downloaded or sent each bundle.
    pub history: Vec<BundleStep>,
    /// Where bundles are sent. Null if this cluster cannot send any.
    #[serde(rename = "sends_to")]
    pub destination: Option<Destination>,
}

/// Parses the bundle options for the rescue console, the web interface of a node that cannot start.
/// The rescue console has no `Node`, so it cannot use [`body::read_json`].
pub(super) fn parse_options(body: &[u8]) -> Result<BundleOptions, Problem> {
    body::from_json(if body.is_empty() { b"{}" } else { body })
}

pub async fn create(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    JsonBody(options): JsonBody<BundleOptions>,
) -> Result<(StatusCode, Json<BundleView>), Problem> {
    let bundle = node.bundles.create(&caller, options).await?;
    Ok((StatusCode::CREATED, Json(bundle.view_for(&caller))))
}

/// `POST /v1/debug/bundles/{id}/send` sends a bundle to the vendor. A large bundle is mailed in
/// several parts, and `?part=` resends one of them.
pub async fn send(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    let mail_part = parameter::parse(&uri, SEND_PARAMETERS)?.number("part")?;
    node.mailer
        .send_bundle(&caller, &BUNDLE_PARAM.extract(&uri)?, mail_part)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn send_test_mail(State(node): State<Node>) -> Result<StatusCode, Problem> {
    node.mailer.send_test_mail().await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn list(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Json<Bundles> {
    let bundles: Vec<_> = node
        .bundles
        .list()
        .iter()
        .map(|bundle| bundle.view_for(&caller))
        .collect();
    Json(Bundles {
        bundles,
        history: node.bundles.history().await,
        destination: node.mailer.bundle_destination(),
    })
}

/// `GET /v1/debug/bundles/{id}?file=` returns the bundle or one of its files, and records the
/// download in the audit log.
pub async fn download(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, Problem> {
    let id = BUNDLE_PARAM.extract(&uri)?;
    let bundle = node.bundles.get(&id)?;

    // Build the response before writing the audit entry. A request for a missing file then fails
    // first, and is not logged as a download.
    let response = download_response(&bundle, &uri)?;
    node.bundles
        .audit_download(
            &caller,
            &id,
            parameter::parse(&uri, DOWNLOAD_PARAMETERS)?.text("file")?,
        )
        .await;
    Ok(response)
}

/// Serves the whole bundle, its report as HTML, or another of its files as text.
pub(super) fn download_response(bundle: &Bundle, uri: &Uri) -> Result<Response, Problem> {
    let query = parameter::parse(uri, DOWNLOAD_PARAMETERS)?;
    let Some(file_name) = query.text("file")? else {
        let disposition = format!("attachment; filename=\"{}\"", bundle.file_name());
        let headers = [
            (header::CONTENT_TYPE, "application/zip".to_owned()),
            (header::CONTENT_DISPOSITION, disposition),
        ];
        return Ok((headers, bundle.bytes.clone()).into_response());
    };

    let Some(bytes) = bundle.extract_file(file_name) else {
        return Err(not_found("not_found", "the bundle has no such file"));
    };

    if file_name == "report.html" {
        let headers = [
            (header::CONTENT_TYPE, "text/html; charset=utf-8"),
            (header::CONTENT_SECURITY_POLICY, REPORT_CSP),
            (header::REFERRER_POLICY, "no-referrer"),
        ];
        return Ok((headers, bytes).into_response());
    }

    let headers = [(header::CONTENT_TYPE, "text/plain; charset=utf-8")];
    Ok((headers, bytes).into_response())
}
