//! A crash sender connection delivers one crash report from a process without a store. It shows the
//! node's certificate, but is not a lane and does not count as a run of the node.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::net::TcpStream;

use crate::peer::arrive::{ArrivalPermit, Incoming};
use crate::peer::count::Count;
use crate::peer::stream::{Ended, Stream};
use crate::peer::{Shared, stream};
use crate::resolve;
use crate::tls::{PeerIdentity, PeerTls};
use crate::wire::hello::{Hello, Purpose, Refusal, VERSIONS};
use crate::wire::{FrameError, Kind, Silence};
use ringfort_base::id::NodeId;
use ringfort_base::limits::PEER_CLOSE_TIMEOUT;

pub(super) struct CrashSender {
    stream: Incoming,
    node: NodeId,
}

impl CrashSender {
    pub(super) fn new(stream: Incoming, node: NodeId) -> Self {
        Self { stream, node }
    }

    /// Answers the single request. If there are too many crash senders, replies busy without
    /// reading it.
    pub(super) async fn serve(mut self, shared: &Arc<Shared>, place: ArrivalPermit) {
        let Ok(turn) = shared.crash_senders.try_acquire() else {
            shared.counters.add(Count::GuestBusy);
            let _gone = self
                .stream
                .say(Kind::Unanswered, 1, &Silence::Busy.encode())
                .await;
            return self.stream.close().await;
        };
        place.leave();
        // Large frames are safe here: the caller is authenticated and concurrency is limited.
        self.stream.reader.trust();
        let frame = match self.stream.reader.next().await {
            Ok(frame) if frame.kind == Kind::Question => frame,
            Ok(_) => return shared.counters.add(Count::FrameUnexpected),
            Err(ended) => return shared.count_end(&ended),
        };
        let node = self.node;
        let question = frame.body;
        let answering = AssertUnwindSafe(async { shared.inbox.crash_sender(node, question).await })
            .catch_unwind();
        let said = match answering.await {
            Ok(answer) => self.stream.say(Kind::Answer, frame.id, &answer).await,
            Err(_panic) => {
                shared.counters.add(Count::HandlerFailed);
                self.stream
                    .say(Kind::Unanswered, frame.id, &Silence::Failed.encode())
                    .await
            }
        };
        drop(turn);
        if said.is_ok() {
            let _late = tokio::time::timeout(PEER_CLOSE_TIMEOUT, self.stream.close()).await;
        }
    }
}

/// Sends one request in this node's name to `address` (`host:port`). After an error the outcome is
/// unknown.
pub async fn ask(
    identity: &PeerIdentity,
    to: NodeId,
    address: &str,
    body: &[u8],
    within: Duration,
) -> Result<Vec<u8>, String> {
    let asked = tokio::time::timeout(within, ask_there(identity, to, address, body)).await;
    asked.unwrap_or_else(|_late| Err("no answer in time".to_owned()))
}

async fn ask_there(
    identity: &PeerIdentity,
    to: NodeId,
    address: &str,
    body: &[u8],
) -> Result<Vec<u8>, String> {
    let words = |error: std::io::Error| error.to_string();
    let tls = PeerTls::new(identity).map_err(|error| error.to_string())?;
    let place = address
        .rsplit_once(':')
        .and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = place.ok_or("is not written as host:port")?;
    let found = resolve::resolve(host, port)
        .await
        .map_err(|error| error.to_string())?;
    let mut last = "has no address".to_owned();
    for place in found {
        let tcp = match TcpStream::connect(place).await {
            Ok(tcp) => tcp,
            Err(error) => {
                last = words(error);
                continue;
            }
        };
        stream::tune(&tcp).map_err(words)?;
        let mut stream = Stream::new(tls.dial(tcp, to).await.map_err(words)?);
        let (kind, answer) = converse(&mut stream, body)
            .await
            .map_err(|ended| ended.to_string())?;
        let _late = tokio::time::timeout(PEER_CLOSE_TIMEOUT, stream.close()).await;
        return match kind {
            Kind::Answer => Ok(answer),
            Kind::Refusal => {
                Err(Refusal::decode(&answer)
                    .map_or_else(|error| error.to_string(), |said| said.text))
            }
            Kind::Unanswered
            | Kind::Hello
            | Kind::Message
            | Kind::Question
            | Kind::Ping
            | Kind::Pong
            | Kind::Part => {
                Err("the node is overloaded, or failed to handle the report".to_owned())
            }
        };
    }
    Err(last)
}

/// Sends the Hello and the request. If the reply to the Hello is not a Hello, returns that reply.
async fn converse<S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin>(
    stream: &mut Stream<S>,
    body: &[u8],
) -> Result<(Kind, Vec<u8>), Ended> {
    stream.reader.trust();
    stream
        .greet(&Hello {
            versions: VERSIONS,
            purpose: Purpose::CrashSender,
            incarnation: None,
        })
        .await?;
    let mut frame = stream.reader.next().await?;
    if frame.kind == Kind::Hello {
        stream.say(Kind::Question, 1, body).await?;
        frame = stream.reader.next().await?;
    }
    match frame.kind {
        Kind::Refusal | Kind::Answer | Kind::Unanswered => Ok((frame.kind, frame.body)),
        Kind::Hello | Kind::Message | Kind::Question | Kind::Ping | Kind::Pong | Kind::Part => {
            Err(FrameError::Unexpected.into())
        }
    }
}
