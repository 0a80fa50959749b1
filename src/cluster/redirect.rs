//! Lists the nodes that a client device can connect to. For example, a device needs this list when
//! its current node is about to stop. [`ringfort_proto::cluster::redirect`] sorts the nodes by
//! preference.

use std::collections::BTreeSet;
use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::members::Membership;
use ringfort_base::id::NodeId;
use ringfort_base::limits::LOAD_STEP_PERCENT;
use ringfort_base::listen;
use ringfort_proto::cluster::member::message::ServingStatus;
use ringfort_proto::cluster::member::view::{PeerState, Status};
use ringfort_proto::cluster::redirect;
use ringfort_proto::cluster::redirect::Candidate;
use ringfort_proto::control::State;
use ringfort_proto::control::members::{Member, MemberState};
use ringfort_runtime::cluster::status::active_drain_of;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeviceNode {
    pub id: NodeId,
    pub url: String,
    pub zone: String,
    /// Whether the node is in the device's zone.
    #[serde(rename = "near")]
    pub is_same_zone: bool,
    /// The node's reported load in percent, rounded down to a multiple of 25.
    pub load: u8,
}

impl Membership {
    /// Returns the serving nodes, in the order in which the device at `device_ip` should try them.
    /// `zone` is the device's zone, and defaults to this node's zone.
    pub fn nodes_for_device(
        &self,
        device_ip: Option<IpAddr>,
        zone: Option<&str>,
    ) -> Vec<DeviceNode> {
        let state = self.control.state();
        let peer_status = self.cluster.peer_status();
        let local_node = self.cluster.identity.node;
        let local_addresses = state
            .member(local_node)
            .map_or(&[][..], |member| &member.addresses);

        let to_candidate = |node: NodeId, member: &Member| {
            if node != local_node
                && !is_reachable(member.url.as_deref()?, &member.addresses, local_addresses)
            {
                return None;
            }
            let load_percent = if node == local_node {
                self.local_load_if_serving()?
            } else {
                peer_load_if_serving(peer_status.get(&node)?)?
            };
            candidate_unless_drained(node, member, load_percent)
        };
        let mut candidates: Vec<_> = joining_or_full_members(&state)
            .filter_map(|(node, member)| to_candidate(node, member))
            .collect();

        let zone = match (zone, state.member(local_node)) {
            (Some(zone), _) => zone.to_owned(),
            (None, Some(member)) => member.zone.clone(),
            (None, None) => String::new(),
        };
        let device_ip = device_ip.map_or_else(String::new, |ip| ip.to_string());
        redirect::sort_by_preference(&mut candidates, &zone, device_ip.as_bytes());

        let to_device_node = |candidate: Candidate| DeviceNode {
            id: candidate.node,
            url: candidate.url,
            is_same_zone: candidate.zone == zone,
            zone: candidate.zone,
            // Round the load to the same steps that the sort uses. The exact load would make the
            // response change every few seconds.
            load: candidate.load_percent / LOAD_STEP_PERCENT * LOAD_STEP_PERCENT,
        };
        candidates.into_iter().map(to_device_node).collect()
    }

    /// Returns this node's load, or `None` if it does not serve devices.
    fn local_load_if_serving(&self) -> Option<u8> {
        if self.cluster.is_draining_or_stopping() || !self.cluster.is_serving() {
            return None;
        }
        Some(self.cluster.local_load().cpu_percent)
    }
}

fn joining_or_full_members(state: &State) -> impl Iterator<Item = (NodeId, &Member)> {
    let is_joining_or_member = |(_, member): &(&NodeId, &Member)| {
        matches!(member.state, MemberState::Joining | MemberState::Member)
    };
    state
        .members
        .iter()
        .filter(is_joining_or_member)
        .map(|(node, member)| (*node, member))
}

/// Whether this node's devices can reach another node at `url`. A loopback URL works only if both
/// nodes run on one machine. Two nodes count as being on one machine if `addresses` and
/// `local_addresses` share a host.
fn is_reachable(url: &str, addresses: &[String], local_addresses: &[String]) -> bool {
    !listen::is_loopback(url) || !hosts(addresses).is_disjoint(&hosts(local_addresses))
}

fn hosts(addresses: &[String]) -> BTreeSet<&str> {
    addresses
        .iter()
        .filter_map(|address| Some(address.rsplit_once(':')?.0))
        .collect()
}

/// Returns the peer's reported load, if it is up and serving.
fn peer_load_if_serving(peer_state: &PeerState) -> Option<u8> {
    let report = peer_state.report.as_ref()?;
    (peer_state.status == Status::Up && report.serving == ServingStatus::Yes)
        .then_some(report.load_percent)
}

/// Builds a candidate. Returns `None` if the member has no URL or is drained (set to accept no
/// devices). The drain is read from `member`, because the replicated cluster state shows it earlier
/// than gossip does.
fn candidate_unless_drained(node: NodeId, member: &Member, load_percent: u8) -> Option<Candidate> {
    let url = member.url.clone()?;
    if active_drain_of(member).is_some() {
        return None;
    }

    Some(Candidate {
        node,
        url,
        zone: member.zone.clone(),
        load_percent,
    })
}

#[cfg(test)]
mod tests {
    use super::is_reachable;

    #[test]
    fn a_loopback_url_is_reachable_only_on_the_same_machine() {
        let addresses_of = |address: &str| vec![address.to_owned()];
        let local_addresses = addresses_of("10.0.0.1:7400");
        let other_addresses = addresses_of("10.0.0.2:7400");
        assert!(!is_reachable(
            "http://127.0.0.1:7480",
            &other_addresses,
            &local_addresses
        ));
        assert!(!is_reachable(
            "https://[::1]:7480",
            &other_addresses,
            &local_addresses
        ));
        assert!(!is_reachable(
            "http://127.0.0.1:7480",
            &other_addresses,
            &[]
        ));
        assert!(is_reachable(
            "https://10.0.0.2:7480",
            &other_addresses,
            &local_addresses
        ));
        assert!(is_reachable(
            "https://b.example:7480",
            &other_addresses,
            &local_addresses
        ));
        // Several nodes on one machine, as `ringfort dev` starts them.
        assert!(is_reachable(
            "http://127.0.0.1:7481",
            &addresses_of("127.0.0.1:7490"),
            &addresses_of("127.0.0.1:7489")
        ));
        assert!(is_reachable(
            "http://127.0.0.1:7481",
            &addresses_of("[fd00::1]:7401"),
            &addresses_of("[fd00::1]:7400")
        ));
    }
}
