//! Keeps one outgoing connection per lane to a peer, redialling with backoff after a failure.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringfort_base::tick;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::peer::count::Count;
use crate::peer::lane::OutLane;
use crate::peer::stream::{Ended, Reader, Stream};
use crate::peer::trouble::Trouble;
use crate::peer::twins::{DuplicateNode, Met};
use crate::peer::{CallError, LaneState, Peer, Shared, stream};
use crate::resolve::ResolveError;
use crate::tls::pins::Proof;
use crate::wire::hello::{Hello, Incarnation, Purpose, Reason, Refusal};
use crate::wire::{Frame, FrameError, Kind, Lane, Silence};
use crate::{neighbours, resolve, routes, tls};
use ringfort_base::backoff::Backoff;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{PEER_CLOSE_TIMEOUT, PEER_DIAL_TIMEOUT, PEER_SILENCE_MAX};
use ringfort_base::{rng, time};

/// The wait after the first failed dial. It doubles with each failure, with jitter.
const PEER_REDIAL_FIRST: Duration = Duration::from_millis(50);
/// The longest wait, and so the time to notice that a machine is back. Four dials per peer at this
/// rate are cheap.
const PEER_REDIAL_MAX: Duration = Duration::from_secs(2);
/// How long a connection may be silent before it is pinged.
pub(crate) const PEER_PING_EVERY: Duration = Duration::from_millis(500);

/// The periodic checks of a tick must not count as part of a round trip.
const PING_AFTER_TICK: Duration = Duration::from_millis(20);

/// The lane whose round trips are timed. Its messages are small and never wait for a disk.
pub(super) const TIMED: Lane = Lane::Gossip;

/// The body of a pong that responds to no ping, but to a part of a long frame. Older releases
/// ignore the body.
pub(super) const STILL_RECEIVING: &[u8] = &[1];

#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    /// The peer has no address, or a malformed one.
    #[error("no address of it is known")]
    NoAddress,
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    /// The TCP connection or the TLS handshake failed.
    #[error("{address}: {source}")]
    Connect {
        address: SocketAddr,
        source: io::Error,
    },
    #[error(
        "{address} does not answer{}{}",
        if *.nobody { ", and nobody on the network says that it is there" } else { "" },
        .by.as_ref().map(|by| format!(" (asked by the interface {by})")).unwrap_or_default()
    )]
    Timeout {
        address: String,
        /// The kernel's ARP request for the address got no reply.
        nobody: bool,
        /// The local interface that routes to the address.
        by: Option<String>,
    },
    #[error("machine {there} is at {address}")]
    OtherNode { address: SocketAddr, there: NodeId },
    #[error("{0} has its name, but not its key")]
    OtherKey(SocketAddr),
    #[error(
        "{0} has another certificate authority, so one of the two machines has missed a replacement"
    )]
    OtherAuthority(SocketAddr),
    /// TCP connected, but the handshake timed out.
    #[error("{0} takes connections and says nothing")]
    Mute(SocketAddr),
    #[error("it refuses: {}", .0.text)]
    Refused(Refusal),
    /// The exchange of Hellos failed.
    #[error(transparent)]
    Ended(#[from] Ended),
    /// Another machine with the same node id was started later.
    #[error("{0} is an earlier life of it")]
    EarlierIncarnation(SocketAddr),
    /// Cut by a test or a drill.
    #[error("cut")]
    Cut,
}

/// Keeps a lane connected until the peer is forgotten or the transport stops.
pub(super) async fn keep(shared: Arc<Shared>, peer: Arc<Peer>, lane: Lane) {
    let out = peer.out.of(lane);
    let mut backoff = Backoff::new(PEER_REDIAL_FIRST, PEER_REDIAL_MAX);
    loop {
        let dialled = tokio::select! {
            dialled = dial(&shared, &peer, lane) => dialled,
            () = shared.is_left_by(&peer) => break,
        };
        match dialled {
            Ok((stream, incarnation, address)) => {
                out.up(address);
                shared.counters.add(Count::Connected);
                shared.changed();
                peer.redial_lost();
                let began = time::mono();
                let ended = tokio::select! {
                    ended = converse(&shared, &peer, lane, stream) => ended,
                    () = peer.incarnations.end(incarnation) => Ended::Replaced,
                };
                shared.count_end(&ended);
                if matches!(ended, Ended::Unneeded) {
                    break;
                }
                let lived = began.elapsed() >= PEER_REDIAL_MAX;
                tracing::debug!(node = %peer.node, lane = lane.name(), %ended, "a connection to a peer ended");
                out.lost(
                    if lived {
                        LaneState::Dialling
                    } else {
                        LaneState::Down
                    },
                    Trouble::ended(&ended),
                );
                shared.changed();
                if lived {
                    backoff.reset();
                    continue;
                }
            }
            Err(error) => {
                tracing::debug!(node = %peer.node, lane = lane.name(), %error, "a peer cannot be reached");
                out.lost(LaneState::Down, Trouble::from(&error));
                shared.changed();
            }
        }
        let wait = backoff.wait(rng::nonzero_u64().unwrap_or_default());
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            () = out.redial.notified() => {}
            () = shared.is_left_by(&peer) => break,
        }
    }
    out.end();
    shared.changed();
}

