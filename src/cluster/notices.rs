//! Finds members that have moved, from the addresses that they and others report.

use crate::members::Membership;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{PEER_ADDRESS_BYTES_MAX, PEER_ADDRESSES_MAX};
use ringfort_proto::control::members::Member;
use ringfort_proto::message::Notice;

impl Membership {
    /// Dials a member at these addresses as well as at those in the control state. This admits no
    /// new node.
    pub fn look_for(&self, node: NodeId, said: Vec<String>) {
        let state = self.control.state();
        let Some(member) = state.member(node).filter(|_| node != self.cluster.who.node) else {
            return;
        };
        let known = &member.addresses;
        let wire = self.cluster.wire();
        let fits =
            |address: &String| address.len() <= PEER_ADDRESS_BYTES_MAX && !known.contains(address);
        let mut all: Vec<String> = said
            .into_iter()
            .filter(fits)
            .take(PEER_ADDRESSES_MAX / 2)
            .collect();
        if let Some(wire) = wire.filter(|_| !all.is_empty()) {
            all.extend(known.iter().cloned());
            wire.look_for(node, all);
        }
    }

    /// Handles a node that cannot reach the leader: dials it at its reported addresses, and sends
    /// it those of the others.
    pub fn hear_where(&self, from: NodeId, addresses: Vec<String>) {
        self.look_for(from, addresses);
        let state = self.control.state();
        let there = state
            .members
            .iter()
            .filter(|(node, _)| state.member(**node).is_some());
        // A connected address goes first, because the control state may date from before all nodes
        // moved.
        let reached = |node| self.cluster.wire().and_then(|wire| wire.reaches_at(node));
        let places = |(node, member): (&NodeId, &Member)| {
            (
                *node,
                reached(*node)
                    .into_iter()
                    .chain(member.addresses.iter().cloned())
                    .collect(),
            )
        };
        let nodes = there.map(places).collect();
        self.cluster.say(from, &Notice::TheyAreHere { nodes });
    }
}
