//! Between the peers' lanes and those who answer what comes by them: the control group, the owner of data, the membership,
//! and the porter who lets new nodes in.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::mpsc;

use crate::Node;
use crate::cluster::view::{NotAnswered, Waiting, Wire};
use crate::cluster::{join, view};
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::time;
use ringfort_control::consensus::Consensus as _;
use ringfort_control::group::Group;
use ringfort_control::lane::{Call, LaneError, RaftLane};
use ringfort_net::peer::round_trips::Pings;
use ringfort_net::peer::twins::DuplicateNode;
use ringfort_net::peer::{CallError, Inbox, Peers};
use ringfort_net::wire;
use ringfort_proto::control::members::MemberState;
use ringfort_proto::message::Vouched;

/// How long an alarm stands after the second of two machines with one number was last heard: it tries far more often.
const TWIN_ALARM: Duration = Duration::from_secs(120);
/// Pieces of gossip that wait to be taken in: a few for each node of a large cluster.
const GOSSIP_QUEUE: usize = 256;

/// What came by the lane for gossip.
pub type GossipMessage = (NodeId, Vec<u8>);

/// Where what comes by the lanes is taken in. Made before the node that answers: until that is there nothing is answered.
pub struct Post {
    group: OnceLock<Group>,
    node: OnceLock<Node>,
    gossip: mpsc::Sender<GossipMessage>,
}

impl Post {
    /// With the end at which gossip comes out.
    #[must_use]
    pub fn new() -> (Self, mpsc::Receiver<GossipMessage>) {
        let (gossip, heard) = mpsc::channel(GOSSIP_QUEUE);
        (Self { group: OnceLock::new(), node: OnceLock::new(), gossip }, heard)
    }

    /// From now on the group answers.
    pub fn group_is(&self, group: Group) {
        let _first_word_counts = self.group.set(group);
    }

    /// From now on the node answers.
    pub fn node_is(&self, node: Node) {
        let _first_word_counts = self.node.set(node);
    }
}

impl Inbox for Post {
    fn message(&self, from: NodeId, lane: wire::Lane, body: Vec<u8>) {
        match (lane, self.node.get()) {
            // Full: the next one says the same.
            (wire::Lane::Gossip, _) => drop(self.gossip.try_send((from, body))),
            (wire::Lane::Requests | wire::Lane::Bulk, Some(node)) => node.hear(from, &body),
            (wire::Lane::Requests | wire::Lane::Bulk, None) | (wire::Lane::Control, _) => {}
        }
    }

    fn question(&self, from: NodeId, lane: wire::Lane, body: Vec<u8>) -> futures_util::future::BoxFuture<'_, Vec<u8>> {
        Box::pin(async move {
            match lane {
                wire::Lane::Control => match self.group.get() {
                    Some(group) => {
                        let body = Blob(Box::pin(group.handle(from, body)).await.into());
                        // Only now: what it says is durable is.
                        let standing = self.node.get().and_then(Node::durable_positions);
                        Vouched { standing, body }.encode()
                    }
                    None => Vec::new(),
                },
                wire::Lane::Requests | wire::Lane::Bulk => match self.node.get() {
                    Some(node) => node.answer(from, &body).await,
                    None => Vec::new(),
                },
                wire::Lane::Gossip => Vec::new(),
            }
        })
    }

    fn guest(&self, from: SocketAddr, body: Vec<u8>) -> futures_util::future::BoxFuture<'_, Vec<u8>> {
        Box::pin(async move {
            match self.node.get() {
                Some(node) => join::let_in(node, from, &body).await,
                None => join::not_yet(),
            }
        })
    }

    fn courier(&self, from: NodeId, body: Vec<u8>) -> futures_util::future::BoxFuture<'_, Vec<u8>> {
        Box::pin(async move {
            match self.node.get() {
                Some(node) => node.answer_courier(from, &body).await,
                None => Vec::new(),
            }
        })
    }

    fn may_speak(&self, node: NodeId) -> bool {
        self.group.get().is_some_and(|group| !group.state().is_gone(node) || group.votes(node))
    }

    fn twin(&self, twin: DuplicateNode) {
        let said = format!("{twin:?}");
        // It tries again and again; what is known already is not said again.
        if self.node.get().is_none_or(|this| this.note_twin(twin)) {
            tracing::error!(
                twin = said,
                "two machines show the number of one node: a data directory was copied or put back; stop one of them for ever"
            );
        }
    }

    fn removed(&self, node: NodeId) -> Option<String> {
        let group = self.group.get()?;
        let state = group.state();
        if group.votes(node) {
            return None;
        }
        let tombstone = state.members.get(&node).filter(|member| member.state == MemberState::Removed)?;
        Some(format!("node {node} is no member of this cluster any more: {}", tombstone.reason))
    }

    fn is_removed(&self, by: NodeId, why: &str) {
        let first =
            self.node.get().is_some_and(|node| node.0.control.cast_out.set(format!("node {by} says: {why}")).is_ok());
        if first {
            tracing::error!(
                %by,
                why,
                "the cluster refuses this node for ever; stop it, keep its directory aside, and let the machine join again \
                 with an empty one and an invite of that cluster"
            );
        }
    }
}

