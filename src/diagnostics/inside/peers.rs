//! This node's view of each peer. One view shows that a link is bad, and the views of all nodes
//! together show which end is at fault.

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
    /// As in the list of members.
    pub state: String,
    /// The median of the recent round trips.
    pub round_trip_ms: Option<u64>,
    /// Recent pings that it answered.
    pub pings: usize,
    /// How many of those took as long as after a lost packet.
    pub pings_late: usize,
    /// Connections to it that broke in the last minute.
    pub breaks: usize,
    /// How the last attempt to connect failed. Null while it is connected.
    pub connect: Option<Connect>,
    /// That failure as text.
    pub detail: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Connect {
    /// Its machine answers that nothing listens on the port.
    Refused,
    /// Its machine accepts the connection, but sends nothing.
    Mute,
    /// Nothing comes back, but its own attempts to connect arrive here.
    OneWay,
    /// No machine on the network has its address.
    Unreachable,
    Timeout,
    /// Also any value that a later release adds.
    #[serde(other)]
    Other,
}

impl Introspection {
    /// Blocks.
    pub(super) fn peers_inside(&self) -> Vec<PeerView> {
        let reach = &self.membership.reach;
        let callers = LazyCell::new(half_open::callers);
        let calls = |address: &String| {
            address
                .parse::<SocketAddr>()
                .is_ok_and(|at| callers.contains(&at.ip()))
        };
        let others = self
            .membership
            .list()
            .into_iter()
            .filter(|member| member.id != self.cluster.who.node);
        let views = others.map(|member| {
            let pings = self.cluster.pings(member.id);
            let trouble = reach.trouble(member.id);
            let connect = trouble.as_ref().map(|trouble| match trouble.kind {
                Kind::Refused => Connect::Refused,
                Kind::Mute => Connect::Mute,
                Kind::Unreachable => Connect::Unreachable,
                Kind::NoAnswer if member.addresses.iter().any(calls) => Connect::OneWay,
                Kind::NoAnswer => Connect::Timeout,
                Kind::Stranger
                | Kind::Untrusted
                | Kind::NotAdmitted
                | Kind::Here
                | Kind::NoSuchName
                | Kind::Other => Connect::Other,
            });
            PeerView {
                node: member.id.0,
                name: member.name,
                state: member.state.to_owned(),
                round_trip_ms: self
                    .cluster
                    .round_trip(member.id)
                    .filter(|_| connect.is_none())
                    .map(time::millis),
                pings: pings.answered,
                pings_late: pings.late,
                breaks: reach.breaks(member.id),
                connect,
                detail: trouble.map(|trouble| trouble.text),
            }
        });
        views.collect()
    }
}
