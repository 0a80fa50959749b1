//! `/v1/logs` serves the merged log of all nodes, page by page or as server-sent events.
//! `/v1/log-level` changes a log level temporarily.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use futures_util::stream;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::describe::{self, Content, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::events;
use crate::json_body::JsonBody;
use crate::parameter::{self, Parameter, ParameterType};
use crate::refusal::out_of_range;
use ringfort_base::limits::{LOG_PAGE_LINES_MAX, LOG_SEARCH_BYTES_MAX};
use ringfort_base::schema;
use ringfort_diagnostics::crashes::view::SilentNode;
use ringfort_diagnostics::log_search::{LogFollower, LogPage, LogQuery, SetLevelError, SilentView};
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_http::{logs, query, sse};
use ringfort_node::Node;
use ringfort_observe::logline::filter::{Filter, SearchError};
use ringfort_proto::access::scope::Need;
use ringfort_proto::diagnostics::search::{Level, LineKey};
use ringfort_runtime::admission::Permit;
use ringfort_runtime::caller::Caller;

/// While a client follows the log, this node polls the cluster for new lines at this interval.
const FOLLOW_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/logs",
                Need::Observe,
                "Read or follow the log of all nodes, in causal order",
                show_logs,
            )
            .described(describe_logs),
            Route::post(
                "/v1/log-level",
                Need::Operate,
                "Change a module's log level temporarily",
                set_level,
            )
            .described(|| {
                let example =
                    json!({ "target": "ringfort::store", "level": "debug", "for": "10m" });
                let responses = [
                    response::json::<SetLogLevelResponse>(
                        200,
                        "The new level; `refused` lists nodes that did not apply it",
                    ),
                    response::problem(400, "The body is not JSON, or the node is invalid"),
                    response::problem(422, "The target, level or duration is out of range"),
                ];

                describe::from_responses(&responses).json_body::<SetLogLevelRequest>(example)
            }),
        ],
        path_parameters: Vec::new(),
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "LevelChanged")]
pub struct SetLogLevelResponse {
    /// The module whose log level was changed.
    pub target: String,
    pub level: Level,
    /// How long the new level applies.
    #[serde(rename = "for_ms")]
    pub duration_ms: u64,
    /// The nodes that did not apply the new level, each with the reason.
    #[serde(rename = "refused")]
    pub failed_nodes: Vec<SilentNode>,
}