type Dialled = (
    Stream<TlsStream<TcpStream>>,
    Option<Incarnation>,
    SocketAddr,
);

/// Connects to the first address at which the peer accepts.
async fn dial(shared: &Shared, peer: &Peer, lane: Lane) -> Result<Dialled, DialError> {
    let out = peer.out.of(lane);
    if out.is_cut() {
        return Err(DialError::Cut);
    }
    let mut last = DialError::NoAddress;
    for text in peer.places() {
        match dial_at(shared, peer, lane, &text).await {
            Ok(dialled) => {
                peer.forget_found(&text);
                return Ok(dialled);
            }
            Err(error) => {
                // Fail the queued calls at once, so that they do not wait for the remaining
                // addresses.
                out.lost(LaneState::Down, Trouble::from(&error));
                last = error;
            }
        }
    }
    // The peer may have been given a former address of this machine.
    for text in shared.left() {
        if let Ok(dialled) = dial_at(shared, peer, lane, &text).await {
            return Ok(dialled);
        }
    }
    Err(last)
}

async fn dial_at(
    shared: &Shared,
    peer: &Peer,
    lane: Lane,
    text: &str,
) -> Result<Dialled, DialError> {
    let late = |nobody, by| DialError::Timeout {
        address: text.to_owned(),
        nobody,
        by,
    };
    let (host, port) = text.rsplit_once(':').ok_or(DialError::NoAddress)?;
    let Ok(port) = port.parse() else {
        return Err(DialError::NoAddress);
    };
    let found = within(resolve::resolve(host, port))
        .await
        .ok_or_else(|| late(false, None))??;
    let mut last = DialError::NoAddress;
    for address in found {
        let connected = match within(TcpStream::connect(address)).await {
            Some(Ok(tcp)) => within(introduce(shared, peer, lane, tcp, address))
                .await
                .unwrap_or(Err(DialError::Mute(address))),
            Some(Err(source)) => Err(DialError::Connect { address, source }),
            None => Err(late(
                neighbours::is_unassigned(address.ip()),
                routes::interface_to(address.ip()),
            )),
        };
        match connected {
            Ok((stream, incarnation)) => return Ok((stream, incarnation, address)),
            Err(error) => last = error,
        }
    }
    Err(last)
}

async fn within<T>(step: impl Future<Output = T>) -> Option<T> {
    tokio::time::timeout(PEER_DIAL_TIMEOUT, step).await.ok()
}

/// Performs the TLS handshake and exchanges Hellos.
async fn introduce(
    shared: &Shared,
    peer: &Peer,
    lane: Lane,
    tcp: TcpStream,
    address: SocketAddr,
) -> Result<(Stream<TlsStream<TcpStream>>, Option<Incarnation>), DialError> {
    let failed = |source| DialError::Connect { address, source };
    stream::tune(&tcp).map_err(failed)?;
    let shaken =
        shared
            .tls()
            .dial(tcp, peer.node)
            .await
            .map_err(|error| match tls::other_node(&error) {
                Some(there) => {
                    shared.counters.add(Count::WrongNode);
                    shared.find(there, address.to_string());
                    DialError::OtherNode { address, there }
                }
                None if tls::has_other_authority(&error) => DialError::OtherAuthority(address),
                None => failed(error),
            });
    let shaken = shaken?;
    if !shared.inbox.has_its_key(&Proof::of(shaken.get_ref().1)) {
        shared.counters.add(Count::BadCertificate);
        return Err(DialError::OtherKey(address));
    }
    let mut stream = Stream::new(shaken);
    let hello = Hello {
        versions: shared.versions,
        purpose: Purpose::Lane(lane),
        incarnation: shared.incarnation,
    };
    stream.greet(&hello).await?;
    let frame = stream.reader.next().await?;
    match frame.kind {
        Kind::Hello => {}
        Kind::Refusal => {
            shared.counters.add(Count::RefusedByPeer);
            let refusal = Refusal::decode(&frame.body).map_err(Ended::Frame)?;
            if refusal.reason == Reason::Removed {
                shared.inbox.is_removed(peer.node, &refusal.text);
            }
            if refusal.reason == Reason::SameNode {
                shared.inbox.twin(DuplicateNode::Fenced {
                    by: peer.node,
                    why: refusal.text.clone(),
                });
            }
            return Err(DialError::Refused(refusal));
        }
        Kind::Message
        | Kind::Question
        | Kind::Answer
        | Kind::Unanswered
        | Kind::Ping
        | Kind::Pong
        | Kind::Part => {
            return Err(DialError::Ended(Ended::Frame(FrameError::Unexpected)));
        }
    }
    let theirs = Hello::decode(&frame.body).map_err(Ended::Frame)?;
    // The peer accepted the Hello, so there must be a common version.
    if theirs.purpose != hello.purpose || shared.versions.agree(&theirs.versions).is_err() {
        return Err(DialError::Ended(Ended::Frame(FrameError::Hello)));
    }
    if shared
        .admit(peer, theirs.incarnation, Met::At(address))
        .is_err()
    {
        shared.counters.add(Count::EarlierIncarnation);
        return Err(DialError::EarlierIncarnation(address));
    }
    stream.reader.trust();
    Ok((stream, theirs.incarnation))
}

