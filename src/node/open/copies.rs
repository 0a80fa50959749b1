//! Detects a data directory that was copied from another machine. Two nodes with one id would each ack writes that the
//! other never sees.

use std::collections::BTreeSet;
use std::path::Path;

use crate::open::NodeOpenError;
use ringfort_base::id::NodeId;
use ringfort_cluster::join;
use ringfort_proto::cluster::invite::JoinToken;
use ringfort_proto::control;
use ringfort_runtime::certificate::Authority;
use ringfort_store::identity::Identity;

/// Other nodes of its cluster that are where the join token of a node leads that is in already: the command that it joined by
/// may start it again for ever. Refuses where one of them has its number: a machine that was made from an image of another.
pub(super) async fn others_there(
    known: &Identity,
    identity_dir: &Path,
    token: Option<&JoinToken>,
) -> Result<BTreeSet<NodeId>, NodeOpenError> {
    let Some(token) = token else { return Ok(BTreeSet::new()) };
    if token.authority != Authority::read(identity_dir)?.sha256 {
        // `unused` decides on it.
        return Ok(BTreeSet::new());
    }
    let there = join::identify_nodes(token).await;
    match there.iter().find(|(node, _)| **node == known.node) {
        Some((node, at)) => Err(NodeOpenError::Double { node: *node, at: at.clone() }),
        None => Ok(there.into_keys().collect()),
    }
}

/// It would serve beside them, as a cluster of its own with the same name.
pub(super) fn refuse_to_be_outgrown(
    me: NodeId,
    others: &BTreeSet<NodeId>,
    state: &control::State,
) -> Result<(), NodeOpenError> {
    let is_alone = state.members.keys().all(|node| *node == me);
    others.first().filter(|_| is_alone).map_or(Ok(()), |other| Err(NodeOpenError::Outgrown(*other)))
}
