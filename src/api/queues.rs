//! `/v1/queue` serves job queues. Producers enqueue jobs (`put_job`), and workers run them. The
//! routes for operators are in the child module [`orders`].
//!
//! A worker leases a job (`take_jobs`) and receives a receipt, which identifies the lease. The
//! worker sends the receipt back when it reports the result.
//!
//! A group is a sequence of jobs that run in order. An access token can be limited to some groups.
//! Each handler enforces that limit itself, because the access middleware does not read the group
//! from a request's query or receipt.

pub mod orders;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::http::request::Parts;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use ringfort_runtime::error::NodeError;
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::describe::{self, OperationSpec, response};
use crate::direct::call_without_router;
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Parameter, ParameterType};
use crate::refusal::out_of_range;
use crate::{headers, kv};
use ringfort_base::{schema, time};
use ringfort_features::queues::nested::JobRun;
use ringfort_features::queues::take::{JOBS_PER_TAKE_MAX, TakeOptions};
use ringfort_features::queues::view::{Jobs, PutJobResponse};
use ringfort_features::queues::{Queue, check_access};
use ringfort_http::count::OutcomeOverride;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query::duration_ms;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_http::{body, long_poll};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::kv::object::coding;
use ringfort_proto::queue::id::Receipt;
use ringfort_proto::queue::id::Tag;
use ringfort_proto::queue::options::{self, JOB_ATTEMPTS_MAX, JobOptions};
use ringfort_proto::queue::step::Report;
use ringfort_proto::queue::{GROUP_NAME_BYTES_MAX, JOB_BYTES_MAX};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::telemetry::Operation;

const QUEUE_PARAM: Param = Param::from_pattern("/v1/queue/{queue}");

/// The duration of a worker's lease on a job if the request has no `lease`.
const DEFAULT_LEASE_MS: u64 = 60_000;
/// The advice appended to the error message when a request to lease jobs times out.
const TAKE_TIMEOUT_ADVICE: &str = "take again";

/// Builds a POST route for workers. Its requests do not count against the caller's write quota. The
/// handler, not the access middleware, must check which job groups the caller may access.
fn worker_route<T>(
    path: &'static str,
    summary: &'static str,
    handler: impl Handler<T, Node>,
) -> Route {
    Route::post(path, Need::WriteValues, summary, handler)
        .without_write_quota()
        .accessing(AccessedData::CheckedByHandler)
}

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::post("/v1/queue/{queue}", Need::WriteValues, "Put a job", put_job)
                .with_operation(Operation::Put)
                .with_direct_handler(|node, request| call_without_router(put_job, node, request))
                .accessing(AccessedData::CheckedByHandler)
                .described(describe_put),
            worker_route(
                "/v1/queue/{queue}/take",
                "Take jobs under a lease",
                take_jobs,
            )
            .with_direct_handler(|node, request| call_without_router(take_jobs, node, request))
            .described(describe_take)
            .without_body(),
            worker_route(
                "/v1/queue/{queue}/done",
                "Report a job as done",
                handle_job_report::<JobDone>,
            )
            .with_direct_handler(|node, request| {
                call_without_router(handle_job_report::<JobDone>, node, request)
            })
            .described(describe_report_with_next::<JobDone>),
            worker_route(
                "/v1/queue/{queue}/fail",
                "Report a try as failed",
                handle_job_report::<JobFailure>,
            )
            .described(describe_report_with_next::<JobFailure>),
            worker_route(
                "/v1/queue/{queue}/release",
                "Release a job without using a try",
                handle_job_report::<JobRelease>,
            )
            .described(describe_report::<JobRelease>),
            worker_route(
                "/v1/queue/{queue}/extend",
                "Renew a lease",
                handle_job_report::<LeaseExtension>,
            )
            .described(describe_report::<LeaseExtension>),
        ],
        path_parameters: PATH_PARAMETERS.to_vec(),
    }
}

