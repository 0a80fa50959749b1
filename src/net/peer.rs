//! The transport between the nodes of a cluster. Each node has one listener, and dials one
//! connection per *lane* to every known node. A lane is a class of traffic: gossip, Raft control,
//! requests or bulk data. A node sends requests on the connections that it dialled, and each
//! response returns on the same connection.
//!
//! A node that is not a known member may use at most the control lane. A caller without a
//! certificate (a *guest*) can only request to join, through [`Inbox::on_join_request`].
//!
//! The transport never retries or persists a message. A message that cannot be queued is refused
//! with an error, and a queued one is dropped if its connection ends. When a queue is full, the
//! gossip lane drops its oldest message, and the other lanes refuse new ones.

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

use crate::peer::arrive::UnidentifiedConnections;
use crate::peer::call::PendingCall;
use crate::peer::count::{Counters, TransportEvent};
use crate::peer::cut::Cuts;
use crate::peer::incarnations::IncarnationTracker;
use crate::peer::lane::{OutgoingLane, PerLane};
use crate::peer::serve::IncomingLane;
use crate::peer::stream::Disconnect;
use crate::peer::trouble::ConnectionFailure;
use crate::peer::twins::DuplicateNode;
use crate::task::TaskSet;
use crate::tls::pins::PresentedCertificates;
use crate::tls::{PeerIdentity, PeerTls};
use crate::wire::Lane;
use crate::wire::hello::{Incarnation, SUPPORTED_VERSIONS, Versions};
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
/// The limit on concurrent join requests, because each request causes a Raft command.
const JOIN_REQUESTS_MAX: usize = 8;
/// Of two processes with the same node id, the older one is refused until the newer one has been
/// silent for this long. The timeout is longer than a restart, so that the older process does not
/// take over while the newer one restarts.
const DUPLICATE_NODE_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit on crash reports that are received concurrently. Each is written to a file and synced.
const CRASH_REPORTS_MAX: usize = 4;

#[derive(Debug)]
pub struct TransportSettings {
    pub listener: std::net::TcpListener,
    /// The supported protocol versions. Only tests override the default, [`SUPPORTED_VERSIONS`].
    pub versions: Versions,
    /// The timeout of an incoming handshake. Only tests override the default, `HANDSHAKE_TIMEOUT`.
    pub handshake_timeout: Duration,
    /// If two processes share a node id, the older one is admitted again after the newer one has
    /// been silent for this long. Only tests override the default, `DUPLICATE_NODE_TIMEOUT`.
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
            versions: SUPPORTED_VERSIONS,
            handshake_timeout: HANDSHAKE_TIMEOUT,
            duplicate_node_timeout: DUPLICATE_NODE_TIMEOUT,
            incarnation: None,
        })
    }
}

/// Handles incoming traffic. A panic in a message or request handler is counted and affects nothing
/// else.
pub trait Inbox: Send + Sync + 'static {
    /// Handles a one-way message. The handler must not block, because blocking stalls the whole
    /// connection.
    fn on_message(&self, from: NodeId, lane: Lane, body: Vec<u8>);

    /// Handles a request from an admitted node. The handler runs to completion even if the caller
    /// stops waiting.
    fn on_request(&self, from: NodeId, lane: Lane, body: Vec<u8>) -> BoxFuture<'_, Vec<u8>>;

    /// Handles the single request of a machine that has not joined yet. The future is dropped on
    /// timeout.
    fn on_join_request(&self, from: SocketAddr, body: Vec<u8>) -> BoxFuture<'_, Vec<u8>>;

    /// Handles a crash report from an admitted node. The future is dropped on timeout.
    fn on_crash_report(&self, _from: NodeId, _body: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// Whether the public key in a peer's certificate is trusted as that node's key. The
    /// certificate itself has already been verified.
    fn is_key_trusted(&self, certificates: &PresentedCertificates) -> bool;

    /// Whether a node that is missing from the local member list may use the control lane. The list
    /// may be stale, and updates to it arrive only on that lane. A removed node may use the lane
    /// only while it is still a Raft voter.
    fn may_use_control_lane(&self, node: NodeId) -> bool;

    /// Handles the discovery that two machines have the same node id, possibly this node's id.
    fn on_duplicate_node(&self, duplicate: DuplicateNode);

    /// If the node was removed from the cluster, returns the message with which the node is
    /// permanently refused. Returns `None` if the node may be admitted later.
    fn removal_reason(&self, _node: NodeId) -> Option<String> {
        None
    }

    /// Handles a peer's report that this node was removed from the cluster.
    fn on_local_removal(&self, _reporting_peer: NodeId, _reason: &str) {}
}

