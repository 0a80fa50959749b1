//! Accepts incoming connections on the peer port, and classifies each as a peer's channel for one
//! class of traffic (a *lane*), a join request (from a *guest*, which has no certificate) or a
//! crash report. Both sides first send a *Hello* message with their protocol versions and the
//! connection's purpose. Until then the connection is an [`Arrival`], which can only perform the
//! handshake. Arrivals are limited in number, duration and frame size.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::Instant;
use tokio_rustls::server::TlsStream;

use crate::peer::count::TransportEvent;
use crate::peer::crash_sender::CrashSender;
use crate::peer::guest::Guest;
use crate::peer::serve::AdmittedLane;
use crate::peer::stream::{Disconnect, Stream};
use crate::peer::twins::{DuplicateNode, SeenAddress};
use crate::peer::{Shared, stream};
use crate::tls;
use crate::tls::pins::PresentedCertificates;
use crate::wire::hello::{Hello, Incarnation, Purpose, Reason, Refusal};
use crate::wire::{FrameError, Kind, Lane};
use ringfort_base::id::NodeId;
use ringfort_base::open_files;

/// The limit on unidentified connections, including joining machines until their request arrives.
/// When a whole cluster starts at once, each peer opens four, one for each lane. Beyond the limit
/// an old connection is evicted, because a legitimate caller needs only milliseconds.
pub(crate) const ARRIVALS_MAX: usize = 64;

/// The pause after `accept` fails, for example for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

pub(super) type IncomingStream = Stream<TlsStream<TcpStream>>;

/// The unidentified connections, oldest first.
#[derive(Default)]
pub(super) struct Arrivals(Mutex<ArrivalTable>);

#[derive(Default)]
struct ArrivalTable {
    last_id: u64,
    connections: BTreeMap<u64, ArrivalEntry>,
}

struct ArrivalEntry {
    from: IpAddr,
    /// Aborts the connection's task. It is `None` until that task is spawned.
    abort: Option<AbortHandle>,
}

impl ArrivalTable {
    /// The oldest connection from the IP address with the most connections, so that a flood evicts
    /// its own connections.
    fn eviction_candidate(&self) -> Option<u64> {
        let mut counts = BTreeMap::<IpAddr, usize>::new();
        for arrival in self.connections.values() {
            *counts.entry(arrival.from).or_default() += 1;
        }

        let count_max = counts.values().copied().max()?;
        self.connections
            .iter()
            .find(|(_, arrival)| counts.get(&arrival.from) == Some(&count_max))
            .map(|(arrival_id, _)| *arrival_id)
    }
}

/// A slot in [`Arrivals`], released on drop.
pub(super) struct ArrivalPermit {
    shared: Arc<Shared>,
    arrival_id: u64,
}

impl Arrivals {
    fn lock(&self) -> MutexGuard<'_, ArrivalTable> {
        self.0.lock()
    }
}

impl ArrivalPermit {
    /// Takes a slot, evicting another arrival if none is free, and passes it to `spawn_task`.
    fn spawn_with_slot(
        shared: &Arc<Shared>,
        from: IpAddr,
        spawn_task: impl FnOnce(Self) -> JoinHandle<()>,
    ) {
        let mut table = shared.arrivals.lock();
        if table.connections.len() >= ARRIVALS_MAX
            && let Some(arrival_id) = table.eviction_candidate()
            && let Some(evicted) = table.connections.remove(&arrival_id)
        {
            if let Some(abort) = evicted.abort {
                abort.abort();
            }
            shared.counters.add(TransportEvent::ArrivalEvicted);
        }

        table.last_id += 1;
        let arrival_id = table.last_id;
        table
            .connections
            .insert(arrival_id, ArrivalEntry { from, abort: None });
        drop(table);

        let permit = Self {
            shared: Arc::clone(shared),
            arrival_id,
        };
        let abort = spawn_task(permit).abort_handle();

        // The task may have finished already.
        if let Some(entry) = shared.arrivals.lock().connections.get_mut(&arrival_id) {
            entry.abort = Some(abort);
        }
    }

    /// Releases the slot, so that the connection cannot be evicted.
    pub(super) fn release(self) {
        drop(self);
    }
}

