//! Twins are two machines with one node id. This file admits the one that `incarnations` chooses, refuses the other, and records for
//! operators where both are.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use parking_lot::MutexGuard;

use crate::peer::{Peer, Shared};
use crate::wire::Lane;
use crate::wire::hello::Incarnation;
use ringfort_base::id::NodeId;

/// Where a machine was met.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Met {
    At(SocketAddr),
    /// It called from there, by a port that says nothing.
    From(IpAddr),
}

impl Met {
    /// With the port at which it listens, where it is on the machine whose port is known.
    fn or_at(self, known: Option<SocketAddr>) -> Self {
        match (self, known) {
            (Self::From(from), Some(known)) if known.ip().to_canonical() == from.to_canonical() => Self::At(known),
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

/// There are two of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DuplicateNode {
    /// Of another node; one of them is refused here.
    Refused {
        node: NodeId,
        /// Where the refused one is.
        there: Met,
        /// Where the one is that is spoken with, as far as that is known.
        other: Option<Met>,
    },
    /// Of this one: the other called here.
    Called { from: IpAddr },
    /// Of this one: a peer speaks with the other.
    Fenced { by: NodeId, why: String },
}

impl Shared {
    /// Whether this incarnation of a peer, which was met there, is the one to speak with; where not, there are two of it. In words
    /// for the one that is refused.
    pub(super) fn admit(&self, peer: &Peer, incarnation: Option<Incarnation>, there: Met) -> Result<(), String> {
        let listens = peer.listens_at();
        let counted = peer.incarnations.counts();
        let is_silent = || peer.last_heard().is_none_or(|heard| heard.elapsed() >= self.twin_remembered);
        if peer.incarnations.admit(incarnation, is_silent) {
            if counted.is_some_and(|counted| Some(counted) != incarnation) && listens.is_some() {
                *peer.before() = listens;
            }
            return Ok(());
        }
        let node = peer.node;
        let before = *peer.before();
        // A connection to the earlier one may not have ended yet.
        let listens = listens.filter(|listens| Some(*listens) != before).map(Met::At);
        let other = listens.or_else(|| peer.calls_from().map(Met::From));
        let place = other.map(|other| format!("at {other} and ")).unwrap_or_default();
        self.inbox.twin(DuplicateNode::Refused { node, there: there.or_at(before), other });
        Err(format!("a later start of node {node} is {place}spoken with: its directory was copied, or put back"))
    }
}

impl Peer {
    /// Where the incarnation before the one that counts listened.
    fn before(&self) -> MutexGuard<'_, Option<SocketAddr>> {
        self.before.lock()
    }

    /// Where this node's connections to it end.
    pub(super) fn listens_at(&self) -> Option<SocketAddr> {
        Lane::ALL.into_iter().find_map(|lane| self.out.of(lane).seen().address)
    }

    /// Where its connections to this node come from.
    fn calls_from(&self) -> Option<IpAddr> {
        Lane::ALL.into_iter().find_map(|lane| self.inbound.of(lane).from())
    }
}

#[cfg(test)]
mod tests {
    use crate::peer::twins::Met;

    #[test]
    fn who_called_is_named_by_the_port_at_which_its_machine_listens_and_by_that_of_no_other() {
        let from = |text: &str| Met::From(text.parse().unwrap());
        let known = Some("10.0.0.3:7400".parse().unwrap());
        assert_eq!(from("10.0.0.3").or_at(known).to_string(), "10.0.0.3:7400");
        assert_eq!(from("::ffff:10.0.0.3").or_at(known).to_string(), "10.0.0.3:7400");
        assert_eq!(from("10.0.0.4").or_at(known).to_string(), "10.0.0.4");
        assert_eq!(from("::ffff:10.0.0.3").or_at(None).to_string(), "10.0.0.3");
        let at = Met::At("10.0.0.9:7400".parse().unwrap());
        assert_eq!(at.or_at(known), at);
    }
}