const PATH_PARAMETERS: &[Parameter] = &[parameter::path(
    "queue",
    "A bucket of kind `queue`",
    ParameterType::BUCKET_NAME,
    "commands",
)];
const GROUP_PARAMETER: Parameter = parameter::query(
    "group",
    "Jobs of one group keep their order",
    ParameterType::TextUpTo(GROUP_NAME_BYTES_MAX),
    "door-7",
);
const PUT_PARAMETERS: &[Parameter] = &[
    GROUP_PARAMETER,
    parameter::query(
        "delay",
        "The job waits this long",
        ParameterType::DURATION,
        "1s",
    ),
    parameter::query(
        "ttl",
        "The job dies this long after the put",
        ParameterType::DURATION,
        "1m",
    ),
    parameter::query(
        "tries",
        "The maximum number of tries; default 5",
        ParameterType::IntegerUpTo(JOB_ATTEMPTS_MAX as usize),
        "5",
    ),
    parameter::query(
        "backoff",
        "The first retry delay, which then doubles; default 1s",
        ParameterType::DURATION,
        "1s",
    ),
    kv::IDEMPOTENCY_KEY_HEADER,
];
const TAKE_PARAMETERS: &[Parameter] = &[
    GROUP_PARAMETER,
    parameter::query(
        "wait",
        "Waits for a job, up to 5m",
        ParameterType::DURATION,
        "100ms",
    ),
    parameter::query(
        "lease",
        "The job goes to another worker after this time; default 60s",
        ParameterType::DURATION,
        "60s",
    ),
    parameter::query(
        "limit",
        "The maximum number of jobs; default 1",
        ParameterType::IntegerUpTo(JOBS_PER_TAKE_MAX),
        "1",
    ),
];

