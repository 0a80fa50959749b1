//! Reconnects to members whose addresses have changed. The caller supplies the addresses to try.
//! They are not persisted, so reconnecting needs no quorum. Once a majority is connected, each
//! member records its own new address in the replicated cluster state (see the module `announce`).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::members::Membership;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{PEER_DIAL_TIMEOUT, PEERS_MAX};
use ringfort_base::listen::with_port;
use ringfort_net::peer::guest;
use ringfort_proto::cluster::address::is_host_and_port;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;

/// An address without a port gets the port that this node announces. If the node announces no
/// address, this port is used instead.
const DEFAULT_PEER_PORT: u16 = 7400;

/// The result of checking whether a cluster member answers at an address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FoundView {
    pub address: String,
    /// The id of the member at that address; null if no member was found.
    pub node: Option<NodeId>,
    pub name: Option<String>,
    /// Why no member was found.
    pub reason: Option<String>,
}

impl Membership {
    /// Probes these addresses (`HOST` or `HOST:PORT`) and connects to the members that answer.
    pub async fn find_members(&self, addresses: &[String]) -> Result<Vec<FoundView>, NodeError> {
        if addresses.is_empty() || addresses.len() > PEERS_MAX {
            return Err(NodeError::Unprocessable(format!(
                "name 1 to {PEERS_MAX} addresses"
            )));
        }

        let announced_port = self
            .announced_addresses()
            .first()
            .and_then(|address| address.rsplit_once(':')?.1.parse().ok());
        let targets: Vec<String> = addresses
            .iter()
            .map(|address| with_port(address, announced_port.unwrap_or(DEFAULT_PEER_PORT)))
            .collect();
        if let Some(invalid_target) = targets.iter().find(|target| !is_host_and_port(target)) {
            return Err(NodeError::Unprocessable(format!(
                "`{invalid_target}` is not HOST or HOST:PORT"
            )));
        }

        Ok(join_all(targets.into_iter().map(|target| self.probe_address(target))).await)
    }

    async fn probe_address(&self, address: String) -> FoundView {
        let not_found = |reason: String| FoundView {
            address: address.clone(),
            node: None,
            name: None,
            reason: Some(reason),
        };

        let identify_result =
            guest::identify_node(&address, self.authority.get().sha256, PEER_DIAL_TIMEOUT).await;
        let node = match identify_result {
            Ok(node) if node == self.cluster.identity.node => {
                return not_found("this node itself is there".to_owned());
            }
            Ok(node) => node,
            Err(error) => return not_found(error.to_string()),
        };

        let state = self.control.state();
        let Some(member) = state.member(node) else {
            return not_found(format!("machine {node} is there, which is no member"));
        };

        self.cluster.add_address(node, address.clone());
        FoundView {
            name: Some(member.name.clone()),
            node: Some(node),
            reason: None,
            address,
        }
    }
}
