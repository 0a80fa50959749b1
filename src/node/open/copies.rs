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

/// Returns the nodes that respond at the addresses in the join token, if the token is for this
/// node's own cluster. That case is normal, because a member may keep the token in its start
/// command. Fails if a responding node has this node's id, which means that this machine was cloned
/// from another machine's image.
pub(super) async fn probe_other_nodes(
    identity: &Identity,
    identity_dir: &Path,
    token: Option<&JoinToken>,
) -> Result<BTreeSet<NodeId>, NodeOpenError> {
    let Some(token) = token else {
        return Ok(BTreeSet::new());
    };
    if !replacement::is_current_or_former(identity_dir, token.authority_hash)? {
        // The module `unused` handles a token for another cluster.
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

/// Refuses a directory whose cluster metadata (`state`) lists no other node, although `other_nodes`
/// of its cluster have responded. The directory is then a copy from before they joined. This node
/// would serve beside them as a separate cluster with the same name.
pub(super) fn refuse_outdated_copy(
    own_id: NodeId,
    other_nodes: &BTreeSet<NodeId>,
    state: &control::State,
) -> Result<(), NodeOpenError> {
    let is_alone = state.members.keys().all(|node| *node == own_id);
    match other_nodes.first() {
        Some(other_node) if is_alone => Err(NodeOpenError::OutdatedCopy(*other_node)),
        _ => Ok(()),
    }
}
