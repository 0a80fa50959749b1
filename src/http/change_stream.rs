//! Sends changes as server-sent events, with a heartbeat, until the client loses access or should move to another node.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::response::Response;
use futures_util::stream;
use serde_json::json;
use tokio::time::{Instant, Interval, MissedTickBehavior};

use crate::problem::Problem;
use crate::sse;
use ringfort_base::time::WallTime;
use ringfort_features::watch::subscription::{Event, Subscription};
use ringfort_node::Node;
use ringfort_runtime::admission::WaitPlace;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

/// A client that receives nothing for a few beats knows that its connection is dead.
const BEAT: Duration = Duration::from_secs(5);
/// Events that are ready share one write, up to this size.
const PIECE_BYTES: usize = 16 * 1024;
/// How long a browser waits before it connects again.
const RETRY: &str = "retry: 1000\n\n";

pub trait Source: Send + 'static {
    /// Waits for at least one event, and returns it in wire format. Dropping the future must lose none.
    fn next(&mut self) -> impl Future<Output = String> + Send;
}

/// The changes of keys.
pub struct Keys {
    pub subscription: Subscription,
    pub with_values: bool,
}

impl Source for Keys {
    async fn next(&mut self) -> String {
        let mut piece = String::new();
        let mut next = Some(self.subscription.next().await);
        while let Some(event) = next {
            let (name, data) = match event {
                Event::Change(change) => ("change", change.json(self.with_values)),
                // Clients drop an event without data.
                Event::Reset => ("reset", "{}".to_owned()),
            };
            piece.push_str(&format!("id: {}\nevent: {name}\ndata: {data}\n\n", self.subscription.id()));
            next = if piece.len() < PIECE_BYTES { self.subscription.ready() } else { None };
        }
        piece
    }
}

struct Stream<S> {
    node: Node,
    caller: Caller,
    source: S,
    beats: Interval,
    _place: WaitPlace,
}

/// Fails with 503 if too many clients wait at this node, and with 429 if a device has used up its share.
pub fn answer(node: Node, caller: Caller, source: impl Source) -> Result<Response, Problem> {
    let place = node.permits.enter_long_poll(&caller)?;
    let mut beats = tokio::time::interval_at(Instant::now() + BEAT, BEAT);
    beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let open = Stream { node, caller, source, beats, _place: place };
    let pieces = stream::unfold((Some(open), RETRY), |(open, before)| async move {
        let mut open = open?;
        let (piece, goes_on) = open.next().await;
        Some((Ok::<Bytes, Infallible>(format!("{before}{piece}").into()), (goes_on.then_some(open), "")))
    });
    Ok(sse::answer(Body::from_stream(pieces)))
}

impl<S: Source> Stream<S> {
    /// The next piece, and whether more follow.
    async fn next(&mut self) -> (String, bool) {
        let Self { node, caller, source, beats, .. } = self;
        let piece = tokio::select! {
            biased;
            _ = node.watches.dismissed(caller) => None,
            _ = beats.tick() => Some(format!("event: beat\ndata: {}\n\n", json!({ "at": WallTime::now().rfc3339() }))),
            piece = source.next() => Some(piece),
        };
        // Check again, because a token can also expire.
        let end = match (node.control.recheck_access(caller), piece) {
            (Ok(()), Some(piece)) => return (piece, true),
            (Err(NodeError::Forbidden(_)), _) => json!({ "reason": "access" }),
            (Ok(()) | Err(_), _) => {
                let nodes: Vec<String> =
                    node.membership.nodes_for(caller.from, None).into_iter().map(|other| other.url).collect();
                json!({ "reason": "moved", "nodes": nodes })
            }
        };
        (format!("event: end\ndata: {end}\n\n"), false)
    }
}
