//! The transport between the nodes of a cluster. It has one listener, and one connection to each
//! known node for each *lane* (class of traffic: gossip, Raft control, requests or bulk data). The
//! sender dials, and a response returns on the connection of its request. Unknown nodes are
//! refused. A caller without a certificate (a *guest*) can only ask to join, through
//! [`Inbox::guest`].
//!
//! The transport never retries or stores a message. It drops what it cannot send and reports that
//! to the caller. Queues are bounded: a full gossip queue drops its oldest message, and the other
//! lanes refuse new ones.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};

use crate::peer::arrive::Arrivals;
use crate::peer::call::PendingCall;
use crate::peer::count::{Counters, TransportEvent};
use crate::peer::cut::Cuts;
use crate::peer::incarnations::Incarnations;
use crate::peer::lane::{OutgoingLane, PerLane};
use crate::peer::serve::IncomingLane;
use crate::peer::stream::Disconnect;
use crate::peer::trouble::ConnectionFailure;
use crate::peer::twins::DuplicateNode;
use crate::task::Tasks;
use crate::tls::pins::PresentedCertificates;
use crate::tls::{PeerIdentity, PeerTls};
use crate::wire::Lane;
use crate::wire::hello::{Incarnation, VERSIONS, Versions};
use ringfort_base::id::NodeId;
use ringfort_base::limits::{PEER_ADDRESSES_MAX, PEERS_MAX};
use ringfort_base::rng;

mod arrive;
mod call;
pub mod count;
pub mod crash_sender;
mod cut;
mod dial;
pub mod guest;
mod incarnations;
mod lane;
pub mod round_trips;
mod serve;
mod stream;
pub mod trouble;
pub mod twins;
mod waiting;

#[cfg(test)]
mod tests;

/// The timeout of the handshake. For a join request or a crash report, it also covers the request
/// and the response.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit on concurrent join requests, each of which costs a Raft command.
const JOIN_REQUESTS_MAX: usize = 8;
/// If two processes run with the same node id, only the one that started later is admitted. The
/// earlier process is admitted again once the later has been silent for this long. The time is
/// longer than any restart, so that the two do not alternate.
const DUPLICATE_NODE_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit on crash reports that are received concurrently. Each is written to a file and synced.
const CRASH_REPORTS_MAX: usize = 4;

#[derive(Debug)]
pub struct TransportSettings {
    pub listener: std::net::TcpListener,
    /// The supported protocol versions. Only tests override the default, [`VERSIONS`].
    pub versions: Versions,
    /// The timeout of an incoming handshake. Only tests override the default, `HANDSHAKE_TIMEOUT`.
    pub handshake_timeout: Duration,
    /// How long the later of two processes with one node id must be silent before the earlier one
    /// is admitted again. Only tests override the default, `DUPLICATE_NODE_TIMEOUT`.
    pub duplicate_node_timeout: Duration,
    /// Identifies this run of the node's process, so that peers can detect two processes with the
    /// same node id.
    pub incarnation: Option<Incarnation>,
}

impl TransportSettings {
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let listener = std::net::TcpListener::bind(address)?;
        Ok(Self {
            listener,
            versions: VERSIONS,
            handshake_timeout: HANDSHAKE_TIMEOUT,
            duplicate_node_timeout: DUPLICATE_NODE_TIMEOUT,
            incarnation: None,
        })
    }
}

