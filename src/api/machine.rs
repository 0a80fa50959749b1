//! These routes manage a machine's HTTPS certificate and restart a machine. With them, an admin
//! needs no shell access for either task.

use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::describe::{self, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::json_body::JsonBody;
use crate::parameter::{self, ParameterType};
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::certificate::CertificateView;

const MEMBER_PARAM: Param = Param::from_pattern("/v1/members/{id}");

const CERTIFICATE_PATH: &str = "/v1/certificate";

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::put(
                CERTIFICATE_PATH,
                Need::Admin,
                "Upload an HTTPS certificate for this machine",
                upload_certificate,
            )
            .described(describe_upload),
            Route::delete(
                CERTIFICATE_PATH,
                Need::Admin,
                "Remove the uploaded certificate of this machine",
                remove_certificate,
            )
            .described(describe::removal),
            Route::post(
                "/v1/members/{id}/restart",
                Need::Operate,
                "Restart a machine if it can be spared",
                restart,
            )
            .described(describe_restart)
            .without_body(),
        ],
        path_parameters: vec![parameter::path(
            "id",
            "The number or name of the machine",
            ParameterType::Text,
            "7",
        )],
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct UploadCertificateRequest {
    /// The certificate, in PEM format.
    pub certificate: String,
    /// The certificate's private key, in PEM format. May be omitted if `certificate` includes the
    /// key.
    #[serde(default)]
    #[serde(rename = "key")]
    pub private_key: String,
}

async fn upload_certificate(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    JsonBody(UploadCertificateRequest {
        certificate,
        private_key,
    }): JsonBody<UploadCertificateRequest>,
) -> Result<Json<CertificateView>, Problem> {
    let view = node
        .certificate_uploads
        .upload(&caller, certificate.as_bytes(), private_key.as_bytes())
        .await?;
    Ok(Json(view))
}

async fn remove_certificate(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Result<StatusCode, Problem> {
    node.certificate_uploads.remove(&caller).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn restart(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    let target_node = node.control.find_node(&MEMBER_PARAM.extract(&uri)?)?;
    node.restarts.restart_node(&caller, target_node).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn describe_upload() -> OperationSpec {
    let example = json!({ "certificate": "-----BEGIN CERTIFICATE-----", "key": "" });
    describe::create_or_update::<UploadCertificateRequest, CertificateView>(example)
        .without_statuses(&[201, 404])
}

fn describe_restart() -> OperationSpec {
    describe::from_responses(&[
        response::empty(204, "The restart has begun"),
        response::problem(400, "The name is invalid"),
        response::problem(404, "There is no such machine"),
        response::problem(
            409,
            "Requests would fail without the machine, an update is running, or it could not start again",
        ),
        response::problem(
            504,
            "The machine is not restarting, but the audit may record the request",
        ),
    ])
}
