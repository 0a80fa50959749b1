//! Tests the peer transport over loopback, with certificates from a test authority.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair,
};
use tokio::sync::{Semaphore, watch};

use crate::peer::count::TransportEvent;
use crate::peer::twins::DuplicateNode;
use crate::peer::{Inbox, LaneState, Peers, TransportSettings};
use crate::tls::PeerIdentity;
use crate::wire::Lane;
use ringfort_base::checksum;
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_base::redact::Redacted;
use ringfort_proto::access::certificate;

mod links;
mod strangers;
mod talk;

/// The timeout of every wait in these tests. It is long enough for a loaded machine, and a passing
/// test never reaches it.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The certificate authority of a test cluster.
struct Authority {
    cluster: ClusterId,
    key: KeyPair,
    certificate: Certificate,
}

impl Authority {
    fn new() -> Self {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = Self::params().self_signed(&key).unwrap();
        Self {
            cluster: ClusterId(0xc1),
            key,
            certificate,
        }
    }

    fn params() -> CertificateParams {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params
    }

    fn pem(&self) -> String {
        self.certificate.pem()
    }

    /// The fingerprint of the authority's certificate, which an invite to join the cluster
    /// contains.
    fn fingerprint(&self) -> [u8; 32] {
        checksum::sha256(&[self.certificate.der()])
    }

    /// Issues the credentials of the node with this id.
    fn issue_identity(&self, node_id: u64) -> PeerIdentity {
        self.issue_custom_identity(node_id, |_| ())
    }

    fn issue_custom_identity(
        &self,
        node_id: u64,
        customize: impl FnOnce(&mut CertificateParams),
    ) -> PeerIdentity {
        let node = NodeId(node_id);
        let mut params =
            CertificateParams::new(vec![certificate::peer_name(self.cluster, node)]).unwrap();
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        customize(&mut params);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = params
            .signed_by(&key, &Issuer::new(Self::params(), &self.key))
            .unwrap();
        PeerIdentity {
            cluster: self.cluster,
            node,
            authority_pem: self.pem(),
            certificate_pem: certificate.pem(),
            key_pem: Redacted::new(key.serialize_pem()),
        }
    }
}

/// Records what a node receives, and responds to a request with its reversed body. Some request
/// bodies are special:
///
/// - `panic` makes the handler panic.
/// - The prefix `wait` makes it block on `release_gate`.
/// - The prefix `late` makes it yield to other tasks once.
struct RecordingInbox {
    messages: Mutex<Vec<(NodeId, Lane, Vec<u8>)>>,
    duplicate_nodes: Mutex<Vec<DuplicateNode>>,
    /// A request whose body begins with `wait` blocks until it can take a permit.
    release_gate: Semaphore,
    /// How many requests have reached `release_gate` so far.
    blocked_request_count: watch::Sender<usize>,
}

impl Inbox for RecordingInbox {
    fn on_message(&self, from: NodeId, lane: Lane, body: Vec<u8>) {
        assert_ne!(body, b"panic");
        self.messages.lock().push((from, lane, body));
    }

    fn on_request(&self, _from: NodeId, _lane: Lane, body: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        async move {
            assert_ne!(body, b"panic");
            if body.starts_with(b"wait") {
                self.blocked_request_count
                    .send_modify(|blocked_request_count| *blocked_request_count += 1);
                self.release_gate.acquire().await.unwrap().forget();
            }
            if body.starts_with(b"late") {
                tokio::task::yield_now().await;
            }

            // Reverse the body in chunks, and yield between them. In a debug build, reversing the
            // largest body at once would delay the pings until the connection times out.
            let mut reversed = Vec::with_capacity(body.len());
            for chunk in body.rchunks(64 * 1024) {
                if !reversed.is_empty() {
                    tokio::task::yield_now().await;
                }
                reversed.extend(chunk.iter().rev());
            }
            reversed
        }
        .boxed()
    }

    fn on_join_request(&self, _from: SocketAddr, body: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        async move {
            if body == b"wait" {
                self.blocked_request_count
                    .send_modify(|blocked_request_count| *blocked_request_count += 1);
                self.release_gate.acquire().await.unwrap().forget();
            }
            [b"welcome ".as_slice(), &body].concat()
        }
        .boxed()
    }

    fn is_key_trusted(&self, _certificates: &crate::tls::pins::PresentedCertificates) -> bool {
        true
    }

    fn may_use_control_lane(&self, node: NodeId) -> bool {
        node.0 >= 100
    }

