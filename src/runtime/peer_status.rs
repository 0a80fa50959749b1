//! The table of peer statuses. Gossip publishes it, and the modules `control` and `cluster` read
//! it.

use std::collections::BTreeMap;

use ringfort_base::id::NodeId;
use ringfort_proto::cluster::member::view::PeerState;

/// The status of each peer, as this node sees it.
pub type PeerStatuses = BTreeMap<NodeId, PeerState>;
