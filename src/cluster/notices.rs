//! Finds members that have moved, by what they and others say of their addresses.

use crate::members::Membership;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{PEER_ADDRESS_BYTES_MAX, PEER_ADDRESSES_MAX};
use ringfort_proto::control::members::Member;
use ringfort_proto::message::Notice;

impl Membership {
    /// Looks for a member there too, besides where the cluster says that it is. Nobody is let in by this.
    pub fn look_for(&self, node: NodeId, said: Vec<String>) {
        let state = self.control.state();
        let Some(member) = state.member(node).filter(|_| node != self.cluster.who.node) else { return };
        let known = &member.addresses;
        let wire = self.cluster.wire();
        let fits = |address: &String| address.len() <= PEER_ADDRESS_BYTES_MAX && !known.contains(address);
        let mut all: Vec<String> = said.into_iter().filter(fits).take(PEER_ADDRESSES_MAX / 2).collect();
        if let Some(wire) = wire.filter(|_| !all.is_empty()) {
            all.extend(known.iter().cloned());
            wire.look_for(node, all);
        }
    }

    /// A node does not reach who leads: it is looked for where it says, and told where the others are.
    pub fn hear_where(&self, from: NodeId, addresses: Vec<String>) {
        self.look_for(from, addresses);
        let state = self.control.state();
        let there = state.members.iter().filter(|(node, _)| state.member(**node).is_some());
        // Where this node reaches one says more than what the cluster knew before all of them moved.
        let reached = |node| self.cluster.wire().and_then(|wire| wire.reaches_at(node));
        let places = |(node, member): (&NodeId, &Member)| {
            (*node, reached(*node).into_iter().chain(member.addresses.iter().cloned()).collect())
        };
        let nodes = there.map(places).collect();
        self.cluster.say(from, &Notice::TheyAreHere { nodes });
    }
}
