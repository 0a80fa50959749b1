//! `/settings/certificates`: shows and replaces the cluster's certificate authority and this
//! machine's certificate.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::form::{self, Form};
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::upload::Upload;
use crate::{page, show};
use ringfort_admin::access::trust::AuthorityStatus;
use ringfort_base::limits::PEM_BYTES_MAX;
use ringfort_base::time::{self, WallTime};
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::trust::TrustStep;
use ringfort_runtime::certificate::{CertificateOrigin, CertificateView};

pub const PATH: &str = "/settings/certificates";
pub const REMOVE_PATH: &str = "/settings/certificates/remove";
pub const REPLACE_CA_PATH: &str = "/settings/certificates/authority";
const SUCCESS_MESSAGES: [(&str, &str); 2] = [
    (
        "uploaded",
        "New connections to this machine get your certificate.",
    ),
    (
        "removed",
        "New connections to this machine get the certificate that the cluster issues.",
    ),
];

#[derive(Template)]
#[template(path = "settings/certificates.html")]
struct CertificatesPage {
    page: Page,
    authority: AuthorityStatus,
    /// The most recent step taken in replacing the certificate authority.
    last_step: Option<TrustStep>,
    certificate: Option<CertificateDetails>,
    success_message: &'static str,
}

struct CertificateDetails {
    view: CertificateView,
    valid_from: String,
    valid_until: String,
    expiry_warning: Option<String>,
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let to_details = |view: CertificateView| CertificateDetails {
        valid_from: time::rfc3339(view.not_before_ms),
        valid_until: time::rfc3339(view.not_after_ms),
        expiry_warning: view.expiry_warning(WallTime::now().as_millis()),
        view,
    };

    let authority = node.trust.status();
    page::render(&CertificatesPage {
        page: Page::live(&node, &context, Section::Settings, "Certificates"),
        last_step: authority.step.as_deref().and_then(TrustStep::parse),
        authority,
        certificate: node
            .configuration
            .current()
            .certificate
            .clone()
            .map(to_details),
        success_message: page::success_message(&uri, &SUCCESS_MESSAGES)?,
    })
}

pub async fn upload(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
    upload: Upload,
) -> HandlerResult {
    let body_error =
        |error| Problem::bad_request("body_broken", format!("{error}; nothing was changed"));

    let mut chunks = upload.stream_file();
    let mut certificate_pem = Vec::new();
    // Stop reading once the file exceeds the limit, because it will be refused anyway.
    while certificate_pem.len() <= PEM_BYTES_MAX
        && let Some(chunk) = chunks.recv().await
    {
        certificate_pem.extend(chunk.map_err(body_error)?);
    }

    node.certificate_uploads
        .upload(
            &context.caller,
            &certificate_pem,
            form.text("key").trim().as_bytes(),
        )
        .await?;
    Ok(page::redirect_with_success(PATH, "uploaded"))
}

pub async fn remove(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    node.certificate_uploads.remove(&context.caller).await?;
    Ok(page::redirect_with_success(PATH, "removed"))
}

pub async fn replace_authority(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let step = TrustStep::parse(form.text("step"))
        .ok_or_else(|| form::field_error("step", "there is no such step"))?;
    if step == TrustStep::Switch && form.non_empty("ready").is_none() {
        return Err(
            form::field_error("ready", "confirm that the devices have both certificates").into(),
        );
    }

    Box::pin(node.trust.begin_step(&context.caller, step)).await?;
    Ok(page::see_other(&format!("{PATH}#replace")))
}
