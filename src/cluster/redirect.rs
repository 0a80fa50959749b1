//! Lists the serving nodes for devices. [`ringfort_proto::cluster::redirect`] orders them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::members::Membership;
use ringfort_base::id::NodeId;
use ringfort_base::limits::LOAD_STEP;
use ringfort_base::listen;
use ringfort_proto::cluster::member::message::Serving;
use ringfort_proto::cluster::member::view::{PeerState, Status};
use ringfort_proto::cluster::redirect;
use ringfort_proto::cluster::redirect::Candidate;
use ringfort_proto::control::State;
use ringfort_proto::control::members::{Member, MemberState};
use ringfort_runtime::cluster::status::drain_of;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeviceNode {
    pub id: NodeId,
    pub url: String,
    pub zone: String,
    /// Whether the node is in the device's zone.
    pub near: bool,
    /// Its reported load in percent, rounded down to a multiple of 25.
    pub load: u8,
}

impl Membership {
    /// The serving nodes, in the order in which this device should try them. `zone` defaults to
    /// this node's.
    pub fn nodes_for(&self, device: Option<IpAddr>, zone: Option<&str>) -> Vec<DeviceNode> {
        let state = self.control.state();
        let peer_status = self.cluster.peer_status();
        let me = self.cluster.who.node;
        let mine = state.member(me).map_or(&[][..], |member| &member.addresses);
        let serves = |node: NodeId, member: &Member| {
            if node != me && !is_reached(member.url.as_deref()?, &member.addresses, mine) {
                return None;
            }
            let load = if node == me {
                self.own_load()?
            } else {
                load_of(peer_status.get(&node)?)?
            };
            candidate(node, member, load)
        };
        let mut candidates: Vec<_> = there(&state)
            .filter_map(|(node, member)| serves(node, member))
            .collect();
        let here = || {
            state
                .member(me)
                .map_or_else(String::new, |member| member.zone.clone())
        };
        let zone = zone.map_or_else(here, str::to_owned);
        redirect::order(
            &mut candidates,
            &zone,
            device
                .map_or_else(String::new, |ip| ip.to_string())
                .as_bytes(),
        );
        let shown = |Candidate {
                         node,
                         url,
                         zone: stands,
                         load,
                     }: Candidate| {
            let near = stands == zone;
            // Round to the steps used for ordering, or the list would change every few seconds.
            DeviceNode {
                id: node,
                url,
                zone: stands,
                near,
                load: load / LOAD_STEP * LOAD_STEP,
            }
        };
        candidates.into_iter().map(shown).collect()
    }

    /// `None` if this node does not serve.
    fn own_load(&self) -> Option<u8> {
        (!self.cluster.sends_away() && self.cluster.is_serving())
            .then(|| self.cluster.own_load().load)
    }
}

fn there(state: &State) -> impl Iterator<Item = (NodeId, &Member)> {
    let stays = |(_, member): &(&NodeId, &Member)| {
        matches!(member.state, MemberState::Joining | MemberState::Member)
    };
    state
        .members
        .iter()
        .filter(stays)
        .map(|(node, member)| (*node, member))
}

/// Whether this node's devices can reach another node at `url`. A loopback URL works only if both
/// nodes are on one machine, which a common peer host indicates.
fn is_reached(url: &str, addresses: &[String], mine: &[String]) -> bool {
    !listen::is_loopback(url) || !hosts(addresses).is_disjoint(&hosts(mine))
}

fn hosts(addresses: &[String]) -> BTreeSet<&str> {
    addresses
        .iter()
        .filter_map(|address| Some(address.rsplit_once(':')?.0))
        .collect()
}

/// The peer's reported load, if it is up and serving.
fn load_of(seen: &PeerState) -> Option<u8> {
    let news = seen.news.as_ref().filter(|_| seen.status == Status::Up)?;
    (news.serving == Serving::Yes).then_some(news.load)
}

/// Takes the drain from the control state, which has it before the node's gossip does.
fn candidate(node: NodeId, member: &Member, load: u8) -> Option<Candidate> {
    let url = member.url.clone().filter(|_| drain_of(member).is_none())?;
    Some(Candidate {
        node,
        url,
        zone: member.zone.clone(),
        load,
    })
}

#[cfg(test)]
mod tests {
    use super::is_reached;

    #[test]
    fn nobody_is_sent_to_the_loopback_of_another_machine() {
        let at = |address: &str| vec![address.to_owned()];
        let here = at("10.0.0.1:7400");
        let there = at("10.0.0.2:7400");
        assert!(!is_reached("http://127.0.0.1:7480", &there, &here));
        assert!(!is_reached("https://[::1]:7480", &there, &here));
        assert!(!is_reached("http://127.0.0.1:7480", &there, &[]));
        assert!(is_reached("https://10.0.0.2:7480", &there, &here));
        assert!(is_reached("https://b.example:7480", &there, &here));
        // Several nodes on one machine, as `dev` starts them.
        assert!(is_reached(
            "http://127.0.0.1:7481",
            &at("127.0.0.1:7490"),
            &at("127.0.0.1:7489")
        ));
        assert!(is_reached(
            "http://127.0.0.1:7481",
            &at("[fd00::1]:7401"),
            &at("[fd00::1]:7400")
        ));
    }
}
