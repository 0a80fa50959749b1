//! Deletes the authority's key when this node has left its cluster or was removed, and remembers that over restarts.

use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use crate::node::error::NodeError;
use crate::node::{Node, worker};
use crate::proto::control::members::MemberState;
use crate::store::identity::removed;

const CHECK_EVERY: Duration = Duration::from_secs(1);

/// A node that was recovered by mistake tells the healthy majority that it is removed. So a peer's claim destroys the
/// key only after this long without a control group.
const WITHOUT_CONTROL_MIN: Duration = Duration::from_secs(10);

/// Why this node is no longer a member, if an earlier run recorded that.
#[must_use]
pub fn remembered(data: &Path) -> OnceLock<String> {
    removed::reason(&data.join("identity")).map(OnceLock::from).unwrap_or_default()
}

/// Runs until the node stops.
pub async fn watch(node: Node) {
    let (mut moved, mut warned) = (node.moved(), false);
    loop {
        if let Some(reason) = confirmed_reason(&node) {
            match mark(&node, node.0.cast_out.get_or_init(|| reason).clone()).await {
                Ok(()) => break,
                Err(_) if warned => {}
                Err(error) => {
                    warned = true;
                    tracing::error!(%error, "this machine is no longer in the cluster; make sure that ca.key is deleted");
                }
            }
        }
        // Checked last, because operators stop a node right after it has left.
        if node.is_draining() {
            return;
        }
        tokio::select! {
            () = node.drained() => {}
            _changed = tokio::time::timeout(CHECK_EVERY, moved.changed()) => {}
        }
    }
    tracing::info!("this machine is no longer in the cluster; it has deleted the authority's key and accepts no token");
    node.drained().await;
}

fn confirmed_reason(node: &Node) -> Option<String> {
    let state = node.state();
    let me = state.members.get(&node.who().node);
    if let Some(me) = me.filter(|me| me.state == MemberState::Removed) {
        return Some(me.reason.clone());
    }
    let claim = node.0.cast_out.get()?;
    let expected = me.is_some_and(|me| me.state == MemberState::Leaving);
    (expected || node.control_age().is_some_and(|age| age >= WITHOUT_CONTROL_MIN)).then(|| claim.clone())
}

async fn mark(node: &Node, reason: String) -> Result<(), NodeError> {
    let (dir, doing) = (node.0.data_dir.join("identity"), "marking this machine as removed");
    worker::block(doing, move || removed::mark(&dir, &reason).map_err(|source| NodeError::Io { doing, source })).await
}
