//! The table of peers that gossip publishes, and that `control` and `cluster` read.

use std::collections::BTreeMap;

use ringfort_base::id::NodeId;
use ringfort_proto::cluster::member::view::PeerState;

/// The status of each peer, as this node sees it.
pub type PeerStatuses = BTreeMap<NodeId, PeerState>;