/// A request to lease another job. A worker can include it in its report on the previous job.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "an object such as {}")]
pub struct NextJob {
    /// If set, only a job of this group is leased.
    pub group: Option<String>,
    /// The duration of the lease, after which another worker may get the job; default 60s.
    #[schemars(transform = schema::duration)]
    pub lease: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct JobDone {
    pub receipt: String,
    /// If set, the same request also leases the next job, provided that one is ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<NextJob>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct JobRelease {
    pub receipt: String,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct JobFailure {
    pub receipt: String,
    /// The error message. Only the first 1 KiB is stored.
    pub error: Option<String>,
    /// The delay before the next attempt. It overrides the job's back-off.
    #[schemars(transform = schema::duration)]
    pub delay: Option<String>,
    /// If false, the job becomes a dead job (dead letter) at once, even if it has attempts left.
    pub retry: Option<bool>,
    /// If set, the same request also leases the next job, provided that one is ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<NextJob>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "JobExtension")]
pub struct LeaseExtension {
    pub receipt: String,
    /// The new duration of the lease, counted from now. Defaults to the lease's previous duration.
    #[schemars(transform = schema::duration)]
    pub lease: Option<String>,
}

/// The body of a request in which a worker reports on a job that it has leased.
trait JobReport: DeserializeOwned + JsonSchema {
    /// Converts the request body into the receipt and the report.
    fn into_report(self) -> Result<(String, Report), Problem>;

    /// Removes and returns the body's field `next`, which requests a lease on another job.
    fn take_next_request(&mut self) -> Option<NextJob> {
        None
    }
}

impl JobReport for JobDone {
    fn take_next_request(&mut self) -> Option<NextJob> {
        self.next.take()
    }

    fn into_report(self) -> Result<(String, Report), Problem> {
        Ok((self.receipt, Report::Done))
    }
}

impl JobReport for JobRelease {
    fn into_report(self) -> Result<(String, Report), Problem> {
        Ok((self.receipt, Report::Release))
    }
}

impl JobReport for JobFailure {
    fn take_next_request(&mut self) -> Option<NextJob> {
        self.next.take()
    }

    fn into_report(self) -> Result<(String, Report), Problem> {
        let delay_ms = duration_ms("delay", self.delay.as_deref())?;
        Ok((
            self.receipt,
            Report::Fail {
                error: self.error.unwrap_or_default(),
                delay_ms,
                should_retry: self.retry != Some(false),
            },
        ))
    }
}

impl JobReport for LeaseExtension {
    fn into_report(self) -> Result<(String, Report), Problem> {
        Ok((
            self.receipt,
            Report::Extend {
                lease_ms: duration_ms("lease", self.lease.as_deref())?,
            },
        ))
    }
}

fn with_error_responses(spec: OperationSpec) -> OperationSpec {
    spec.with_responses(&[
        response::problem(400, "The request cannot be read"),
        response::problem(404, "There is no such bucket"),
        response::problem(409, "The bucket is not a queue"),
        response::problem(422, "A parameter or field is out of range"),
        response::problem(500, "The stored group is damaged"),
    ])
}

fn describe_queue_change() -> OperationSpec {
    with_error_responses(describe::mutation())
}

fn describe_put() -> OperationSpec {
    let responses = [
        response::json::<PutJobResponse>(200, "A majority has the job on disk"),
        response::problem(408, "The body came too slowly"),
        response::problem(
            409,
            "The bucket is not a queue, the Idempotency-Key belongs to another job, or a job has \
             filled its own group",
        ),
        response::problem(413, "The job is larger than 64 KiB"),
        response::problem(429, "The group is full, or the device has reached a limit"),
    ];
    describe_queue_change()
        .with_parameters(PUT_PARAMETERS)
        .body(
            "application/octet-stream",
            describe::BYTES_SCHEMA,
            json!("open"),
        )
        .optional_body()
        .with_responses(&responses)
}

fn describe_take() -> OperationSpec {
    describe_queue_change()
        .with_parameters(TAKE_PARAMETERS)
        .with_responses(&[response::json::<Jobs>(
            200,
            "The jobs; none if none is ready",
        )])
}

fn describe_report<R: JobReport>() -> OperationSpec {
    describe_queue_change()
        .json_body::<R>(json!({ "receipt": "5d41402abc4b2a76.ZG9vci03.b9719d911017c592" }))
        .with_responses(&[
            response::empty(204, "A majority has the report on disk"),
            response::problem(
                409,
                "The receipt is no longer valid, or the bucket is not a queue",
            ),
        ])
}

fn describe_report_with_next<R: JobReport>() -> OperationSpec {
    describe_report::<R>().with_responses(&[response::json::<Jobs>(
        200,
        "A majority has the report on disk, and `next` has taken this job",
    )])
}

fn queue_name_in_path(uri: &Uri) -> Result<String, Problem> {
    QUEUE_PARAM.extract(uri)
}

async fn put_job(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Json<PutJobResponse>, Problem> {
    let (parts, body) = request.into_parts();
    let queue_name = queue_name_in_path(&parts.uri)?;
    let query = parameter::parse(&parts.uri, PUT_PARAMETERS)?;
    let parse_duration_parameter = |parameter| duration_ms(parameter, query.text(parameter)?);
    let options = JobOptions {
        group: query.text("group")?.map(str::to_owned),
        delay_ms: parse_duration_parameter("delay")?,
        ttl_ms: parse_duration_parameter("ttl")?,
        attempts_max: query.number("tries")?,
        backoff_ms: parse_duration_parameter("backoff")?,
        enqueued_ms: None,
        device: caller
            .share
            .as_ref()
            .filter(|share| share.is_single_client())
            .map(|share| Tag(share.owner_id().get())),
    };

    check_access(
        &caller,
        Need::WriteValues,
        &queue_name,
        options.group.as_deref(),
    )?;

    let content_type = headers::stored_content_type(&parts.headers)?;
    if !coding::split(&content_type).1.is_empty() {
        return Err(Problem::bad_request(
            "bad_header",
            "a job takes no Content-Encoding; nothing was changed",
        ));
    }
    headers::reject_content_range(&parts.headers)?;
    let idempotency_key = headers::scoped_idempotency_key(&parts.headers, Some(&caller))?;

    let payload = body::read_all(&node, &parts.headers, body, JOB_BYTES_MAX).await?;
    if let Some(group) = &options.group {
        options::check_group(group).map_err(NodeError::from)?;
        node.queues
            .charge_row_rewrite(&caller, &queue_name, group, None)
            .await?;
    }

    // The deployed app may enqueue a job while it is running another one. The request then carries
    // the running job's `JobRun`.
    let job_run = parts.extensions.get::<Arc<JobRun>>().map(Arc::as_ref);
    let response = node
        .queues
        .put(
            &queue_name,
            &options,
            (content_type, &payload.bytes),
            idempotency_key.as_deref(),
            job_run,
        )
        .await?;
    Ok(Json(response))
}

/// Returns the queue, after checking that the caller may both read and write the job group `group`.
async fn authorize_worker(
    node: &Node,
    caller: &Caller,
    queue_name: &str,
    group: Option<&str>,
) -> Result<Arc<Queue>, Problem> {
    check_access(caller, Need::WriteValues, queue_name, group)?;
    let queue = node.queues.find_queue(queue_name).await?;
    check_access(caller, Need::ReadValues, queue_name, group)?;
    Ok(queue)
}

async fn take_jobs(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Response, Problem> {
    let (Parts { uri, headers, .. }, body) = request.into_parts();
    let queue_name = queue_name_in_path(&uri)?;
    let query = parameter::parse(&uri, TAKE_PARAMETERS)?;
    let requested_wait = long_poll::requested_wait(&query, &headers)?;
    let wait_max = if caller.is_app() {
        None
    } else {
        requested_wait
    };

    let options = TakeOptions {
        group: query.text("group")?.map(str::to_owned),
        lease_ms: duration_ms("lease", query.text("lease")?)?.unwrap_or(DEFAULT_LEASE_MS),
        limit: parameter::page_limit_with_default(&query, 1, JOBS_PER_TAKE_MAX)?,
        wait_max: wait_max.unwrap_or_default(),
        requested_at: time::mono(),
        is_for_app: false,
    };

    let queue = authorize_worker(&node, &caller, &queue_name, options.group.as_deref()).await?;

    // Options belong in the query, so accept only an empty body or `{}`. If the body were ignored,
    // a client that sent `group` there would receive jobs of other groups.
    if !body::read_small(body, 16)
        .await
        .is_ok_and(|bytes| matches!(bytes.trim_ascii(), b"" | b"{}"))
    {
        return Err(Problem::bad_parameter(
            "a take has no body; give its options in the query",
        ));
    }

    let jobs = node
        .queues
        .take(&queue, &options)
        .await
        .map_err(|error| with_timeout_advice(error, TAKE_TIMEOUT_ADVICE))?;
    let jobs_response = |jobs: Vec<_>| {
        (
            OutcomeOverride::nothing_new_if(jobs.is_empty()),
            Json(Jobs { jobs, next: None }),
        )
            .into_response()
    };
    let wait_max = match wait_max {
        Some(wait_max) if jobs.is_empty() => wait_max,
        _ => return Ok(jobs_response(jobs)),
    };

    Ok(long_poll::respond(
        &node.clone(),
        &caller.clone(),
        jobs_response(jobs),
        async move {
            let stop_signal = async {
                tokio::time::timeout(wait_max, node.watches.wait_for_forced_end(&caller))
                    .await
                    .unwrap_or(Ok(()))
            };
            let jobs = node
                .queues
                .wait_for_jobs(&caller, &queue, &options, stop_signal)
                .await;
            jobs.map(jobs_response)
                .map_err(|error| with_timeout_advice(error, TAKE_TIMEOUT_ADVICE))
        },
    ))
}

/// Converts an error into a `Problem`. For a timeout, replaces the default message with one that
/// ends in `advice`. The default message recommends an `Idempotency-Key`, which the routes for
/// workers do not support.
fn with_timeout_advice(error: impl Into<Problem>, advice: &str) -> Problem {
    let mut problem = error.into();
    if problem.status == StatusCode::GATEWAY_TIMEOUT {
        problem.detail = format!(
            "too few machines confirmed this in time; it may or may not take effect; {advice}"
        );
    }
    problem
}

/// Applies a worker's report on a job. If the body has `next`, also leases another job.
async fn handle_job_report<R: JobReport>(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Response, Problem> {
    let started_at = time::mono();
    let (parts, body) = request.into_parts();
    let queue_name = queue_name_in_path(&parts.uri)?;
    parameter::parse(&parts.uri, &[])?;

    // Do not use `body::read_json` here: it rejects NUL characters, which a worker's error message
    // may contain.
    let mut job_report = body::from_json::<R>(
        &body::read_all(&node, &parts.headers, body, JOB_BYTES_MAX)
            .await?
            .bytes,
    )?;
    let next_job_request = job_report.take_next_request();
    let (receipt, report) = job_report.into_report()?;
    let invalid_receipt_error =
        || out_of_range("receipt: give the `receipt` of a take; nothing was changed");
    let receipt = Receipt::parse(&receipt).ok_or_else(invalid_receipt_error)?;

    let queue = authorize_worker(&node, &caller, &queue_name, receipt.job_id.group()).await?;
    let completed_lease_id = (report == Report::Done).then_some(receipt.take_id);
    node.queues
        .charge_row_rewrite(
            &caller,
            &queue_name,
            &receipt.job_id.row_key,
            completed_lease_id,
        )
        .await?;

    let Some(NextJob { group, lease }) = next_job_request else {
        node.queues
            .report(&queue, &receipt, report)
            .await
            .map_err(|error| with_timeout_advice(error, "repeat the report"))?;
        return Ok(StatusCode::NO_CONTENT.into_response());
    };

    for permission in [Need::WriteValues, Need::ReadValues] {
        check_access(&caller, permission, &queue_name, group.as_deref())?;
    }
    let lease_ms = duration_ms("lease", lease.as_deref())?.unwrap_or(DEFAULT_LEASE_MS);
    let options = TakeOptions {
        group,
        lease_ms,
        limit: 1,
        wait_max: Duration::ZERO,
        requested_at: started_at,
        is_for_app: false,
    };

    let next_job = node
        .queues
        .report_and_take(&queue, &receipt, report, &options)
        .await
        .map_err(|error| with_timeout_advice(error, "repeat the report without `next`"))?;
    match next_job {
        Some(job) => Ok(Json(Jobs {
            jobs: vec![job],
            next: None,
        })
        .into_response()),
        None => Ok(StatusCode::NO_CONTENT.into_response()),
    }
}
