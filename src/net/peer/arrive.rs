//! Classifies an incoming connection as a lane, a guest or a crash sender. Until then it is an
//! [`Arrival`], which can only perform the handshake. Arrivals are limited in number, duration and
//! frame size.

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

use crate::peer::count::Count;
use crate::peer::crash_sender::CrashSender;
use crate::peer::guest::Guest;
use crate::peer::serve::AdmittedLane;
use crate::peer::stream::{Disconnect, Stream};
use crate::peer::twins::{DuplicateNode, Met};
use crate::peer::{Shared, stream};
use crate::tls;
use crate::tls::pins::Proof;
use crate::wire::hello::{Hello, Incarnation, Purpose, Reason, Refusal};
use crate::wire::{FrameError, Kind, Lane};
use ringfort_base::id::NodeId;
use ringfort_base::open_files;

/// The limit on unidentified connections, including guests until their request arrives. When a
/// whole site starts at once, each node opens four. Beyond the limit an old one is evicted, because
/// an honest caller needs only milliseconds.
pub(crate) const ARRIVALS_MAX: usize = 64;

/// The pause after `accept` fails, for example for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

pub(super) type Incoming = Stream<TlsStream<TcpStream>>;

/// The unidentified connections, oldest first.
#[derive(Default)]
pub(super) struct Arrivals(Mutex<ArrivalTable>);

#[derive(Default)]
struct ArrivalTable {
    last_number: u64,
    running: BTreeMap<u64, ArrivalEntry>,
}

struct ArrivalEntry {
    from: IpAddr,
    /// Aborts the connection's task. It is `None` until that task is spawned.
    abort: Option<AbortHandle>,
}

impl ArrivalTable {
    /// The oldest connection of the address that has the most, so that a flood evicts its own
    /// connections.
    fn eviction_candidate(&self) -> Option<u64> {
        let mut counts = BTreeMap::<IpAddr, usize>::new();
        for arrival in self.running.values() {
            *counts.entry(arrival.from).or_default() += 1;
        }

        let count_max = counts.values().copied().max()?;
        self.running
            .iter()
            .find(|(_, arrival)| counts.get(&arrival.from) == Some(&count_max))
            .map(|(number, _)| *number)
    }
}

/// A slot in [`Arrivals`], released on drop.
pub(super) struct ArrivalPermit {
    shared: Arc<Shared>,
    number: u64,
}

impl Arrivals {
    fn lock(&self) -> MutexGuard<'_, ArrivalTable> {
        self.0.lock()
    }
}

impl ArrivalPermit {
    /// Starts `task` with a slot, evicting another arrival if none is free.
    fn spawn_with_slot(
        shared: &Arc<Shared>,
        from: IpAddr,
        task: impl FnOnce(Self) -> JoinHandle<()>,
    ) {
        let mut table = shared.arrivals.lock();
        if table.running.len() >= ARRIVALS_MAX
            && let Some(number) = table.eviction_candidate()
            && let Some(evicted) = table.running.remove(&number)
        {
            if let Some(abort) = evicted.abort {
                abort.abort();
            }
            shared.counters.add(Count::ArrivalEvicted);
        }

        table.last_number += 1;
        let number = table.last_number;
        table
            .running
            .insert(number, ArrivalEntry { from, abort: None });
        drop(table);

        let permit = Self {
            shared: Arc::clone(shared),
            number,
        };
        let abort = task(permit).abort_handle();

        // The task may have finished already.
        if let Some(entry) = shared.arrivals.lock().running.get_mut(&number) {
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
        self.shared.arrivals.lock().running.remove(&self.number);
    }
}

/// Accepts connections until the transport stops, and starts a handshake task for each.
pub(super) async fn listen(shared: Arc<Shared>, listener: TcpListener) {
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = shared.tasks.stopped() => return,
        };

