//! `/v1/events` streams cluster events, such as a node's join or an alarm, as server-sent events
//! (SSE). The stream first replays the events after `Last-Event-ID`, and then sends new events. It
//! ends when the node stops or the caller loses access.

use std::convert::Infallible;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use futures_util::stream;
use serde_json::json;
use tokio::sync::watch;

use crate::describe::{self, Content, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Parameter, ParameterType};
use ringfort_diagnostics::timeline::events::{EventBatch, EventId};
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
                stream_events,
            )
            .described(describe_events),
        ],
        path_parameters: Vec::new(),
    }
}

/// How long a client waits before it connects again, in milliseconds.
const RECONNECT_DELAY_MS: u32 = 2000;

/// The state of one client's event stream.
struct EventStream {
    node: Node,
    caller: Caller,
    /// The last event that the client has received. If `None`, the next chunk starts with the
    /// oldest retained event.
    last_event_id: Option<EventId>,
    new_event_signal: watch::Receiver<u64>,
    /// Wakes the stream periodically, so that it rechecks access and sends a keep-alive.
    heartbeat: watch::Receiver<u64>,
    /// Whether the stream keeps sending new events. If false, it ends after its first chunk.
    follows_new_events: bool,
    has_sent_chunk: bool,
    has_ended: bool,
    _permit: Permit,
}

pub async fn stream_events(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Response, Problem> {
    let query = parameter::parse(&uri, EVENTS_PARAMETERS)?;
    let follows_new_events = match query.text("follow")? {
        None | Some("true") => true,
        Some("false") => false,
        Some(_) => {
            return Err(Problem::bad_parameter("`follow` is true or false"));
        }
    };

    let permit = node.permits.acquire_event_stream(&caller)?;
    let last_event_id = headers.get("last-event-id").map(|header| {
        // Replace a malformed id with one that matches no event. The client then gets a `missed`
        // event, which tells it that the stream may have a gap.
        let unknown_id = EventId {
            node: node.cluster.identity.node,
            incarnation: 0,
            seq: u64::MAX,
        };
        header
            .to_str()
            .ok()
            .and_then(EventId::parse)
            .unwrap_or(unknown_id)
    });

    let new_event_signal = node.timeline.watch_new_events();
    let heartbeat = node.sampler.sample_counter();
    let stream = EventStream {
        node,
        caller,
        last_event_id,
        new_event_signal,
        heartbeat,
        follows_new_events,
        has_sent_chunk: false,
        has_ended: false,
        _permit: permit,
    };

    let chunks = stream::unfold(stream, |mut stream| async {
        let chunk = stream.next_chunk().await?;
        Some((Ok::<Bytes, Infallible>(chunk.into()), stream))
    });
    Ok(sse::response(Body::from_stream(chunks)))
}

impl EventStream {
    /// Waits for the next chunk to send. Returns `None` at the end of the stream.
    async fn next_chunk(&mut self) -> Option<String> {
        if self.has_ended {
            return None;
        }

        if self.has_sent_chunk {
            tokio::select! {
                signal_result = self.new_event_signal.changed() => signal_result.ok()?,
                heartbeat_result = self.heartbeat.changed() => heartbeat_result.ok()?,
                () = self.node.stopping.wait_until_begun() => return None,
            }
        }

        self.has_ended = !self.follows_new_events;
        if !self
            .node
            .access
            .is_still_allowed(&self.caller, Need::Observe)
        {
            return None;
        }

        self.new_event_signal.mark_unchanged();
        let mut chunk = begin_chunk(self.has_sent_chunk);
        self.has_sent_chunk = true;

        let batch = self.node.timeline.events_after(self.last_event_id);
        self.last_event_id = Some(batch.last_id);
        append_events(&batch, &mut chunk);
        Some(chunk)
    }
}

/// Returns the first lines of a chunk of server-sent events. The stream's first chunk sets the
/// reconnection delay. Each later chunk starts with an SSE comment that serves as a keep-alive.
pub(crate) fn begin_chunk(has_sent_chunk: bool) -> String {
    if has_sent_chunk {
        ": beat\n\n".to_owned()
    } else {
        format!("retry: {RECONNECT_DELAY_MS}\n\n")
    }
}

/// Appends the batch's events in SSE format. If earlier events are no longer available, first
/// appends an event of type `missed`.
fn append_events(batch: &EventBatch, chunk: &mut String) {
    if batch.has_missed_events {
        let text = "events before these are not known here: they are no longer retained, or came from another node or \
            from before a restart; read /v1/members, /v1/ring and /v1/status for the current state";
        chunk.push_str(&format!(
            "event: missed\ndata: {}\n\n",
            json!({ "text": text })
        ));
    }

    for event in &batch.events {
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
        (200, description, Content::ServerSentEvents),
        response::problem(503, "Too many streams are open, or the node is stopping"),
    ];
    describe::from_responses(&responses).with_parameters(EVENTS_PARAMETERS)
}
