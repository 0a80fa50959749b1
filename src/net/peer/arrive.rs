//! Accepts incoming connections on the peer port. A connection has one of three purposes:
//!
//! - a *lane*, which carries one class of a peer's traffic;
//! - a join request from a *guest*, a machine without a certificate;
//! - a crash report.
//!
//! After the TLS handshake, each side sends a *Hello* message with its protocol versions and the
//! purpose. Until then, the connection is *unidentified*. Unidentified connections are limited in
//! number, duration and frame size.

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
use crate::peer::crash_sender::CrashReportReceiver;
use crate::peer::guest::GuestConnection;
use crate::peer::serve::AdmittedConnection;
use crate::peer::stream::{Disconnect, FramedStream};
use crate::peer::twins::{DuplicateNode, SeenAddress};
use crate::peer::{Shared, stream};
use crate::tls;
use crate::tls::pins::PresentedCertificates;
use crate::wire::hello::{Hello, Incarnation, Purpose, Refusal, RefusalReason};
use crate::wire::{FrameError, FrameKind, Lane};
use ringfort_base::id::NodeId;
use ringfort_base::open_files;

/// The limit on unidentified connections. It leaves room for a whole cluster that starts at once,
/// in which each peer opens four connections, one per lane. A guest's connection counts toward the
/// limit until its join request arrives.
///
/// At the limit, a new connection evicts an old one. A legitimate handshake takes only
/// milliseconds, so the old one is unlikely to be legitimate.
pub(crate) const UNIDENTIFIED_CONNECTIONS_MAX: usize = 64;

/// The pause after `accept` fails, for example for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

pub(super) type IncomingStream = FramedStream<TlsStream<TcpStream>>;

/// The unidentified connections, oldest first.
#[derive(Default)]
pub(super) struct UnidentifiedConnections(Mutex<ConnectionTable>);

#[derive(Default)]
struct ConnectionTable {
    last_id: u64,
    connections: BTreeMap<u64, ConnectionEntry>,
}

struct ConnectionEntry {
    source_ip: IpAddr,
    /// Aborts the connection's task. It is `None` until that task is spawned.
    abort_handle: Option<AbortHandle>,
}

impl ConnectionTable {
    /// Returns the id of the oldest connection from the IP address with the most connections. A
    /// flood from one address thus evicts its own connections.
    fn eviction_candidate(&self) -> Option<u64> {
        let mut counts_by_ip = BTreeMap::<IpAddr, usize>::new();
        for entry in self.connections.values() {
            *counts_by_ip.entry(entry.source_ip).or_default() += 1;
        }

        let count_max = counts_by_ip.values().copied().max()?;
        self.connections
            .iter()
            .find(|(_, entry)| counts_by_ip.get(&entry.source_ip) == Some(&count_max))
            .map(|(connection_id, _)| *connection_id)
    }
}

/// A slot in [`UnidentifiedConnections`], released on drop.
pub(super) struct HandshakeSlot {
    shared: Arc<Shared>,
    connection_id: u64,
}

impl UnidentifiedConnections {
    fn lock(&self) -> MutexGuard<'_, ConnectionTable> {
        self.0.lock()
    }
}

impl HandshakeSlot {
    /// Takes a slot for a new connection, and passes the slot to `spawn_task`. If no slot is free,
    /// evicts another connection first.
    fn spawn_with_slot(
        shared: &Arc<Shared>,
        source_ip: IpAddr,
        spawn_task: impl FnOnce(Self) -> JoinHandle<()>,
    ) {
        let mut table = shared.unidentified_connections.lock();
        if table.connections.len() >= UNIDENTIFIED_CONNECTIONS_MAX
            && let Some(connection_id) = table.eviction_candidate()
            && let Some(evicted) = table.connections.remove(&connection_id)
        {
            if let Some(abort_handle) = evicted.abort_handle {
                abort_handle.abort();
            }
            shared.counters.add(TransportEvent::CallerEvicted);
        }

        table.last_id += 1;
        let connection_id = table.last_id;
        table.connections.insert(
            connection_id,
            ConnectionEntry {
                source_ip,
                abort_handle: None,
            },
        );
        drop(table);

        let slot = Self {
            shared: Arc::clone(shared),
            connection_id,
        };
        let abort_handle = spawn_task(slot).abort_handle();

        // The entry is missing if the task has already released its slot.
        if let Some(entry) = shared
            .unidentified_connections
            .lock()
            .connections
            .get_mut(&connection_id)
        {
            entry.abort_handle = Some(abort_handle);
        }
    }

