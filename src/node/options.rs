//! The settings with which a node starts.

use std::net::SocketAddr;
use std::path::PathBuf;

use ringfort_config::Config;
use ringfort_proto::cluster::invite::JoinToken;

/// The settings with which [`open`](crate::open::open) starts a node.
#[derive(Debug, Clone)]
pub struct NodeOptions {
    /// The data directory.
    pub data_dir: PathBuf,
    /// The display name of a new node.
    pub name: String,
    /// The node refuses writes when the disk has fewer free bytes than this.
    pub disk_reserve_bytes: u64,
    /// The address on which the node listens for other nodes. With `None`, it does not listen.
    pub peer_listen_address: Option<SocketAddr>,
    /// The addresses at which other nodes reach this node, if they differ from its listen address.
    pub advertised_addresses: Vec<String>,
    /// The node's zone (failure domain). With `None`, the cluster's recorded zone stays unchanged.
    pub zone: Option<String>,
    /// The node's relative share of the data. With `None`, the recorded weight stays unchanged.
    pub weight: Option<u32>,
    /// Whether partitions are reassigned only after an operator has committed (approved) the plan.
    /// The setting is cluster-wide. With `None`, it stays unchanged.
    pub is_layout_commit_manual: Option<bool>,
    /// All other settings of this node.
    pub config: Config,
    /// The token with which to join a cluster. A node that is already a member of that cluster does
    /// not join again. It only probes the addresses in the token, to detect whether its own data is
    /// a clone of another node's.
    pub join_token: Option<JoinToken>,
}