/// Handles incoming traffic. A panic in a message or request handler is counted and affects nothing
/// else.
pub trait Inbox: Send + Sync + 'static {
    /// Handles a one-way message. It must not block, because that stalls the whole connection.
    fn message(&self, from: NodeId, lane: Lane, body: Vec<u8>);

    /// Handles a request of an admitted node. It runs to completion even if the caller has given
    /// up.
    fn request(&self, from: NodeId, lane: Lane, body: Vec<u8>) -> BoxFuture<'_, Vec<u8>>;

    /// Handles the single request of a machine that has not joined yet. The future is dropped on
    /// timeout.
    fn guest(&self, from: SocketAddr, body: Vec<u8>) -> BoxFuture<'_, Vec<u8>>;

    /// Handles a crash report from an admitted node. The future is dropped on timeout.
    fn crash_sender(&self, _from: NodeId, _body: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// Whether a peer with a valid certificate also presents the public key that is pinned for the
    /// node named in the certificate.
    fn is_key_trusted(&self, proof: &PresentedCertificates) -> bool;

    /// Whether a node that is not in the local member list may use the control lane. That list may
    /// be stale, and its updates arrive on that lane. Returns false for a node that is known to be
    /// removed and is no longer a Raft voter.
    fn may_use_control_lane(&self, node: NodeId) -> bool;

    /// Handles the discovery that two machines have the same node id, which may be this node's own.
    fn twin(&self, twin: DuplicateNode);

    /// If `_node` was removed from the cluster, returns the message with which it is refused
    /// permanently. `None` if it may be admitted later.
    fn removed(&self, _node: NodeId) -> Option<String> {
        None
    }

    /// Handles a peer's report that this node was removed from the cluster.
    fn is_removed(&self, _by: NodeId, _why: &str) {}
}

/// Why a message was not sent. It certainly did not reach the peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NotSent {
    #[error("the node is not known")]
    UnknownNode,
    #[error("too much waits for the node already")]
    QueueFull,
    /// There is no connection, and the last dial failed.
    #[error("the node cannot be reached")]
    Down,
    #[error("it is longer than a message may be")]
    TooLarge,
    /// This node is stopping, or the peer was removed with [`Peers::forget`].
    #[error("the connections to the node are closed")]
    Closed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    #[error(transparent)]
    NotSent(#[from] NotSent),
    /// The peer did not start the request.
    #[error("the node has too much to do")]
    Busy,
    /// The connection ended. The outcome is unknown.
    #[error("the connection ended before the answer")]
    ConnectionLost,
    /// The outcome is unknown.
    #[error("no answer in time")]
    TimedOut,
    /// The peer's handler failed. The outcome is unknown.
    #[error("the node failed while it handled the request")]
    Failed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LaneState {
    /// The lane is dialling for the first time, or redialling at once after a healthy connection
    /// ended. Messages are queued.
    Dialling,
    Up,
    /// Dialling failed and is retried. Messages are refused.
    Down,
}

/// The status of one lane to a peer, for diagnostics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaneView {
    pub lane: Lane,
    pub state: LaneState,
    /// When the lane entered `state`.
    pub since: Instant,
    /// The remote address while connected.
    pub address: Option<SocketAddr>,
    /// Whether the peer has an incoming connection to this node on this lane.
    pub has_inbound: bool,
    /// The last failure while disconnected.
    pub last_failure: Option<ConnectionFailure>,
}

/// The status of all lanes to one peer, for diagnostics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkView {
    pub node: NodeId,
    pub addresses: Vec<String>,
    /// The lanes, in the order of [`Lane::ALL`].
    pub lanes: Vec<LaneView>,
    /// When bytes last arrived from the peer on any lane.
    pub last_received: Option<Instant>,
}

/// A handle to the transport. Clones share its state.
#[derive(Clone)]
pub struct Peers(Arc<Shared>);

struct Shared {
    node: NodeId,
    versions: Versions,
    handshake_timeout: Duration,
    duplicate_node_timeout: Duration,
    incarnation: Option<Incarnation>,
    tls: RwLock<PeerTls>,
    inbox: Arc<dyn Inbox>,
    counters: Counters,
    peers: RwLock<PeerMap>,
    /// The links that fault injection has cut. See [`Peers::set_cut`].
    cuts: Mutex<Cuts>,
    /// The percentage of incoming frames that fault injection drops. See
    /// [`Peers::set_loss_percent`].
    loss_percent: AtomicU8,
    /// This node's former addresses. A peer whose address changed may have been given one of them.
    former_addresses: Mutex<Vec<String>>,
    /// The incoming connections whose caller is not identified yet.
    arrivals: Arrivals,
    join_permits: Arc<Semaphore>,
    crash_report_permits: Arc<Semaphore>,
    tasks: Tasks,
    listen_address: SocketAddr,
    connection_changes: watch::Sender<u64>,
}

