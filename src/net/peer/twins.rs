//! Handles two machines that claim the same node id ("twins"). This module admits the machine whose
//! process started later (the module `incarnations` decides), refuses the other machine, and
//! reports the addresses of both to operators.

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
    /// Replaces a source address by `listen_address` if both have the same IP address.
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

/// Two machines claim one node id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DuplicateNode {
    /// Two machines claim a peer's id, and this node refused one of them.
    Refused {
        node: NodeId,
        /// The address of the refused machine.
        refused_address: SeenAddress,
        /// The address of the admitted machine, if it is known.
        admitted_address: Option<SeenAddress>,
    },
    /// A machine that claims this node's id has connected to this node.
    ContactedByTwin { from: IpAddr },
    /// The peer `by` refused this node, because it has admitted another machine with this node's
    /// id.
    RefusedByPeer { by: NodeId, why: String },
}

/// A connection is refused because a later incarnation (run of the process) of the same node is
/// already admitted.
#[derive(Debug, thiserror::Error)]
#[error(
    "a later start of machine {node} is {}spoken with: its directory was copied, or put back",
    admitted_at.map(|address| format!("at {address} and ")).unwrap_or_default()
)]
pub(super) struct Superseded {
    node: NodeId,
    /// The address of the admitted machine, if it is known.
    admitted_at: Option<SeenAddress>,
}

impl Shared {
    /// Admits this incarnation of a peer, which was seen at `seen_at`. If a later incarnation is
    /// active, reports the duplicate and fails instead.
    pub(super) fn admit(
        &self,
        peer: &Peer,
        incarnation: Option<Incarnation>,
        seen_at: SeenAddress,
    ) -> Result<(), Superseded> {
        let listen_address = peer.listen_address();
        let current_incarnation = peer.incarnations.current();
        let is_silent = || {
            peer.last_received()
                .is_none_or(|last| last.elapsed() >= self.duplicate_node_timeout)
        };

        if peer.incarnations.admit(incarnation, is_silent) {
            // Remember the address of a replaced incarnation, so that the report of the duplicate
            // can show it if that incarnation connects again.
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
        // Do not report `previous_address` as the admitted machine's address: a connection that is
        // still open to it leads to the refused, earlier incarnation.
        let listen_address = listen_address
            .filter(|listen_address| Some(*listen_address) != previous_address)
            .map(SeenAddress::Listening);
        let admitted_at = listen_address.or_else(|| peer.source_ip().map(SeenAddress::Source));

        self.inbox.twin(DuplicateNode::Refused {
            node,
            refused_address: seen_at.with_known_port(previous_address),
            admitted_address: admitted_at,
        });
        Err(Superseded { node, admitted_at })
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
        let source = |text: &str| SeenAddress::Source(text.parse().unwrap());
        let listen_address = Some("10.0.0.3:7400".parse().unwrap());
        assert_eq!(
            source("10.0.0.3")
                .with_known_port(listen_address)
                .to_string(),
            "10.0.0.3:7400"
        );
        assert_eq!(
            source("::ffff:10.0.0.3")
                .with_known_port(listen_address)
                .to_string(),
            "10.0.0.3:7400"
        );
        assert_eq!(
            source("10.0.0.4")
                .with_known_port(listen_address)
                .to_string(),
            "10.0.0.4"
        );
        assert_eq!(
            source("::ffff:10.0.0.3").with_known_port(None).to_string(),
            "10.0.0.3"
        );
        let listening = SeenAddress::Listening("10.0.0.9:7400".parse().unwrap());
        assert_eq!(listening.with_known_port(listen_address), listening);
    }
}
