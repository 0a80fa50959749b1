//! Sends changes as server-sent events, with a heartbeat, until the client loses access or should
//! move to another node.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::response::Response;
use futures_util::stream;
use serde_json::json;
use tokio::time::{Instant, Interval, MissedTickBehavior};

use crate::problem::Problem;
use crate::sse;
use ringfort_apps::web::LiveGrant;
use ringfort_base::time::WallTime;
use ringfort_features::watch::subscription::{Event, Subscription};
use ringfort_node::Node;
use ringfort_runtime::admission::WaitPermit;
use ringfort_runtime::admission::share::{Part, Pool};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::view::draw;
use ringfort_runtime::error::NodeError;

/// A client that receives nothing for a few beats knows that its connection is dead.
const BEAT: Duration = Duration::from_secs(5);
/// How often an open stream counts as a contact of its device. Each beat would contend for the
/// table of contacts.
const CONTACT_INTERVAL: Duration = Duration::from_secs(60);
/// Events that are ready share one write, up to this size.
const PIECE_BYTES: usize = 16 * 1024;
/// How long a browser waits before it connects again.
const RETRY_MS: u64 = 1000;
/// Each return to a stream of the app costs a call, so its clients return at about this rate.
const RETURNS_PER_MS: u64 = 2;

pub trait Source: Send + 'static {
    /// Waits for at least one event, and returns it in wire format. Dropping the future must lose
    /// none.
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
            piece.push_str(&format!(
                "id: {}\nevent: {name}\ndata: {data}\n\n",
                self.subscription.id()
            ));
            next = if piece.len() < PIECE_BYTES {
                self.subscription.ready()
            } else {
                None
            };
        }
        piece
    }
}

struct Stream<S> {
    node: Node,
    caller: Caller,
    source: S,
    grant: Option<Box<LiveGrant>>,
    beats: Interval,
    contact_due: Instant,
    _place: WaitPermit,
}

/// Fails with 503 if too many clients wait at this node, and with 429 if a device has used up its
/// share.
pub fn answer(node: Node, caller: Caller, source: impl Source) -> Result<Response, Problem> {
    open(node, caller, source, None)
}

/// Like [`answer`], for `ctx.live`.
pub fn answer_for_app(
    node: Node,
    caller: Caller,
    source: Keys,
    grant: LiveGrant,
) -> Result<Response, Problem> {
    open(node, caller, source, Some(Box::new(grant)))
}

fn open(
    node: Node,
    caller: Caller,
    source: impl Source,
    grant: Option<Box<LiveGrant>>,
) -> Result<Response, Problem> {
    let place = node.permits.enter_long_poll(&caller)?;
    let first_beat = Instant::now() + BEAT;
    let mut beats = tokio::time::interval_at(first_beat, BEAT);
    beats.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let spread_ms = RETRY_MS.max(node.permits.waits_now() as u64 / RETURNS_PER_MS);
    let retry_ms = if grant.is_some() {
        RETRY_MS / 2 + draw() % spread_ms
    } else {
        RETRY_MS
    };

    let open = Stream {
        node,
        caller,
        source,
        grant,
        beats,
        contact_due: first_beat,
        _place: place,
    };
    let pieces = stream::unfold(
        (Some(open), Some(retry_ms)),
        |(open, retry_ms)| async move {
            let mut open = open?;
            let (mut piece, goes_on) = open.next().await;
            if let Some(retry_ms) = retry_ms {
                piece.insert_str(0, &format!("retry: {retry_ms}\n\n"));
            }
            Some((
                Ok::<Bytes, Infallible>(open.charge(piece)),
                (goes_on.then_some(open), None),
            ))
        },
    );
    Ok(sse::answer(Body::from_stream(pieces)))
}

/// Counts against its caller's share until the connection has sent it.
struct ChargedPiece {
    text: String,
    _usage: Part,
}

impl AsRef<[u8]> for ChargedPiece {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

impl<S: Source> Stream<S> {
    /// Anybody can open the streams of a public path and stop reading. Large events that exceed a
    /// browser's share therefore become a `reset`.
    fn charge(&self, text: String) -> Bytes {
        let is_charged = text.len() > 2 * PIECE_BYTES
            && self.grant.as_ref().is_some_and(|it| it.is_of_browser());
        let Some(share) = self.caller.share.as_ref().filter(|_| is_charged) else {
            return text.into();
        };

        match share.take(Pool::Answers, text.len()) {
            Ok(usage) => Bytes::from_owner(ChargedPiece {
                text,
                _usage: usage,
            }),
            Err(_) => Bytes::from_static(b"event: reset\ndata: {}\n\n"),
        }
    }

    /// The next piece, and whether more follow.
    async fn next(&mut self) -> (String, bool) {
        let Self {
            node,
            caller,
            source,
            grant,
            beats,
            contact_due,
            ..
        } = self;
        let piece = tokio::select! {
            biased;
            _ = node.watches.dismissed(caller) => None,
            _ = beats.tick() => Some(format!("event: beat\ndata: {}\n\n", json!({ "at": WallTime::now().rfc3339() }))),
            piece = source.next() => Some(piece),
        };
        // Check again, because a token can also expire.
        let end = match (node.control.recheck_access(caller), piece) {
            (Ok(()), Some(piece))
                if grant
                    .as_ref()
                    .is_none_or(|it| node.web.is_valid(it, caller)) =>
            {
                if let Some(device) = &caller.device
                    && Instant::now() >= *contact_due
                {
                    node.fleets.record_open_stream(device);
                    *contact_due = Instant::now() + CONTACT_INTERVAL;
                }
                return (piece, true);
            }
            (Ok(()), Some(_)) => json!({ "reason": "renew" }),
            (Err(NodeError::Forbidden(_)), _) => json!({ "reason": "access" }),
            // A visitor must not learn the addresses of the API.
            _ if grant.as_ref().is_some_and(|it| it.is_of_browser()) => {
                json!({ "reason": "moved", "nodes": [] })
            }
            (Ok(()) | Err(_), _) => {
                let nodes: Vec<String> = node
                    .membership
                    .nodes_for(caller.from, None)
                    .into_iter()
                    .map(|other| other.url)
                    .collect();
                json!({ "reason": "moved", "nodes": nodes })
            }
        };
        (format!("event: end\ndata: {end}\n\n"), false)
    }
}