/// Why a message was not sent. It certainly did not reach the peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NotSent {
    #[error("the node is not known")]
    UnknownNode,
    #[error("too much waits for the node already")]
    QueueFull,
    /// There is no connection: the last dial failed, or the connection has ended.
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
    /// The peer is overloaded, and did not start the request.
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
    HandlerFailed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LaneState {
    /// A dial is in progress: either the first one, or the immediate redial after a stable
    /// connection has ended. Messages are queued.
    Dialling,
    Up,
    /// The last dial failed, or its connection soon ended. Messages are refused until a redial
    /// succeeds.
    Down,
}

/// The status of one lane to a peer, for diagnostics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaneView {
    pub lane: Lane,
    pub state: LaneState,
    /// When the lane entered `state`.
    pub state_since: Instant,
    /// The remote address while connected.
    pub address: Option<SocketAddr>,
    /// Whether the peer has an incoming connection to this node on this lane.
    pub has_inbound_connection: bool,
    /// The most recent connection failure. `None` while connected.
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
    pub last_received_at: Option<Instant>,
}

/// A handle to the transport. Clones share its state.
#[derive(Clone)]
pub struct Peers(Arc<Shared>);

struct Shared {
    local_node: NodeId,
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
    /// This node's former addresses. One of them may since have been assigned to a peer.
    former_addresses: Mutex<Vec<String>>,
    /// The incoming connections whose caller is not identified yet.
    unidentified_connections: UnidentifiedConnections,
    join_permits: Arc<Semaphore>,
    crash_report_permits: Arc<Semaphore>,
    tasks: TaskSet,
    listen_address: SocketAddr,
    connection_change_count: watch::Sender<u64>,
}

