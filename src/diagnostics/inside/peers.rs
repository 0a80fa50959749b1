//! Describes this node's view of each peer: the peer's state and the quality of the network link.
//! One node's view can show that a link is bad. Comparing the views of all nodes shows which end is
//! at fault.

use std::cell::LazyCell;
use std::net::SocketAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::inside::Introspection;
use ringfort_base::time;
use ringfort_net::half_open;
use ringfort_net::peer::trouble::ConnectionFailureKind;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PeerView {
    pub node: u64,
    pub name: String,
    /// The peer's state, as in the list of members.
    pub state: String,
    /// The median of the recent round-trip times.
    pub round_trip_ms: Option<u64>,
    /// The number of recent pings that the peer answered.
    #[serde(rename = "pings")]
    pub answered_pings: usize,
    /// How many of the answered pings were slow enough to suggest a lost packet.
    #[serde(rename = "pings_late")]
    pub late_pings: usize,
    /// The number of connections to the peer that broke in the last minute.
    #[serde(rename = "breaks")]
    pub broken_connections: usize,
    /// How the last attempt to connect failed. It is null while the peer is connected.
    #[serde(rename = "connect")]
    pub connect_failure: Option<Connect>,
    /// A description of the last connection failure.
    #[serde(rename = "detail")]
    pub failure_detail: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Connect {
    /// The peer's machine refuses the connection, because nothing listens on the port.
    Refused,
    /// The peer's machine accepts the connection, but sends nothing.
    Mute,
    /// This node's connection attempts time out, but the peer's attempts reach this node.
    OneWay,
    /// No machine on the network has the peer's address.
    Unreachable,
    Timeout,
    /// Any other failure, including kinds that only a later release knows.
    #[serde(other)]
    Other,
}

impl Introspection {
    /// Describes each peer. This may read `/proc`, so call it on a blocking thread.
    pub(super) fn peer_views(&self) -> Vec<PeerView> {
        let link_monitor = &self.membership.link_monitor;
        let half_open_ips = LazyCell::new(half_open::remote_addresses);
        let is_connecting_to_us = |address: &String| {
            address
                .parse::<SocketAddr>()
                .is_ok_and(|socket_address| half_open_ips.contains(&socket_address.ip()))
        };

        let other_members = self
            .membership
            .list()
            .into_iter()
            .filter(|member| member.id != self.cluster.identity.node);
        let views = other_members.map(|member| {
            let pings = self.cluster.ping_counts(member.id);
            let dial_failure = link_monitor.last_dial_failure(member.id);
            let connect_failure =
                dial_failure
                    .as_ref()
                    .map(|dial_failure| match dial_failure.kind {
                        ConnectionFailureKind::ConnectionRefused => Connect::Refused,
                        ConnectionFailureKind::HandshakeTimedOut => Connect::Mute,
                        ConnectionFailureKind::Unreachable => Connect::Unreachable,
                        ConnectionFailureKind::ConnectTimedOut
                            if member.addresses.iter().any(is_connecting_to_us) =>
                        {
                            Connect::OneWay
                        }
                        ConnectionFailureKind::ConnectTimedOut => Connect::Timeout,
                        ConnectionFailureKind::WrongIdentity
                        | ConnectionFailureKind::Untrusted
                        | ConnectionFailureKind::NotAdmitted
                        | ConnectionFailureKind::LocalConnectionLimit
                        | ConnectionFailureKind::HostNotFound
                        | ConnectionFailureKind::Other => Connect::Other,
                    });
            let round_trip = match connect_failure {
                None => self.cluster.round_trip_time(member.id),
                Some(_) => None,
            };

            PeerView {
                node: member.id.0,
                name: member.name,
                state: member.state.to_string(),
                round_trip_ms: round_trip.map(time::millis),
                answered_pings: pings.answered_count,
                late_pings: pings.late_count,
                broken_connections: link_monitor.break_count(member.id),
                connect_failure,
                failure_detail: dial_failure.map(|dial_failure| dial_failure.text),
            }
        });
        views.collect()
    }
}
