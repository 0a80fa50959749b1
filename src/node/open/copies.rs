//! Detects a data directory that was copied from another machine. Two nodes with one id would each
//! ack writes that the other never sees.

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
/// node's own cluster. A member may keep starting with the command that it joined by. Fails if one
/// of them has this node's id, which means that this machine was cloned from an image of another.
pub(super) async fn probe_other_nodes(
    identity: &Identity,
    identity_dir: &Path,
    token: Option<&JoinToken>,
) -> Result<BTreeSet<NodeId>, NodeOpenError> {
    let Some(token) = token else {
        return Ok(BTreeSet::new());
    };
    if !replacement::is_or_was(identity_dir, token.authority)? {
        // `unused` handles a token of another cluster.
        return Ok(BTreeSet::new());
    }

    let responders = join::identify_nodes(&JoinToken {
        authority: Authority::read(identity_dir)?.sha256,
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

/// Refuses a directory that knows no other node although `others` exist. It would serve beside them
/// as a separate cluster with the same name.
pub(super) fn refuse_outdated_copy(
    own_id: NodeId,
    others: &BTreeSet<NodeId>,
    state: &control::State,
) -> Result<(), NodeOpenError> {
    let is_alone = state.members.keys().all(|node| *node == own_id);
    match others.first() {
        Some(other) if is_alone => Err(NodeOpenError::OutdatedCopy(*other)),
        _ => Ok(()),
    }
}
