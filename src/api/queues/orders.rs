//! Counts and lists the jobs of queues, and retries, drops or cancels them.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::http::Uri;
use axum::{Extension, Json};
use serde_json::json;

use super::{GROUP, PATH_PARAMETERS, describe_step, queue_name, with_error_responses};
use crate::describe::{self, Content};
use crate::endpoint::{Describe, Endpoint, Routes};
use crate::kv;
use crate::parameter::{self, Form, Parameter};
use ringfort_features::queues::check_access;
use ringfort_features::queues::nested::JobRun;
use ringfort_features::queues::orders::{JobSelection, JobsChanged, PAGE_GROUPS_MAX};
use ringfort_features::queues::view::{Jobs, QueueList, QueueView};
use ringfort_http::body;
use ringfort_http::problem::Problem;
use ringfort_http::reach::Touches;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::queue::step::Order;
use ringfort_runtime::caller::Caller;

fn command_endpoint<T>(path: &'static str, summary: &'static str, handler: impl Handler<T, Node>) -> Endpoint {
    Route::post(path, Need::Data, summary, handler).touching(Touches::Each).described(|| {
        let changed = (200, "How many jobs were changed", Content::json::<JobsChanged>());
        describe_step().document::<JobSelection>(json!({ "group": "door-7" })).with(&[changed])
    })
}

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get("/v1/queue", Need::Observe, "Count the jobs of all queues", list)
                .touching(Touches::Each)
                .described(|| describe::ok::<QueueList>("The queues that the caller may access")),
            Route::get("/v1/queue/{queue}", Need::Observe, "Count the jobs of a queue", count)
                .touching(Touches::Bucket)
                .described(|| with_error_responses(describe::ok::<QueueView>("The counts"))),
            Route::get("/v1/queue/{queue}/jobs", Need::ReadData, "List the jobs of a group", jobs)
                .touching(Touches::Each)
                .described(|| {
                    with_error_responses(describe::ok::<Jobs>("The jobs in their order, then the dead ones"))
                        .taking(&[GROUP.required()])
                }),
            Route::get("/v1/queue/{queue}/dead", Need::ReadData, "List dead jobs", dead)
                .touching(Touches::Bucket)
                .described(|| {
                    with_error_responses(describe::ok::<Jobs>("A page, the latest deaths first"))
                        .taking(PAGE_PARAMETERS)
                }),
            command_endpoint("/v1/queue/{queue}/dead/retry", "Retry dead jobs", |node, caller, request| {
                order(node, caller, request, Order::Retry)
            }),
            command_endpoint("/v1/queue/{queue}/dead/drop", "Remove dead jobs", |node, caller, request| {
                order(node, caller, request, Order::Drop)
            }),
            command_endpoint("/v1/queue/{queue}/cancel", "Remove jobs that are not dead", |node, caller, request| {
                order(node, caller, request, Order::Cancel)
            }),
        ],
        in_path: PATH_PARAMETERS.to_vec(),
    }
}

const PAGE_PARAMETERS: &[Parameter] = &[
    parameter::query("after", "The `next` of the previous page", Form::Text, ""),
    parameter::query("limit", "The maximum number of groups per page", Form::UpTo(PAGE_GROUPS_MAX), "100"),
];

async fn list(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Json<QueueList> {
    let may_observe = |name: &str| check_access(&caller, Need::Observe, name, None).is_ok();
    Json(node.queues.views(may_observe).await)
}

async fn count(State(node): State<Node>, uri: Uri) -> Result<Json<QueueView>, Problem> {
    parameter::parse(&uri, &[])?;
    Ok(Json(node.queues.view(&*node.queues.named(&queue_name(&uri)?).await?).await?))
}

async fn jobs(State(node): State<Node>, Extension(caller): Extension<Caller>, uri: Uri) -> Result<Json<Jobs>, Problem> {
    let name = queue_name(&uri)?;
    let query = parameter::parse(&uri, &[GROUP])?;
    let group = query.text("group")?;
    check_access(&caller, Need::ReadData, &name, group)?;
    let group = group.ok_or_else(|| Problem::bad_request("bad_query", "give a `group`"))?;
    Ok(Json(node.queues.jobs_of(&*node.queues.named(&name).await?, group).await?))
}

async fn dead(State(node): State<Node>, uri: Uri) -> Result<Json<Jobs>, Problem> {
    let query = parameter::parse(&uri, PAGE_PARAMETERS)?;
    let queue = node.queues.named(&queue_name(&uri)?).await?;
    Ok(Json(node.queues.dead(&queue, query.text("after")?, kv::limit(&query, PAGE_GROUPS_MAX)?).await?))
}

async fn order(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
    order: Order,
) -> Result<Json<JobsChanged>, Problem> {
    let (parts, body) = request.into_parts();
    parameter::parse(&parts.uri, &[])?;
    let selection = body::document(&node, &parts.headers, body).await?;

    if let Some(run) = parts.extensions.get::<Arc<JobRun>>()
        && order == Order::Cancel
    {
        run.record_cancel();
    }
    Ok(Json(node.queues.order(&caller, &queue_name(&parts.uri)?, order, selection).await?))
}
