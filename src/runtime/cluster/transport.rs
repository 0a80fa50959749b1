//! The interface to the connections with other nodes. The `cluster` crate implements it.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use ringfort_base::id::NodeId;
use ringfort_net::peer::round_trips::PingCounts;
use ringfort_net::tls::PeerIdentity;
use ringfort_proto::message::WriteOutcome;

/// Why a request to a peer got no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoResponse {
    /// The request never left this machine, so it had no effect.
    NotSent,
    /// No usable response arrived. The request may or may not have had an effect.
    Silent,
}

pub type BoxedFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A channel to a peer. Requests on one lane never wait behind those on the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// Requests that a client waits for.
    Requests,
    /// Large transfers, such as moving partitions and hints.
    Bulk,
}

/// The transport to other nodes.
pub trait Wire: Send + Sync + 'static {
    /// Sends a request. A response that does not arrive within `timeout` is never delivered.
    fn send_request(
        &self,
        to: NodeId,
        lane: Lane,
        body: &[u8],
        timeout: Duration,
    ) -> BoxedFuture<Result<Vec<u8>, NoResponse>>;

    /// Sends a one-way message, which may be lost.
    fn send_notice(&self, to: NodeId, body: Vec<u8>);

    /// Sets the addresses at which to connect to a member.
    fn set_addresses(&self, node: NodeId, addresses: Vec<String>);

    /// Adds an address at which a member may be reachable.
    fn add_address(&self, node: NodeId, address: String);

    /// The address at which a member is connected, if it is.
    fn connected_address(&self, node: NodeId) -> Option<String>;

    /// The recent round-trip time to a member, if known.
    fn round_trip(&self, to: NodeId) -> Option<Duration>;

    /// The results of the latest pings to a member.
    fn pings(&self, to: NodeId) -> PingCounts;

    /// The time since anything arrived from a member. `None` if nothing ever did.
    fn time_since_received(&self, from: NodeId) -> Option<Duration>;

    /// Whether this node has failed to open its connection for requests to a member. This node may
    /// still receive messages from that member.
    fn is_down(&self, to: NodeId) -> bool;

    /// Bytes queued for all members.
    fn waiting_bytes(&self) -> usize;

    /// Uses these certificates for new connections.
    fn renew(&self, identity: &PeerIdentity) -> std::io::Result<()>;
}

/// The result of a forwarded write, and the owner that reported it.
pub type ForwardReply = (NodeId, WriteOutcome);
