//! Streams data changes to a client as server-sent events, with heartbeats. The stream ends when
//! the client loses access, must renew its authorization, or should move to another node.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::response::Response;
use futures_util::stream;
use serde_json::json;
use tokio::time::{Instant, Interval, MissedTickBehavior};

use crate::problem::Problem;
use crate::sse;
use ringfort_apps::web::LiveStreamGrant;
use ringfort_base::time::WallTime;
use ringfort_features::watch::subscription::{Event, Subscription};
use ringfort_node::Node;
use ringfort_runtime::admission::LongRequestPermit;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::random_u64;
use ringfort_runtime::share::{Pool, SharePermit};

/// The interval of heartbeats. A client that misses a few heartbeats knows that its connection is
/// dead.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// How often an open stream updates its device's last-seen time. Recording every heartbeat would
/// cause contention on the table of last-seen times.
const LAST_SEEN_INTERVAL: Duration = Duration::from_secs(60);
/// Events that are ready are batched into one write. The batch ends once it reaches this size.
const BATCH_BYTES_MAX: usize = 16 * 1024;
/// How long a browser waits before it connects again.
const RECONNECT_DELAY_MS: u64 = 1000;
/// The target rate of reconnections after many streams end at once. Random retry delays spread them
/// out to this rate. Applies only to streams that the deployed app has authorized, because each
/// reconnection runs the app's JavaScript handler.
const RECONNECTS_PER_MS: u64 = 2;

/// A source of server-sent events.
pub trait EventSource: Send + 'static {
    /// Waits for at least one event, and returns the ready events in wire format. Must be
    /// cancel-safe: dropping the future must not lose an event.
    fn next(&mut self) -> impl Future<Output = String> + Send;
}

/// A source that emits an event for each change to a subscribed key.
pub struct KeyChangeSource {
    pub subscription: Subscription,
    pub with_values: bool,
}

impl EventSource for KeyChangeSource {
    async fn next(&mut self) -> String {
        let mut chunk = String::new();
        let mut next_event = Some(self.subscription.next().await);
        while let Some(event) = next_event {
            let (name, data) = match event {
                Event::Change(change) => ("change", change.to_json(self.with_values)),
                // Send an empty object, because clients ignore an event without data.
                Event::Reset => ("reset", "{}".to_owned()),
            };
            chunk.push_str(&format!(
                "id: {}\nevent: {name}\ndata: {data}\n\n",
                self.subscription.last_event_id()
            ));
            next_event = if chunk.len() < BATCH_BYTES_MAX {
                self.subscription.try_next()
            } else {
                None
            };
        }
        chunk
    }
}

struct EventStream<S> {
    node: Node,
    caller: Caller,
    source: S,
    /// The app's authorization, if the client opened this stream through the app.
    grant: Option<Box<LiveStreamGrant>>,
    heartbeats: Interval,
    next_last_seen_update: Instant,
    _permit: LongRequestPermit,
}

/// Responds with the event stream of `source`. Fails with 503 if this node has too many open
/// streams and long polls, and with 429 if a device has used up its quota of open streams.
pub fn respond(node: Node, caller: Caller, source: impl EventSource) -> Result<Response, Problem> {
    open_stream(node, caller, source, None)
}

/// Responds like [`respond`], for a stream that the app has authorized. The app authorizes a stream
/// by calling `ctx.live` in its JavaScript handler.
pub fn respond_for_app(
    node: Node,
    caller: Caller,
    source: KeyChangeSource,
    grant: LiveStreamGrant,
) -> Result<Response, Problem> {
    open_stream(node, caller, source, Some(Box::new(grant)))
}

