//! `/v1/tasks` manages scheduled tasks. Each run of a task has one or more attempts, and a worker
//! must lease an attempt to execute it.
//!
//! `/v1/programs` tracks programs by their heartbeats. A program is an external process, such as a
//! worker.
//!
//! In JSON, `fence` is the fencing token of an attempt, `life` is the session of a program, and
//! `patience` is the heartbeat timeout of that session.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::definitions::{NamedDefinition, put_status};
use crate::describe::{self, OperationSpec, response};
use crate::endpoint::{Describe, Endpoint, Routes};
use crate::json_body::JsonBody;
use crate::parameter::{self, Parameter, ParameterType};
use ringfort_base::limits::{
    HEARTBEAT_TIMEOUT_MS_DEFAULT, HEARTBEAT_TIMEOUT_MS_RANGE, LIST_PAGE_MAX,
};
use ringfort_base::{rng, schema};
use ringfort_features::task_action::TaskAction;
use ringfort_features::task_view::TaskView;
use ringfort_features::tasks::ledger::RunsView;
use ringfort_features::tasks::view::ProgramView;
use ringfort_http::body;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::editable::Editable;
use ringfort_proto::tasks::TaskError;
use ringfort_proto::tasks::definition::{Document, parse_duration_in_range};
use ringfort_proto::tasks::ledger::LedgerOutcome;
use ringfort_proto::tasks::program::ProgramSession;
use ringfort_proto::tasks::schedule::format_tick;
use ringfort_proto::tasks::scheduler::Lease;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

const TASK_PARAM: Param = Param::from_pattern("/v1/tasks/{name}");
const ACTION_PARAM: Param = Param::from_pattern("/v1/tasks/{name}/{action}");

/// The longest time that a worker's long poll may wait for an attempt (parameter `wait`). Proxies
/// close idle requests after about this time.
const TASK_WAIT_MS_MAX: u64 = 60_000;
/// The maximum length of the URL that a program advertises. The limit ensures that the list of all
/// programs, with their URLs, fits into one message between nodes.
const PROGRAM_URL_BYTES_MAX: usize = 256;

const STALE_FENCE_RESPONSE: describe::ResponseSpec = response::problem(
    409,
    "`fenced`: the attempt has ended, so stop its work; `fence` is the latest fence",
);

const LIST_RUNS_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "before",
        "`next` from the previous page",
        ParameterType::Text,
        "000000000000002a",
    ),
    parameter::query(
        "limit",
        "Maximum rows per page",
        ParameterType::IntegerUpTo(LIST_PAGE_MAX),
        "100",
    ),
];

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/tasks",
                Need::Observe,
                "List tasks with their next and last run",
                list,
            )
            .described(|| describe::ok::<Tasks>("All tasks, sorted by name")),
            Route::get("/v1/tasks/{name}", Need::Observe, "Get a task", show)
                .described(|| describe_route(&[response::json::<TaskView>(200, "The task")])),
            Route::put(
                "/v1/tasks/{name}",
                Need::Operate,
                "Create or replace a task",
                create_or_replace,
            )
            .described(|| {
                describe::create_or_update::<Document, TaskView>(
                    json!({ "cron": "0 2 * * *", "zone": "Europe/Stockholm" }),
                )
                .with_preconditions()
            }),
            Route::delete("/v1/tasks/{name}", Need::Operate, "Remove a task", remove)
                .described(|| describe::removal().with_preconditions()),
            Route::get(
                "/v1/tasks/{name}/runs",
                Need::Observe,
                "List a task's runs",
                list_runs,
            )
            .described(|| {
                describe_route(&[response::json::<RunsView>(
                    200,
                    "A page of runs, newest first",
                )])
                .with_parameters(LIST_RUNS_PARAMETERS)
            }),
            action_endpoint("/v1/tasks/{name}/run", "Run a task now"),
            action_endpoint("/v1/tasks/{name}/pause", "Pause a task; no new runs start"),
            action_endpoint("/v1/tasks/{name}/resume", "Resume a paused task"),
            Route::post(
                "/v1/tasks/{name}/take",
                Need::Data,
                "Lease a task's next attempt, as a worker",
                lease_attempt,
            )
            .described(describe_lease_attempt)
            .without_body(),
            Route::post(
                "/v1/tasks/{name}/beat",
                Need::Data,
                "Renew the lease of a task attempt",
                renew_lease,
            )
            .described(|| {
                describe_route_with_body::<TaskHeartbeat>(
                    json!({ "fence": 7 }),
                    &[
                        response::json::<LeaseView>(200, "The lease was renewed"),
                        STALE_FENCE_RESPONSE,
                    ],
                )
            }),
            Route::post(
                "/v1/tasks/{name}/done",
                Need::Data,
                "Report the result of a task attempt",
                report_result,
            )
            .described(|| {
                let example = json!({ "fence": 7, "outcome": "ok", "note": "3,211 rows" });
                describe_route_with_body::<TaskReport>(
                    example,
                    &[
                        response::empty(204, "The result is recorded"),
                        STALE_FENCE_RESPONSE,
                    ],
                )
            }),
        ],
        path_parameters: vec![parameter::path(
            "name",
            "The task",
            ParameterType::BUCKET_NAME,
            "nightly",
        )],
    }
}