struct Peer {
    node: NodeId,
    /// Whether [`Peers::add_member`] declared the peer a member. A non-member may use only the
    /// control lane.
    is_member: AtomicBool,
    addresses: Mutex<Vec<String>>,
    /// An address to dial first. It comes from [`Peers::add_address_hint`], or from a dial that was
    /// meant for another node but reached this peer.
    address_hint: Mutex<Option<String>>,
    outbound: PerLane<OutgoingLane>,
    inbound: PerLane<IncomingLane>,
    /// Becomes true in [`Peers::forget`], which ends the tasks of this peer's lanes.
    forgotten: watch::Sender<bool>,
    /// Tracks which run of the peer's process is the current one.
    incarnations: Incarnations,
    /// The address at which the peer listened before its last restart.
    previous_address: Mutex<Option<SocketAddr>>,
}

impl Peers {
    /// Starts listening, with no known peers. It must be called within a tokio runtime.
    pub fn start(
        settings: TransportSettings,
        identity: &PeerIdentity,
        inbox: Arc<dyn Inbox>,
    ) -> io::Result<Self> {
        let tls = PeerTls::new(identity).map_err(io::Error::other)?;
        settings.listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(settings.listener)?;

        let shared = Arc::new(Shared {
            node: identity.node,
            versions: settings.versions,
            handshake_timeout: settings.handshake_timeout,
            duplicate_node_timeout: settings.duplicate_node_timeout,
            incarnation: settings.incarnation,
            tls: RwLock::new(tls),
            inbox,
            counters: Counters::default(),
            peers: RwLock::default(),
            cuts: Mutex::default(),
            loss_percent: AtomicU8::new(0),
            former_addresses: Mutex::default(),
            arrivals: Arrivals::default(),
            join_permits: Arc::new(Semaphore::new(JOIN_REQUESTS_MAX)),
            crash_report_permits: Arc::new(Semaphore::new(CRASH_REPORTS_MAX)),
            tasks: Tasks::new(),
            listen_address: listener.local_addr()?,
            connection_changes: watch::Sender::new(0),
        });

        shared
            .tasks
            .spawn_vital("peers", arrive::listen(Arc::clone(&shared), listener));
        Ok(Self(shared))
    }

    /// Uses these certificates for new connections. Open connections stay open, because peers are
    /// trusted by their pinned keys.
    pub fn renew_certificates(&self, identity: &PeerIdentity) -> io::Result<()> {
        *self.0.tls.write() = PeerTls::new(identity).map_err(io::Error::other)?;
        Ok(())
    }

    pub fn listen_address(&self) -> SocketAddr {
        self.0.listen_address
    }

    /// Admits a node and keeps dialling it at `addresses` (`host:port`, the most likely first). A
    /// later call replaces the addresses. Returns false for this node itself, if there are too many
    /// peers, or while stopping.
    pub fn add_member(&self, node: NodeId, mut addresses: Vec<String>) -> bool {
        addresses.truncate(PEER_ADDRESSES_MAX);

        let shared = &self.0;
        let mut peers = shared.peers.write();

        if let Some(peer) = peers.get(&node) {
            peer.is_member.store(true, Ordering::Relaxed);
            let mut current_addresses = peer.addresses.lock();
            if *current_addresses != addresses {
                *current_addresses = addresses;
                for lane in Lane::ALL {
                    peer.outbound.for_lane(lane).redial.notify_one();
                }
            }
            return true;
        }

        Shared::add_peer(shared, &mut peers, node, addresses, true).is_some()
    }

    /// Adds a hint (`host:port`) of where a known node is. The next dial tries that address first.
    pub fn add_address_hint(&self, node: NodeId, address: String) {
        self.0.add_address_hint(node, address);
    }

    /// Sets this node's former addresses. An unreachable peer is dialled there as a last resort,
    /// because it may have been given one of them.
    pub fn set_former_addresses(&self, addresses: Vec<String>) {
        *self.0.former_addresses.lock() = addresses;
    }

