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
    pub peer_listen: Option<SocketAddr>,
    /// The addresses at which other nodes reach this node, if they differ from `peer_listen`.
    pub advertised_addresses: Vec<String>,
    /// The node's zone (failure domain). `None` keeps the zone that the cluster has recorded.
    pub zone: Option<String>,
    /// The node's relative share of the data. `None` keeps the recorded weight.
    pub weight: Option<u32>,
    /// Whether an operator must commit each plan to reassign partitions. This applies to the whole
    /// cluster. `None` keeps the cluster's setting.
    pub is_layout_commit_manual: Option<bool>,
    /// The rest of the machine's own configuration.
    pub config: Config,
    /// The token of a cluster to join. If the node is already a member, it only contacts the
    /// addresses in the token, to detect that its data directory was cloned from a running node.
    pub join_token: Option<JoinToken>,
}
