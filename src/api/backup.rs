//! `/v1/backup`, `/v1/backups` and `/v1/restore` back up and restore the whole cluster. A restored
//! cluster starts as an isolated copy that contacts no external server. `/v1/promote` ends that
//! isolation, so that the copy can replace the original cluster.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::mpsc;

use crate::describe::{self, Content, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Parameter, ParameterType};
use ringfort_backup::BackupFile;
use ringfort_backup::coverage::CoverageView;
use ringfort_backup::restore::listed::without_progress;
use ringfort_backup::restore::{RestoreOptions, RestoreReport};
use ringfort_backup::view::MachineBackups;
use ringfort_base::limits::{BUCKET_NAME_BYTES_MAX, IMPORT_STALL_TIMEOUT};
use ringfort_base::redact::Redacted;
use ringfort_http::attachment;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_http::{body, lines};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::kv::backup;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::queries::Unanswered;
use ringfort_runtime::disk::BodyChunks;
use ringfort_runtime::error::NodeError;
use ringfort_transfer::import::ImportProgress;

const BACKUP_PARAM: Param = Param::from_pattern("/v1/backups/{name}");

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get("/v1/backup", Need::Admin, "Download a new backup of the cluster", create_and_download).described(|| {
                describe::from_responses(&[
                    (
                        200,
                        "Gzipped JSON lines, encrypted with age if `backup_key` is set. The backup is valid only with \
                         its last line",
                        Content::File,
                    ),
                    response::problem(503, "The node is busy, or the cluster is being restored"),
                ])
            }),
            Route::get("/v1/backups", Need::Observe, "List automatic backups, local and cluster-wide", list).described(
                || describe::ok::<Backups>("Backups, newest first; `backups` is null if this machine makes none"),
            ),
            Route::get("/v1/backups/{name}", Need::Admin, "Download a backup from this machine", download_stored).described(
                || {
                    describe::from_responses(&[
                        (200, "The backup file", Content::File),
                        response::problem(422, "There is no such backup"),
                    ])
                },
            ),
            Route::post("/v1/restore", Need::Admin, "Restore a backup, or one bucket of it", restore_uploaded)
                .described(describe_restore),
            Route::post("/v1/backups/{name}/restore", Need::Admin, "Restore a listed backup of any machine", restore_stored)
                .described(describe_stored_restore),
            Route::post("/v1/promote", Need::Admin, "Let a restored copy replace the site", promote).described(|| {
                describe::mutation()
                    .with_responses(&[response::json::<Promotion>(200, "The cluster is no copy any more")])
            }).without_body(),
        ],
        path_parameters: vec![parameter::path("name", "The file name from the list of backups", ParameterType::Text, "backup.gz")],
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Backups {
    /// This machine's automatic backups, newest first. Null if this machine creates no automatic
    /// backups.
    pub backups: Option<Vec<BackupFile>>,
    /// The backups of each machine in the cluster.
    #[serde(default)]
    pub machines: Vec<MachineBackups>,
    /// The machines that did not respond.
    #[serde(default)]
    #[serde(rename = "unanswered")]
    pub unresponsive_machines: Vec<Unanswered>,
    /// Whether the cluster has a recent automatic backup. Null if the responding machine runs a
    /// release before 0.6.0.
    #[serde(default)]
    pub coverage: Option<CoverageView>,
}

/// The options for restoring a stored backup. Most match the query parameters of
/// `POST /v1/restore`.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RestoreRequest {
    /// Restore only this bucket.
    pub bucket: Option<String>,
    /// Restore `bucket` under this new name.
    #[serde(rename = "as")]
    pub called: Option<String>,
    /// If the bucket exists, replace its content.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub replace: bool,
    /// Let the restored cluster replace the original at once. By default, the restored cluster
    /// starts as an isolated copy that contacts no external server.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub promote: bool,
    /// The buckets to restore empty, without their values.
    #[serde(rename = "without")]
    pub excluded_buckets: BTreeSet<String>,
    /// Keep the restored app stopped until an admin starts it.
    pub hold_app: bool,
    /// Do not restore the app.
    pub without_app: bool,
    /// The contents of the `age-keygen` key file, to decrypt the backup. The machine does not store
    /// the key.
    #[serde(rename = "key")]
    pub key_file_text: Option<String>,
}

