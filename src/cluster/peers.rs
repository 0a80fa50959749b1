//! Implements two messaging traits over this node's connections to its peers. [`PeerTransport`]
//! carries requests, and [`RaftTransport`] carries Raft messages.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::mpsc;

use ringfort_base::id::NodeId;
use ringfort_control::lane::{CallFuture, RaftTransport, TransportError};
use ringfort_net::peer::round_trips::PingCounts;
use ringfort_net::peer::{CallError, Peers};
use ringfort_net::tls::PeerIdentity;
use ringfort_net::wire;
use ringfort_proto::message::RaftResponseFrame;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::transport::{BoxedFuture, Lane, NoResponse, PeerTransport};

/// An incoming gossip message: its sender and its encoded bytes.
pub type GossipMessage = (NodeId, Vec<u8>);

/// Implements `PeerTransport` and `RaftTransport` on top of the connection pool, `Peers`. The pool
/// has one connection (a lane) for each peer and type of traffic.
pub struct PeerLanes {
    /// The connection pool, or `None` if this node does not listen for peers.
    pub peers: Option<Peers>,
    /// Receives the durable write-ahead log positions that peers report in their Raft responses,
    /// and uses them to detect lost writes. Unset until the node has started.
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

impl PeerTransport for PeerLanes {
    fn send_request(
        &self,
        peer: NodeId,
        lane: Lane,
        body: &[u8],
        timeout: Duration,
    ) -> BoxedFuture<Result<Vec<u8>, NoResponse>> {
        let Some(peers) = &self.peers else {
            return Box::pin(std::future::ready(Err(NoResponse::NotSent)));
        };

        let lane = match lane {
            Lane::Foreground => wire::Lane::Requests,
            Lane::Bulk => wire::Lane::Bulk,
        };

        let pending_response = peers.call(peer, lane, body, timeout);
        Box::pin(async move {
            pending_response.await.map_err(|error| match error {
                CallError::NotSent(_) | CallError::Busy => NoResponse::NotSent,
                CallError::ConnectionLost | CallError::TimedOut | CallError::HandlerFailed => {
                    NoResponse::Unanswered
                }
            })
        })
    }

    fn send_notice(&self, peer: NodeId, body: Vec<u8>) {
        if let Some(peers) = &self.peers {
            // A failed send is ignored, because notices are best-effort.
            let _send_result = peers.send(peer, wire::Lane::Requests, &body);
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

    fn round_trip_time(&self, peer: NodeId) -> Option<Duration> {
        self.peers.as_ref()?.median_round_trip(peer)
    }

    fn ping_counts(&self, peer: NodeId) -> PingCounts {
        self.peers
            .as_ref()
            .map(|peers| peers.ping_counts(peer))
            .unwrap_or_default()
    }

    fn time_since_received(&self, peer: NodeId) -> Option<Duration> {
        self.peers.as_ref()?.silence_duration(peer)
    }

    fn has_connect_failed(&self, peer: NodeId) -> bool {
        self.peers
            .as_ref()
            .is_none_or(|peers| peers.is_down(peer, wire::Lane::Requests))
    }

    fn set_identity(&self, identity: &PeerIdentity) -> std::io::Result<()> {
        self.peers
            .as_ref()
            .map_or(Ok(()), |peers| peers.renew_certificates(identity))
    }

    fn queued_bytes(&self) -> usize {
        self.peers.as_ref().map_or(0, Peers::queued_bytes)
    }
}

impl RaftTransport for PeerLanes {
    fn call(&self, peer: NodeId, body: Vec<u8>, timeout: Duration) -> CallFuture<'_> {
        let Some(peers) = &self.peers else {
            return Box::pin(std::future::ready(Err(TransportError::NotSent)));
        };

        let pending_response = peers.call(peer, wire::Lane::Control, &body, timeout);
        Box::pin(async move {
            let response = pending_response.await.map_err(|error| match error {
                CallError::NotSent(_) | CallError::Busy => TransportError::NotSent,
                CallError::ConnectionLost | CallError::TimedOut | CallError::HandlerFailed => {
                    TransportError::NoResponse
                }
            })?;

            let RaftResponseFrame {
                durable_positions,
                body,
            } = RaftResponseFrame::decode(&response)
                .map_err(|_unreadable| TransportError::NoResponse)?;
            if let Some(cluster) = self.cluster.get()
                && let Some(durable_positions) = durable_positions
            {
                cluster.record_durable_positions(peer, durable_positions);
            }
            Ok(body.0.to_vec())
        })
    }
}

/// The inputs of [`Membership::run`](crate::members::Membership::run): the connection pool and the
/// channel of incoming gossip.
pub struct GossipTransport {
    /// The connection pool, or `None` if this node does not listen for peers.
    pub peers: Option<Peers>,
    pub gossip: mpsc::Receiver<GossipMessage>,
}
