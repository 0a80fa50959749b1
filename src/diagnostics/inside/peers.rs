//! Describes this node's view of each peer: its state and the quality of the network link. One
//! node's view shows that a link is bad, and the views of all nodes together show which end is at
//! fault.

use std::cell::LazyCell;
use std::net::SocketAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::inside::Introspection;
use ringfort_base::time;
use ringfort_net::half_open;
use ringfort_net::peer::trouble::Kind;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PeerView {
    pub node: u64,
    pub name: String,
    /// The peer's state, as in the list of members.
    pub state: String,
    /// The median of the recent round trips.
    pub round_trip_ms: Option<u64>,
    /// The number of recent pings that the peer answered.
    pub pings: usize,
    /// How many of the answered pings were slow enough to suggest a lost packet.
    pub pings_late: usize,
    /// The number of connections to the peer that broke in the last minute.
    pub breaks: usize,
    /// How the last attempt to connect failed. It is null while the peer is connected.
    pub connect: Option<Connect>,
    /// The failure in `connect`, as text.
    pub detail: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Connect {
    /// The peer's machine refuses the connection, because nothing listens on the port.
    Refused,
    /// The peer's machine accepts the connection, but sends nothing.
    Mute,
    /// The peer does not respond, but its own attempts to connect arrive at this node.
    OneWay,
    /// No machine on the network has the peer's address.
    Unreachable,
    Timeout,
    /// Any other failure, including those that a later release adds.
    #[serde(other)]
    Other,
}

impl Introspection {
    /// Describes each peer. This may read `/proc`, so call it on a blocking thread.
    pub(super) fn peer_views(&self) -> Vec<PeerView> {
        let link_monitor = &self.membership.link_monitor;
        let connecting_ips = LazyCell::new(half_open::remote_addresses);
        let is_connecting_to_us = |address: &String| {
            address
                .parse::<SocketAddr>()
                .is_ok_and(|socket_address| connecting_ips.contains(&socket_address.ip()))
        };

        let other_members = self
            .membership
            .list()
            .into_iter()
            .filter(|member| member.id != self.cluster.identity.node);
        let views = other_members.map(|member| {
            let pings = self.cluster.pings(member.id);
            let dial_failure = link_monitor.last_dial_failure(member.id);
            let connect = dial_failure
                .as_ref()
                .map(|dial_failure| match dial_failure.kind {
                    Kind::ConnectionRefused => Connect::Refused,
                    Kind::HandshakeTimedOut => Connect::Mute,
                    Kind::Unreachable => Connect::Unreachable,
                    Kind::ConnectTimedOut if member.addresses.iter().any(is_connecting_to_us) => {
                        Connect::OneWay
                    }
                    Kind::ConnectTimedOut => Connect::Timeout,
                    Kind::WrongIdentity
                    | Kind::Untrusted
                    | Kind::NotAdmitted
                    | Kind::LocalConnectionLimit
                    | Kind::NoSuchName
                    | Kind::Other => Connect::Other,
                });
            let round_trip = match connect {
                None => self.cluster.round_trip(member.id),
                Some(_) => None,
            };

            PeerView {
                node: member.id.0,
                name: member.name,
                state: member.state.to_string(),
                round_trip_ms: round_trip.map(time::millis),
                pings: pings.answered,
                pings_late: pings.late,
                breaks: link_monitor.break_count(member.id),
                connect,
                detail: dial_failure.map(|dial_failure| dial_failure.text),
            }
        });
        views.collect()
    }
}