    /// The remote address of this node's connections to `node`.
    pub fn connected_address(&self, node: NodeId) -> Option<SocketAddr> {
        self.0.peer(node)?.listen_address()
    }

    /// Stops admitting a node. Its connections close, and pending calls to it fail.
    pub fn forget(&self, node: NodeId) {
        let peer = self.0.peers.write().remove(&node);
        if let Some(peer) = peer {
            peer.forgotten.send_replace(true);
            for lane in Lane::ALL {
                peer.outbound.for_lane(lane).close_and_discard();
            }
            self.0.notify_connection_change();
        }
    }

    /// Forgets the peers that [`Peers::add_member`] has not declared members, so that they must
    /// pass admission again.
    pub fn forget_non_members(&self) {
        for node in self.peer_ids() {
            let is_non_member = self
                .0
                .peer(node)
                .is_some_and(|peer| !peer.is_member.load(Ordering::Relaxed));
            if is_non_member {
                self.forget(node);
            }
        }
    }

    /// The ids of all peers, in ascending order.
    pub fn peer_ids(&self) -> Vec<NodeId> {
        self.0.peers.read().keys().copied().collect()
    }

    /// Queues a message. Delivery is not confirmed.
    pub fn send(&self, to: NodeId, lane: Lane, body: &[u8]) -> Result<(), NotSent> {
        let peer = self.0.peer(to).ok_or(NotSent::UnknownNode)?;
        let dropped_count = peer
            .outbound
            .for_lane(lane)
            .send_message(body)
            .inspect_err(|error| self.0.count_unsent(*error))?;
        self.0.count_dropped(dropped_count);
        Ok(())
    }

    /// Queues a request before returning; the future only waits for the response. Dropping the
    /// future does not cancel the request.
    pub fn call(
        &self,
        to: NodeId,
        lane: Lane,
        body: &[u8],
        timeout: Duration,
    ) -> impl Future<Output = Result<Vec<u8>, CallError>> + Send + use<> {
        let pending = self.queue_request(to, lane, body);
        let shared = Arc::clone(&self.0);

        async move {
            let response = pending?.wait(timeout).await;
            if response == Err(CallError::TimedOut) {
                shared.counters.add(TransportEvent::CallTimedOut);
            }
            response
        }
    }

    fn queue_request(&self, to: NodeId, lane: Lane, body: &[u8]) -> Result<PendingCall, NotSent> {
        let peer = self.0.peer(to).ok_or(NotSent::UnknownNode)?;
        let (id, receiver, dropped_count) = peer
            .outbound
            .for_lane(lane)
            .send_request(body)
            .inspect_err(|error| self.0.count_unsent(*error))?;
        self.0.count_dropped(dropped_count);
        Ok(PendingCall::new(peer, lane, id, receiver))
    }

    /// The state of the links to all peers, sorted by node id.
    pub fn links(&self) -> Vec<LinkView> {
        let peers = self.0.peers.read();
        peers.values().map(|peer| peer.view()).collect()
    }

    /// The median of the recent round trips to a peer. `None` until the connection has enough
    /// samples.
    pub fn median_round_trip(&self, node: NodeId) -> Option<Duration> {
        let peers = self.0.peers.read();
        peers
            .get(&node)?
            .outbound
            .for_lane(dial::TIMED_LANE)
            .median_round_trip()
    }

    pub fn pings(&self, node: NodeId) -> round_trips::PingCounts {
        self.0
            .peers
            .read()
            .get(&node)
            .map(|peer| peer.outbound.for_lane(dial::TIMED_LANE).ping_counts())
            .unwrap_or_default()
    }

    /// The time since anything arrived from a peer, including pings. `None` if nothing ever did.
    pub fn since_last_received(&self, node: NodeId) -> Option<Duration> {
        let peers = self.0.peers.read();
        peers.get(&node)?.last_received().map(|at| at.elapsed())
    }

