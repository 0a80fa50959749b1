//! Reconnects to members whose addresses have changed, using the addresses that they or other nodes
//! report.

use crate::members::Membership;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{PEER_ADDRESS_BYTES_MAX, PEER_ADDRESSES_MAX};
use ringfort_proto::message::Notice;

impl Membership {
    /// Dials a member at these addresses, in addition to the addresses in the replicated cluster
    /// state. A node that is not a member is ignored.
    pub fn dial_at(&self, node: NodeId, reported_addresses: Vec<String>) {
        let state = self.control.state();
        let Some(member) = state.member(node) else {
            return;
        };
        if node == self.cluster.identity.node {
            return;
        }

        let stored_addresses = &member.addresses;
        let transport = self.cluster.transport();
        let is_usable = |address: &String| {
            address.len() <= PEER_ADDRESS_BYTES_MAX && !stored_addresses.contains(address)
        };
        let mut addresses: Vec<String> = reported_addresses
            .into_iter()
            .filter(is_usable)
            .take(PEER_ADDRESSES_MAX / 2)
            .collect();

        if let Some(transport) = transport
            && !addresses.is_empty()
        {
            addresses.extend(stored_addresses.iter().cloned());
            transport.set_addresses(node, addresses);
        }
    }

    /// Handles the notice of a node that cannot reach the Raft leader: dials that node at its
    /// reported addresses, and sends it the addresses of all members.
    pub fn handle_address_notice(&self, from: NodeId, addresses: Vec<String>) {
        self.dial_at(from, addresses);

        let state = self.control.state();
        let mut addresses_by_node = Vec::new();
        for (&node, member) in state.members.iter() {
            if state.member(node).is_none() {
                continue;
            }

            // The address of a live connection goes first, because the addresses in the control
            // state may all be outdated.
            let connected_address = self
                .cluster
                .transport()
                .and_then(|transport| transport.connected_address(node));
            let stored_addresses = member.addresses.iter().cloned();
            addresses_by_node.push((
                node,
                connected_address
                    .into_iter()
                    .chain(stored_addresses)
                    .collect(),
            ));
        }
        self.cluster.send_notice(
            from,
            &Notice::KnownAddresses {
                nodes: addresses_by_node,
            },
        );
    }
}