fn action_endpoint(path: &'static str, summary: &'static str) -> Endpoint {
    Route::post(path, Need::Operate, summary, apply_action)
        .described(describe_action)
        .without_body()
}

pub(crate) fn program_routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/programs",
                Need::Observe,
                "List programs that send heartbeats",
                list_programs,
            )
            .described(|| describe::ok::<Programs>("All programs, sorted by name")),
            Route::put(
                "/v1/programs/{name}",
                Need::Data,
                "Send a program's heartbeat",
                program_heartbeat,
            )
            // Admit even tokens that are limited to some buckets. A program with such a token needs
            // a session from this route to take a lock in a `register` bucket.
            .accessing(AccessedData::CheckedByHandler)
            .described(describe_program_heartbeat),
        ],
        path_parameters: vec![parameter::path(
            "name",
            "The program",
            ParameterType::NAME,
            "worker",
        )],
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Tasks {
    pub tasks: Vec<TaskView>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Lease")]
pub struct LeaseView {
    /// The time for which the run was scheduled.
    #[schemars(transform = schema::time)]
    #[serde(rename = "tick")]
    pub scheduled_at: String,
    /// The attempt's fencing token. Send it with heartbeats and with the result.
    pub fence: u64,
    /// The number of this attempt within the run.
    #[serde(rename = "try")]
    pub try_number: u32,
    /// How long the lease is valid, counted from when the request was sent.
    #[serde(rename = "good_for_ms")]
    pub valid_for_ms: u64,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Programs {
    pub programs: Vec<ProgramView>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ProgramLease {
    /// The id of the program's session. Send it with each later heartbeat.
    #[serde(rename = "life")]
    pub session_id: String,
    /// How long the session stays valid without another heartbeat.
    #[serde(rename = "good_for_ms")]
    pub valid_for_ms: u64,
    /// The fencing token of each attempt that the program is running, by task name.
    #[serde(rename = "fences")]
    pub fences_by_task: BTreeMap<String, u64>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "TaskBeat")]
pub struct TaskHeartbeat {
    /// The fencing token of the attempt. The heartbeat renews this attempt's lease.
    pub fence: u64,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TaskReport {
    /// The fencing token of the attempt that has ended.
    pub fence: u64,
    #[schemars(transform = schema::one_of(&["ok", "failed", "unknown"]))]
    pub outcome: String,
    pub note: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "ProgramBeat")]
pub struct ProgramHeartbeat {
    /// The id of the session to renew. Omit it to start a new session.
    #[serde(rename = "life")]
    pub session_id: Option<String>,
    /// The session's heartbeat timeout. It cannot change during a session.
    #[schemars(transform = schema::duration)]
    #[serde(rename = "patience")]
    pub heartbeat_timeout: Option<String>,
    /// The URL at which the program can be reached.
    pub url: Option<String>,
}

/// Returns the name of the task or program. [`TASK_PARAM`] extracts both, because `{name}` is at
/// the same position in `/v1/tasks/{name}` and `/v1/programs/{name}`.
fn name_in_path(uri: &Uri) -> Result<String, Problem> {
    TASK_PARAM.extract(uri)
}

fn lease_response(
    Lease {
        tick_ms,
        fence,
        attempt_number,
        valid_for_ms,
    }: Lease,
) -> Json<LeaseView> {
    Json(LeaseView {
        scheduled_at: format_tick(tick_ms),
        fence,
        try_number: attempt_number,
        valid_for_ms,
    })
}

pub async fn list(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Json<Tasks> {
    Json(Tasks {
        tasks: node.tasks.views(caller.may(Need::Operate)),
    })
}

pub async fn show(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, Problem> {
    let name = name_in_path(&uri)?;
    NamedDefinition::new(&node, Editable::Task, &name)
        .respond_with_etag(|| node.tasks.view(&name, caller.may(Need::Operate)))
        .await
}

pub async fn create_or_replace(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, Json<TaskView>), Problem> {
    let (node, name) = (&node, &name_in_path(&uri)?);
    let definition: &Document = &body::read_json(node, &headers, body).await?;
    let is_new = NamedDefinition::new(node, Editable::Task, name)
        .write_if_conditions_hold(&caller, &headers, |caller_with_version| async move {
            node.tasks.put(&caller_with_version, name, definition).await
        })
        .await?;

    Ok((put_status(is_new), Json(node.tasks.view(name, true).await?)))
}

pub async fn remove(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<StatusCode, Problem> {
    let (node, name) = (&node, &name_in_path(&uri)?);
    NamedDefinition::new(node, Editable::Task, name)
        .write_if_conditions_hold(&caller, &headers, |caller_with_version| async move {
            node.tasks
                .apply_action(&caller_with_version, name, TaskAction::Remove)
                .await
        })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Runs, pauses or resumes a task. The last path segment selects the action.
pub async fn apply_action(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<TaskView>, Problem> {
    let name = name_in_path(&uri)?;
    let action = TaskAction::from_path_segment(&ACTION_PARAM.extract(&uri)?)?;

    node.tasks.apply_action(&caller, &name, action).await?;
    Ok(Json(node.tasks.view(&name, true).await?))
}

pub async fn list_runs(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<RunsView>, Problem> {
    let query = parameter::parse(&uri, LIST_RUNS_PARAMETERS)?;
    let limit = query.number("limit")?.unwrap_or(100);
    if !(1..=LIST_PAGE_MAX).contains(&limit) {
        return Err(TaskError::invalid(
            "limit",
            format!("{limit} is not between 1 and {LIST_PAGE_MAX}"),
        )
        .into());
    }

    Ok(Json(
        node.tasks
            .run_history(
                &name_in_path(&uri)?,
                query.text("before")?,
                limit,
                caller.may(Need::Data),
            )
            .await?,
    ))
}

/// Leases the next attempt of a task to a worker. Waits up to `wait` (a query parameter) for an
/// attempt to become ready, and responds with 204 if none does.
pub async fn lease_attempt(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, Problem> {
    let name = name_in_path(&uri)?;
    let query = parameter::parse(&uri, LEASE_PARAMETERS)?;
    let session = ProgramSession::parse("as", query.text("as")?.unwrap_or_default())?;
    let wait_ms = parse_duration_in_range(
        "wait",
        query.text("wait")?.unwrap_or("0s"),
        0..=TASK_WAIT_MS_MAX,
    )?;

    match query.text("create")? {
        Some("always") => {
            node.tasks
                .ensure_always_running_task(&caller, &name)
                .await?
        }
        Some(_) => return Err(TaskError::invalid("create", "can only be `always`").into()),
        None => {}
    }

    let lease = tokio::select! {
        biased;
        error = node.control.wait_for_access_loss(&caller) => return Err(error.into()),
        result = node.tasks.take_attempt(&name, session, Duration::from_millis(wait_ms)) => result?,
    };
    match lease {
        Some(lease) => Ok(lease_response(lease).into_response()),
        None => Ok(StatusCode::NO_CONTENT.into_response()),
    }
}

pub async fn renew_lease(
    State(node): State<Node>,
    uri: Uri,
    JsonBody(TaskHeartbeat { fence }): JsonBody<TaskHeartbeat>,
) -> Result<Json<LeaseView>, Problem> {
    Ok(lease_response(
        node.tasks
            .renew_attempt(&name_in_path(&uri)?, fence)
            .await?,
    ))
}

pub async fn report_result(
    State(node): State<Node>,
    uri: Uri,
    JsonBody(report): JsonBody<TaskReport>,
) -> Result<StatusCode, Problem> {
    let outcome = [
        LedgerOutcome::Ok,
        LedgerOutcome::Failed,
        LedgerOutcome::Unknown,
    ]
    .into_iter()
    .find(|candidate| candidate.name() == report.outcome);
    let outcome =
        outcome.ok_or_else(|| TaskError::invalid("outcome", "is `ok`, `failed` or `unknown`"))?;

    let name = name_in_path(&uri)?;
    let note = report.note.unwrap_or_default();
    node.tasks
        .end_attempt(&name, report.fence, outcome, &note)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn list_programs(State(node): State<Node>) -> Result<Json<Programs>, Problem> {
    Ok(Json(Programs {
        programs: node.tasks.programs().await?,
    }))
}

/// Renews a program's session, or starts a new session if the request has no session id.
pub async fn program_heartbeat(
    State(node): State<Node>,
    uri: Uri,
    JsonBody(request): JsonBody<ProgramHeartbeat>,
) -> Result<Json<ProgramLease>, Problem> {
    let ProgramHeartbeat {
        session_id: session_text,
        heartbeat_timeout: timeout_text,
        url,
    } = request;
    let name = name_in_path(&uri)?;
    let is_new_session = session_text.is_none();
    let timeout_ms = timeout_text
        .map(|text| parse_duration_in_range("patience", &text, HEARTBEAT_TIMEOUT_MS_RANGE))
        .transpose()?;

    let session = match session_text {
        Some(text) => ProgramSession::parse("life", &text)?,
        None => {
            let session_id = rng::nonzero_u64().map_err(NodeError::io("asking for randomness"))?;
            ProgramSession::new(
                &name,
                timeout_ms.unwrap_or(HEARTBEAT_TIMEOUT_MS_DEFAULT),
                session_id,
            )?
        }
    };

    if session.name != name
        || timeout_ms.is_some_and(|requested_ms| requested_ms != session.timeout_ms)
    {
        return Err(TaskError::invalid(
            "life",
            "keeps the name and the patience that it began with",
        )
        .into());
    }
    if url
        .as_ref()
        .is_some_and(|url| url.len() > PROGRAM_URL_BYTES_MAX || url.contains(char::is_control))
    {
        return Err(TaskError::invalid(
            "url",
            format!("is one line of at most {PROGRAM_URL_BYTES_MAX} bytes"),
        )
        .into());
    }

    let session_text = session.to_string();
    let (valid_for_ms, fences_by_task) = node
        .tasks
        .handle_program_heartbeat(session, url, is_new_session)
        .await?;
    Ok(Json(ProgramLease {
        session_id: session_text,
        valid_for_ms,
        fences_by_task,
    }))
}

/// Describes a task route, adding the common 400, 404 and 422 responses.
fn describe_route(responses: &[describe::ResponseSpec]) -> OperationSpec {
    let errors = [
        response::problem(400, "The request is malformed"),
        response::problem(404, "There is no such task"),
        response::problem(422, "A field or parameter is unknown or out of range"),
    ];
    describe::from_responses(&errors).with_responses(responses)
}

fn describe_mutation(responses: &[describe::ResponseSpec]) -> OperationSpec {
    describe::mutation().with_responses(&describe_route(responses).responses)
}

fn describe_action() -> OperationSpec {
    describe_mutation(&[
        response::json::<TaskView>(200, "The task"),
        response::problem(409, "The task cannot start a run now"),
    ])
}

const LEASE_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "as",
        "The program's session (`life`)",
        ParameterType::Text,
        "3f9c0a1b2c3d4e5f.10000.worker",
    )
    .required(),
    parameter::query(
        "wait",
        "How long to wait for an attempt, at most 60s",
        ParameterType::DURATION,
        "1s",
    ),
    parameter::query(
        "create",
        "Create an always-running task if none exists",
        ParameterType::OneOf(&["always"]),
        "always",
    ),
];

fn describe_lease_attempt() -> OperationSpec {
    let responses = [
        response::json::<LeaseView>(200, "The caller holds the attempt's lease"),
        response::empty(204, "No attempt is due; poll again"),
        response::problem(
            409,
            "The task is not for workers, or another process has the program's name",
        ),
    ];
    describe_mutation(&responses).with_parameters(LEASE_PARAMETERS)
}

fn describe_program_heartbeat() -> OperationSpec {
    let success_response = response::json::<ProgramLease>(
        200,
        "The session (`life`), and each attempt's fence by task",
    );
    let conflict_response = response::problem(
        409,
        "`name_taken`: another process has this name; `life_over`: the session's register ids went to \
         other programs, so forget them and start a new session",
    );
    describe_route_with_body::<ProgramHeartbeat>(
        json!({ "patience": "10s" }),
        &[success_response, conflict_response],
    )
}

fn describe_route_with_body<T: JsonSchema>(
    example: Value,
    responses: &[describe::ResponseSpec],
) -> OperationSpec {
    describe::resource_mutation()
        .with_responses(&describe_route(responses).responses)
        .json_body::<T>(example)
}