impl Node {
    /// There are two of a node. False where that is known.
    fn note_twin(&self, twin: DuplicateNode) -> bool {
        let node = match &twin {
            DuplicateNode::Refused { node, .. } => *node,
            DuplicateNode::Called { .. } | DuplicateNode::Fenced { .. } => self.who().node,
        };
        let mut twins = self.0.upkeep.twins.lock();
        let before = twins.insert(node, (time::mono(), twin));
        before.is_none_or(|(seen, _)| seen.elapsed() > TWIN_ALARM)
    }

    /// Nodes of which there are two, as seen lately.
    pub(crate) fn twins(&self) -> Vec<(NodeId, DuplicateNode)> {
        let twins = self.0.upkeep.twins.lock();
        let lately = twins.iter().filter(|(_, (seen, _))| seen.elapsed() <= TWIN_ALARM);
        lately.map(|(node, (_, twin))| (*node, twin.clone())).collect()
    }
}

/// The lanes as the node and the control group see them.
pub struct Lanes {
    /// None where this node listens to no others.
    pub peers: Option<Peers>,
    /// Who hears what others say of themselves.
    pub post: Arc<Post>,
}

impl Wire for Lanes {
    fn ask(
        &self,
        to: NodeId,
        lane: view::Lane,
        body: &[u8],
        within: Duration,
    ) -> Waiting<Result<Vec<u8>, NotAnswered>> {
        let Some(peers) = &self.peers else { return Box::pin(std::future::ready(Err(NotAnswered::NotSent))) };
        let lane = match lane {
            view::Lane::Requests => wire::Lane::Requests,
            view::Lane::Bulk => wire::Lane::Bulk,
        };
        let answer = peers.call(to, lane, body, within);
        Box::pin(async move {
            answer.await.map_err(|error| match error {
                CallError::NotSent(_) | CallError::Busy => NotAnswered::NotSent,
                CallError::Lost | CallError::TimedOut | CallError::Failed => NotAnswered::Silent,
            })
        })
    }

    fn say(&self, to: NodeId, body: Vec<u8>) {
        if let Some(peers) = &self.peers {
            // Whoever waits for it asks again.
            let _lost = peers.send(to, wire::Lane::Requests, &body);
        }
    }

    fn look_for(&self, node: NodeId, addresses: Vec<String>) {
        if let Some(peers) = &self.peers {
            peers.know(node, addresses);
        }
    }

    fn find(&self, node: NodeId, address: String) {
        if let Some(peers) = &self.peers {
            peers.find(node, address);
        }
    }

    fn reaches_at(&self, node: NodeId) -> Option<String> {
        self.peers.as_ref()?.reaches_at(node).map(|address| address.to_string())
    }

    fn round_trip(&self, to: NodeId) -> Option<Duration> {
        self.peers.as_ref()?.round_trip(to)
    }

    fn pings(&self, to: NodeId) -> Pings {
        self.peers.as_ref().map(|peers| peers.pings(to)).unwrap_or_default()
    }

    fn heard_ago(&self, from: NodeId) -> Option<Duration> {
        self.peers.as_ref()?.heard_ago(from)
    }

    fn waiting_bytes(&self) -> usize {
        self.peers.as_ref().map_or(0, Peers::waiting_bytes)
    }
}

impl RaftLane for Lanes {
    fn call(&self, to: NodeId, body: Vec<u8>, within: Duration) -> Call<'_> {
        let Some(peers) = &self.peers else { return Box::pin(std::future::ready(Err(LaneError::NotSent))) };
        let answer = peers.call(to, wire::Lane::Control, &body, within);
        Box::pin(async move {
            let answer = answer.await.map_err(|error| match error {
                CallError::NotSent(_) | CallError::Busy => LaneError::NotSent,
                CallError::Lost | CallError::TimedOut | CallError::Failed => LaneError::NoAnswer,
            })?;
            let Vouched { standing, body } = Vouched::decode(&answer).map_err(|_unreadable| LaneError::NoAnswer)?;
            if let Some((node, standing)) = self.post.node.get().zip(standing) {
                node.cluster().note_durable_positions(to, standing);
            }
            Ok(body.0.to_vec())
        })
    }
}

/// The way of this node's process to others, with what has to be told once it is there.
pub struct Way {
    /// None where it listens to no others.
    pub peers: Option<Peers>,
    /// Where what comes is taken in.
    pub post: Arc<Post>,
    pub gossip: mpsc::Receiver<GossipMessage>,
}