impl From<RestoreRequest> for RestoreOptions {
    fn from(request: RestoreRequest) -> Self {
        let RestoreRequest {
            bucket,
            called: new_name,
            replace: replaces_existing,
            promote: promotes_cluster,
            excluded_buckets,
            hold_app: suspends_app,
            without_app: skips_app,
            key_file_text,
        } = request;
        let key_file_text = key_file_text.map(Redacted::new);
        Self {
            bucket,
            new_name,
            replaces_existing,
            promotes_cluster,
            skips_app,
            excluded_buckets,
            suspends_app,
            key_file_text,
            public_keys: Vec::new(),
        }
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Promotion {
    /// Whether the cluster was an isolated, restored copy before this request. If false, nothing
    /// was changed.
    pub was_copy: bool,
}

fn download_response(name: &str, chunks: BodyChunks) -> Response {
    let media_type = if name.ends_with(backup::ENCRYPTED_SUFFIX) {
        "application/octet-stream"
    } else {
        "application/gzip"
    };
    attachment::stream_as_download(name, media_type, chunks)
}

pub async fn create_and_download(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Result<Response, Problem> {
    let backup = node.backups.start_backup(&caller).await?;
    Ok(download_response(&backup.name, backup.chunks))
}

pub async fn list(State(node): State<Node>) -> Result<Json<Backups>, Problem> {
    let (machines, unresponsive_machines) = node.backups.cluster_status().await;
    Ok(Json(Backups {
        backups: node.backups.list_local_backups().await?,
        machines,
        unresponsive_machines,
        coverage: Some(node.backups.coverage()),
    }))
}

pub async fn download_stored(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, Problem> {
    let name = BACKUP_PARAM.extract(&uri)?;
    let chunks = node.backups.stream_backup_file(&caller, &name).await?;
    Ok(download_response(&name, chunks))
}

/// Restores the backup in the request's body. Streams the progress if the client requests it.
pub async fn restore_uploaded(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let query = parameter::parse(&parts.uri, RESTORE_PARAMETERS)?;
    let text_parameter = |name| Ok::<_, Problem>(query.text(name)?.map(str::to_owned));
    let options = RestoreOptions {
        bucket: text_parameter("bucket")?,
        new_name: text_parameter("as")?,
        replaces_existing: query.flag("replace")?,
        promotes_cluster: query.flag("promote")?,
        skips_app: query.flag("without_app")?,
        excluded_buckets: RestoreOptions::parse_bucket_names(
            query.text("without")?.unwrap_or_default(),
        ),
        suspends_app: query.flag("hold_app")?,
        key_file_text: None,
        public_keys: query
            .text("encrypted_to")?
            .into_iter()
            .flat_map(|keys| keys.split(','))
            .map(str::to_owned)
            .collect(),
    };

    let pending_restore = node
        .backups
        .begin_restore(
            &caller,
            options,
            body::forward_to_channel(body, IMPORT_STALL_TIMEOUT),
        )
        .await?;

    respond_with_progress(&parts.headers, move |progress| {
        pending_restore.run(progress)
    })
    .await
}

/// Restores a backup that `GET /v1/backups` lists, from whichever machine stores it.
async fn restore_stored(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Response, Problem> {
    let name = BACKUP_PARAM.extract(request.uri())?;
    let backups = Arc::clone(&node.backups);
    run_restore(&node, request, move |options, progress| async move {
        backups
            .restore_from_backup_dir(&caller, &name, options, progress)
            .await
    })
    .await
}

/// Calls `restore` with the options in the request's body. Streams the progress if the client
/// requests it.
pub(crate) async fn run_restore<F>(
    node: &Node,
    request: Request,
    restore: impl FnOnce(RestoreOptions, mpsc::Sender<ImportProgress>) -> F + Send + 'static,
) -> Result<Response, Problem>
where
    F: Future<Output = Result<RestoreReport, NodeError>> + Send,
{
    let (parts, body) = request.into_parts();
    let request: RestoreRequest = body::read_json(node, &parts.headers, body).await?;

    respond_with_progress(&parts.headers, move |progress| {
        restore(request.into(), progress)
    })
    .await
}

/// Runs a restore. Streams its progress if the client requests it.
pub(crate) async fn respond_with_progress<F>(
    headers: &HeaderMap,
    restore: impl FnOnce(mpsc::Sender<ImportProgress>) -> F + Send + 'static,
) -> Result<Response, Problem>
where
    F: Future<Output = Result<RestoreReport, NodeError>> + Send,
{
    if lines::is_progress_requested(headers) {
        return Ok(lines::stream_progress(restore));
    }
    Ok(Json(without_progress(restore).await?).into_response())
}

async fn promote(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<Promotion>, Problem> {
    Ok(Json(Promotion {
        was_copy: node.backups.promote(&caller).await?,
    }))
}

const RESTORE_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "bucket",
        "Restore only this bucket",
        ParameterType::TextUpTo(BUCKET_NAME_BYTES_MAX),
        "airports",
    ),
    parameter::query(
        "as",
        "Restore the bucket under this name",
        ParameterType::TextUpTo(BUCKET_NAME_BYTES_MAX),
        "airports-of-monday",
    ),
    parameter::query(
        "replace",
        "If the bucket exists, replace its content",
        ParameterType::Boolean,
        "false",
    ),
    parameter::query(
        "promote",
        "Replace the site at once, instead of becoming a copy",
        ParameterType::Boolean,
        "false",
    ),
    parameter::query(
        "encrypted_to",
        "Comma-separated public keys, if the client has decrypted the backup. They become `backup_key` unless that is set",
        ParameterType::Text,
        "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p",
    ),
    parameter::query(
        "without",
        "Comma-separated buckets to restore without data",
        ParameterType::Text,
        "readings,bills",
    ),
    parameter::query(
        "hold_app",
        "Keep the app stopped until `POST /v1/app/start`",
        ParameterType::Boolean,
        "false",
    ),
    parameter::query(
        "without_app",
        "Skip the app, for example if its signature is rejected",
        ParameterType::Boolean,
        "false",
    ),
];

fn describe_restore() -> OperationSpec {
    let report = response::json::<RestoreReport>(200, "The restore report");
    describe::resource_mutation()
        .with_responses(&[report])
        .with_parameters(RESTORE_PARAMETERS)
        .body("application/gzip", describe::BYTES_SCHEMA, json!(""))
}

pub(crate) fn describe_stored_restore() -> OperationSpec {
    describe::resource_mutation()
        .with_responses(&[
            response::json::<RestoreReport>(200, "The restore report"),
            response::problem(404, "There is no such backup"),
        ])
        .json_body::<RestoreRequest>(json!({ "hold_app": true }))
        .optional_body()
}
