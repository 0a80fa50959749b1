//! Finds members that have moved, from the addresses that they and others report.

use crate::members::Membership;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{PEER_ADDRESS_BYTES_MAX, PEER_ADDRESSES_MAX};
use ringfort_proto::message::Notice;

impl Membership {
    /// Dials a member at these addresses as well as at those in the control state. This admits no
    /// new node.
    pub fn dial_at(&self, node: NodeId, reported: Vec<String>) {
        let state = self.control.state();
        let Some(member) = state.member(node) else {
            return;
        };
        if node == self.cluster.who.node {
            return;
        }

        let known = &member.addresses;
        let wire = self.cluster.wire();
        let is_usable =
            |address: &String| address.len() <= PEER_ADDRESS_BYTES_MAX && !known.contains(address);
        let mut addresses: Vec<String> = reported
            .into_iter()
            .filter(is_usable)
            .take(PEER_ADDRESSES_MAX / 2)
            .collect();

        if let Some(wire) = wire
            && !addresses.is_empty()
        {
            addresses.extend(known.iter().cloned());
            wire.set_addresses(node, addresses);
        }
    }

    /// Handles a node that cannot reach the leader: dials it at its reported addresses, and sends
    /// it those of the others.
    pub fn handle_address_notice(&self, from: NodeId, addresses: Vec<String>) {
        self.dial_at(from, addresses);

        let state = self.control.state();
        let mut nodes = Vec::new();
        for (&node, member) in state.members.iter() {
            if state.member(node).is_none() {
                continue;
            }

            // A connected address goes first, because the control state may date from before all
            // nodes moved.
            let connected = self
                .cluster
                .wire()
                .and_then(|wire| wire.connected_address(node));
            let known = member.addresses.iter().cloned();
            nodes.push((node, connected.into_iter().chain(known).collect()));
        }
        self.cluster
            .send_notice(from, &Notice::TheyAreHere { nodes });
    }
}
