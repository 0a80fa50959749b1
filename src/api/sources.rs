//! `/v1/sources` manages sources. A source imports a file into a bucket on a schedule.

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::definitions::{NamedDefinition, put_status};
use crate::describe::{self, OperationSpec, response};
use crate::endpoint::{Describe, Endpoint, Routes};
use crate::parameter::{self, ParameterType};
use ringfort_features::sources::may_define;
use ringfort_features::sources::view::SourceView;
use ringfort_features::task_action::TaskAction;
use ringfort_http::body;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::editable::Editable;
use ringfort_proto::sources::definition::Document;
use ringfort_runtime::caller::Caller;

const SOURCE_PARAM: Param = Param::from_pattern("/v1/sources/{name}");
const ACTION_PARAM: Param = Param::from_pattern("/v1/sources/{name}/{action}");

const SOURCE_RESPONSE: describe::ResponseSpec = response::json::<SourceView>(200, "The source");

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/sources",
                Need::Observe,
                "List sources with their last run",
                list,
            )
            .described(|| describe::ok::<Sources>("All sources, sorted by name")),
            Route::get(
                "/v1/sources/{name}",
                Need::Observe,
                "Get a source and its last 20 runs",
                show,
            )
            .described(describe_show),
            Route::put(
                "/v1/sources/{name}",
                Need::Operate,
                "Create or replace a source; needs `data` too",
                create_or_replace,
            )
            .described(describe_create_or_replace),
            Route::delete(
                "/v1/sources/{name}",
                Need::Operate,
                "Remove a source, keeping its bucket",
                remove,
            )
            .described(|| describe::removal().with_preconditions()),
            action_endpoint("/v1/sources/{name}/run", "Import from a source now"),
            action_endpoint(
                "/v1/sources/{name}/pause",
                "Pause a source; no new runs start",
            ),
            action_endpoint("/v1/sources/{name}/resume", "Resume a paused source"),
            Route::post(
                "/v1/sources/{name}/approve",
                Need::Operate,
                "Accept a held file; needs `data` too",
                approve_import,
            )
            .described(describe_approve),
        ],
        path_parameters: vec![parameter::path(
            "name",
            "The source",
            ParameterType::BUCKET_NAME,
            "stations",
        )],
    }
}

fn action_endpoint(path: &'static str, summary: &'static str) -> Endpoint {
    Route::post(path, Need::Operate, summary, apply_action)
        .described(describe_action)
        .without_body()
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Sources {
    pub sources: Vec<SourceView>,
}

/// Approves the import of a file that is on hold. An import is put on hold if, for example, it
/// would remove too many rows from the bucket.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SourceApproval {
    /// The SHA-256 of the file to approve, in hexadecimal.
    pub sha256: String,
}

async fn list(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Json<Sources> {
    // The first argument limits each view to the source's latest run.
    Json(Sources {
        sources: node.sources.views(1, may_define(&caller)),
    })
}

async fn show(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, Problem> {
    let name = SOURCE_PARAM.extract(&uri)?;
    NamedDefinition::new(&node, Editable::Source, &name)
        .respond_with_etag(|| node.sources.view(&name, may_define(&caller)))
        .await
}

async fn create_or_replace(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, Json<SourceView>), Problem> {
    let (node, name) = (&node, &SOURCE_PARAM.extract(&uri)?);
    let definition: &Document = &body::read_json(node, &headers, body).await?;
    let is_new = NamedDefinition::new(node, Editable::Source, name)
        .write_if_conditions_hold(&caller, &headers, |author| async move {
            node.sources.put(&author, name, definition.clone()).await
        })
        .await?;

    let view = node.sources.view(name, true).await?;
    Ok((put_status(is_new), Json(view)))
}

async fn remove(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<StatusCode, Problem> {
    let (node, name) = (&node, &SOURCE_PARAM.extract(&uri)?);
    NamedDefinition::new(node, Editable::Source, name)
        .write_if_conditions_hold(&caller, &headers, |author| async move {
            node.sources
                .apply_action(&author, name, TaskAction::Remove)
                .await
        })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Runs, pauses or resumes a source. The last path segment selects the action.
async fn apply_action(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<SourceView>, Problem> {
    let name = SOURCE_PARAM.extract(&uri)?;
    let action = TaskAction::from_path_segment(&ACTION_PARAM.extract(&uri)?)?;

    node.sources.apply_action(&caller, &name, action).await?;
    Ok(Json(node.sources.view(&name, may_define(&caller)).await?))
}

async fn approve_import(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<SourceView>, Problem> {
    let name = SOURCE_PARAM.extract(&uri)?;
    let SourceApproval { sha256 } = body::read_json(&node, &headers, body).await?;
    node.sources.approve_file(&caller, &name, &sha256).await?;
    Ok(Json(node.sources.view(&name, true).await?))
}

fn describe_show() -> OperationSpec {
    describe::from_responses(&[
        SOURCE_RESPONSE,
        response::problem(400, "The name is invalid"),
        response::problem(404, "There is no such source"),
    ])
}

fn describe_create_or_replace() -> OperationSpec {
    let example =
        json!({ "from": "stations.csv", "bucket": "stations", "key": "icao", "every": "10m" });
    describe::create_or_update::<Document, SourceView>(example).with_preconditions()
}

fn describe_approve() -> OperationSpec {
    describe::create_or_update::<SourceApproval, SourceView>(json!({ "sha256": "0".repeat(64) }))
        .without_statuses(&[201])
}

fn describe_action() -> OperationSpec {
    describe::removal()
        .without_statuses(&[204])
        .with_responses(&[SOURCE_RESPONSE])
}
