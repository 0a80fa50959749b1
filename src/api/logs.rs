//! `/v1/logs`: the log of all nodes from any of them, by page or followed as server-sent events; and `/v1/log-level`, which
//! changes what is logged for a time.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use futures_util::stream;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::describe;
use crate::describe::{Content, Described};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Form, Parameter};
use ringfort_base::limits::{LOG_PAGE_LINES_MAX, LOG_SEARCH_BYTES_MAX};
use ringfort_base::schema;
use ringfort_diagnostics::crashes::view::SilentNode;
use ringfort_diagnostics::logs::merged::{Follower, LevelOrderError, LogPage, LogQuery, SilentView};
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_http::{body, logs, query, sse};
use ringfort_node::Node;
use ringfort_observe::logline::filter::{Filter, SearchError};
use ringfort_proto::access::scope::Need;
use ringfort_proto::diagnostics::search::{Key, Level};
use ringfort_runtime::admission::Permit;
use ringfort_runtime::caller::Caller;

/// Between two looks at the other nodes for who follows their log.
const LOG_FOLLOW_EVERY: Duration = Duration::from_secs(1);

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/logs",
                Need::Observe,
                "The log of all nodes in causal order, by page or followed as server-sent events",
                show,
            )
            .described(describe_logs),
            Route::post(
                "/v1/log-level",
                Need::Operate,
                "Change what is logged of a part of the program, for a time",
                set_level,
            )
            .described(|| {
                let example = json!({ "target": "ringfort::store", "level": "debug", "for": "10m" });
                let responses = [
                    (200, "Changed; nodes on which it is not are named", Content::json::<LevelChanged>()),
                    (400, "Not JSON, or the node is invalid", Content::Problem),
                    (422, "The target, the level or the time is out of range", Content::Problem),
                ];

                describe::plain(&responses).document::<LevelDocument>(example)
            }),
        ],
        in_path: Vec::new(),
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct LevelChanged {
    pub target: String,
    pub level: Level,
    pub for_ms: u64,
    pub refused: Vec<SilentNode>,
}

#[derive(Serialize, Deserialize)]
pub struct SilentEvent {
    pub silent: Vec<SilentView>,
}

/// How long a client waits before it connects again, in milliseconds.
const RETRY_MS: u32 = 2000;

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "LevelWish")]
pub struct LevelDocument {
    pub target: String,
    #[schemars(with = "Level")]
    pub level: String,
    #[serde(rename = "for")]
    #[schemars(transform = schema::duration)]
    pub lasts: String,
    #[schemars(extend("type" = ["integer", "string", "null"]))]
    pub node: Option<Value>,
}

struct Stream {
    node: Node,
    caller: Caller,
    follower: Follower,
    begun: bool,
    silent: Vec<SilentView>,
    _place: Permit,
}

/// A search that cannot be made, as a refusal.
fn refused(error: SearchError) -> Problem {
    Problem::bad_request("bad_parameter", error.to_string())
}