/// The payload of the server-sent event named `silent`. It lists the nodes that do not respond to
/// log queries.
#[derive(Serialize, Deserialize)]
pub struct UnresponsiveNodesEvent {
    #[serde(rename = "silent")]
    pub unresponsive_nodes: Vec<SilentView>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetLogLevelRequest {
    /// The module whose log level to change, such as `ringfort::store`.
    pub target: String,
    #[schemars(with = "Level")]
    pub level: String,
    /// How long the new level applies, such as `10m`.
    #[serde(rename = "for")]
    #[schemars(transform = schema::duration)]
    pub lasts: String,
    /// The number or name of the node on which to change the level. Defaults to all nodes.
    #[schemars(extend("type" = ["integer", "string", "null"]))]
    pub node: Option<Value>,
}

/// The state of one client that follows the log, as with `tail -f`.
struct LogStream {
    node: Node,
    caller: Caller,
    follower: LogFollower,
    has_sent_chunk: bool,
    /// The nodes listed in the most recent `silent` event. Another `silent` event is sent only if
    /// this list changes.
    unresponsive_nodes: Vec<SilentView>,
    _permit: Permit,
}

/// Converts the error of an invalid search into a 400 response.
fn search_error_to_problem(error: SearchError) -> Problem {
    Problem::bad_parameter(error.to_string())
}

pub async fn show_logs(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Response, Problem> {
    let parameters = parameter::parse(&uri, SHOW_LOGS_PARAMETERS)?;
    let log_query = logs::parse_filter(&node, &parameters)?;
    if parameters.flag("follow")? {
        return follow_log(node, caller, &headers, log_query);
    }

    let page = node
        .log_search
        .search_page(&log_query)
        .await
        .map_err(search_error_to_problem)?;
    Ok(Json(page).into_response())
}

/// Streams new log lines as server-sent events. With a `Last-Event-ID` header, the stream resumes
/// after that line.
fn follow_log(
    node: Node,
    caller: Caller,
    headers: &HeaderMap,
    log_query: LogQuery,
) -> Result<Response, Problem> {
    // Validate the search now, while the response can still be a 400.
    Filter::new(log_query.search.clone(), log_query.after, log_query.before)
        .map_err(search_error_to_problem)?;

    let resume_cursor = headers
        .get("last-event-id")
        .filter(|id| !id.is_empty())
        .map(|id| {
            let key = id.to_str().ok().and_then(LineKey::parse);
            key.ok_or_else(|| {
                Problem::bad_parameter("Last-Event-ID: give the id of a line of this stream")
            })
        })
        .transpose()?;

    let permit = node.permits.acquire_event_stream(&caller)?;
    let follower = LogFollower::new(LogQuery {
        after: resume_cursor.or(log_query.after),
        before: None,
        ..log_query
    });
    let stream = LogStream {
        node,
        caller,
        follower,
        has_sent_chunk: false,
        unresponsive_nodes: Vec::new(),
        _permit: permit,
    };

    let chunks = stream::unfold(stream, |mut stream| async {
        let chunk = stream.next_chunk().await?;
        Some((Ok::<Bytes, Infallible>(chunk.into()), stream))
    });
    Ok(sse::response(Body::from_stream(chunks)))
}

impl LogStream {
    /// Returns the next chunk of events, or `None` once the node stops or the caller loses access.
    async fn next_chunk(&mut self) -> Option<String> {
        if self.has_sent_chunk {
            tokio::select! {
                () = tokio::time::sleep(FOLLOW_POLL_INTERVAL) => {}
                () = self.node.stopping.wait_until_begun() => return None,
            }
        }

        if !self
            .node
            .access
            .is_still_allowed(&self.caller, Need::Observe)
        {
            return None;
        }

        let page = self.follower.next_page(&self.node.log_search).await;
        let mut chunk = events::begin_chunk(self.has_sent_chunk);
        self.has_sent_chunk = true;
        self.append_events(&page, &mut chunk);
        Some(chunk)
    }

    fn append_events(&mut self, page: &LogPage, chunk: &mut String) {
        if page.unresponsive_nodes != self.unresponsive_nodes {
            self.unresponsive_nodes.clone_from(&page.unresponsive_nodes);
            let data = json!(UnresponsiveNodesEvent {
                unresponsive_nodes: page.unresponsive_nodes.clone()
            });
            chunk.push_str(&format!("event: silent\ndata: {data}\n\n"));
        }

        for line in &page.lines {
            let data = serde_json::to_string(line).unwrap_or_default();
            chunk.push_str(&format!(
                "id: {}\nevent: line\ndata: {data}\n\n",
                line.record.key()
            ));
        }
    }
}

pub async fn set_level(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    JsonBody(request): JsonBody<SetLogLevelRequest>,
) -> Result<Json<SetLogLevelResponse>, Problem> {
    let level = Level::parse(&request.level).ok_or_else(|| {
        out_of_range("level: one of error, warn, info, debug and trace; nothing was changed")
    })?;
    let duration_ms = query::ttl_ms("for", &request.lasts)?;

    let node_name = match &request.node {
        None | Some(Value::Null) => None,
        Some(Value::String(name)) => Some(name.clone()),
        Some(node_id) => Some(node_id.to_string()),
    };
    let target_node = logs::resolve_node(&node, node_name.as_deref())?;

    tracing::info!(
        caller = &*caller.name,
        part = request.target,
        level = level.name(),
        "a level is to be changed"
    );
    let result = node
        .log_search
        .set_level(&caller, target_node, &request.target, level, duration_ms)
        .await;
    let node_failures = result.map_err(|error| match error {
        SetLevelError::InvalidLevel(error) => out_of_range(error.to_string()),
        SetLevelError::Audit(error) => error.into(),
    })?;

    let failed_nodes = node_failures
        .into_iter()
        .map(|(node, reason)| SilentNode { node, reason })
        .collect();
    Ok(Json(SetLogLevelResponse {
        target: request.target,
        level,
        duration_ms,
        failed_nodes,
    }))
}

const SHOW_LOGS_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "node",
        "Only this node, by number or name [default: all]",
        ParameterType::TextUpTo(64),
        "2",
    ),
    parameter::query(
        "level",
        "The minimum severity",
        ParameterType::Other(|| json!({ "enum": Level::ALL })),
        "warn",
    ),
    parameter::query(
        "target",
        "Only this module and its submodules",
        ParameterType::TextUpTo(LOG_SEARCH_BYTES_MAX),
        "ringfort::store",
    ),
    parameter::query(
        "text",
        "Lines with this text in the message, a field or a span",
        ParameterType::TextUpTo(LOG_SEARCH_BYTES_MAX),
        "lease",
    ),
    parameter::query(
        "regex",
        "Lines whose message, field or span matches this regex",
        ParameterType::TextUpTo(LOG_SEARCH_BYTES_MAX),
        "no (lease|leader)",
    ),
    parameter::query(
        "since",
        "Start time: a timestamp, or a duration before now",
        ParameterType::TextUpTo(32),
        "10m",
    ),
    parameter::query(
        "until",
        "End time, in the format of `since`",
        ParameterType::TextUpTo(32),
        "2026-11-20T15:36:30Z",
    ),
    parameter::query(
        "after",
        "Return the oldest lines after this cursor, which is a page's `next` or `newest`",
        ParameterType::TextUpTo(64),
        "019ac2d56b000001.3.17",
    ),
    parameter::query(
        "before",
        "Return the newest lines before this cursor, which is a page's `next`",
        ParameterType::TextUpTo(64),
        "019ac2d56b000001.3.17",
    ),
    parameter::query(
        "limit",
        "Maximum lines per page",
        ParameterType::IntegerUpTo(LOG_PAGE_LINES_MAX),
        "100",
    ),
    parameter::query(
        "follow",
        "If true, stream new lines as server-sent events",
        ParameterType::TRUE_OR_FALSE,
        "false",
    ),
    parameter::header(
        "Last-Event-ID",
        "With `follow`: resume after this line",
        ParameterType::TextUpTo(64),
        "019ac2d56b000001.3.17",
    ),
];

fn describe_logs() -> OperationSpec {
    let responses = [
        (
            200,
            "Log lines, oldest first. `silent` lists the nodes that did not respond, and which node has their last \
             lines. With `follow`, each line is a `line` event with an id, and a `silent` event reports changes to \
             that list",
            Content::JsonOrEvents(describe::schema::<LogPage>()),
        ),
        response::problem(503, "Too many streams are open, or the node is stopping"),
    ];
    describe::from_responses(&responses).with_parameters(SHOW_LOGS_PARAMETERS)
}
