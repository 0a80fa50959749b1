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
    Unanswered,
}

pub type BoxedFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A class of traffic to a peer. Each lane has its own connection, so a request never waits behind
/// requests on another lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// Requests that a client waits for.
    Foreground,
    /// Large transfers, such as partition moves and hinted handoff.
    Bulk,
}

/// The transport to other nodes.
pub trait PeerTransport: Send + Sync + 'static {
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

    /// The address of the current connection to a member. `None` if there is no connection.
    fn connected_address(&self, node: NodeId) -> Option<String>;

    /// The recent round-trip time to a member, if known.
    fn round_trip_time(&self, to: NodeId) -> Option<Duration>;

    /// The results of the latest pings to a member.
    fn ping_counts(&self, to: NodeId) -> PingCounts;

    /// The time since anything arrived from a member. `None` if nothing ever did.
    fn time_since_received(&self, from: NodeId) -> Option<Duration>;

    /// Whether this node has failed to open its `Lane::Foreground` connection to a member. This
    /// node may still receive messages from that member.
    fn has_connect_failed(&self, to: NodeId) -> bool;

    /// The bytes that are queued for sending, summed over all members.
    fn queued_bytes(&self) -> usize;

    /// Uses the certificates in `identity` for new connections.
    fn set_identity(&self, identity: &PeerIdentity) -> std::io::Result<()>;
}

/// The reply to a write that was forwarded to an owner (a replica of the key): that owner's id, and
/// the outcome.
pub type ForwardReply = (NodeId, WriteOutcome);
