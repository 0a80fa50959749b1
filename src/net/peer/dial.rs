//! Keeps one outgoing connection to a peer for each lane (class of traffic), redialling with
//! backoff after a failure.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringfort_base::tick;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::peer::count::TransportEvent;
use crate::peer::lane::OutgoingLane;
use crate::peer::stream::{Disconnect, FrameReader, FramedStream};
use crate::peer::trouble::ConnectionFailure;
use crate::peer::twins::{DuplicateNode, SeenAddress};
use crate::peer::{CallError, LaneState, Peer, Shared, stream};
use crate::resolve::ResolveError;
use crate::tls::pins::PresentedCertificates;
use crate::wire::hello::{Hello, Incarnation, Purpose, Refusal, RefusalReason};
use crate::wire::{Frame, FrameError, FrameKind, Lane, NoResponseReason};
use crate::{neighbours, resolve, routes, tls};
use ringfort_base::backoff::Backoff;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{PEER_CLOSE_TIMEOUT, PEER_DIAL_TIMEOUT, PEER_SILENCE_MAX};
use ringfort_base::{rng, time};

/// The wait after the first failed dial. The wait doubles with each failure, with jitter.
const REDIAL_DELAY_MIN: Duration = Duration::from_millis(50);
/// The longest wait between dials. It bounds how long a recovered peer goes unnoticed. One dial per
/// lane and peer at this interval is cheap.
const REDIAL_DELAY_MAX: Duration = Duration::from_secs(2);
/// How long a connection may be silent before it is pinged.
pub(crate) const PEER_PING_INTERVAL: Duration = Duration::from_millis(500);

/// The delay between the process's shared timer tick and a ping. All periodic tasks wake on that
/// tick. Without the delay, the ping would wait for them, which would inflate the measured
/// round-trip time.
const PING_DELAY_AFTER_TICK: Duration = Duration::from_millis(20);

/// The lane on which round-trip times are measured. Its messages are small and never wait for a
/// disk.
pub(super) const ROUND_TRIP_LANE: Lane = Lane::Gossip;

/// The body of an unsolicited pong. Such a pong reports that its sender is still receiving a long
/// frame (one that takes several socket reads). Older releases ignore the body.
pub(super) const STILL_RECEIVING_PONG: &[u8] = &[1];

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
        if *.is_unassigned { ", and nobody on the network says that it is there" } else { "" },
        .by.as_ref().map(|by| format!(" (asked by the interface {by})")).unwrap_or_default()
    )]
    Timeout {
        address: String,
        /// The kernel's ARP request for the address got no reply.
        is_unassigned: bool,
        /// The local network interface through which the address is routed.
        by: Option<String>,
    },
    /// A different node, with the id `there`, listens at the address.
    #[error("machine {there} is at {address}")]
    WrongNode { address: SocketAddr, there: NodeId },
    /// The certificate names the peer, but its public key is not the one recorded for the peer.
    #[error("{0} has its name, but not its key")]
    UntrustedKey(SocketAddr),
    #[error(
        "{0} has another certificate authority, so one of the two machines has missed a replacement"
    )]
    UnknownAuthority(SocketAddr),
    /// TCP connected, but the handshake timed out.
    #[error("{0} takes connections and says nothing")]
    HandshakeTimeout(SocketAddr),
    #[error("it refuses: {}", .0.text)]
    Refused(Refusal),
    /// The exchange of the opening protocol messages (Hellos) failed.
    #[error(transparent)]
    HelloFailed(#[from] Disconnect),
    /// The process at this address is outdated: another process with the same node id was started
    /// later.
    #[error("{0} is an earlier life of it")]
    EarlierIncarnation(SocketAddr),
    /// A test or fault injection has disabled the lane, to simulate a network failure.
    #[error("cut")]
    Cut,
}

