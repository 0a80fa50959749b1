//! Twins are two machines with one node id. This file admits the one that `incarnations` chooses,
//! refuses the other, and records for operators where both are.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use parking_lot::MutexGuard;

use crate::peer::{Peer, Shared};
use crate::wire::Lane;
use crate::wire::hello::Incarnation;
use ringfort_base::id::NodeId;

/// Where a machine was seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Met {
    At(SocketAddr),
    /// The source of an incoming connection, whose port means nothing.
    From(IpAddr),
}

impl Met {
    /// Adds the listening port if `known` has the same IP address.
    fn with_known_port(self, known: Option<SocketAddr>) -> Self {
        match (self, known) {
            (Self::From(from), Some(known)) if known.ip().to_canonical() == from.to_canonical() => {
                Self::At(known)
            }
            (Self::At(_) | Self::From(_), _) => self,
        }
    }
}

impl fmt::Display for Met {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::At(address) => write!(f, "{address}"),
            Self::From(ip) => write!(f, "{}", ip.to_canonical()),
        }
    }
}

/// Two machines claim one node id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DuplicateNode {
    /// The id is a peer's, and this node refused one of the two.
    Refused {
        node: NodeId,
        /// The refused machine.
        there: Met,
        /// The admitted machine, if its address is known.
        other: Option<Met>,
    },
    /// The id is this node's, and the other machine connected to it.
    Called { from: IpAddr },
    /// The id is this node's, and a peer admitted the other machine instead.
    Fenced { by: NodeId, why: String },
}

/// A later incarnation of the node is admitted.
#[derive(Debug, thiserror::Error)]
#[error(
    "a later start of machine {node} is {}spoken with: its directory was copied, or put back",
    other.map(|place| format!("at {place} and ")).unwrap_or_default()
)]
pub(super) struct Superseded {
    node: NodeId,
    /// The admitted machine, if its address is known.
    other: Option<Met>,
}

impl Shared {
    /// Admits this incarnation of a peer, which was seen at `seen_at`. Otherwise it reports the
    /// duplicate.
    pub(super) fn admit(
        &self,
        peer: &Peer,
        incarnation: Option<Incarnation>,
        seen_at: Met,
    ) -> Result<(), Superseded> {
        let listen_address = peer.listen_address();
        let current = peer.incarnations.current();
        let is_silent = || {
            peer.last_received()
                .is_none_or(|last| last.elapsed() >= self.twin_timeout)
        };

        if peer.incarnations.admit(incarnation, is_silent) {
            // Remember the address of a replaced incarnation, to name it if it connects again.
            if current.is_some_and(|current| Some(current) != incarnation)
                && listen_address.is_some()
            {
                *peer.previous_address() = listen_address;
            }
            return Ok(());
        }

        let node = peer.node;
        let previous_address = *peer.previous_address();
        // Ignore the previous address, because a connection to the earlier incarnation may still be
        // open.
        let listen_address = listen_address
            .filter(|listen_address| Some(*listen_address) != previous_address)
            .map(Met::At);
        let other = listen_address.or_else(|| peer.source_ip().map(Met::From));

        self.inbox.twin(DuplicateNode::Refused {
            node,
            there: seen_at.with_known_port(previous_address),
            other,
        });
        Err(Superseded { node, other })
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
            .find_map(|lane| self.out.of(lane).status().address)
    }

    /// The source address of the peer's connections to this node.
    fn source_ip(&self) -> Option<IpAddr> {
        Lane::ALL
            .into_iter()
            .find_map(|lane| self.inbound.of(lane).source_ip())
    }
}

#[cfg(test)]
mod tests {
    use crate::peer::twins::Met;

    #[test]
    fn who_called_is_named_by_the_port_at_which_its_machine_listens_and_by_that_of_no_other() {
        let from = |text: &str| Met::From(text.parse().unwrap());
        let known = Some("10.0.0.3:7400".parse().unwrap());
        assert_eq!(
            from("10.0.0.3").with_known_port(known).to_string(),
            "10.0.0.3:7400"
        );
        assert_eq!(
            from("::ffff:10.0.0.3").with_known_port(known).to_string(),
            "10.0.0.3:7400"
        );
        assert_eq!(
            from("10.0.0.4").with_known_port(known).to_string(),
            "10.0.0.4"
        );
        assert_eq!(
            from("::ffff:10.0.0.3").with_known_port(None).to_string(),
            "10.0.0.3"
        );
        let at = Met::At("10.0.0.9:7400".parse().unwrap());
        assert_eq!(at.with_known_port(known), at);
    }
}