fn open_stream(
    node: Node,
    caller: Caller,
    source: impl EventSource,
    grant: Option<Box<LiveStreamGrant>>,
) -> Result<Response, Problem> {
    let permit = node.permits.acquire_long_poll(&caller)?;
    let first_heartbeat = Instant::now() + HEARTBEAT_INTERVAL;
    let mut heartbeats = tokio::time::interval_at(first_heartbeat, HEARTBEAT_INTERVAL);
    heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let jitter_range_ms =
        RECONNECT_DELAY_MS.max(node.permits.active_long_polls() as u64 / RECONNECTS_PER_MS);
    let retry_ms = if grant.is_some() {
        RECONNECT_DELAY_MS / 2 + random_u64() % jitter_range_ms
    } else {
        RECONNECT_DELAY_MS
    };

    let event_stream = EventStream {
        node,
        caller,
        source,
        grant,
        heartbeats,
        next_last_seen_update: first_heartbeat,
        _permit: permit,
    };
    let chunks = stream::unfold(
        (Some(event_stream), Some(retry_ms)),
        |(event_stream, retry_ms)| async move {
            let mut event_stream = event_stream?;
            let (mut chunk, has_more_chunks) = event_stream.next_chunk().await;
            if let Some(retry_ms) = retry_ms {
                chunk.insert_str(0, &format!("retry: {retry_ms}\n\n"));
            }

            Some((
                Ok::<Bytes, Infallible>(event_stream.charge_to_quota(chunk)),
                (has_more_chunks.then_some(event_stream), None),
            ))
        },
    );
    Ok(sse::response(Body::from_stream(chunks)))
}

/// A chunk of events that counts against the caller's memory quota until the connection has sent
/// it.
struct ChargedChunk {
    text: String,
    _permit: SharePermit,
}

impl AsRef<[u8]> for ChargedChunk {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

impl<S: EventSource> EventStream<S> {
    /// Charges a large chunk to the caller's memory quota, if the app opened this stream for a
    /// browser. Without this limit, anybody could hold memory by opening a public stream and never
    /// reading it.
    ///
    /// A chunk that exceeds the quota is replaced with a `reset` event, which tells the client that
    /// it has missed changes.
    fn charge_to_quota(&self, text: String) -> Bytes {
        let must_charge = text.len() > 2 * BATCH_BYTES_MAX
            && self
                .grant
                .as_ref()
                .is_some_and(|grant| grant.is_for_browser());
        if !must_charge {
            return text.into();
        }
        let Some(share) = &self.caller.share else {
            return text.into();
        };

        match share.take(Pool::Responses, text.len()) {
            Ok(permit) => Bytes::from_owner(ChargedChunk {
                text,
                _permit: permit,
            }),
            Err(_) => Bytes::from_static(b"event: reset\ndata: {}\n\n"),
        }
    }

    /// Returns the next chunk of the stream, and whether more chunks follow.
    async fn next_chunk(&mut self) -> (String, bool) {
        let Self {
            node,
            caller,
            source,
            grant,
            heartbeats,
            next_last_seen_update,
            ..
        } = self;

        let chunk = tokio::select! {
            biased;
            _ = node.watches.wait_for_forced_end(caller) => None,
            _ = heartbeats.tick() => Some(format!("event: beat\ndata: {}\n\n", json!({ "at": WallTime::now().rfc3339() }))),
            chunk = source.next() => Some(chunk),
        };

        // Check access before every chunk, because a token expires without any notification.
        let end_event = match (node.control.recheck_access(caller), chunk) {
            (Ok(()), Some(chunk))
                if grant
                    .as_ref()
                    .is_none_or(|grant| node.web.is_grant_valid(grant, caller)) =>
            {
                if let Some(device) = &caller.device
                    && Instant::now() >= *next_last_seen_update
                {
                    node.fleets.record_open_stream(device);
                    *next_last_seen_update = Instant::now() + LAST_SEEN_INTERVAL;
                }
                return (chunk, true);
            }
            (Ok(()), Some(_)) => json!({ "reason": "renew" }),
            (Err(NodeError::Forbidden(_)), _) => json!({ "reason": "access" }),
            // Omit the node URLs: a browser that shows the app's pages must not learn the API's
            // addresses.
            _ if grant.as_ref().is_some_and(|grant| grant.is_for_browser()) => {
                json!({ "reason": "moved", "nodes": [] })
            }
            (Ok(()) | Err(_), _) => {
                let node_urls: Vec<String> = node
                    .membership
                    .nodes_for_device(caller.client_ip, None)
                    .into_iter()
                    .map(|other_node| other_node.url)
                    .collect();
                json!({ "reason": "moved", "nodes": node_urls })
            }
        };
        (format!("event: end\ndata: {end_event}\n\n"), false)
    }
}