struct Peer {
    node: NodeId,
    /// Whether the peer was added with [`Peers::add_member`]. A non-member may use only the control
    /// lane.
    is_member: AtomicBool,
    addresses: Mutex<Vec<String>>,
    /// An address to dial first. It comes from [`Peers::add_address_hint`], or from a dial that was
    /// meant for another node but reached this peer.
    address_hint: Mutex<Option<String>>,
    outbound: PerLane<OutgoingLane>,
    inbound: PerLane<IncomingLane>,
    /// Becomes true in [`Peers::forget`], which ends the tasks of this peer's lanes.
    is_forgotten: watch::Sender<bool>,
    /// Tracks which run of the peer's process is the current one.
    incarnation_tracker: IncarnationTracker,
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
            local_node: identity.node,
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
            unidentified_connections: UnidentifiedConnections::default(),
            join_permits: Arc::new(Semaphore::new(JOIN_REQUESTS_MAX)),
            crash_report_permits: Arc::new(Semaphore::new(CRASH_REPORTS_MAX)),
            tasks: TaskSet::new(),
            listen_address: listener.local_addr()?,
            connection_change_count: watch::Sender::new(0),
        });

        shared
            .tasks
            .spawn_vital("peers", arrive::listen(Arc::clone(&shared), listener));
        Ok(Self(shared))
    }

    /// Switches new connections to the certificates in `identity`. Existing connections stay open,
    /// because a peer is trusted for its pinned key, not for a particular certificate.
    pub fn renew_certificates(&self, identity: &PeerIdentity) -> io::Result<()> {
        *self.0.tls.write() = PeerTls::new(identity).map_err(io::Error::other)?;
        Ok(())
    }

    pub fn listen_address(&self) -> SocketAddr {
        self.0.listen_address
    }

    /// Admits a node and keeps dialling it at `addresses` (`host:port`, the most likely first). A
    /// later call replaces the addresses. Returns false if `node` is this node, if there are too
    /// many peers, or if the transport is stopping.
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
                    peer.outbound.for_lane(lane).redial_signal.notify_one();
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

    /// Sets this node's former addresses. An unreachable peer is dialled at these addresses as a
    /// last resort, because one of them may have been reassigned to the peer.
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
            peer.is_forgotten.send_replace(true);
            for lane in Lane::ALL {
                peer.outbound.for_lane(lane).close_and_discard();
            }
            self.0.notify_connection_change();
        }
    }

    /// Forgets the peers that were never added with [`Peers::add_member`]. They must then pass the
    /// admission check again.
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
            .inspect_err(|error| self.0.count_if_queue_full(*error))?;
        self.0.count_dropped_gossip(dropped_count);
        Ok(())
    }

    /// Queues a request immediately, and returns a future that waits for the response. Dropping the
    /// future does not cancel the request.
    pub fn call(
        &self,
        to: NodeId,
        lane: Lane,
        body: &[u8],
        timeout: Duration,
    ) -> impl Future<Output = Result<Vec<u8>, CallError>> + Send + use<> {
        let queue_result = self.queue_request(to, lane, body);
        let shared = Arc::clone(&self.0);

        async move {
            let response = queue_result?.wait(timeout).await;
            if response == Err(CallError::TimedOut) {
                shared.counters.add(TransportEvent::CallTimedOut);
            }
            response
        }
    }

    fn queue_request(&self, to: NodeId, lane: Lane, body: &[u8]) -> Result<PendingCall, NotSent> {
        let peer = self.0.peer(to).ok_or(NotSent::UnknownNode)?;
        let (request_id, receiver, dropped_count) = peer
            .outbound
            .for_lane(lane)
            .send_request(body)
            .inspect_err(|error| self.0.count_if_queue_full(*error))?;
        self.0.count_dropped_gossip(dropped_count);
        Ok(PendingCall::new(peer, lane, request_id, receiver))
    }

    /// The state of the links to all peers, sorted by node id.
    pub fn links(&self) -> Vec<LinkView> {
        let peers = self.0.peers.read();
        peers.values().map(|peer| peer.view()).collect()
    }

    /// The median of the recent round-trip times to a peer. `None` until the connection has enough
    /// samples.
    pub fn median_round_trip(&self, node: NodeId) -> Option<Duration> {
        let peers = self.0.peers.read();
        peers
            .get(&node)?
            .outbound
            .for_lane(dial::ROUND_TRIP_LANE)
            .median_round_trip()
    }

    pub fn ping_counts(&self, node: NodeId) -> round_trips::PingCounts {
        self.0
            .peers
            .read()
            .get(&node)
            .map(|peer| peer.outbound.for_lane(dial::ROUND_TRIP_LANE).ping_counts())
            .unwrap_or_default()
    }

    /// The time since anything arrived from a peer, including pings. `None` if nothing ever did.
    pub fn silence_duration(&self, node: NodeId) -> Option<Duration> {
        let peers = self.0.peers.read();
        peers
            .get(&node)?
            .last_received_at()
            .map(|received_at| received_at.elapsed())
    }

    /// Whether calls to `node` on this lane are refused, because dialling has failed or the node is
    /// unknown.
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
        self.0.connection_change_count.subscribe()
    }

    pub fn counters(&self) -> &Counters {
        &self.0.counters
    }

    /// For fault injection: starts or stops silently dropping the traffic with `node` on `lane`, in
    /// both directions. `None` means all nodes or all lanes.
    pub fn set_cut(&self, lane: Option<Lane>, node: Option<NodeId>, should_cut: bool) {
        // Lock in the same order as `add_member` and `add_peer`, to avoid a deadlock.
        let peers = self.0.peers.read();
        let mut cuts = self.0.cuts.lock();
        cuts.set(lane, node, should_cut);

        for peer in peers.values() {
            for lane in Lane::ALL {
                let outgoing_lane = peer.outbound.for_lane(lane);
                outgoing_lane
                    .is_cut
                    .store(cuts.is_cut(lane, peer.node), Ordering::Relaxed);
                outgoing_lane.redial_signal.notify_one();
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

    /// Stops accepting connections, flushes the queues, and briefly waits for running requests.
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
        // If the random number generator fails, the frame is delivered.
        percent > 0 && rng::nonzero_u64().is_ok_and(|random| random % 100 < u64::from(percent))
    }

    /// Returns the peer `node`, and first adds it as a non-member if it is unknown. A non-member
    /// may use only the control lane. `None` if `add_peer` fails.
    fn get_or_add_non_member(self: &Arc<Self>, node: NodeId) -> Option<Arc<Peer>> {
        let mut peers = self.peers.write();
        match peers.get(&node) {
            Some(peer) => Some(Arc::clone(peer)),
            None => Self::add_peer(self, &mut peers, node, Vec::new(), false),
        }
    }

    /// Adds a peer and starts dialling its lanes. Returns `None` if `node` is this node, if there
    /// are too many peers, or if the transport is stopping.
    fn add_peer(
        shared: &Arc<Self>,
        peers: &mut PeerMap,
        node: NodeId,
        addresses: Vec<String>,
        is_member: bool,
    ) -> Option<Arc<Peer>> {
        if node == shared.local_node || peers.len() >= PEERS_MAX || shared.tasks.is_stopped() {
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
            is_forgotten: watch::Sender::new(false),
            incarnation_tracker: IncarnationTracker::default(),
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

    /// Records an address hint. A wrong hint is harmless, because the handshake verifies which node
    /// is at the address.
    fn add_address_hint(&self, node: NodeId, address: String) {
        let Some(peer) = self.peer(node) else { return };
        let previous_hint = peer.address_hint.lock().replace(address);

        // Redial only if the peer had no hint yet. Without this check, two peers that have swapped
        // addresses and refuse this node would cause a busy loop: each dial for one peer would
        // reach the other, add a hint for it, and redial it without backoff.
        if previous_hint.is_none() {
            peer.redial_down_lanes();
        }
    }

    /// Waits until the peer is forgotten or the transport stops.
    async fn wait_until_peer_closed(&self, peer: &Peer) {
        let mut forgotten_receiver = peer.is_forgotten.subscribe();
        tokio::select! {
            _ = forgotten_receiver.wait_for(|is_forgotten| *is_forgotten) => {}
            () = self.tasks.wait_for_stop() => {}
        }
    }

    fn notify_connection_change(&self) {
        self.connection_change_count
            .send_modify(|change_count| *change_count += 1);
    }

    fn count_if_queue_full(&self, error: NotSent) {
        if error == NotSent::QueueFull {
            self.counters.add(TransportEvent::SendQueueFull);
        }
    }

    fn count_dropped_gossip(&self, dropped_count: usize) {
        if dropped_count > 0 {
            self.counters
                .add_many(TransportEvent::GossipDropped, dropped_count);
        }
    }

    fn count_disconnect(&self, disconnect: &Disconnect) {
        match disconnect {
            Disconnect::InvalidFrame(error) => self.counters.add(TransportEvent::from(*error)),
            Disconnect::IdleTimedOut => self.counters.add(TransportEvent::IdleTimedOut),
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

    /// Triggers an immediate redial on every lane that is down.
    fn redial_down_lanes(&self) {
        for lane in Lane::ALL {
            let outgoing_lane = self.outbound.for_lane(lane);
            if outgoing_lane.status().state == LaneState::Down {
                outgoing_lane.redial_signal.notify_one();
            }
        }
    }

    fn last_received_at(&self) -> Option<Instant> {
        let lane_times = Lane::ALL.map(|lane| {
            let outgoing = self.outbound.for_lane(lane).receive_activity.last_arrival();
            let incoming = self.inbound.for_lane(lane).receive_activity.last_arrival();
            outgoing.max(incoming)
        });
        lane_times.into_iter().flatten().max()
    }

    fn view(&self) -> LinkView {
        let lanes = Lane::ALL.map(|lane| {
            let status = self.outbound.for_lane(lane).status();
            let has_inbound_connection = self.inbound.for_lane(lane).is_connected();
            LaneView {
                lane,
                state: status.state,
                state_since: status.state_since,
                address: status.address,
                has_inbound_connection,
                last_failure: status.last_failure,
            }
        });

        LinkView {
            node: self.node,
            addresses: self.addresses(),
            lanes: lanes.to_vec(),
            last_received_at: self.last_received_at(),
        }
    }
}
