//! `/v1/tasks` and `/v1/programs`.

use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json, routing};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::describe::{Content, Described};
use crate::endpoint::{Endpoint, Routes};
use crate::{describe, schema};
use ringfort_base::limits::{LIST_PAGE_MAX, PATIENCE_MS, PATIENCE_MS_DEFAULT};
use ringfort_base::rng;
use ringfort_features::tasks::TaskAction;
use ringfort_features::tasks::ledger::RunsView;
use ringfort_features::tasks::view::TaskView;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::reach::Touches;
use ringfort_http::route::Route;
use ringfort_http::{body, path};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::tasks::TaskError;
use ringfort_proto::tasks::definition::duration_ms;
use ringfort_proto::tasks::ledger::Outcome;
use ringfort_proto::tasks::program::Life;
use ringfort_proto::tasks::schedule::tick_text;
use ringfort_proto::tasks::scheduler::Lease;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

/// The longest `wait` of a worker: proxies end quiet requests after about this time.
const TASK_WAIT_MS_MAX: u64 = 60_000;
/// Bytes of the URL that a program gives for itself: the list of all programs fits into one message.
const PROGRAM_URL_BYTES_MAX: usize = 256;

const FENCED: describe::Answer =
    (409, "`fenced`: the try is over, so stop its work; `fence` is the latest one", Content::Problem);