    fn on_duplicate_node(&self, duplicate: DuplicateNode) {
        self.duplicate_nodes.lock().push(duplicate);
    }
}

/// The default settings, on a free port.
fn loopback_settings() -> TransportSettings {
    TransportSettings::bind("127.0.0.1:0".parse().unwrap()).unwrap()
}

/// A test node: a running transport, and the inbox that records what it receives.
struct TestNode {
    peers: Peers,
    inbox: Arc<RecordingInbox>,
    id: NodeId,
}

impl TestNode {
    fn start(identity: &PeerIdentity) -> Self {
        Self::start_with(identity, loopback_settings())
    }

    fn start_with(identity: &PeerIdentity, settings: TransportSettings) -> Self {
        let inbox = Arc::new(RecordingInbox {
            messages: Mutex::default(),
            duplicate_nodes: Mutex::default(),
            release_gate: Semaphore::new(0),
            blocked_request_count: watch::Sender::new(0),
        });
        let peers = Peers::start(settings, identity, Arc::<RecordingInbox>::clone(&inbox)).unwrap();
        Self {
            peers,
            inbox,
            id: identity.node,
        }
    }

    fn address(&self) -> String {
        self.peers.listen_address().to_string()
    }

    fn add_peer(&self, peer: &Self) {
        assert!(self.peers.add_member(peer.id, vec![peer.address()]));
    }

    async fn call(&self, peer: &Self, lane: Lane, body: &[u8]) -> Vec<u8> {
        self.peers.call(peer.id, lane, body, TIMEOUT).await.unwrap()
    }

    /// Waits until `expected_count` requests have blocked on `release_gate`.
    async fn wait_for_blocked_requests(&self, expected_count: usize) {
        eventually("the questions are there", || {
            *self.inbox.blocked_request_count.borrow() == expected_count
        })
        .await;
    }

    fn event_count(&self, event: TransportEvent) -> u64 {
        self.peers.counters().get(event)
    }

    fn lane_state(&self, peer: &Self, lane: Lane) -> Option<LaneState> {
        let links = self.peers.links();
        let link = links.iter().find(|link| link.node == peer.id)?;
        link.lanes
            .iter()
            .find(|lane_view| lane_view.lane == lane)
            .map(|lane_view| lane_view.state)
    }

    async fn wait_for_lane_down(&self, peer: &Self, lane: Lane, description: &str) {
        eventually(description, || {
            self.lane_state(peer, lane) == Some(LaneState::Down)
        })
        .await;
    }

    /// Waits until a failure that contains `text` is reported for the gossip lane to a peer.
    /// `link_index` selects the peer from the list of peers, sorted by id.
    async fn wait_for_gossip_failure(&self, link_index: usize, text: &str) {
        let is_reported = || {
            let links = self.peers.links();
            let failure = links[link_index].lanes[0].last_failure.as_ref();
            failure.is_some_and(|failure| failure.text.contains(text))
        };
        eventually(text, is_reported).await;
    }

    async fn wait_for_all_lanes_up(&self, peer: &Self) {
        eventually("all lanes are up", || {
            Lane::ALL
                .iter()
                .all(|lane| self.lane_state(peer, *lane) == Some(LaneState::Up))
        })
        .await;
    }
}

/// Polls `condition` until it holds. Fails the test after `TIMEOUT`.
async fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let polling = async {
        let mut poll_interval = tokio::time::interval(Duration::from_millis(2));
        while !condition() {
            poll_interval.tick().await;
        }
    };
    assert!(
        tokio::time::timeout(TIMEOUT, polling).await.is_ok(),
        "not in time: {description}"
    );
}

/// Starts two nodes that are connected to each other.
async fn connected_pair() -> (TestNode, TestNode) {
    connected_pair_from(&Authority::new()).await
}

async fn connected_pair_from(authority: &Authority) -> (TestNode, TestNode) {
    let node1 = TestNode::start(&authority.issue_identity(1));
    let node2 = TestNode::start(&authority.issue_identity(2));
    connect(&node1, &node2).await;
    (node1, node2)
}

/// Adds each node as a peer of the other, and waits until all lanes are up in both directions.
async fn connect(node1: &TestNode, node2: &TestNode) {
    node1.add_peer(node2);
    node2.add_peer(node1);
    node1.wait_for_all_lanes_up(node2).await;
    node2.wait_for_all_lanes_up(node1).await;
}
