//! `/v1/events` streams cluster events as server-sent events. It replays the events after
//! `Last-Event-ID`, then sends new ones. The stream ends when the node stops or the caller loses
//! access.

use std::convert::Infallible;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use futures_util::stream;
use serde_json::json;
use tokio::sync::watch;

use crate::describe;
use crate::describe::{Content, OperationSpec};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Parameter, ParameterType};
use ringfort_diagnostics::events::{EventId, Following};
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_http::sse;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::admission::Permit;
use ringfort_runtime::caller::Caller;

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/events",
                Need::Observe,
                "Stream cluster events as this node sees them",
                events,
            )
            .described(describe_events),
        ],
        in_path: Vec::new(),
    }
}

/// How long a client waits before it connects again, in milliseconds.
const RECONNECT_DELAY_MS: u32 = 2000;

struct EventStream {
    node: Node,
    caller: Caller,
    after: Option<EventId>,
    events: watch::Receiver<u64>,
    beat: watch::Receiver<u64>,
    follows: bool,
    begun: bool,
    ended: bool,
    _permit: Permit,
}

pub async fn events(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Response, Problem> {
    let query = parameter::parse(&uri, EVENTS_PARAMETERS)?;
    let follows = match query.text("follow")? {
        None | Some("true") => true,
        Some("false") => false,
        Some(_) => {
            return Err(Problem::bad_request(
                "bad_parameter",
                "`follow` is true or false",
            ));
        }
    };

    let permit = node.permits.enter_events(&caller)?;
    let after = headers
        .get("last-event-id")
        .map(|id| id.to_str().ok().and_then(EventId::parse));
    // Treat a malformed id like an unknown one, so that the client gets a `missed` event.
    let after = after.map(|id| {
        id.unwrap_or(EventId {
            node: node.cluster.who.node,
            start: 0,
            seq: u64::MAX,
        })
    });

    let events = node.timeline.new_events();
    let beat = node.sampler.beat();
    let stream = EventStream {
        node,
        caller,
        after,
        events,
        beat,
        follows,
        begun: false,
        ended: false,
        _permit: permit,
    };
    let chunks = stream::unfold(stream, |mut stream| async {
        let chunk = stream.next().await?;
        Some((Ok::<Bytes, Infallible>(chunk.into()), stream))
    });
    Ok(sse::answer(Body::from_stream(chunks)))
}

impl EventStream {
    /// Waits for the next chunk to send. Returns `None` at the end of the stream.
    async fn next(&mut self) -> Option<String> {
        if self.ended {
            return None;
        }
        if self.begun {
            tokio::select! {
                event = self.events.changed() => event.ok()?,
                beat = self.beat.changed() => beat.ok()?,
                () = self.node.stopping.begun() => return None,
            }
        }

        self.ended = !self.follows;
        if !self
            .node
            .access
            .is_still_allowed(&self.caller, Need::Observe)
        {
            return None;
        }

        self.events.mark_unchanged();
        // The SSE comment `: beat` serves as a keep-alive.
        let mut chunk = if self.begun {
            ": beat\n\n".to_owned()
        } else {
            format!("retry: {RECONNECT_DELAY_MS}\n\n")
        };
        self.begun = true;
        let following = self.node.timeline.events_after(self.after);
        self.after = Some(following.last);
        append_events(&following, &mut chunk);
        Some(chunk)
    }
}

fn append_events(following: &Following, chunk: &mut String) {
    if following.missed {
        let text = "events before these are not known here: they are no longer retained, or came from another node or \
            from before a restart; read /v1/members, /v1/ring and /v1/status for the current state";
        chunk.push_str(&format!(
            "event: missed\ndata: {}\n\n",
            json!({ "text": text })
        ));
    }
    for event in &following.events {
        let data = serde_json::to_string(event).unwrap_or_default();
        chunk.push_str(&format!(
            "id: {}\nevent: {}\ndata: {data}\n\n",
            event.id, event.kind
        ));
    }
}

const EVENTS_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "follow",
        "If false, end the stream after the retained events",
        ParameterType::TRUE_OR_FALSE,
        "false",
    ),
    parameter::header(
        "Last-Event-ID",
        "Only events after this one [default: all retained events]",
        ParameterType::TextUpTo(64),
        "1.3.42",
    ),
];

fn describe_events() -> OperationSpec {
    let description = "Server-sent events. Each has an `id`, its kind as `event`, and JSON `data` with `id`, `kind`, \
        `at`, `node` (null if it concerns no node), `code` (for alarms) and `text`. Kinds: node_started, \
        member_joined, member_moved, member_up, member_suspect, member_down, member_stopping, member_gone, \
        member_leaving, member_removed, member_drained, member_undrained, plan_staged, plan_cleared, \
        layout_committed, layout_phase, layout_at_rest, crash, alarm_raised, alarm_cleared; more may be added. \
        `missed` has no id, and means that earlier events are unavailable. A keep-alive comment is sent every few \
        seconds";
    let responses = [
        (200, description, Content::Events),
        (
            503,
            "Too many streams are open, or the node is stopping",
            Content::Problem,
        ),
    ];
    describe::from_responses(&responses).with_parameters(EVENTS_PARAMETERS)
}