    /// Whether dialling a peer has failed on this lane, so that calls are refused.
    pub fn is_down(&self, node: NodeId, lane: Lane) -> bool {
        self.0
            .peer(node)
            .is_none_or(|peer| peer.outbound.for_lane(lane).status().state == LaneState::Down)
    }

    /// The number of bytes that are queued on all outgoing lanes.
    pub fn queued_bytes(&self) -> usize {
        let peers = self.0.peers.read();
        peers
            .values()
            .flat_map(|peer| Lane::ALL.map(|lane| peer.outbound.for_lane(lane).queued_bytes()))
            .sum()
    }

    /// Subscribes to a counter that changes whenever a connection opens or closes.
    pub fn watch_connection_changes(&self) -> watch::Receiver<u64> {
        self.0.connection_changes.subscribe()
    }

    pub fn counters(&self) -> &Counters {
        &self.0.counters
    }

    /// For fault injection: starts or stops silently dropping the traffic with `node` on `lane`, in
    /// both directions. `None` means all nodes or all lanes.
    pub fn set_cut(&self, lane: Option<Lane>, node: Option<NodeId>, cut: bool) {
        // Lock in the same order as `add_member` and `add_peer`, to avoid a deadlock.
        let peers = self.0.peers.read();
        let mut cuts = self.0.cuts.lock();
        cuts.set(lane, node, cut);

        for peer in peers.values() {
            for lane in Lane::ALL {
                let out_lane = peer.outbound.for_lane(lane);
                out_lane
                    .is_cut
                    .store(cuts.is_cut(lane, peer.node), Ordering::Relaxed);
                out_lane.redial.notify_one();
            }
        }
    }

    /// For fault injection: drops each incoming request, response and message with this
    /// probability.
    pub fn set_loss_percent(&self, percent: u8) {
        self.0
            .loss_percent
            .store(percent.min(100), Ordering::Relaxed);
    }

    /// Stops accepting, flushes the queues, and briefly waits for running requests.
    pub async fn close(&self) {
        self.0.tasks.close().await;
        self.0.notify_connection_change();
    }
}

type PeerMap = BTreeMap<NodeId, Arc<Peer>>;

impl Shared {
    /// Whether fault injection drops the frame that just arrived.
    fn should_drop_frame(&self) -> bool {
        let percent = self.loss_percent.load(Ordering::Relaxed);
        // If the random source fails, the frame is kept.
        percent > 0 && rng::nonzero_u64().is_ok_and(|random| random % 100 < u64::from(percent))
    }

    /// Adds an unknown node that may use the control lane. `None` if there are too many peers.
    fn add_non_member(self: &Arc<Self>, node: NodeId) -> Option<Arc<Peer>> {
        let mut peers = self.peers.write();
        match peers.get(&node) {
            Some(peer) => Some(Arc::clone(peer)),
            None => Self::add_peer(self, &mut peers, node, Vec::new(), false),
        }
    }

    /// Adds a peer and starts dialling its lanes. `None` for this node itself, if there are too
    /// many peers, or while stopping.
    fn add_peer(
        shared: &Arc<Self>,
        peers: &mut PeerMap,
        node: NodeId,
        addresses: Vec<String>,
        is_member: bool,
    ) -> Option<Arc<Peer>> {
        if node == shared.node || peers.len() >= PEERS_MAX || shared.tasks.is_stopped() {
            return None;
        }

        let cuts = shared.cuts.lock();
        let peer = Arc::new(Peer {
            node,
            is_member: AtomicBool::new(is_member),
            addresses: Mutex::new(addresses),
            address_hint: Mutex::default(),
            outbound: PerLane::new(|lane| OutgoingLane::new(lane, cuts.is_cut(lane, node))),
            inbound: PerLane::new(|_| IncomingLane::default()),
            forgotten: watch::Sender::new(false),
            incarnations: Incarnations::default(),
            previous_address: Mutex::default(),
        });
        peers.insert(node, Arc::clone(&peer));

        for lane in Lane::ALL {
            shared.tasks.spawn_outgoing_lane(
                lane,
                dial::keep_connected(Arc::clone(shared), Arc::clone(&peer), lane),
            );
        }
        Some(peer)
    }

