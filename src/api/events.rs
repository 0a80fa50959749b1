//! `/v1/events` streams server-sent events. It replays those after the caller's last one, then follows. The stream ends
//! when the node stops or the caller loses access.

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
use crate::describe::{Content, Described};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Form, Parameter};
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
                "What happened in the cluster, as this node sees it; server-sent events",
                events,
            )
            .described(describe_events),
        ],
        in_path: Vec::new(),
    }
}

/// How long a client waits before it connects again, in milliseconds.
const RETRY_MS: u32 = 2000;

struct Stream {
    node: Node,
    caller: Caller,
    after: Option<EventId>,
    events: watch::Receiver<u64>,
    beat: watch::Receiver<u64>,
    follows: bool,
    begun: bool,
    ended: bool,
    _place: Permit,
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
        Some(_) => return Err(Problem::bad_request("bad_parameter", "`follow` is true or false")),
    };
    let place = node.permits.enter_events(&caller)?;
    let after = headers.get("last-event-id").map(|id| id.to_str().ok().and_then(EventId::parse));
    // What is no id of ours is one of which nothing is known.
    let after = after.map(|id| id.unwrap_or(EventId { node: node.cluster.who.node, start: 0, seq: u64::MAX }));
    let events = node.timeline.new_events();
    let beat = node.sampler.beat();
    let stream = Stream { node, caller, after, events, beat, follows, begun: false, ended: false, _place: place };
    let pieces = stream::unfold(stream, |mut stream| async {
        let piece = stream.next().await?;
        Some((Ok::<Bytes, Infallible>(piece.into()), stream))
    });
    Ok(sse::answer(Body::from_stream(pieces)))
}

impl Stream {
    /// What is to be sent next; `None` at the end.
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
        if !self.node.access.is_still_allowed(&self.caller, Need::Observe) {
            return None;
        }
        self.events.mark_unchanged();
        // Also a sign of life.
        let mut piece = if self.begun { ": beat\n\n".to_owned() } else { format!("retry: {RETRY_MS}\n\n") };
        self.begun = true;
        let following = self.node.timeline.events_after(self.after);
        self.after = Some(following.last);
        write(&following, &mut piece);
        Some(piece)
    }
}

fn write(following: &Following, piece: &mut String) {
    if following.missed {
        let text = "events before these are not known here: they are not kept any more, or were told by another node or \
                    before a restart; ask /v1/members, /v1/ring and /v1/status for what is now";
        piece.push_str(&format!("event: missed\ndata: {}\n\n", json!({ "text": text })));
    }
    for event in &following.events {
        let data = serde_json::to_string(event).unwrap_or_default();
        piece.push_str(&format!("id: {}\nevent: {}\ndata: {data}\n\n", event.id, event.kind));
    }
}

const EVENTS_PARAMETERS: &[Parameter] = &[
    parameter::query("follow", "false: end behind what is kept", Form::TRUE_OR_FALSE, "false"),
    parameter::header(
        "Last-Event-ID",
        "Only events behind this one [default: all that are kept]",
        Form::TextUpTo(64),
        "1.3.42",
    ),
];

fn describe_events() -> Described {
    let told = "Each event with an `id`, its kind as `event`, and as `data` a document with `id`, `kind`, `at`, `node` (null where \
                it is about none), `code` (of an alarm) and `text`. Kinds: node_started, member_joined, member_moved, member_up, \
                member_suspect, member_down, member_stopping, member_gone, member_leaving, member_removed, member_drained, \
                member_undrained, plan_staged, plan_cleared, layout_committed, layout_phase, layout_at_rest, crash, \
                alarm_raised, alarm_cleared; more may come. `missed` has no id: there was more than what follows. A comment every few \
                seconds is a sign of life";
    let responses = [
        (200, told, Content::Events),
        (503, "As many streams as may be are open, or the node is stopping", Content::Problem),
    ];
    describe::plain(&responses).taking(EVENTS_PARAMETERS)
}