/// Runs a connection until it ends.
async fn converse(
    shared: &Shared,
    peer: &Peer,
    lane: Lane,
    stream: Stream<TlsStream<TcpStream>>,
) -> Ended {
    let out = peer.out.of(lane);
    let Stream {
        mut reader,
        mut writer,
    } = stream;
    let ended = {
        let mut writing = std::pin::pin!(stream::write(&mut writer, out));
        let (ended, writes) = tokio::select! {
            ended = listen(shared, out, &mut reader) => (ended, true),
            written = &mut writing => (written.err().unwrap_or(Ended::Unneeded), false),
            () = beat(out, lane == TIMED) => (Ended::Silent, true),
            () = shared.is_left_by(peer) => (Ended::Unneeded, true),
        };
        if matches!(ended, Ended::Unneeded) && writes {
            out.finish();
            let _late = tokio::time::timeout(PEER_CLOSE_TIMEOUT, writing).await;
        }
        ended
    };
    if matches!(ended, Ended::Unneeded) {
        let _late =
            tokio::time::timeout(PEER_CLOSE_TIMEOUT, Stream { reader, writer }.close()).await;
    }
    ended
}

async fn listen<S: tokio::io::AsyncRead>(
    shared: &Shared,
    out: &OutLane,
    reader: &mut Reader<S>,
) -> Ended {
    loop {
        let frame = match reader.next_heard(&out.heard).await {
            Ok(frame) => frame,
            Err(ended) => return ended,
        };
        if let Err(error) = take(shared, out, frame) {
            return Ended::Frame(error);
        }
    }
}

fn take(shared: &Shared, out: &OutLane, frame: Frame) -> Result<(), FrameError> {
    let Frame { kind, id, body } = frame;
    if out.is_cut() || kind == Kind::Answer && shared.loses() {
        return Ok(());
    }
    let answer = match kind {
        Kind::Answer => Ok(body),
        Kind::Unanswered => Err(match Silence::decode(&body) {
            Silence::Busy => CallError::Busy,
            Silence::Failed => CallError::Failed,
        }),
        Kind::Pong if body == STILL_RECEIVING => {
            out.heard.note_long_frame();
            return Ok(());
        }
        Kind::Pong => {
            out.ponged();
            return Ok(());
        }
        Kind::Hello | Kind::Refusal | Kind::Message | Kind::Question | Kind::Ping | Kind::Part => {
            return Err(FrameError::Unexpected);
        }
    };
    if !out.end_call(id, answer) {
        shared.counters.add(Count::AnswerLate);
    }
    Ok(())
}

/// Pings an idle lane, and a timed lane even if it has traffic. Returns when the peer has been
/// silent for too long.
async fn beat(out: &OutLane, timed: bool) {
    let mut silent = Duration::ZERO;
    while silent < PEER_SILENCE_MAX {
        let pause = async {
            tick::next(PEER_PING_EVERY).await;
            tokio::time::sleep(PING_AFTER_TICK).await;
        };
        let _silence_is_over = tokio::time::timeout(PEER_SILENCE_MAX - silent, pause).await;
        silent = out.heard.ago();
        if timed {
            out.time_a_round_trip();
        } else if silent >= PEER_PING_EVERY + PING_AFTER_TICK {
            let _something_waits = out.ping();
        }
    }
}
