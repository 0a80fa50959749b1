//! Reconnects to members whose addresses have changed. The new addresses arrive in notices (one-way
//! messages) from those members or from other nodes.

use crate::members::Membership;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{PEER_ADDRESS_BYTES_MAX, PEER_ADDRESSES_MAX};
use ringfort_proto::message::Notice;

impl Membership {
    /// Makes this node dial a member at `reported_addresses` as well as at its addresses in the
    /// replicated cluster state. Does nothing if `node` is this node or is not a member.
    pub fn add_dial_addresses(&self, node: NodeId, reported_addresses: Vec<String>) {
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

    /// Handles an address notice from a node that cannot reach the Raft leader. Adds
    /// `reported_addresses` to the sender's dial addresses, and sends it the addresses of all
    /// members.
    pub fn handle_address_notice(&self, sender: NodeId, reported_addresses: Vec<String>) {
        self.add_dial_addresses(sender, reported_addresses);

        let state = self.control.state();
        let mut addresses_by_node = Vec::new();
        for (&node, member) in state.members.iter() {
            if state.member(node).is_none() {
                continue;
            }

            // List the address of a live connection first, because the stored addresses may all be
            // outdated.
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
            sender,
            &Notice::KnownAddresses {
                nodes: addresses_by_node,
            },
        );
    }
}
