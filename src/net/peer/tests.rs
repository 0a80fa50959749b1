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

use crate::peer::count::Count;
use crate::peer::twins::DuplicateNode;
use crate::peer::{Inbox, LaneState, Peers, Settings};
use crate::tls::PeerIdentity;
use crate::wire::Lane;
use ringfort_base::checksum;
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_base::redact::Redacted;
use ringfort_proto::access::certificate;

mod links;
mod strangers;
mod talk;

/// Long enough for a loaded machine. A passing test never waits this long.
const TIMEOUT: Duration = Duration::from_secs(30);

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

    /// The fingerprint that an invite would carry.
    fn sha256(&self) -> [u8; 32] {
        checksum::sha256(&[self.certificate.der()])
    }

    fn node(&self, node: u64) -> PeerIdentity {
        self.node_with(node, |_| ())
    }

    fn node_with(&self, node: u64, change: impl FnOnce(&mut CertificateParams)) -> PeerIdentity {
        let node = NodeId(node);
        let mut params =
            CertificateParams::new(vec![certificate::peer_name(self.cluster, node)]).unwrap();
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        change(&mut params);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let issued = params
            .signed_by(&key, &Issuer::new(Self::params(), &self.key))
            .unwrap();
        PeerIdentity {
            cluster: self.cluster,
            node,
            authority: self.pem(),
            certificate: issued.pem(),
            key: Redacted::new(key.serialize_pem()),
        }
    }
}

/// Records what a node receives. The body of a request selects how it is answered.
struct Tray {
    messages: Mutex<Vec<(NodeId, Lane, Vec<u8>)>>,
    twins: Mutex<Vec<DuplicateNode>>,
    /// Each request that begins with `wait` takes a permit.
    let_go: Semaphore,
    waiting: watch::Sender<usize>,
}

impl Inbox for Tray {
    fn message(&self, from: NodeId, lane: Lane, body: Vec<u8>) {
        assert_ne!(body, b"panic");
        self.messages.lock().push((from, lane, body));
    }

    fn request(&self, _from: NodeId, _lane: Lane, body: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        async move {
            assert_ne!(body, b"panic");
            if body.starts_with(b"wait") {
                self.waiting.send_modify(|waiting| *waiting += 1);
                self.let_go.acquire().await.unwrap().forget();
            }
            if body.starts_with(b"late") {
                tokio::task::yield_now().await;
            }

            // Unoptimised, reversing the largest body at once would block the pings until the
            // connection times out.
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

    fn guest(&self, _from: SocketAddr, body: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        async move {
            if body == b"wait" {
                self.waiting.send_modify(|waiting| *waiting += 1);
                self.let_go.acquire().await.unwrap().forget();
            }
            [b"welcome ".as_slice(), &body].concat()
        }
        .boxed()
    }

    fn is_key_trusted(&self, _proof: &crate::tls::pins::Proof) -> bool {
        true
    }

    fn may_use_control_lane(&self, node: NodeId) -> bool {
        node.0 >= 100
    }

    fn twin(&self, twin: DuplicateNode) {
        self.twins.lock().push(twin);
    }
}

/// The default settings, on a free port.
fn loopback() -> Settings {
    Settings::bind("127.0.0.1:0".parse().unwrap()).unwrap()
}

struct Node {
    peers: Peers,
    inbox: Arc<Tray>,
    id: NodeId,
}

impl Node {
    fn start(identity: &PeerIdentity) -> Self {
        Self::start_with(identity, loopback())
    }

    fn start_with(identity: &PeerIdentity, settings: Settings) -> Self {
        let inbox = Arc::new(Tray {
            messages: Mutex::default(),
            twins: Mutex::default(),
            let_go: Semaphore::new(0),
            waiting: watch::Sender::new(0),
        });
        let peers = Peers::start(settings, identity, Arc::<Tray>::clone(&inbox)).unwrap();
        Self {
            peers,
            inbox,
            id: identity.node,
        }
    }

    fn place(&self) -> String {
        self.peers.address().to_string()
    }

    fn know(&self, other: &Self) {
        assert!(self.peers.know(other.id, vec![other.place()]));
    }

    async fn ask(&self, other: &Self, lane: Lane, body: &[u8]) -> Vec<u8> {
        self.peers
            .call(other.id, lane, body, TIMEOUT)
            .await
            .unwrap()
    }

    /// Waits until `times` requests have blocked on `let_go`.
    async fn asked(&self, times: usize) {
        eventually("the questions are there", || {
            *self.inbox.waiting.borrow() == times
        })
        .await;
    }

    fn count(&self, count: Count) -> u64 {
        self.peers.counters().get(count)
    }

    fn link(&self, other: &Self, lane: Lane) -> Option<LaneState> {
        let links = self.peers.links();
        let link = links.iter().find(|link| link.node == other.id)?;
        link.lanes
            .iter()
            .find(|view| view.lane == lane)
            .map(|view| view.state)
    }

    async fn lane_down(&self, other: &Self, lane: Lane, what: &str) {
        eventually(what, || self.link(other, lane) == Some(LaneState::Down)).await;
    }

    /// Waits until the first lane of the link at `index` reports a trouble with this text.
    async fn reports_trouble(&self, index: usize, text: &str) {
        let is_reported = || {
            let links = self.peers.links();
            let why = links[index].lanes[0].why.as_ref();
            why.is_some_and(|why| why.text.contains(text))
        };
        eventually(text, is_reported).await;
    }

    async fn all_up(&self, other: &Self) {
        eventually("all lanes are up", || {
            Lane::ALL
                .iter()
                .all(|lane| self.link(other, *lane) == Some(LaneState::Up))
        })
        .await;
    }
}

async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let waiting = async {
        let mut often = tokio::time::interval(Duration::from_millis(2));
        while !holds() {
            often.tick().await;
        }
    };
    assert!(
        tokio::time::timeout(TIMEOUT, waiting).await.is_ok(),
        "not in time: {what}"
    );
}

/// Two nodes that know each other.
async fn pair() -> (Node, Node) {
    pair_of(&Authority::new()).await
}

async fn pair_of(authority: &Authority) -> (Node, Node) {
    let one = Node::start(&authority.node(1));
    let two = Node::start(&authority.node(2));
    connect(&one, &two).await;
    (one, two)
}

/// Introduces two nodes, and waits until all lanes are up in both directions.
async fn connect(one: &Node, two: &Node) {
    one.know(two);
    two.know(one);
    one.all_up(two).await;
    two.all_up(one).await;
}