    /// Releases the slot, so that the connection cannot be evicted.
    pub(super) fn release(self) {
        drop(self);
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        self.shared
            .unidentified_connections
            .lock()
            .connections
            .remove(&self.connection_id);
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
            Ok((tcp, from)) => HandshakeSlot::spawn_with_slot(&shared, from.ip(), |slot| {
                let connection_task = handle_connection(Arc::clone(&shared), tcp, from, slot);
                shared.tasks.spawn("handshake of a peer", connection_task)
            }),
            Err(error) => {
                open_files::record_if_limit_hit(&error);
                tracing::warn!(%error, "a connection of a peer could not be accepted");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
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
    slot: HandshakeSlot,
) {
    let deadline = Instant::now() + shared.handshake_timeout;
    let handshake_result = tokio::select! {
        handshake_result = tokio::time::timeout_at(deadline, handshake(&shared, tcp, from)) => handshake_result,
        () = shared.tasks.wait_for_stop() => return,
    };

    match handshake_result {
        Ok(Some(AdmittedCaller::Peer(admitted_lane))) => {
            slot.release();
            admitted_lane.start(&shared);
        }
        Ok(Some(AdmittedCaller::Guest(guest))) => {
            let serve_result = tokio::select! {
                serve_result = tokio::time::timeout_at(deadline, guest.serve(&shared, slot)) => serve_result,
                () = shared.tasks.wait_for_stop() => return,
            };
            if serve_result.is_err() {
                shared.counters.add(TransportEvent::CallerTimedOut);
            }
        }
        Ok(Some(AdmittedCaller::CrashSender(crash_sender))) => {
            let serve_result = tokio::select! {
                serve_result = tokio::time::timeout_at(deadline, crash_sender.serve(&shared, slot)) => serve_result,
                () = shared.tasks.wait_for_stop() => return,
            };
            if serve_result.is_err() {
                shared.counters.add(TransportEvent::CallerTimedOut);
            }
        }
        Ok(None) => {}
        Err(_elapsed) => shared.counters.add(TransportEvent::CallerTimedOut),
    }
}

/// A connection that has passed the handshake.
enum AdmittedCaller {
    Guest(GuestConnection),
    CrashSender(CrashReportReceiver),
    Peer(AdmittedConnection),
}

/// A TLS connection whose first message, the Hello, has not been handled yet.
pub(super) struct UnidentifiedCaller {
    pub(super) stream: IncomingStream,
    pub(super) from: SocketAddr,
    /// The node named in the caller's certificate, if it presented one.
    pub(super) certified_node: Option<NodeId>,
    presented_certificates: PresentedCertificates,
}

/// Performs the TLS handshake and exchanges Hellos. `None` if that fails or the caller is refused.
async fn handshake(
    shared: &Arc<Shared>,
    tcp: TcpStream,
    from: SocketAddr,
) -> Option<AdmittedCaller> {
    stream::configure_socket(&tcp).ok()?;
    let (stream, certified_node) = match shared.tls().accept(tcp).await {
        Ok(stream_and_node) => stream_and_node,
        Err(error) => {
            let event = if tls::is_bad_certificate(&error) {
                TransportEvent::BadCertificate
            } else {
                TransportEvent::HandshakeFailed
            };
            shared.counters.add(event);
            tracing::debug!(%from, %error, "a caller at the peers' port did not get through the handshake");
            return None;
        }
    };

    let mut caller = UnidentifiedCaller {
        presented_certificates: PresentedCertificates::from_session(stream.get_ref().1),
        stream: FramedStream::new(stream),
        from,
        certified_node,
    };
    match caller.receive_hello().await {
        Ok(hello) => caller.respond_to_hello(shared, hello).await,
        // The caller uses a different version of the frame layout. It can still decode a refusal,
        // because the layout of a refusal never changes.
        Err((TransportEvent::FrameUnknown, _)) => {
            let text = format!(
                "a frame of layout {} is understood here",
                crate::wire::LAYOUT_VERSION
            );
            caller
                .refuse(
                    shared,
                    TransportEvent::FrameUnknown,
                    RefusalReason::IncompatibleVersions,
                    text,
                )
                .await
        }
        Err((event, disconnect)) => {
            shared.counters.add(event);
            tracing::debug!(%from, ended = %disconnect, "a caller at the peers' port sent no Hello");
            None
        }
    }
}

impl UnidentifiedCaller {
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
                | Disconnect::IdleTimedOut
                | Disconnect::Replaced
                | Disconnect::ClosedLocally => (TransportEvent::HandshakeFailed, disconnect),
            })?;