/// Keeps a lane connected until the peer is removed from the transport, or the transport stops.
pub(super) async fn keep_connected(shared: Arc<Shared>, peer: Arc<Peer>, lane: Lane) {
    let outgoing_lane = peer.outbound.for_lane(lane);
    let mut backoff = Backoff::new(REDIAL_DELAY_MIN, REDIAL_DELAY_MAX);
    loop {
        let dial_result = tokio::select! {
            dial_result = dial(&shared, &peer, lane) => dial_result,
            () = shared.wait_until_peer_closed(&peer) => break,
        };

        match dial_result {
            Ok((stream, incarnation, address)) => {
                outgoing_lane.set_connected(address);
                shared.counters.add(TransportEvent::Connected);
                shared.notify_connection_change();
                peer.redial_down_lanes();

                let connected_at = time::mono();
                let disconnect = tokio::select! {
                    disconnect = run_connection(&shared, &peer, lane, stream) => disconnect,
                    () = peer.incarnation_tracker.wait_until_replaced(incarnation) => Disconnect::Replaced,
                };
                shared.count_disconnect(&disconnect);
                if matches!(disconnect, Disconnect::ClosedLocally) {
                    break;
                }

                // A short-lived connection counts as a failed dial. The backoff then also applies
                // to a peer that accepts and soon disconnects.
                let was_stable = connected_at.elapsed() >= REDIAL_DELAY_MAX;
                tracing::debug!(node = %peer.node, lane = lane.name(), ended = %disconnect, "a connection to a peer ended");
                let state = if was_stable {
                    LaneState::Dialling
                } else {
                    LaneState::Down
                };
                outgoing_lane
                    .set_disconnected(state, ConnectionFailure::from_disconnect(&disconnect));
                shared.notify_connection_change();
                if was_stable {
                    backoff.reset();
                    continue;
                }
            }
            Err(error) => {
                tracing::debug!(node = %peer.node, lane = lane.name(), %error, "a peer cannot be reached");
                outgoing_lane.set_disconnected(LaneState::Down, ConnectionFailure::from(&error));
                shared.notify_connection_change();
            }
        }

        let redial_delay = backoff.next_delay(rng::nonzero_u64().unwrap_or_default());
        tokio::select! {
            () = tokio::time::sleep(redial_delay) => {}
            () = outgoing_lane.redial_signal.notified() => {}
            () = shared.wait_until_peer_closed(&peer) => break,
        }
    }

    outgoing_lane.close_and_discard();
    shared.notify_connection_change();
}

/// An established connection, with the peer's incarnation (the id of its process run) and address.
type DialledConnection = (
    FramedStream<TlsStream<TcpStream>>,
    Option<Incarnation>,
    SocketAddr,
);

/// Tries the peer's addresses in order, and returns the first successful connection.
async fn dial(shared: &Shared, peer: &Peer, lane: Lane) -> Result<DialledConnection, DialError> {
    let outgoing_lane = peer.outbound.for_lane(lane);
    if outgoing_lane.is_cut() {
        return Err(DialError::Cut);
    }

    let mut last_error = DialError::NoAddress;
    for host_port in peer.dial_addresses() {
        match dial_address(shared, peer, lane, &host_port).await {
            Ok(connection) => {
                peer.clear_stale_hint(&host_port);
                return Ok(connection);
            }
            Err(error) => {
                // Fail the queued calls at once, so that they do not wait while the remaining
                // addresses are tried.
                outgoing_lane.set_disconnected(LaneState::Down, ConnectionFailure::from(&error));
                last_error = error;
            }
        }
    }

    // A former address of this machine may have been reassigned to the peer, for example by DHCP.
    for host_port in shared.former_addresses() {
        if let Ok(connection) = dial_address(shared, peer, lane, &host_port).await {
            return Ok(connection);
        }
    }
    Err(last_error)
}