        match accepted {
            Ok((tcp, from)) => ArrivalPermit::spawn_with_slot(&shared, from.ip(), |permit| {
                let arrival = handle_connection(Arc::clone(&shared), tcp, from, permit);
                shared.tasks.spawn("handshake of a peer", arrival)
            }),
            Err(error) => {
                open_files::note(&error);
                tracing::warn!(%error, "a connection of a peer could not be accepted");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Identifies the caller and serves it. One deadline covers the handshake and the single request of
/// a guest or crash sender.
async fn handle_connection(
    shared: Arc<Shared>,
    tcp: TcpStream,
    from: SocketAddr,
    permit: ArrivalPermit,
) {
    let deadline = Instant::now() + shared.arrival_timeout;
    let identified = tokio::select! {
        identified = tokio::time::timeout_at(deadline, handshake(&shared, tcp, from)) => identified,
        () = shared.tasks.stopped() => return,
    };

    match identified {
        Ok(Some(Caller::Peer(admitted))) => {
            permit.release();
            admitted.start(&shared);
        }
        Ok(Some(Caller::Guest(guest))) => {
            let served = tokio::select! {
                served = tokio::time::timeout_at(deadline, guest.serve(&shared, permit)) => served,
                () = shared.tasks.stopped() => return,
            };
            if served.is_err() {
                shared.counters.add(Count::ArrivalTimedOut);
            }
        }
        Ok(Some(Caller::CrashSender(crash_sender))) => {
            let served = tokio::select! {
                served = tokio::time::timeout_at(deadline, crash_sender.serve(&shared, permit)) => served,
                () = shared.tasks.stopped() => return,
            };
            if served.is_err() {
                shared.counters.add(Count::ArrivalTimedOut);
            }
        }
        Ok(None) => {}
        Err(_elapsed) => shared.counters.add(Count::ArrivalTimedOut),
    }
}

/// A connection that has passed the handshake.
enum Caller {
    Guest(Guest),
    CrashSender(CrashSender),
    Peer(AdmittedLane),
}

/// A TLS connection before its Hello.
pub(super) struct Arrival {
    pub(super) stream: Incoming,
    pub(super) from: SocketAddr,
    /// The node named in the caller's certificate, if it presented one.
    pub(super) certified_node: Option<NodeId>,
    proof: Proof,
}

/// Performs the TLS handshake and exchanges Hellos. `None` if that fails or the caller is refused.
async fn handshake(shared: &Arc<Shared>, tcp: TcpStream, from: SocketAddr) -> Option<Caller> {
    stream::configure_socket(&tcp).ok()?;
    let (stream, certified_node) = match shared.tls().accept(tcp).await {
        Ok(accepted) => accepted,
        Err(error) => {
            let count = if tls::is_bad_certificate(&error) {
                Count::BadCertificate
            } else {
                Count::HandshakeFailed
            };
            shared.counters.add(count);
            tracing::debug!(%from, %error, "a caller at the peers' port did not get through the handshake");
            return None;
        }
    };

    let mut arrival = Arrival {
        proof: Proof::of(stream.get_ref().1),
        stream: Stream::new(stream),
        from,
        certified_node,
    };
    match arrival.receive_hello().await {
        Ok(hello) => arrival.respond_to_hello(shared, hello).await,
        // The caller uses another frame layout. It can still read the refusal, whose layout never
        // changes.
        Err((Count::FrameUnknown, _)) => {
            let text = format!(
                "a frame of layout {} is understood here",
                crate::wire::LAYOUT
            );
            arrival
                .refuse(shared, Count::FrameUnknown, Reason::Versions, text)
                .await
        }
        Err((count, ended)) => {
            shared.counters.add(count);
            tracing::debug!(%from, %ended, "a caller at the peers' port sent no Hello");
            None
        }
    }
}

impl Arrival {
    async fn receive_hello(&mut self) -> Result<Hello, (Count, Disconnect)> {
        let frame = self
            .stream
            .reader
            .next()
            .await
            .map_err(|ended| match ended {
                Disconnect::Frame(error) => (Count::from(error), ended),
                Disconnect::Closed
                | Disconnect::Io(_)
                | Disconnect::Silent
                | Disconnect::Replaced
                | Disconnect::Unneeded => (Count::HandshakeFailed, ended),
            })?;

        if frame.kind != Kind::Hello {
            return Err((
                Count::BeforeHello,
                Disconnect::Frame(FrameError::Unexpected),
            ));
        }
        Hello::decode(&frame.body).map_err(|error| (Count::from(error), Disconnect::Frame(error)))
    }

    /// Responds with this node's Hello if the caller is admitted, and otherwise with a refusal.
    async fn respond_to_hello(mut self, shared: &Arc<Shared>, hello: Hello) -> Option<Caller> {
        let admission = match self.check_admission(shared, &hello) {
            Ok(admission) => admission,
            Err((count, reason, text)) => return self.refuse(shared, count, reason, text).await,
        };

        // Only a caller with a certificate learns this node's incarnation.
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
            && !shared.inbox.is_key_trusted(&self.proof)
        {
            // A machine that was removed before it could be pinned must still learn that.
            return Err(match shared.inbox.removed(node) {
                Some(why) => (Count::NotAdmitted, Reason::Removed, why),
                None => (
                    Count::BadCertificate,
                    Reason::NotAdmitted,
                    format!("this key is not known here as that of machine {node}"),
                ),
            });
        }

        if self.certified_node == Some(shared.node) {
            shared.inbox.twin(DuplicateNode::Called {
                from: self.from.ip(),
            });
            return Err((
                Count::SameNode,
                Reason::SameNode,
                format!("this is machine {} already", shared.node),
            ));
        }

        if let Err(error) = shared.versions.agree(&hello.versions) {
            return Err((Count::VersionRefused, Reason::Versions, error.to_string()));
        }

        match (self.certified_node, hello.purpose) {
            (None, Purpose::Join) => Ok(Admission::Guest),
            (None, _) => {
                let text =
                    "without a certificate there is nothing to do here but to join".to_owned();
                Err((Count::NotAuthenticated, Reason::Purpose, text))
            }
            (Some(node), Purpose::Lane(lane)) => {
                self.check_lane(shared, node, lane, hello.incarnation)
            }
            (Some(node), Purpose::CrashSender) => check_crash_sender(shared, node),
            (Some(_), Purpose::Join | Purpose::Other) => {
                let text = "a node with a certificate has joined already".to_owned();
                Err((Count::FrameUnexpected, Reason::Purpose, text))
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
            Some(peer) if peer.out.of(lane).is_cut() => {
                Err((Count::NotAdmitted, Reason::Busy, "cut".to_owned()))
            }
            Some(peer) => match shared.admit(&peer, incarnation, Met::From(self.from.ip())) {
                Ok(()) => Ok(Admission::Peer(peer, lane, incarnation)),
                Err(error) => Err((
                    Count::EarlierIncarnation,
                    Reason::SameNode,
                    error.to_string(),
                )),
            },
            None if let Some(why) = shared.inbox.removed(node) => {
                Err((Count::NotAdmitted, Reason::Removed, why))
            }
            // The local member list may be stale, and its updates arrive on the control lane.
            None if lane == Lane::Control && shared.inbox.may_use_control_lane(node) => {
                match shared.add_non_member(node) {
                    Some(peer) => Ok(Admission::Peer(peer, lane, incarnation)),
                    None => Err((
                        Count::NotAdmitted,
                        Reason::Busy,
                        "no room for another node".to_owned(),
                    )),
                }
            }
            None => Err(not_a_member(node)),
        }
    }

    /// Counts and sends a refusal. It always returns `None`.
    async fn refuse<T>(
        self,
        shared: &Shared,
        count: Count,
        reason: Reason,
        text: String,
    ) -> Option<T> {
        shared.counters.add(count);
        tracing::debug!(from = %self.from, node = self.certified_node.map(|node| node.0), text, "a caller was refused");

        let refusal = Refusal {
            versions: shared.versions,
            reason,
            text,
        };
        self.stream.refuse(&refusal).await;
        None
    }
}

/// Decides whether the authenticated `node` may deliver a crash report. A crash sender has no
/// incarnation and does not affect which one is current.
fn check_crash_sender(shared: &Shared, node: NodeId) -> Result<Admission, Rejection> {
    match shared.peer(node) {
        Some(peer) if peer.out.of(Lane::Bulk).is_cut() => {
            Err((Count::NotAdmitted, Reason::Busy, "cut".to_owned()))
        }
        Some(peer) if peer.is_member.load(Ordering::Relaxed) => Ok(Admission::CrashSender(node)),
        Some(_) => Err(not_a_member(node)),
        None => match shared.inbox.removed(node) {
            Some(why) => Err((Count::NotAdmitted, Reason::Removed, why)),
            None => Err(not_a_member(node)),
        },
    }
}

fn not_a_member(node: NodeId) -> Rejection {
    let text = format!("machine {node} is not known as a member here");
    (Count::NotAdmitted, Reason::NotAdmitted, text)
}

/// The counter to increment for a refused caller, and the reason and text of its refusal.
type Rejection = (Count, Reason, String);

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