pub(crate) static ROUTES: Routes = Routes {
    endpoints: &[
        Endpoint::new(
            Route::new("GET", "/v1/tasks", Need::Observe, "All tasks, with their next and last run", || {
                routing::get(list)
            }),
            || describe::plain(vec![(200, "All tasks by name", Content::Json("Tasks"))]),
        ),
        Endpoint::new(Route::new("GET", "/v1/tasks/{name}", Need::Observe, "One task", || routing::get(show)), || {
            of_task(&[(200, "The task", Content::Json("Task"))])
        }),
        Endpoint::new(
            Route::new("PUT", "/v1/tasks/{name}", Need::Operate, "Make a task, or replace its definition", || {
                routing::put(define)
            }),
            || describe::made("TaskDefinition", "Task", json!({ "cron": "0 2 * * *", "zone": "Europe/Stockholm" })),
        ),
        Endpoint::new(
            Route::new("DELETE", "/v1/tasks/{name}", Need::Operate, "Remove a task", || routing::delete(remove)),
            describe::removed,
        ),
        Endpoint::new(
            Route::new("GET", "/v1/tasks/{name}/runs", Need::Observe, "The ledger of a task, page by page", || {
                routing::get(runs)
            }),
            || Described {
                parameters: vec![
                    describe::query("before", "`next` of the page before", schema::of("text"), "000000000000002a"),
                    describe::query(
                        "limit",
                        "Rows of a page",
                        json!({ "type": "integer", "minimum": 1, "maximum": LIST_PAGE_MAX }),
                        100,
                    ),
                ],
                ..of_task(&[(200, "The latest row first", Content::Json("Runs"))])
            },
        ),
        Endpoint::new(
            Route::new("POST", "/v1/tasks/{name}/run", Need::Operate, "Start a run now", || routing::post(act)),
            || {
                describe_change(&[
                    (200, "The task", Content::Json("Task")),
                    (409, "It cannot begin a run now", Content::Problem),
                ])
            },
        )
        .without_body(),
        Endpoint::new(
            Route::new("POST", "/v1/tasks/{name}/pause", Need::Operate, "Start no further runs", || routing::post(act)),
            || {
                describe_change(&[
                    (200, "The task", Content::Json("Task")),
                    (409, "It cannot begin a run now", Content::Problem),
                ])
            },
        )
        .without_body(),
        Endpoint::new(
            Route::new("POST", "/v1/tasks/{name}/resume", Need::Operate, "End a pause", || routing::post(act)),
            || {
                describe_change(&[
                    (200, "The task", Content::Json("Task")),
                    (409, "It cannot begin a run now", Content::Problem),
                ])
            },
        )
        .without_body(),
        Endpoint::new(
            Route::new("POST", "/v1/tasks/{name}/take", Need::Data, "Take the next try, as a worker", || {
                routing::post(take)
            }),
            describe_take,
        )
        .without_body(),
        Endpoint::new(
            Route::new("POST", "/v1/tasks/{name}/beat", Need::Data, "Renew the lease of a try", || routing::post(beat)),
            || {
                with_body(
                    "TaskBeat",
                    json!({ "fence": 7 }),
                    &[(200, "The try goes on", Content::Json("Lease")), FENCED],
                )
            },
        ),
        Endpoint::new(
            Route::new("POST", "/v1/tasks/{name}/done", Need::Data, "Report the end of a try", || routing::post(done)),
            || {
                let example = json!({ "fence": 7, "outcome": "ok", "note": "3,211 rows" });
                with_body("TaskReport", example, &[(204, "Recorded, now or before", Content::Nothing), FENCED])
            },
        ),
        Endpoint::new(
            Route::new("GET", "/v1/programs", Need::Observe, "Programs that send heartbeats", || {
                routing::get(programs)
            }),
            || describe::plain(vec![(200, "All programs by name", Content::Json("Programs"))]),
        ),
        Endpoint::new(
            Route::new("PUT", "/v1/programs/{name}", Need::Data, "The heartbeat of a program", || {
                routing::put(beat_program)
            })
            // A gateway needs a life also if its token is limited to one register.
            .touching(Touches::Each),
            || {
                let renewed = (200, "Its life, and the fences of its tries by task", Content::Json("ProgramLease"));
                let taken = (
                    409,
                    "`name_taken`: another process has this name; `life_over`: its ids in registers went to others, so forget them and begin a new life",
                    Content::Problem,
                );
                with_body("ProgramBeat", json!({ "patience": "10s" }), &[renewed, taken])
            },
        ),
    ],
    schemas: SCHEMAS,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Beat {
    fence: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Report {
    fence: u64,
    outcome: String,
    note: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProgramBeat {
    life: Option<String>,
    patience: Option<String>,
    url: Option<String>,
}

fn name(uri: &Uri) -> Result<String, Problem> {
    path::segment(uri.path(), 2)
}

fn lease(Lease { tick_ms, fence, try_number, good_for_ms }: Lease) -> Json<Value> {
    Json(json!({ "tick": tick_text(tick_ms), "fence": fence, "try": try_number, "good_for_ms": good_for_ms }))
}

/// `GET /v1/tasks`.
pub async fn list(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Json<Value> {
    std::future::ready(Json(json!({ "tasks": node.tasks.views(caller.may(Need::Operate)) }))).await
}

/// `GET /v1/tasks/{name}`.
pub async fn show(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<TaskView>, Problem> {
    Ok(Json(node.tasks.view(&name(&uri)?, caller.may(Need::Operate)).await?))
}

/// `PUT /v1/tasks/{name}`.
pub async fn define(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, Json<TaskView>), Problem> {
    let name = name(&uri)?;
    let is_new = node.tasks.put(&caller, &name, &body::document(&node, &headers, body).await?).await?;
    Ok((if is_new { StatusCode::CREATED } else { StatusCode::OK }, Json(node.tasks.view(&name, true).await?)))
}

/// `DELETE /v1/tasks/{name}`.
pub async fn remove(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    node.tasks.act(&caller, &name(&uri)?, TaskAction::Remove).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /v1/tasks/{name}/run`, `pause` and `resume`.
pub async fn act(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<TaskView>, Problem> {
    let name = name(&uri)?;
    node.tasks.act(&caller, &name, TaskAction::named(&path::segment(uri.path(), 3)?)?).await?;
    Ok(Json(node.tasks.view(&name, true).await?))
}

/// `GET /v1/tasks/{name}/runs`.
pub async fn runs(State(node): State<Node>, uri: Uri) -> Result<Json<RunsView>, Problem> {
    let query = Query::parse(&uri, &["before", "limit"])?;
    let limit = query.number("limit")?.unwrap_or(100);
    if !(1..=LIST_PAGE_MAX).contains(&limit) {
        return Err(TaskError::invalid("limit", format!("{limit} is not between 1 and {LIST_PAGE_MAX}")).into());
    }
    Ok(Json(node.tasks.runs(&name(&uri)?, query.text("before")?, limit).await?))
}

/// `POST /v1/tasks/{name}/take`.
pub async fn take(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, Problem> {
    let name = name(&uri)?;
    let query = Query::parse(&uri, &["as", "wait", "create"])?;
    let life = Life::parse("as", query.text("as")?.unwrap_or_default())?;
    let wait_ms = duration_ms("wait", query.text("wait")?.unwrap_or("0s"), 0..=TASK_WAIT_MS_MAX)?;
    match query.text("create")? {
        Some("always") => node.tasks.ensure_always(&caller, &name).await?,
        Some(_) => return Err(TaskError::invalid("create", "can only be `always`").into()),
        None => {}
    }
    let taken = tokio::select! {
        biased;
        error = node.control.access_lost(&caller) => return Err(error.into()),
        taken = node.tasks.take(&name, life, Duration::from_millis(wait_ms)) => taken?,
    };
    Ok(taken.map_or_else(|| StatusCode::NO_CONTENT.into_response(), |taken| lease(taken).into_response()))
}

/// `POST /v1/tasks/{name}/beat`.
pub async fn beat(State(node): State<Node>, uri: Uri, headers: HeaderMap, body: Body) -> Result<Json<Value>, Problem> {
    let Beat { fence } = body::document(&node, &headers, body).await?;
    Ok(lease(node.tasks.beat(&name(&uri)?, fence).await?))
}

/// `POST /v1/tasks/{name}/done`.
pub async fn done(State(node): State<Node>, uri: Uri, headers: HeaderMap, body: Body) -> Result<StatusCode, Problem> {
    let Report { fence, outcome, note } = body::document(&node, &headers, body).await?;
    let outcome = [Outcome::Ok, Outcome::Failed, Outcome::Unknown].into_iter().find(|known| known.name() == outcome);
    let outcome = outcome.ok_or_else(|| TaskError::invalid("outcome", "is `ok`, `failed` or `unknown`"))?;
    node.tasks.end_try(&name(&uri)?, fence, outcome, &note.unwrap_or_default()).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `GET /v1/programs`.
pub async fn programs(State(node): State<Node>) -> Result<Json<Value>, Problem> {
    Ok(Json(json!({ "programs": node.tasks.programs().await? })))
}

/// `PUT /v1/programs/{name}`.
pub async fn beat_program(
    State(node): State<Node>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Value>, Problem> {
    let ProgramBeat { life, patience, url } = body::document(&node, &headers, body).await?;
    let name = name(&uri)?;
    let is_new = life.is_none();
    let patience_ms = patience.map(|text| duration_ms("patience", &text, PATIENCE_MS)).transpose()?;
    let life = match life {
        Some(text) => Life::parse("life", &text)?,
        None => {
            let random =
                rng::nonzero_u64().map_err(|source| NodeError::Io { doing: "asking for randomness", source })?;
            Life::new(&name, patience_ms.unwrap_or(PATIENCE_MS_DEFAULT), random)?
        }
    };
    if life.name != name || patience_ms.is_some_and(|ms| ms != life.patience_ms) {
        return Err(TaskError::invalid("life", "keeps the name and the patience that it began with").into());
    }
    if url.as_ref().is_some_and(|url| url.len() > PROGRAM_URL_BYTES_MAX || url.contains(char::is_control)) {
        return Err(TaskError::invalid("url", format!("is one line of at most {PROGRAM_URL_BYTES_MAX} bytes")).into());
    }
    let text = life.to_string();
    let (good_for_ms, fences) = node.tasks.beat_program(life, url, is_new).await?;
    Ok(Json(json!({ "life": text, "good_for_ms": good_for_ms, "fences": fences })))
}

fn of_task(responses: &[describe::Answer]) -> Described {
    let refusals = [
        (400, "The request is not understood", Content::Problem),
        (404, "There is no such task", Content::Problem),
        (422, "A field or parameter is unknown or out of range", Content::Problem),
    ];
    describe::plain([&refusals, responses].concat())
}

fn describe_change(responses: &[describe::Answer]) -> Described {
    let failures = describe::removed().responses.into_iter().filter(|(status, ..)| *status >= 500);
    of_task(&failures.chain(responses.iter().copied()).collect::<Vec<_>>())
}

fn describe_take() -> Described {
    let mut life =
        describe::query("as", "The `life` of the program", schema::of("text"), "3f9c0a1b2c3d4e5f.10000.worker");
    life.as_object_mut().map(|life| life.insert("required".to_owned(), true.into()));
    let parameters = vec![
        life,
        describe::query("wait", "How long to wait for a try, at most 60s", schema::of("duration"), "1s"),
        describe::query(
            "create",
            "Makes a task that always runs, where there is none",
            schema::of("\"always\""),
            "always",
        ),
    ];
    let responses = [
        (200, "The try is the caller's", Content::Json("Lease")),
        (204, "There is nothing to do; ask again", Content::Nothing),
        (409, "The task is not for workers, or another process has the program's name", Content::Problem),
    ];
    Described { parameters, ..describe_change(&responses) }
}

fn with_body(schema: &'static str, example: Value, responses: &[describe::Answer]) -> Described {
    let mut described = describe::made(schema, "", example);
    described.responses.retain(|(status, ..)| *status >= 400);
    described.responses.extend(of_task(responses).responses);
    described
}

const SCHEMAS: &str = r#"
Lease = { tick: time, fence: positive, try: positive, good_for_ms: count }
ProgramBeat = { life?: text | null, patience?: duration | null, url?: text | null }
ProgramLease = { life: text, good_for_ms: count, fences: { *: positive } }
Programs = { programs: [{ name: text, node: text, url: text | null, patience: duration, state: "up" | "silent",
    silent_ms: count, tasks: [text] }] }
Run = { tick: time, ticks: count, last_tick: time, by_hand: flag, by: text | null, fence: positive | null,
    try: positive | null, taken_over_from: text | null, began: time | null, ended: time | null, took_ms: count | null,
    outcome: "ok" | "failed" | "unknown" | "missed" | "skipped" | null, note: text }
Runs = { runs: [Run; ..1000], next: text | null, incomplete: text | null }
Task = { name: bucket_name, definition: TaskDefinition, schedule: text,
    state: "running" | "retrying" | "due" | "paused" | "idle", paused: flag, next: time | null, run: Run | null,
    last: Run | null }
TaskBeat = { fence: count }
TaskDefinition = { every?: duration | null, cron?: text | null, zone?: text | null, always?: flag,
    on?: "one" | "each" | null, call?: text | null, late?: duration | null, overlap?: "skip" | "wait" | null,
    tries?: positive | null, limit?: duration | null }
TaskReport = { fence: count, outcome: "ok" | "failed" | "unknown", note?: text | null }
Tasks = { tasks: [Task] }
"#;
