//! `/v1/s3-backups` lists the backups in S3 and restores them.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::Response;
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::backup::{describe_stored_restore, run_restore};
use crate::describe::{self, ResponseSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, ParameterType};
use ringfort_backup::s3::S3Backup;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;

const BACKUP_PARAM: Param = Param::from_pattern("/v1/s3-backups/{name}");

const S3_ERROR_RESPONSE: ResponseSpec =
    response::problem(502, "S3 is unreachable or refuses the request");

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/s3-backups",
                Need::Admin,
                "List backups in S3, from any cluster",
                list,
            )
            .described(|| {
                describe::ok::<S3Backups>(
                    "Backups, newest first; `backups` is null if S3 is not configured",
                )
                .with_responses(&[S3_ERROR_RESPONSE])
            }),
            Route::post(
                "/v1/s3-backups/{name}/restore",
                Need::Admin,
                "Restore a backup from S3",
                restore,
            )
            .described(|| describe_stored_restore().with_responses(&[S3_ERROR_RESPONSE])),
        ],
        path_parameters: vec![parameter::path(
            "name",
            "The name from the list of backups",
            ParameterType::Text,
            "backup.gz",
        )],
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct S3Backups {
    /// Null if S3 is not configured.
    pub backups: Option<Vec<S3Backup>>,
    /// Why uploads to S3 fail or are overdue, as far as this machine knows.
    #[serde(rename = "failure")]
    pub upload_failure: Option<String>,
    /// Warnings, such as why old backups have not been deleted, or why the list may be incomplete.
    #[serde(default)]
    #[serde(rename = "notes")]
    pub warnings: Vec<String>,
}

async fn list(State(node): State<Node>) -> Result<Json<S3Backups>, Problem> {
    let (backups, notes) = node
        .s3_backups
        .list()
        .await?
        .map(|listing| (listing.backups, listing.notes))
        .unzip();
    Ok(Json(S3Backups {
        backups,
        upload_failure: node.s3_backups.upload_failure(),
        warnings: notes.unwrap_or_default(),
    }))
}

async fn restore(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Response, Problem> {
    let name = BACKUP_PARAM.extract(request.uri())?;
    let s3_backups = Arc::clone(&node.s3_backups);
    run_restore(&node, request, move |options, progress| async move {
        s3_backups.restore(&caller, &name, options, progress).await
    })
    .await
}
