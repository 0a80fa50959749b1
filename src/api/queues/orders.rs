//! The queue routes for operators, which count, list, retry, drop and cancel jobs. A "dead" job is
//! a dead letter: it is not run again unless an operator retries it. A group is a sequence of jobs
//! that run in order.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::http::Uri;
use axum::{Extension, Json};
use serde_json::json;

use super::{
    GROUP_PARAMETER, PATH_PARAMETERS, describe_queue_change, queue_name_in_path,
    with_error_responses,
};
use crate::describe::{self, response};
use crate::endpoint::{Describe, Endpoint, Routes};
use crate::parameter::{self, Parameter, ParameterType};
use ringfort_features::queues::check_access;
use ringfort_features::queues::nested::JobRun;
use ringfort_features::queues::orders::{JobSelection, JobsChanged, PAGE_GROUPS_MAX};
use ringfort_features::queues::view::{Jobs, QueueList, QueueView};
use ringfort_http::body;
use ringfort_http::problem::Problem;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::queue::step::JobCommand;
use ringfort_runtime::caller::Caller;

/// Builds a POST endpoint that applies a command to jobs. The request body selects the jobs.
fn command_endpoint<T>(
    path: &'static str,
    summary: &'static str,
    handler: impl Handler<T, Node>,
) -> Endpoint {
    Route::post(path, Need::Data, summary, handler)
        .accessing(AccessedData::CheckedByHandler)
        .described(|| {
            let success_response = response::json::<JobsChanged>(200, "How many jobs were changed");
            describe_queue_change()
                .json_body::<JobSelection>(json!({ "group": "door-7" }))
                .with_responses(&[success_response])
        })
}

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/queue",
                Need::Observe,
                "Count the jobs of all queues",
                list_queues,
            )
            .accessing(AccessedData::CheckedByHandler)
            .described(|| describe::ok::<QueueList>("The queues that the caller may access")),
            Route::get(
                "/v1/queue/{queue}",
                Need::Observe,
                "Count the jobs of a queue",
                count_jobs,
            )
            .accessing(AccessedData::Bucket)
            .described(|| with_error_responses(describe::ok::<QueueView>("The counts"))),
            Route::get(
                "/v1/queue/{queue}/jobs",
                Need::ReadData,
                "List the jobs of a group",
                list_group_jobs,
            )
            .accessing(AccessedData::CheckedByHandler)
            .described(|| {
                with_error_responses(describe::ok::<Jobs>(
                    "The jobs in their order, then the dead ones",
                ))
                .with_parameters(&[GROUP_PARAMETER.required()])
            }),
            Route::get(
                "/v1/queue/{queue}/waiting",
                Need::ReadData,
                "List jobs that are not dead",
                list_waiting_jobs,
            )
            .accessing(AccessedData::Bucket)
            .described(|| {
                with_error_responses(describe::ok::<Jobs>(
                    "A page; groups in a back-off come before ready ones",
                ))
                .with_parameters(PAGE_PARAMETERS)
            }),
            command_endpoint(
                "/v1/queue/{queue}/waiting/retry",
                "End the delay of jobs",
                |node, caller, request| {
                    run_job_command(node, caller, request, JobCommand::RetryNow)
                },
            ),
            Route::get(
                "/v1/queue/{queue}/dead",
                Need::ReadData,
                "List dead jobs",
                list_dead_jobs,
            )
            .accessing(AccessedData::Bucket)
            .described(|| {
                with_error_responses(describe::ok::<Jobs>("A page, the latest deaths first"))
                    .with_parameters(PAGE_PARAMETERS)
            }),
            command_endpoint(
                "/v1/queue/{queue}/dead/retry",
                "Retry dead jobs",
                |node, caller, request| run_job_command(node, caller, request, JobCommand::Retry),
            ),
            command_endpoint(
                "/v1/queue/{queue}/dead/drop",
                "Remove dead jobs",
                |node, caller, request| {
                    run_job_command(node, caller, request, JobCommand::DropDead)
                },
            ),
            command_endpoint(
                "/v1/queue/{queue}/cancel",
                "Remove jobs that are not dead",
                |node, caller, request| run_job_command(node, caller, request, JobCommand::Cancel),
            ),
        ],
        path_parameters: PATH_PARAMETERS.to_vec(),
    }
}

const PAGE_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "after",
        "The `next` of the previous page",
        ParameterType::Text,
        "",
    ),
    parameter::query(
        "limit",
        "The maximum number of groups per page",
        ParameterType::IntegerUpTo(PAGE_GROUPS_MAX),
        "100",
    ),
];

async fn list_queues(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Json<QueueList> {
    let may_observe_queue = |name: &str| check_access(&caller, Need::Observe, name, None).is_ok();
    Json(node.queues.list_queues(may_observe_queue).await)
}

async fn count_jobs(State(node): State<Node>, uri: Uri) -> Result<Json<QueueView>, Problem> {
    parameter::parse(&uri, &[])?;
    let queue = node.queues.find_queue(&queue_name_in_path(&uri)?).await?;
    Ok(Json(node.queues.queue_view(&queue).await?))
}

async fn list_group_jobs(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<Jobs>, Problem> {
    let queue_name = queue_name_in_path(&uri)?;
    let query = parameter::parse(&uri, &[GROUP_PARAMETER])?;
    let group = query.text("group")?;
    check_access(&caller, Need::ReadData, &queue_name, group)?;
    let group = group.ok_or_else(|| Problem::bad_request("bad_query", "give a `group`"))?;

    let queue = node.queues.find_queue(&queue_name).await?;
    Ok(Json(node.queues.list_group_jobs(&queue, group).await?))
}

async fn list_waiting_jobs(State(node): State<Node>, uri: Uri) -> Result<Json<Jobs>, Problem> {
    let query = parameter::parse(&uri, PAGE_PARAMETERS)?;
    let queue = node.queues.find_queue(&queue_name_in_path(&uri)?).await?;
    let limit = parameter::page_limit(&query, PAGE_GROUPS_MAX)?;
    let after = query.text("after")?;

    let page = node.queues.list_waiting_jobs(&queue, after, limit).await?;
    Ok(Json(page))
}

async fn list_dead_jobs(State(node): State<Node>, uri: Uri) -> Result<Json<Jobs>, Problem> {
    let query = parameter::parse(&uri, PAGE_PARAMETERS)?;
    let queue = node.queues.find_queue(&queue_name_in_path(&uri)?).await?;
    let after = query.text("after")?;
    let limit = parameter::page_limit(&query, PAGE_GROUPS_MAX)?;

    let page = node.queues.list_dead_jobs(&queue, after, limit).await?;
    Ok(Json(page))
}

async fn run_job_command(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
    command: JobCommand,
) -> Result<Json<JobsChanged>, Problem> {
    let (parts, body) = request.into_parts();
    parameter::parse(&parts.uri, &[])?;
    let selection = body::read_json(&node, &parts.headers, body).await?;

    // If the deployed app cancels jobs while it runs a job, record that in the `JobRun`. Cancelling
    // frees the jobs' idempotency keys. When the run later enqueues under such a key, it must
    // create a new job, and not get the job id that an earlier run saved.
    if let Some(job_run) = parts.extensions.get::<Arc<JobRun>>()
        && command == JobCommand::Cancel
    {
        job_run.record_cancel();
    }

    let queue_name = queue_name_in_path(&parts.uri)?;
    let jobs_changed = node
        .queues
        .apply_command(&caller, &queue_name, command, selection)
        .await?;
    Ok(Json(jobs_changed))
}
