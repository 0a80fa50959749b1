//! Reaches members that have moved, at addresses that the caller supplies. This stores nothing and
//! needs no majority. Once a majority is connected, each member announces its own address
//! (`cluster::announce`).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::members::Membership;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{PEER_DIAL_TIMEOUT, PEERS_MAX};
use ringfort_base::listen::with_port;
use ringfort_net::peer::guest;
use ringfort_proto::control::members::is_address;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;

/// The default peer port, used if neither the address nor this node has one.
const PORT: u16 = 7400;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FoundView {
    pub address: String,
    /// The member at that address; null if there is none.
    pub node: Option<NodeId>,
    pub name: Option<String>,
    /// Why no member was found.
    pub reason: Option<String>,
}

impl Membership {
    /// Probes these addresses (`HOST` or `HOST:PORT`) and connects to the members that answer.
    pub async fn find_members(&self, addresses: &[String]) -> Result<Vec<FoundView>, NodeError> {
        if addresses.is_empty() || addresses.len() > PEERS_MAX {
            return Err(NodeError::Unsuitable(format!(
                "name 1 to {PEERS_MAX} addresses"
            )));
        }
        let own = self
            .said_at()
            .first()
            .and_then(|own| own.rsplit_once(':')?.1.parse().ok());
        let places: Vec<String> = addresses
            .iter()
            .map(|address| with_port(address, own.unwrap_or(PORT)))
            .collect();
        if let Some(bad) = places.iter().find(|place| !is_address(place)) {
            return Err(NodeError::Unsuitable(format!(
                "`{bad}` is not HOST or HOST:PORT"
            )));
        }
        Ok(join_all(places.into_iter().map(|place| self.find_at(place))).await)
    }

    async fn find_at(&self, address: String) -> FoundView {
        let nobody = |reason: String| FoundView {
            address: address.clone(),
            node: None,
            name: None,
            reason: Some(reason),
        };
        let there =
            match guest::identify(&address, self.authority.now().sha256, PEER_DIAL_TIMEOUT).await {
                Ok(there) if there == self.cluster.who.node => {
                    return nobody("this node itself is there".to_owned());
                }
                Ok(there) => there,
                Err(error) => return nobody(error.to_string()),
            };
        let state = self.control.state();
        let Some(member) = state.member(there) else {
            return nobody(format!("machine {there} is there, which is no member"));
        };
        self.cluster.call_at(there, address.clone());
        FoundView {
            name: Some(member.name.clone()),
            node: Some(there),
            reason: None,
            address,
        }
    }
}