        if frame.kind != FrameKind::Hello {
            return Err((
                TransportEvent::MissingHello,
                Disconnect::InvalidFrame(FrameError::UnexpectedKind),
            ));
        }
        Hello::decode(&frame.body)
            .map_err(|error| (TransportEvent::from(error), Disconnect::InvalidFrame(error)))
    }

    /// Responds with this node's Hello if the caller is admitted, and otherwise with a refusal.
    async fn respond_to_hello(
        mut self,
        shared: &Arc<Shared>,
        hello: Hello,
    ) -> Option<AdmittedCaller> {
        let admission = match self.check_admission(shared, &hello) {
            Ok(admission) => admission,
            Err((event, reason, text)) => {
                return self.refuse(shared, event, reason, text).await;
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
            && !shared.inbox.is_key_trusted(&self.presented_certificates)
        {
            // Tell a removed node of its removal even though its key is untrusted. It may have been
            // removed before this node recorded its key.
            return Err(match shared.inbox.removal_reason(node) {
                Some(removal_reason) => (
                    TransportEvent::NotAdmitted,
                    RefusalReason::Removed,
                    removal_reason,
                ),
                None => (
                    TransportEvent::BadCertificate,
                    RefusalReason::NotAdmitted,
                    format!("this key is not known here as that of machine {node}"),
                ),
            });
        }

        if self.certified_node == Some(shared.local_node) {
            shared
                .inbox
                .on_duplicate_node(DuplicateNode::ContactedByDuplicate {
                    from: self.from.ip(),
                });
            return Err((
                TransportEvent::DuplicateNodeId,
                RefusalReason::DuplicateNodeId,
                format!("this is machine {} already", shared.local_node),
            ));
        }

        if let Err(error) = shared.versions.negotiate(&hello.versions) {
            return Err((
                TransportEvent::VersionRefused,
                RefusalReason::IncompatibleVersions,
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
                    RefusalReason::WrongCredentials,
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
                    RefusalReason::WrongCredentials,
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
        let source = SeenAddress::Source(self.from.ip());
        let admit = |peer: Arc<_>| match shared.admit_incarnation(&peer, incarnation, source) {
            Ok(()) => Ok(Admission::Peer(peer, lane, incarnation)),
            Err(error) => Err((
                TransportEvent::EarlierIncarnation,
                RefusalReason::DuplicateNodeId,
                error.to_string(),
            )),
        };

        match shared.peer(node) {
            Some(peer) if lane != Lane::Control && !peer.is_member.load(Ordering::Relaxed) => {
                Err(non_member_rejection(node))
            }
            Some(peer) if peer.outbound.for_lane(lane).is_cut() => Err((
                TransportEvent::NotAdmitted,
                RefusalReason::Busy,
                "cut".to_owned(),
            )),
            Some(peer) => admit(peer),
            None if let Some(removal_reason) = shared.inbox.removal_reason(node) => Err((
                TransportEvent::NotAdmitted,
                RefusalReason::Removed,
                removal_reason,
            )),
            // The caller may be a member that the local member list does not show yet. Admit it on
            // the control lane, because updates to that list arrive on this lane.
            None if lane == Lane::Control && shared.inbox.may_use_control_lane(node) => {
                match shared.get_or_add_non_member(node) {
                    Some(peer) => admit(peer),
                    None => Err((
                        TransportEvent::NotAdmitted,
                        RefusalReason::Busy,
                        "no room for another node".to_owned(),
                    )),
                }
            }
            None => Err(non_member_rejection(node)),
        }
    }

    /// Counts and sends a refusal. Always returns `None`, which is the result of a refused
    /// handshake.
    async fn refuse<T>(
        self,
        shared: &Shared,
        event: TransportEvent,
        reason: RefusalReason,
        text: String,
    ) -> Option<T> {
        shared.counters.add(event);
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

/// Decides whether the authenticated `node` may deliver a crash report.
///
/// The caller is a separate process on that node. Calling `admit_incarnation` for it would
/// disconnect the node's running server process.
fn check_crash_sender(shared: &Shared, node: NodeId) -> Result<Admission, Rejection> {
    match shared.peer(node) {
        Some(peer) if peer.outbound.for_lane(Lane::Bulk).is_cut() => Err((
            TransportEvent::NotAdmitted,
            RefusalReason::Busy,
            "cut".to_owned(),
        )),
        Some(peer) if peer.is_member.load(Ordering::Relaxed) => Ok(Admission::CrashSender(node)),
        Some(_) => Err(non_member_rejection(node)),
        None => match shared.inbox.removal_reason(node) {
            Some(removal_reason) => Err((
                TransportEvent::NotAdmitted,
                RefusalReason::Removed,
                removal_reason,
            )),
            None => Err(non_member_rejection(node)),
        },
    }
}

fn non_member_rejection(node: NodeId) -> Rejection {
    let text = format!("machine {node} is not known as a member here");
    (
        TransportEvent::NotAdmitted,
        RefusalReason::NotAdmitted,
        text,
    )
}

/// Describes a refusal: the event to count, the reason code, and the text for the caller.
type Rejection = (TransportEvent, RefusalReason, String);

/// The role in which a caller is admitted.
enum Admission {
    Guest,
    CrashSender(NodeId),
    Peer(Arc<super::Peer>, Lane, Option<Incarnation>),
}

impl Admission {
    fn into_caller(self, shared: &Arc<Shared>, caller: UnidentifiedCaller) -> AdmittedCaller {
        match self {
            Self::Guest => AdmittedCaller::Guest(GuestConnection::new(caller.stream, caller.from)),
            Self::CrashSender(node) => {
                AdmittedCaller::CrashSender(CrashReportReceiver::new(caller.stream, node))
            }
            Self::Peer(peer, lane, incarnation) => AdmittedCaller::Peer(AdmittedConnection::new(
                shared,
                peer,
                lane,
                incarnation,
                caller,
            )),
        }
    }
}
