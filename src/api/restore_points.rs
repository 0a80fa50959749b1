//! `/v1/restore-points` provides point-in-time restore of the cluster or of selected buckets. It
//! also lists the periods that the automatic backups cover.

use std::collections::BTreeSet;

use axum::extract::{Request, State};
use axum::response::Response;
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::backup::respond_with_progress;
use crate::describe::{self, OperationSpec, ResponseSpec, response};
use crate::endpoint::{Describe, Routes};
use ringfort_backup::chain::catalog::{BackupPlace, BackupSelector, RestorableSpans};
use ringfort_backup::restore::to_time::{RestorePlan, RestoreToTime};
use ringfort_backup::restore::{RestoreOptions, RestoreReport};
use ringfort_base::redact::Redacted;
use ringfort_http::body;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;

pub const PATH: &str = "/v1/restore-points";
pub const PLAN_PATH: &str = "/v1/restore-points/plan";
pub const RESTORE_PATH: &str = "/v1/restore-points/restore";

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                PATH,
                Need::Admin,
                "List the periods that can be restored to the minute",
                list,
            )
            .described(|| describe::ok::<RestorableSpans>("The periods, by cluster and place")),
            Route::post(
                PLAN_PATH,
                Need::Admin,
                "Show what a restore to a time would do",
                plan,
            )
            .described(|| {
                describe_request(response::json::<RestorePlan>(
                    200,
                    "The plan; nothing was changed",
                ))
            }),
            Route::post(
                RESTORE_PATH,
                Need::Admin,
                "Restore the cluster or some buckets to a time",
                restore,
            )
            .described(|| {
                describe_request(response::json::<RestoreReport>(200, "The restore report"))
            }),
        ],
        path_parameters: Vec::new(),
    }
}

fn describe_request(success: ResponseSpec) -> OperationSpec {
    describe::resource_mutation()
        .with_responses(&[
            success,
            response::problem(404, "No backup reaches back to that time"),
            response::problem(502, "S3 is unreachable or refuses the request"),
        ])
        .json_body::<RestoreToTimeRequest>(
            json!({ "at": "10m", "buckets": ["airports"], "as": "airports-before" }),
        )
}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreToTimeRequest {
    /// The time to restore to: a timestamp with a time zone, a duration before now such as `10m`,
    /// or `now`. The latest restore point at or before that time is used.
    pub at: String,
    /// Restore only these buckets. If the list is empty, everything is restored into a new cluster.
    #[serde(default)]
    pub buckets: Vec<String>,
    /// Restore the bucket under this new name. Not allowed if `buckets` names several buckets.
    #[serde(default, rename = "as")]
    pub new_name: Option<String>,
    /// If a bucket exists, replace its content.
    #[serde(default)]
    pub replace: bool,
    /// Use only the backups on the machines, or only those in S3. By default, both are searched.
    #[serde(default)]
    pub place: Option<BackupPlace>,
    /// The id of the cluster that made the backups. The default is this cluster. If this cluster is
    /// empty and all backups come from one other cluster, the default is that cluster.
    #[serde(default)]
    pub cluster: Option<String>,
    /// Use only the chain of this full backup. Send a plan's `base` and `at` to get exactly the
    /// planned restore point.
    #[serde(default)]
    pub base: Option<String>,
    /// Let the restored cluster take over from the original at once. By default, the restored
    /// cluster is a copy, which contacts no external server until an admin promotes it.
    #[serde(default)]
    pub promote: bool,
    /// The buckets to restore empty, without their values.
    #[serde(default, rename = "without")]
    pub excluded_buckets: BTreeSet<String>,
    /// Keep the app stopped until an admin starts it.
    #[serde(default)]
    pub hold_app: bool,
    /// Do not restore the app.
    #[serde(default)]
    pub without_app: bool,
    /// The contents of the `age-keygen` key file, to decrypt the backups. The machine does not store
    /// the key.
    #[serde(default, rename = "key")]
    pub key_file_text: Option<String>,
}

async fn read_request(
    node: &Node,
    headers: &axum::http::HeaderMap,
    body: axum::body::Body,
) -> Result<RestoreToTime, Problem> {
    let request: RestoreToTimeRequest = body::read_json(node, headers, body).await?;
    Ok(RestoreToTime {
        at_ms: node.backups.parse_restore_time(&request.at)?,
        origin: BackupSelector {
            place: request.place,
            cluster: request.cluster,
            base: request.base,
        },
        buckets: request.buckets,
        options: RestoreOptions {
            new_name: request.new_name,
            replaces_existing: request.replace,
            promotes_cluster: request.promote,
            skips_app: request.without_app,
            excluded_buckets: request.excluded_buckets,
            suspends_app: request.hold_app,
            key_file_text: request.key_file_text.map(Redacted::new),
            ..RestoreOptions::default()
        },
    })
}

async fn list(State(node): State<Node>) -> Json<RestorableSpans> {
    Json(Box::pin(node.backups.restorable_spans()).await)
}

async fn plan(State(node): State<Node>, request: Request) -> Result<Json<RestorePlan>, Problem> {
    let (parts, body) = request.into_parts();
    let request = read_request(&node, &parts.headers, body).await?;
    Ok(Json(Box::pin(node.backups.plan_restore(&request)).await?))
}

async fn restore(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let request = read_request(&node, &parts.headers, body).await?;

    respond_with_progress(&parts.headers, move |progress| async move {
        Box::pin(node.backups.restore_to_time(&caller, request, progress)).await
    })
    .await
}
