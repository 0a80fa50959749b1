//! Reports two machines that claim the same node id, so that operators learn the addresses of both.
//! The module `incarnations` admits the machine with the higher incarnation number, unless that
//! machine has stopped responding. The number rises with every start of the node's process.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use parking_lot::MutexGuard;

use crate::peer::{Peer, Shared};
use crate::wire::Lane;
use crate::wire::hello::Incarnation;
use ringfort_base::id::NodeId;

/// The address at which a machine was seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeenAddress {
    /// The address on which the machine listens.
    Listening(SocketAddr),
    /// The source address of an incoming connection. The source port is ephemeral, so it is
    /// omitted.
    Source(IpAddr),
}

impl SeenAddress {
    /// Returns `listen_address` if `self` is a `Source` with the same IP address, because
    /// `listen_address` also has the port. Otherwise returns `self`.
    fn with_known_port(self, listen_address: Option<SocketAddr>) -> Self {
        match (self, listen_address) {
            (Self::Source(source_ip), Some(listen_address))
                if listen_address.ip().to_canonical() == source_ip.to_canonical() =>
            {
                Self::Listening(listen_address)
            }
            (Self::Listening(_) | Self::Source(_), _) => self,
        }
    }
}

impl fmt::Display for SeenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Listening(address) => write!(f, "{address}"),
            Self::Source(ip) => write!(f, "{}", ip.to_canonical()),
        }
    }
}

/// A report that two machines claim the same node id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DuplicateNode {
    /// Two machines claim a peer's id, and this node refused one of them.
    RefusedLocally {
        node: NodeId,
        /// The address of the refused machine.
        refused_address: SeenAddress,
        /// The address of the admitted machine, if it is known.
        admitted_address: Option<SeenAddress>,
    },
    /// A machine that claims this node's id has connected to this node.
    ContactedByDuplicate { from: IpAddr },
    /// A peer refused this node, because the peer has admitted another machine with this node's id.
    RefusedByPeer { peer: NodeId, reason: String },
}

/// The error for a refused connection: a later incarnation of the same node is already admitted. An
/// incarnation is one run of a node's process.
#[derive(Debug, thiserror::Error)]
#[error(
    "a later start of machine {node} is {}spoken with: its directory was copied, or put back",
    admitted_address.map(|address| format!("at {address} and ")).unwrap_or_default()
)]
pub(super) struct SupersededError {
    node: NodeId,
    /// The address of the admitted machine, if it is known.
    admitted_address: Option<SeenAddress>,
}

impl Shared {
    /// Admits `incarnation` of a peer, which was seen at `seen_address`. If a later incarnation is
    /// active, reports the duplicate and fails.
    pub(super) fn admit_incarnation(
        &self,
        peer: &Peer,
        incarnation: Option<Incarnation>,
        seen_address: SeenAddress,
    ) -> Result<(), SupersededError> {
        let listen_address = peer.listen_address();
        let current_incarnation = peer.incarnation_tracker.current();
        let is_current_silent = || {
            peer.last_received_at()
                .is_none_or(|received_at| received_at.elapsed() >= self.duplicate_node_timeout)
        };

        if peer
            .incarnation_tracker
            .admit(incarnation, is_current_silent)
        {
            // Remember the address of the replaced incarnation. If that incarnation connects again,
            // the duplicate report shows this address.
            if current_incarnation
                .is_some_and(|current_incarnation| Some(current_incarnation) != incarnation)
                && listen_address.is_some()
            {
                *peer.previous_address() = listen_address;
            }
            return Ok(());
        }

        let node = peer.node;
        let previous_address = *peer.previous_address();
        // An outgoing connection to `previous_address` may still be open, but it leads to the
        // refused incarnation. Do not report that address as the admitted machine's.
        let listen_address = listen_address
            .filter(|listen_address| Some(*listen_address) != previous_address)
            .map(SeenAddress::Listening);
        let admitted_address = listen_address.or_else(|| peer.source_ip().map(SeenAddress::Source));

        self.inbox.on_duplicate_node(DuplicateNode::RefusedLocally {
            node,
            refused_address: seen_address.with_known_port(previous_address),
            admitted_address,
        });
        Err(SupersededError {
            node,
            admitted_address,
        })
    }
}

impl Peer {
    fn previous_address(&self) -> MutexGuard<'_, Option<SocketAddr>> {
        self.previous_address.lock()
    }

    /// The remote address of this node's connections to the peer.
    pub(super) fn listen_address(&self) -> Option<SocketAddr> {
        Lane::ALL
            .into_iter()
            .find_map(|lane| self.outbound.for_lane(lane).status().address)
    }

    /// The source address of the peer's connections to this node.
    fn source_ip(&self) -> Option<IpAddr> {
        Lane::ALL
            .into_iter()
            .find_map(|lane| self.inbound.for_lane(lane).source_ip())
    }
}

#[cfg(test)]
mod tests {
    use crate::peer::twins::SeenAddress;

    #[test]
    fn a_source_address_gets_the_listening_port_only_if_the_ip_matches() {
        let source_address = |text: &str| SeenAddress::Source(text.parse().unwrap());
        let listen_address = Some("10.0.0.3:7400".parse().unwrap());
        assert_eq!(
            source_address("10.0.0.3")
                .with_known_port(listen_address)
                .to_string(),
            "10.0.0.3:7400"
        );
        assert_eq!(
            source_address("::ffff:10.0.0.3")
                .with_known_port(listen_address)
                .to_string(),
            "10.0.0.3:7400"
        );
        assert_eq!(
            source_address("10.0.0.4")
                .with_known_port(listen_address)
                .to_string(),
            "10.0.0.4"
        );
        assert_eq!(
            source_address("::ffff:10.0.0.3")
                .with_known_port(None)
                .to_string(),
            "10.0.0.3"
        );
        let listening_address = SeenAddress::Listening("10.0.0.9:7400".parse().unwrap());
        assert_eq!(
            listening_address.with_known_port(listen_address),
            listening_address
        );
    }
}