impl Drop for ArrivalPermit {
    fn drop(&mut self) {
        self.shared
            .arrivals
            .lock()
            .connections
            .remove(&self.arrival_id);
    }
}

/// Accepts connections until the transport stops, and starts a handshake task for each.
pub(super) async fn listen(shared: Arc<Shared>, listener: TcpListener) {
    loop {
        let accept_result = tokio::select! {
            accept_result = listener.accept() => accept_result,
            () = shared.tasks.wait_for_stop() => return,
        };

        match accept_result {
            Ok((tcp, from)) => ArrivalPermit::spawn_with_slot(&shared, from.ip(), |permit| {
                let arrival = handle_connection(Arc::clone(&shared), tcp, from, permit);
                shared.tasks.spawn("handshake of a peer", arrival)
            }),
            Err(error) => {
                open_files::record_if_limit_hit(&error);
                tracing::warn!(%error, "a connection of a peer could not be accepted");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Identifies the caller and serves it. One deadline covers the handshake and any join request or
/// crash report that follows it.
async fn handle_connection(
    shared: Arc<Shared>,
    tcp: TcpStream,
    from: SocketAddr,
    permit: ArrivalPermit,
) {
    let deadline = Instant::now() + shared.handshake_timeout;
    let handshake_result = tokio::select! {
        handshake_result = tokio::time::timeout_at(deadline, handshake(&shared, tcp, from)) => handshake_result,
        () = shared.tasks.wait_for_stop() => return,
    };

    match handshake_result {
        Ok(Some(Caller::Peer(admitted))) => {
            permit.release();
            admitted.start(&shared);
        }
        Ok(Some(Caller::Guest(guest))) => {
            let serve_result = tokio::select! {
                serve_result = tokio::time::timeout_at(deadline, guest.serve(&shared, permit)) => serve_result,
                () = shared.tasks.wait_for_stop() => return,
            };
            if serve_result.is_err() {
                shared.counters.add(TransportEvent::ArrivalTimedOut);
            }
        }
        Ok(Some(Caller::CrashSender(crash_sender))) => {
            let serve_result = tokio::select! {
                serve_result = tokio::time::timeout_at(deadline, crash_sender.serve(&shared, permit)) => serve_result,
                () = shared.tasks.wait_for_stop() => return,
            };
            if serve_result.is_err() {
                shared.counters.add(TransportEvent::ArrivalTimedOut);
            }
        }
        Ok(None) => {}
        Err(_elapsed) => shared.counters.add(TransportEvent::ArrivalTimedOut),
    }
}

/// A connection that has passed the handshake.
enum Caller {
    Guest(Guest),
    CrashSender(CrashSender),
    Peer(AdmittedLane),
}

/// A TLS connection whose first message, the Hello, has not been handled yet.
pub(super) struct Arrival {
    pub(super) stream: IncomingStream,
    pub(super) from: SocketAddr,
    /// The node named in the caller's certificate, if it presented one.
    pub(super) certified_node: Option<NodeId>,
    presented_key: PresentedCertificates,
}

/// Performs the TLS handshake and exchanges Hellos. `None` if that fails or the caller is refused.
async fn handshake(shared: &Arc<Shared>, tcp: TcpStream, from: SocketAddr) -> Option<Caller> {
    stream::configure_socket(&tcp).ok()?;
    let (stream, certified_node) = match shared.tls().accept(tcp).await {
        Ok(accepted) => accepted,
        Err(error) => {
            let counter = if tls::is_bad_certificate(&error) {
                TransportEvent::BadCertificate
            } else {
                TransportEvent::HandshakeFailed
            };
            shared.counters.add(counter);
            tracing::debug!(%from, %error, "a caller at the peers' port did not get through the handshake");
            return None;
        }
    };

    let mut arrival = Arrival {
        presented_key: PresentedCertificates::from_session(stream.get_ref().1),
        stream: Stream::new(stream),
        from,
        certified_node,
    };
    match arrival.receive_hello().await {
        Ok(hello) => arrival.respond_to_hello(shared, hello).await,
        // The caller uses another version of the frame layout. It can still read the refusal, whose
        // layout never changes.
        Err((TransportEvent::FrameUnknown, _)) => {
            let text = format!(
                "a frame of layout {} is understood here",
                crate::wire::LAYOUT_VERSION
            );
            arrival
                .refuse(
                    shared,
                    TransportEvent::FrameUnknown,
                    Reason::IncompatibleVersions,
                    text,
                )
                .await
        }
        Err((counter, disconnect)) => {
            shared.counters.add(counter);
            tracing::debug!(%from, ended = %disconnect, "a caller at the peers' port sent no Hello");
            None
        }
    }
}

impl Arrival {
    async fn receive_hello(&mut self) -> Result<Hello, (TransportEvent, Disconnect)> {
        let frame = self
            .stream
            .reader
            .next()
            .await
            .map_err(|disconnect| match disconnect {
                Disconnect::InvalidFrame(error) => (TransportEvent::from(error), disconnect),
                Disconnect::ClosedByPeer
                | Disconnect::Io(_)
                | Disconnect::Silent
                | Disconnect::Replaced
                | Disconnect::ClosedLocally => (TransportEvent::HandshakeFailed, disconnect),
            })?;

        if frame.kind != Kind::Hello {
            return Err((
                TransportEvent::MissingHello,
                Disconnect::InvalidFrame(FrameError::UnexpectedKind),
            ));
        }
        Hello::decode(&frame.body)
            .map_err(|error| (TransportEvent::from(error), Disconnect::InvalidFrame(error)))
    }

    /// Responds with this node's Hello if the caller is admitted, and otherwise with a refusal.
    async fn respond_to_hello(mut self, shared: &Arc<Shared>, hello: Hello) -> Option<Caller> {
        let admission = match self.check_admission(shared, &hello) {
            Ok(admission) => admission,
            Err((counter, reason, text)) => {
                return self.refuse(shared, counter, reason, text).await;
            }
        };

        // Only a caller with a certificate learns this node's incarnation (the id of this process
        // run).
        let incarnation = self.certified_node.and(shared.incarnation);
        let response = Hello {
            versions: shared.versions,
            purpose: hello.purpose,
            incarnation,
        };
        self.stream.send_hello(&response).await.ok()?;
        Some(admission.into_caller(shared, self))
    }

    /// Checks identity, versions and purpose, in that order.
    fn check_admission(&self, shared: &Arc<Shared>, hello: &Hello) -> Result<Admission, Rejection> {
        if let Some(node) = self.certified_node
            && !shared.inbox.is_key_trusted(&self.presented_key)
        {
            // The key of a node that was removed before this node pinned it is not trusted. That
            // node must still learn of its removal.
            return Err(match shared.inbox.removed(node) {
                Some(removal_reason) => {
                    (TransportEvent::NotAdmitted, Reason::Removed, removal_reason)
                }
                None => (
                    TransportEvent::BadCertificate,
                    Reason::NotAdmitted,
                    format!("this key is not known here as that of machine {node}"),
                ),
            });
        }

        if self.certified_node == Some(shared.node) {
            shared.inbox.twin(DuplicateNode::ContactedByTwin {
                from: self.from.ip(),
            });
            return Err((
                TransportEvent::DuplicateNodeId,
                Reason::DuplicateNodeId,
                format!("this is machine {} already", shared.node),
            ));
        }

        if let Err(error) = shared.versions.negotiate(&hello.versions) {
            return Err((
                TransportEvent::VersionRefused,
                Reason::IncompatibleVersions,
                error.to_string(),
            ));
        }

        match (self.certified_node, hello.purpose) {
            (None, Purpose::Join) => Ok(Admission::Guest),
            (None, _) => {
                let text =
                    "without a certificate there is nothing to do here but to join".to_owned();
                Err((
                    TransportEvent::NotAuthenticated,
                    Reason::WrongCredentials,
                    text,
                ))
            }
            (Some(node), Purpose::Lane(lane)) => {
                self.check_lane(shared, node, lane, hello.incarnation)
            }
            (Some(node), Purpose::CrashReport) => check_crash_sender(shared, node),
            (Some(_), Purpose::Join | Purpose::Other) => {
                let text = "a node with a certificate has joined already".to_owned();
                Err((
                    TransportEvent::FrameUnexpected,
                    Reason::WrongCredentials,
                    text,
                ))
            }
        }
    }

    /// Decides whether the authenticated `node` may open `lane`.
    fn check_lane(
        &self,
        shared: &Arc<Shared>,
        node: NodeId,
        lane: Lane,
        incarnation: Option<Incarnation>,
    ) -> Result<Admission, Rejection> {
        match shared.peer(node) {
            Some(peer) if lane != Lane::Control && !peer.is_member.load(Ordering::Relaxed) => {
                Err(not_a_member(node))
            }
            Some(peer) if peer.outbound.for_lane(lane).is_cut() => {
                Err((TransportEvent::NotAdmitted, Reason::Busy, "cut".to_owned()))
            }
            Some(peer) => {
                match shared.admit(&peer, incarnation, SeenAddress::Source(self.from.ip())) {
                    Ok(()) => Ok(Admission::Peer(peer, lane, incarnation)),
                    Err(error) => Err((
                        TransportEvent::EarlierIncarnation,
                        Reason::DuplicateNodeId,
                        error.to_string(),
                    )),
                }
            }
            None if let Some(removal_reason) = shared.inbox.removed(node) => {
                Err((TransportEvent::NotAdmitted, Reason::Removed, removal_reason))
            }
            // The node may be a member that the local member list lacks. Updates of that list
            // arrive on the control (Raft) lane, so admit the node on that lane only.
            None if lane == Lane::Control && shared.inbox.may_use_control_lane(node) => {
                match shared.add_non_member(node) {
                    Some(peer) => Ok(Admission::Peer(peer, lane, incarnation)),
                    None => Err((
                        TransportEvent::NotAdmitted,
                        Reason::Busy,
                        "no room for another node".to_owned(),
                    )),
                }
            }
            None => Err(not_a_member(node)),
        }
    }

    /// Counts and sends a refusal. Always returns `None`, for the caller to pass on.
    async fn refuse<T>(
        self,
        shared: &Shared,
        counter: TransportEvent,
        reason: Reason,
        text: String,
    ) -> Option<T> {
        shared.counters.add(counter);
        tracing::debug!(from = %self.from, node = self.certified_node.map(|node| node.0), text, "a caller was refused");

        let refusal = Refusal {
            versions: shared.versions,
            reason,
            text,
        };
        self.stream.refuse_and_close(&refusal).await;
        None
    }
}

/// Decides whether the authenticated `node` may deliver a crash report. The sending process does
/// not count as a run (incarnation) of the node, so it cannot displace the node's current process.
fn check_crash_sender(shared: &Shared, node: NodeId) -> Result<Admission, Rejection> {
    match shared.peer(node) {
        Some(peer) if peer.outbound.for_lane(Lane::Bulk).is_cut() => {
            Err((TransportEvent::NotAdmitted, Reason::Busy, "cut".to_owned()))
        }
        Some(peer) if peer.is_member.load(Ordering::Relaxed) => Ok(Admission::CrashSender(node)),
        Some(_) => Err(not_a_member(node)),
        None => match shared.inbox.removed(node) {
            Some(removal_reason) => {
                Err((TransportEvent::NotAdmitted, Reason::Removed, removal_reason))
            }
            None => Err(not_a_member(node)),
        },
    }
}

fn not_a_member(node: NodeId) -> Rejection {
    let text = format!("machine {node} is not known as a member here");
    (TransportEvent::NotAdmitted, Reason::NotAdmitted, text)
}

/// The counter to increment for a refused caller, and the reason and text of its refusal.
type Rejection = (TransportEvent, Reason, String);

/// The role in which a caller is admitted.
enum Admission {
    Guest,
    CrashSender(NodeId),
    Peer(Arc<super::Peer>, Lane, Option<Incarnation>),
}

impl Admission {
    fn into_caller(self, shared: &Arc<Shared>, arrival: Arrival) -> Caller {
        match self {
            Self::Guest => Caller::Guest(Guest::new(arrival.stream, arrival.from)),
            Self::CrashSender(node) => Caller::CrashSender(CrashSender::new(arrival.stream, node)),
            Self::Peer(peer, lane, incarnation) => {
                Caller::Peer(AdmittedLane::new(shared, peer, lane, incarnation, arrival))
            }
        }
    }
}