    fn tls(&self) -> PeerTls {
        self.tls.read().clone()
    }

    fn peer(&self, node: NodeId) -> Option<Arc<Peer>> {
        self.peers.read().get(&node).cloned()
    }

    fn former_addresses(&self) -> Vec<String> {
        self.former_addresses.lock().clone()
    }

    /// Records an address hint. The hint may be wrong without harm, because the handshake verifies
    /// who is at that address.
    fn add_address_hint(&self, node: NodeId, address: String) {
        let Some(peer) = self.peer(node) else { return };
        let previous_hint = peer.address_hint.lock().replace(address);

        // Only the first hint triggers a redial. Otherwise, if a dial for peer A reaches B and a
        // dial for B reaches A, and both refuse, each dial would trigger the next without a pause.
        if previous_hint.is_none() {
            peer.redial_down_lanes();
        }
    }

    /// Returns when the peer is forgotten or the transport stops.
    async fn wait_until_peer_closed(&self, peer: &Peer) {
        let mut forgotten = peer.forgotten.subscribe();
        tokio::select! {
            _ = forgotten.wait_for(|forgotten| *forgotten) => {}
            () = self.tasks.wait_for_stop() => {}
        }
    }

    fn notify_connection_change(&self) {
        self.connection_changes.send_modify(|changes| *changes += 1);
    }

    fn count_unsent(&self, error: NotSent) {
        if error == NotSent::QueueFull {
            self.counters.add(TransportEvent::QueueFull);
        }
    }

    fn count_dropped(&self, dropped_count: usize) {
        if dropped_count > 0 {
            self.counters
                .add_many(TransportEvent::GossipDropped, dropped_count);
        }
    }

    fn count_disconnect(&self, disconnect: &Disconnect) {
        match disconnect {
            Disconnect::InvalidFrame(error) => self.counters.add(TransportEvent::from(*error)),
            Disconnect::Silent => self.counters.add(TransportEvent::IdleTimedOut),
            Disconnect::ClosedByPeer
            | Disconnect::Io(_)
            | Disconnect::Replaced
            | Disconnect::ClosedLocally => {}
        }
    }
}

impl Peer {
    fn addresses(&self) -> Vec<String> {
        self.addresses.lock().clone()
    }

    /// The addresses to dial, the likeliest first.
    fn dial_addresses(&self) -> Vec<String> {
        let hint = self.address_hint.lock().clone();
        let mut addresses = self.addresses();
        addresses.retain(|address| Some(address) != hint.as_ref());
        hint.into_iter().chain(addresses).collect()
    }

    /// Drops the address hint unless the peer was just reached at that address.
    fn clear_stale_hint(&self, reached_address: &str) {
        self.address_hint
            .lock()
            .take_if(|hint| *hint != reached_address);
    }

    /// Makes every lane that is down redial at once.
    fn redial_down_lanes(&self) {
        for lane in Lane::ALL {
            let out_lane = self.outbound.for_lane(lane);
            if out_lane.status().state == LaneState::Down {
                out_lane.redial.notify_one();
            }
        }
    }

    fn last_received(&self) -> Option<Instant> {
        let per_lane = Lane::ALL.map(|lane| {
            let outgoing = self.outbound.for_lane(lane).last_received.last_arrival();
            let incoming = self.inbound.for_lane(lane).last_received.last_arrival();
            outgoing.max(incoming)
        });
        per_lane.into_iter().flatten().max()
    }

    fn view(&self) -> LinkView {
        let lanes = Lane::ALL.map(|lane| {
            let status = self.outbound.for_lane(lane).status();
            let has_inbound = self.inbound.for_lane(lane).is_connected();
            LaneView {
                lane,
                state: status.state,
                since: status.since,
                address: status.address,
                has_inbound,
                last_failure: status.last_failure,
            }
        });

        LinkView {
            node: self.node,
            addresses: self.addresses(),
            lanes: lanes.to_vec(),
            last_received: self.last_received(),
        }
    }
}
