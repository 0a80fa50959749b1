//! `/v1/s3-backups`: the backups in S3, and the restore from there.

use std::collections::BTreeSet;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::describe::{self, Answer, Content, Described};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Form};
use ringfort_backup::restore::{RestoreOptions, RestoreReport};
use ringfort_backup::s3::S3Backup;
use ringfort_base::redact::Redacted;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_http::{body, lines};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;

const BACKUP_PARAM: Param = Param::at("/v1/s3-backups/{name}");

const S3_FAILS: Answer = (502, "S3 is unreachable or refuses the request", Content::Problem);

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get("/v1/s3-backups", Need::Admin, "The backups in S3, of any cluster", list).described(|| {
                describe::ok::<S3Backups>("The newest first; `backups` is null if S3 is not set up").with(&[S3_FAILS])
            }),
            Route::post("/v1/s3-backups/{name}/restore", Need::Admin, "Restore a backup from S3", restore)
                .described(describe_restore),
        ],
        in_path: vec![parameter::path("name", "The backup, as the list names it", Form::Text, "backup.gz")],
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct S3Backups {
    pub backups: Option<Vec<S3Backup>>,
    /// Why uploads fail or are overdue, as this machine sees it.
    pub failure: Option<String>,
}

/// The parameters of `POST /v1/restore`, and a key.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct S3RestoreRequest {
    pub bucket: Option<String>,
    #[serde(rename = "as")]
    pub called: Option<String>,
    pub without: BTreeSet<String>,
    pub hold_app: bool,
    pub without_app: bool,
    /// The text of the file of age-keygen, for an encrypted backup. The machine does not keep it.
    pub key: Option<String>,
}

async fn list(State(node): State<Node>) -> Result<Json<S3Backups>, Problem> {
    Ok(Json(S3Backups { backups: node.s3_backups.list().await?, failure: node.s3_backups.failure() }))
}

async fn restore(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let name = BACKUP_PARAM.of(&parts.uri)?;
    let S3RestoreRequest { bucket, called, without, hold_app, without_app, key } =
        body::document(&node, &parts.headers, body).await?;
    let options = RestoreOptions { bucket, called, without_app, without, hold_app, key: key.map(Redacted::new) };

    if lines::are_wanted(&parts.headers) {
        return Ok(lines::tell(move |to| async move { node.s3_backups.restore(&caller, &name, options, to).await }));
    }
    Ok(Json(node.s3_backups.restore_quietly(&caller, &name, options).await?).into_response())
}

fn describe_restore() -> Described {
    describe::named_change()
        .with(&[
            (200, "What was restored", Content::json::<RestoreReport>()),
            (404, "There is no such backup", Content::Problem),
            S3_FAILS,
        ])
        .document::<S3RestoreRequest>(json!({ "hold_app": true }))
        .optional()
}
