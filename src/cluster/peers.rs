//! Implements the node's messaging traits, `Wire` for requests and `RaftLane` for Raft, on top of
//! the connections to other nodes.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::mpsc;

use ringfort_base::id::NodeId;
use ringfort_control::lane::{CallFuture, LaneError, RaftLane};
use ringfort_net::peer::round_trips::PingCounts;
use ringfort_net::peer::{CallError, Peers};
use ringfort_net::tls::PeerIdentity;
use ringfort_net::wire;
use ringfort_proto::message::ControlResponseFrame;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::transport::{BoxedFuture, Lane, NoResponse, Wire};

pub type GossipMessage = (NodeId, Vec<u8>);

/// Sends this node's requests and Raft messages over the peer transport. A lane is the connection
/// to a peer for one type of traffic.
pub struct PeerLanes {
    /// The transport, or `None` if this node does not listen for peers.
    pub peers: Option<Peers>,
    /// The cluster state in which the durable journal positions from peers' Raft responses are
    /// recorded. It is set once the node has started.
    pub cluster: OnceLock<Arc<Cluster>>,
}

impl PeerLanes {
    pub fn new(peers: Option<Peers>) -> Self {
        Self {
            peers,
            cluster: OnceLock::new(),
        }
    }
}

impl Wire for PeerLanes {
    fn send_request(
        &self,
        to: NodeId,
        lane: Lane,
        body: &[u8],
        timeout: Duration,
    ) -> BoxedFuture<Result<Vec<u8>, NoResponse>> {
        let Some(peers) = &self.peers else {
            return Box::pin(std::future::ready(Err(NoResponse::NotSent)));
        };

        let lane = match lane {
            Lane::Requests => wire::Lane::Requests,
            Lane::Bulk => wire::Lane::Bulk,
        };

        let response = peers.call(to, lane, body, timeout);
        Box::pin(async move {
            response.await.map_err(|error| match error {
                CallError::NotSent(_) | CallError::Busy => NoResponse::NotSent,
                CallError::ConnectionLost | CallError::TimedOut | CallError::Failed => {
                    NoResponse::Silent
                }
            })
        })
    }

    fn send_notice(&self, to: NodeId, body: Vec<u8>) {
        if let Some(peers) = &self.peers {
            // A failed send is ignored, because a node that waits for the message repeats its
            // request.
            let _send_result = peers.send(to, wire::Lane::Requests, &body);
        }
    }

    fn set_addresses(&self, node: NodeId, addresses: Vec<String>) {
        if let Some(peers) = &self.peers {
            peers.add_member(node, addresses);
        }
    }

    fn add_address(&self, node: NodeId, address: String) {
        if let Some(peers) = &self.peers {
            peers.add_address_hint(node, address);
        }
    }

    fn connected_address(&self, node: NodeId) -> Option<String> {
        self.peers
            .as_ref()?
            .connected_address(node)
            .map(|address| address.to_string())
    }

    fn round_trip(&self, to: NodeId) -> Option<Duration> {
        self.peers.as_ref()?.median_round_trip(to)
    }

    fn pings(&self, to: NodeId) -> PingCounts {
        self.peers
            .as_ref()
            .map(|peers| peers.pings(to))
            .unwrap_or_default()
    }

    fn time_since_received(&self, from: NodeId) -> Option<Duration> {
        self.peers.as_ref()?.since_last_received(from)
    }

    fn is_down(&self, to: NodeId) -> bool {
        self.peers
            .as_ref()
            .is_none_or(|peers| peers.is_down(to, wire::Lane::Requests))
    }

    fn renew(&self, identity: &PeerIdentity) -> std::io::Result<()> {
        self.peers
            .as_ref()
            .map_or(Ok(()), |peers| peers.renew_certificates(identity))
    }

    fn waiting_bytes(&self) -> usize {
        self.peers.as_ref().map_or(0, Peers::queued_bytes)
    }
}

impl RaftLane for PeerLanes {
    fn call(&self, to: NodeId, body: Vec<u8>, timeout: Duration) -> CallFuture<'_> {
        let Some(peers) = &self.peers else {
            return Box::pin(std::future::ready(Err(LaneError::NotSent)));
        };

        let response = peers.call(to, wire::Lane::Control, &body, timeout);
        Box::pin(async move {
            let response = response.await.map_err(|error| match error {
                CallError::NotSent(_) | CallError::Busy => LaneError::NotSent,
                CallError::ConnectionLost | CallError::TimedOut | CallError::Failed => {
                    LaneError::NoAnswer
                }
            })?;

            let ControlResponseFrame {
                durable_positions,
                body,
            } = ControlResponseFrame::decode(&response)
                .map_err(|_unreadable| LaneError::NoAnswer)?;
            if let Some(cluster) = self.cluster.get()
                && let Some(durable_positions) = durable_positions
            {
                cluster.record_durable_positions(to, durable_positions);
            }
            Ok(body.0.to_vec())
        })
    }
}

/// The peer transport and its incoming gossip, for
/// [`Membership::run`](crate::members::Membership::run).
pub struct GossipTransport {
    /// The transport, or `None` if this node does not listen for peers.
    pub peers: Option<Peers>,
    pub gossip: mpsc::Receiver<GossipMessage>,
}