/// Resolves `host_port` (`host:port`) and tries each of its addresses. Resolution, TCP and the
/// handshake each have their own timeout.
async fn dial_address(
    shared: &Shared,
    peer: &Peer,
    lane: Lane,
    host_port: &str,
) -> Result<DialledConnection, DialError> {
    let timeout_error = |is_unassigned, interface| DialError::Timeout {
        address: host_port.to_owned(),
        is_unassigned,
        by: interface,
    };

    let (host, port) = resolve::split_port(host_port).ok_or(DialError::NoAddress)?;
    let addresses = with_dial_timeout(resolve::resolve(host, port))
        .await
        .ok_or_else(|| timeout_error(false, None))??;

    let mut last_error = DialError::NoAddress;
    for address in addresses {
        let connect_result = match with_dial_timeout(TcpStream::connect(address)).await {
            Some(Ok(tcp)) => with_dial_timeout(handshake(shared, peer, lane, tcp, address))
                .await
                .unwrap_or(Err(DialError::HandshakeTimeout(address))),
            Some(Err(source)) => Err(DialError::Connect { address, source }),
            None => Err(timeout_error(
                neighbours::is_unassigned(address.ip()),
                routes::interface_to(address.ip()),
            )),
        };
        match connect_result {
            Ok((stream, incarnation)) => return Ok((stream, incarnation, address)),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

async fn with_dial_timeout<T>(dial_step: impl Future<Output = T>) -> Option<T> {
    tokio::time::timeout(PEER_DIAL_TIMEOUT, dial_step)
        .await
        .ok()
}

/// Performs the TLS handshake and exchanges Hellos.
async fn handshake(
    shared: &Shared,
    peer: &Peer,
    lane: Lane,
    tcp: TcpStream,
    address: SocketAddr,
) -> Result<(FramedStream<TlsStream<TcpStream>>, Option<Incarnation>), DialError> {
    let connect_error = |source| DialError::Connect { address, source };
    stream::configure_socket(&tcp).map_err(connect_error)?;

    let tls_stream = shared.tls().dial(tcp, peer.node).await.map_err(|error| {
        match tls::wrong_node_id(&error) {
            Some(node) => {
                shared.counters.add(TransportEvent::WrongNode);
                shared.add_address_hint(node, address.to_string());
                DialError::WrongNode {
                    address,
                    there: node,
                }
            }
            None if tls::is_unknown_authority(&error) => DialError::UnknownAuthority(address),
            None => connect_error(error),
        }
    })?;
    if !shared
        .inbox
        .is_key_trusted(&PresentedCertificates::from_session(tls_stream.get_ref().1))
    {
        shared.counters.add(TransportEvent::BadCertificate);
        return Err(DialError::UntrustedKey(address));
    }

    let mut stream = FramedStream::new(tls_stream);
    let hello = Hello {
        versions: shared.versions,
        purpose: Purpose::Lane(lane),
        incarnation: shared.incarnation,
    };
    stream.send_hello(&hello).await?;

    let frame = stream.reader.next().await?;
    match frame.kind {
        FrameKind::Hello => {}
        FrameKind::Refusal => {
            shared.counters.add(TransportEvent::RefusedByPeer);
            let refusal = Refusal::decode(&frame.body).map_err(Disconnect::InvalidFrame)?;
            if refusal.reason == RefusalReason::Removed {
                shared.inbox.on_local_removal(peer.node, &refusal.text);
            }
            if refusal.reason == RefusalReason::DuplicateNodeId {
                shared
                    .inbox
                    .on_duplicate_node(DuplicateNode::RefusedByPeer {
                        peer: peer.node,
                        reason: refusal.text.clone(),
                    });
            }
            return Err(DialError::Refused(refusal));
        }
        FrameKind::Message
        | FrameKind::Request
        | FrameKind::Response
        | FrameKind::NoResponse
        | FrameKind::Ping
        | FrameKind::Pong
        | FrameKind::Part => {
            return Err(DialError::HelloFailed(Disconnect::InvalidFrame(
                FrameError::UnexpectedKind,
            )));
        }
    }

    let peer_hello = Hello::decode(&frame.body).map_err(Disconnect::InvalidFrame)?;
    // The peer has accepted this node's Hello. Its reply must therefore repeat the purpose and
    // offer a common version.
    if peer_hello.purpose != hello.purpose
        || shared.versions.negotiate(&peer_hello.versions).is_err()
    {
        return Err(DialError::HelloFailed(Disconnect::InvalidFrame(
            FrameError::MalformedHandshake,
        )));
    }

    if shared
        .admit_incarnation(
            peer,
            peer_hello.incarnation,
            SeenAddress::Listening(address),
        )
        .is_err()
    {
        shared.counters.add(TransportEvent::EarlierIncarnation);
        return Err(DialError::EarlierIncarnation(address));
    }

    stream.reader.allow_large_frames();
    Ok((stream, peer_hello.incarnation))
}

/// Runs a connection until it ends.
async fn run_connection(
    shared: &Shared,
    peer: &Peer,
    lane: Lane,
    stream: FramedStream<TlsStream<TcpStream>>,
) -> Disconnect {
    let outgoing_lane = peer.outbound.for_lane(lane);
    let FramedStream {
        mut reader,
        mut writer,
    } = stream;

    let disconnect = {
        let mut write_loop = std::pin::pin!(stream::write_queue(&mut writer, outgoing_lane));
        let (disconnect, is_writer_running) = tokio::select! {
            disconnect = receive_frames(shared, outgoing_lane, &mut reader) => (disconnect, true),
            write_result = &mut write_loop => (write_result.err().unwrap_or(Disconnect::ClosedLocally), false),
            () = send_pings(outgoing_lane, lane == ROUND_TRIP_LANE) => (Disconnect::IdleTimedOut, true),
            () = shared.wait_until_peer_closed(peer) => (Disconnect::ClosedLocally, true),
        };

        // If this side closes the connection, it first flushes the queued frames.
        if matches!(disconnect, Disconnect::ClosedLocally) && is_writer_running {
            outgoing_lane.close_after_flush();
            let _elapsed = tokio::time::timeout(PEER_CLOSE_TIMEOUT, write_loop).await;
        }
        disconnect
    };

    if matches!(disconnect, Disconnect::ClosedLocally) {
        let _elapsed =
            tokio::time::timeout(PEER_CLOSE_TIMEOUT, FramedStream { reader, writer }.close()).await;
    }
    disconnect
}

/// Receives responses and pongs until the connection fails.
async fn receive_frames<S: tokio::io::AsyncRead>(
    shared: &Shared,
    outgoing_lane: &OutgoingLane,
    reader: &mut FrameReader<S>,
) -> Disconnect {
    loop {
        let frame = match reader.next_tracked(&outgoing_lane.receive_activity).await {
            Ok(frame) => frame,
            Err(disconnect) => return disconnect,
        };
        if let Err(error) = handle_frame(shared, outgoing_lane, frame) {
            return Disconnect::InvalidFrame(error);
        }
    }
}

fn handle_frame(
    shared: &Shared,
    outgoing_lane: &OutgoingLane,
    frame: Frame,
) -> Result<(), FrameError> {
    let Frame {
        kind,
        request_id,
        body,
    } = frame;
    if outgoing_lane.is_cut() || (kind == FrameKind::Response && shared.should_drop_frame()) {
        return Ok(());
    }

    let result = match kind {
        FrameKind::Response => Ok(body),
        FrameKind::NoResponse => Err(match NoResponseReason::decode(&body) {
            NoResponseReason::Busy => CallError::Busy,
            NoResponseReason::HandlerFailed => CallError::HandlerFailed,
        }),
        FrameKind::Pong if body == STILL_RECEIVING_PONG => {
            outgoing_lane.receive_activity.record_long_frame();
            return Ok(());
        }
        FrameKind::Pong => {
            outgoing_lane.record_pong();
            return Ok(());
        }
        FrameKind::Hello
        | FrameKind::Refusal
        | FrameKind::Message
        | FrameKind::Request
        | FrameKind::Ping
        | FrameKind::Part => {
            return Err(FrameError::UnexpectedKind);
        }
    };

    if !outgoing_lane.complete_call(request_id, result) {
        shared.counters.add(TransportEvent::ResponseLate);
    }
    Ok(())
}

/// Pings the peer when the lane is idle. If `measures_round_trips`, also pings while the lane has
/// traffic. Runs until the peer has been silent for `PEER_SILENCE_MAX`.
async fn send_pings(outgoing_lane: &OutgoingLane, measures_round_trips: bool) {
    let mut idle_time = Duration::ZERO;
    while idle_time < PEER_SILENCE_MAX {
        let until_next_ping = async {
            tick::next(PEER_PING_INTERVAL).await;
            tokio::time::sleep(PING_DELAY_AFTER_TICK).await;
        };
        let _elapsed = tokio::time::timeout(PEER_SILENCE_MAX - idle_time, until_next_ping).await;

        idle_time = outgoing_lane.receive_activity.idle_time();
        if measures_round_trips {
            outgoing_lane.send_timed_ping();
        } else if idle_time >= PEER_PING_INTERVAL + PING_DELAY_AFTER_TICK {
            let _is_queued = outgoing_lane.send_ping_if_idle();
        }
    }
}
