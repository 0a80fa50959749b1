//! Detects a data directory that was copied from another machine. Two nodes with one id would each
//! acknowledge writes that the other never sees.

use std::collections::BTreeSet;
use std::path::Path;

use crate::error::NodeOpenError;
use ringfort_base::id::NodeId;
use ringfort_cluster::join;
use ringfort_proto::cluster::invite::JoinToken;
use ringfort_proto::control;
use ringfort_runtime::certificate::Authority;
use ringfort_store::identity::Identity;
use ringfort_store::identity::replacement;

/// Returns the nodes that respond at the addresses in the join token. Returns an empty set if the
/// token is missing or is for another cluster. A node that has already joined often still has the
/// token on its command line.
///
/// Fails if a responding node has this node's id: this machine is then a clone of that node.
pub(super) async fn probe_other_nodes(
    identity: &Identity,
    identity_dir: &Path,
    token: Option<&JoinToken>,
) -> Result<BTreeSet<NodeId>, NodeOpenError> {
    let Some(token) = token else {
        return Ok(BTreeSet::new());
    };
    if !replacement::is_current_or_former(identity_dir, token.authority_hash)? {
        // The token is for another cluster. The sibling module `unused` decides whether this node
        // may join that cluster.
        return Ok(BTreeSet::new());
    }

    let responders = join::identify_nodes(&JoinToken {
        authority_hash: Authority::read(identity_dir)?.sha256,
        ..token.clone()
    })
    .await;

    match responders.iter().find(|(node, _)| **node == identity.node) {
        Some((node, address)) => Err(NodeOpenError::DuplicateNode {
            node: *node,
            at: address.clone(),
        }),
        None => Ok(responders.into_keys().collect()),
    }
}

/// Refuses a data directory that was copied before the other nodes joined: its cluster metadata
/// (`state`) lists no other node, although `other_nodes` have responded. A node started from it
/// would form a second cluster with the same id.
pub(super) fn refuse_outdated_copy(
    local_id: NodeId,
    other_nodes: &BTreeSet<NodeId>,
    state: &control::State,
) -> Result<(), NodeOpenError> {
    let is_alone = state.members.keys().all(|node| *node == local_id);
    match other_nodes.first() {
        Some(other_node_id) if is_alone => Err(NodeOpenError::OutdatedCopy(*other_node_id)),
        _ => Ok(()),
    }
}
