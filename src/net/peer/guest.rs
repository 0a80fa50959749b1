//! A guest is a machine that has not joined yet. It may send one request. This file has both sides
//! of that exchange.

use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::peer::arrive::{ArrivalPermit, Incoming};
use crate::peer::count::Count;
use crate::peer::stream::{Ended, Stream};
use crate::peer::{Shared, stream};
use crate::wire::hello::{Hello, Purpose, Refusal, VERSIONS};
use crate::wire::{FrameError, Kind, Silence};
use crate::{resolve, tls};
use ringfort_base::id::NodeId;
use ringfort_base::limits::{GUEST_FRAME_BYTES_MAX, PEER_CLOSE_TIMEOUT};

/// Limit on a guest's request and on its response: one frame without the header.
pub const GUEST_BODY_BYTES_MAX: usize = GUEST_FRAME_BYTES_MAX - 32;

pub(super) struct UnauthenticatedPeer {
    stream: Incoming,
    from: SocketAddr,
}

impl UnauthenticatedPeer {
    pub(super) fn new(stream: Incoming, from: SocketAddr) -> Self {
        Self { stream, from }
    }

    /// Answers the single request.
    pub(super) async fn serve(mut self, shared: &Arc<Shared>, place: ArrivalPermit) {
        let frame = match self.stream.reader.next().await {
            Ok(frame) if frame.kind == Kind::Question => frame,
            Ok(_) => return shared.counters.add(Count::NotAuthenticated),
            Err(ended) => return shared.count_end(&ended),
        };
        let Ok(turn) = shared.guests.try_acquire() else {
            shared.counters.add(Count::GuestBusy);
            let _gone = self
                .stream
                .say(Kind::Unanswered, frame.id, &Silence::Busy.encode())
                .await;
            return self.stream.close().await;
        };
        place.leave();
        let from = self.from;
        let question = frame.body;
        let answering =
            AssertUnwindSafe(async { shared.inbox.guest(from, question).await }).catch_unwind();
        let said = match answering.await {
            Ok(answer) if answer.len() <= GUEST_BODY_BYTES_MAX => {
                shared.counters.add(Count::GuestAnswered);
                self.stream.say(Kind::Answer, frame.id, &answer).await
            }
            Ok(_) | Err(_) => {
                shared.counters.add(Count::HandlerFailed);
                self.stream
                    .say(Kind::Unanswered, frame.id, &Silence::Failed.encode())
                    .await
            }
        };
        // Release the permit first, because the guest may be slow to close.
        drop(turn);
        if said.is_ok() {
            let _late = tokio::time::timeout(PEER_CLOSE_TIMEOUT, self.stream.close()).await;
        }
    }
}

/// Why a join request got no response.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    /// Also returned if the server is not a node of the expected cluster.
    #[error("{address}: {reason}")]
    Unreachable { address: String, reason: String },
    #[error("{address} refuses: {reason}")]
    Refused { address: String, reason: String },
    /// Nothing was done.
    #[error("{address} has too much to do; try again")]
    Busy { address: String },
    /// The handler failed. The outcome is unknown.
    #[error("{address} failed over the question")]
    Failed { address: String },
}

/// Sends one request to `address` (`host:port`) without a client certificate. `authority_sha256`
/// pins the certificate of the cluster's authority.
pub async fn ask(
    address: &str,
    authority_sha256: [u8; 32],
    body: &[u8],
    within: Duration,
) -> Result<Vec<u8>, AskError> {
    let asking = ask_there(address, authority_sha256, body);
    let late = |_late| AskError::Unreachable {
        address: address.to_owned(),
        reason: "no answer in time".to_owned(),
    };
    tokio::time::timeout(within, asking).await.map_err(late)?
}

/// Returns the id of the node at `address` (`host:port`), which must have a certificate from that
/// authority.
pub async fn identify(
    address: &str,
    authority_sha256: [u8; 32],
    within: Duration,
) -> Result<NodeId, AskError> {
    let failed = |reason: &str| AskError::Unreachable {
        address: address.to_owned(),
        reason: reason.to_owned(),
    };
    let asking = async {
        let shaken = connect(address, authority_sha256).await?;
        let node = tls::node_of(&shaken);
        // Without a Hello, the other node would count a failed handshake.
        let mut stream = Stream::new(shaken);
        if stream
            .greet(&Hello {
                versions: VERSIONS,
                purpose: Purpose::Join,
                incarnation: None,
            })
            .await
            .is_ok()
        {
            let _anything = stream.reader.next().await;
        }
        stream.close().await;
        node.ok_or_else(|| failed("its certificate names no node"))
    };
    tokio::time::timeout(within, asking)
        .await
        .map_err(|_late| failed("no answer in time"))?
}

async fn ask_there(
    text: &str,
    authority_sha256: [u8; 32],
    body: &[u8],
) -> Result<Vec<u8>, AskError> {
    let address = || text.to_owned();
    let failed = |reason: String| AskError::Unreachable {
        address: address(),
        reason,
    };
    let mut stream = Stream::new(connect(text, authority_sha256).await?);
    let (kind, answer) = converse(&mut stream, body)
        .await
        .map_err(|ended| failed(ended.to_string()))?;
    stream.close().await;
    match (kind, Silence::decode(&answer)) {
        (Kind::Answer, _) => Ok(answer),
        (Kind::Unanswered, Silence::Busy) => Err(AskError::Busy { address: address() }),
        (Kind::Refusal, _) => {
            let refusal = Refusal::decode(&answer).map_err(|error| failed(error.to_string()))?;
            Err(AskError::Refused {
                address: address(),
                reason: refusal.text,
            })
        }
        _ => Err(AskError::Failed { address: address() }),
    }
}

async fn connect(text: &str, authority_sha256: [u8; 32]) -> Result<TlsStream<TcpStream>, AskError> {
    let failed = |reason: String| AskError::Unreachable {
        address: text.to_owned(),
        reason,
    };
    let place = text
        .rsplit_once(':')
        .and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = place.ok_or_else(|| failed("is not written as host:port".to_owned()))?;
    let found = resolve::resolve(host, port)
        .await
        .map_err(|error| failed(error.to_string()))?;
    let mut last = failed("has no address".to_owned());
    for place in found {
        let tcp = match TcpStream::connect(place).await {
            Ok(tcp) => tcp,
            Err(error) => {
                last = failed(error.to_string());
                continue;
            }
        };
        stream::tune(&tcp).map_err(|error| failed(error.to_string()))?;
        return tls::dial_as_guest(tcp, authority_sha256)
            .await
            .map_err(|error| failed(error.to_string()));
    }
    Err(last)
}

/// Sends the Hello and the request. If the reply to the Hello is not a Hello, returns that reply.
async fn converse<S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin>(
    stream: &mut Stream<S>,
    body: &[u8],
) -> Result<(Kind, Vec<u8>), Ended> {
    stream
        .greet(&Hello {
            versions: VERSIONS,
            purpose: Purpose::Join,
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