pub async fn show(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Response, Problem> {
    let parsed = parameter::parse(&uri, SHOW_PARAMETERS)?;
    let asked = logs::read(&node, &parsed)?;
    if parsed.flag("follow")? {
        return follow(node, caller, &headers, asked);
    }
    let page = node.log_search.page(&asked).await.map_err(refused)?;
    Ok(Json(page).into_response())
}

fn follow(node: Node, caller: Caller, headers: &HeaderMap, asked: LogQuery) -> Result<Response, Problem> {
    Filter::new(asked.search.clone(), asked.after, asked.before).map_err(refused)?;
    let last = headers.get("last-event-id").and_then(|id| Key::parse(id.to_str().ok()?));
    let place = node.permits.enter_events(&caller)?;
    let follower = Follower::new(LogQuery { after: last.or(asked.after), before: None, ..asked });
    let stream = Stream { node, caller, follower, begun: false, silent: Vec::new(), _place: place };
    let pieces = stream::unfold(stream, |mut stream| async {
        let piece = stream.next().await?;
        Some((Ok::<Bytes, Infallible>(piece.into()), stream))
    });
    Ok(sse::answer(Body::from_stream(pieces)))
}

impl Stream {
    async fn next(&mut self) -> Option<String> {
        if self.begun {
            tokio::select! {
                () = tokio::time::sleep(LOG_FOLLOW_EVERY) => {}
                () = self.node.stopping.begun() => return None,
            }
        }
        if !self.node.access.is_still_allowed(&self.caller, Need::Observe) {
            return None;
        }
        let page = self.follower.next(&self.node.log_search).await;
        // A comment is a sign of life.
        let mut piece = if self.begun { ": beat\n\n".to_owned() } else { format!("retry: {RETRY_MS}\n\n") };
        self.begun = true;
        self.write(&page, &mut piece);
        Some(piece)
    }

    fn write(&mut self, page: &LogPage, piece: &mut String) {
        if page.silent != self.silent {
            self.silent.clone_from(&page.silent);
            let data = json!(SilentEvent { silent: page.silent.clone() });
            piece.push_str(&format!("event: silent\ndata: {data}\n\n"));
        }
        for line in &page.lines {
            let data = serde_json::to_string(line).unwrap_or_default();
            piece.push_str(&format!("id: {}\nevent: line\ndata: {data}\n\n", line.record.key()));
        }
    }
}

pub async fn set_level(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Json<LevelChanged>, Problem> {
    let (parts, body) = request.into_parts();
    let document: LevelDocument = body::document(&node, &parts.headers, body).await?;
    let level = Level::parse(&document.level).ok_or_else(|| {
        Problem::unprocessable("out_of_range", "level: one of error, warn, info, debug and trace; nothing was changed")
    })?;
    let for_ms = query::ttl_ms("for", &document.lasts)?;
    let named = match &document.node {
        None | Some(Value::Null) => None,
        Some(Value::String(name)) => Some(name.clone()),
        Some(other) => Some(other.to_string()),
    };
    let on = logs::named(&node, named.as_deref())?;
    tracing::info!(caller = &*caller.name, part = document.target, level = level.name(), "a level is to be changed");
    let refused = node.log_search.set_level(&caller, on, &document.target, level, for_ms).await;
    let refused = refused.map_err(|error| match error {
        LevelOrderError::Level(error) => Problem::unprocessable("out_of_range", error.to_string()),
        LevelOrderError::Node(error) => error.into(),
    })?;
    let refused = refused.into_iter().map(|(node, reason)| SilentNode { node, reason }).collect();
    Ok(Json(LevelChanged { target: document.target, level, for_ms, refused }))
}

const SHOW_PARAMETERS: &[Parameter] = &[
    parameter::query("node", "Of this node, by number or name [default: all]", Form::TextUpTo(64), "2"),
    parameter::query(
        "level",
        "This level and more important ones",
        Form::Other(|| json!({ "enum": Level::ALL })),
        "warn",
    ),
    parameter::query(
        "target",
        "This part of the program and all under it",
        Form::TextUpTo(LOG_SEARCH_BYTES_MAX),
        "ringfort::store",
    ),
    parameter::query(
        "text",
        "Lines with this text in the message, a field or a span",
        Form::TextUpTo(LOG_SEARCH_BYTES_MAX),
        "lease",
    ),
    parameter::query(
        "regex",
        "Lines in which this expression fits the message, a field or a span",
        Form::TextUpTo(LOG_SEARCH_BYTES_MAX),
        "no (lease|leader)",
    ),
    parameter::query("since", "From then on: an instant, or how long ago", Form::TextUpTo(32), "10m"),
    parameter::query("until", "Up to then", Form::TextUpTo(32), "2026-11-20T15:36:30Z"),
    parameter::query(
        "after",
        "Lines behind this one, the oldest first: `next` or `newest` of a page",
        Form::TextUpTo(64),
        "019ac2d56b000001.3.17",
    ),
    parameter::query(
        "before",
        "Lines before this one, the newest of them: `next` of a page",
        Form::TextUpTo(64),
        "019ac2d56b000001.3.17",
    ),
    parameter::query("limit", "Lines at most", Form::UpTo(LOG_PAGE_LINES_MAX), "100"),
    parameter::query("follow", "true: go on with new lines as server-sent events", Form::TRUE_OR_FALSE, "false"),
    parameter::header(
        "Last-Event-ID",
        "With follow: only lines behind this one",
        Form::TextUpTo(64),
        "019ac2d56b000001.3.17",
    ),
];

fn describe_logs() -> Described {
    let responses = [
        (
            200,
            "Lines of all nodes, the earliest first; nodes that did not answer are named, with who has their last lines. \
             Followed: each line as an event `line` with an id, and `silent` when other nodes do not answer",
            Content::JsonOrEvents(describe::schema::<LogPage>()),
        ),
        (503, "As many streams as may be are open, or the node is stopping", Content::Problem),
    ];
    describe::plain(&responses).taking(SHOW_PARAMETERS)
}
