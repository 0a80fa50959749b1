//! Establishes the initial control state: the cluster's metadata, which a Raft group replicates. A
//! node that founds a cluster proposes that state, and a joining node receives it.

use std::time::Duration;

use crate::error::NodeOpenError;
use ringfort_base::time::WallTime;
use ringfort_base::{release, rng};
use ringfort_control::consensus::{Consensus as _, ProposeError};
use ringfort_control::group::Group;
use ringfort_proto::control;
use ringfort_proto::control::Command;
use ringfort_proto::level::FormatLevel;
use ringfort_store::identity::Identity;

/// How often a joining node warns that it is still waiting for the control state.
const JOIN_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the cluster's identity. A founding node first proposes that identity and the format
/// level (the version of the storage and wire formats) of the running release. A joining node waits
/// until it has received the identity.
pub(super) async fn initialize_control_state(
    raft_group: &Group,
    node_identity: &Identity,
) -> Result<control::ClusterIdentity, NodeOpenError> {
    let cluster_identity = get_or_create_cluster_identity(raft_group, node_identity).await?;

    let is_founding = !node_identity.is_initialized && !node_identity.has_joined;
    if let Some(format_level) = FormatLevel::of_release(release::own()).to_stored()
        && is_founding
    {
        // The command is refused only if an older release began to found this cluster and was
        // interrupted. The `migrate` module then raises the format level later.
        match raft_group
            .propose(Command::RaiseFormatLevel(format_level))
            .await
        {
            Ok(_) | Err(ProposeError::Refused(_)) => {}
            Err(error) => return Err(NodeOpenError::Bootstrap(error)),
        }
    }
    Ok(cluster_identity)
}

/// Returns the cluster's identity from the control state. If the state has no identity yet, a
/// joining node waits for one, and a founding node proposes one.
async fn get_or_create_cluster_identity(
    raft_group: &Group,
    node_identity: &Identity,
) -> Result<control::ClusterIdentity, NodeOpenError> {
    if let Some(cluster_identity) = raft_group.state().cluster_identity.clone() {
        return Ok(cluster_identity);
    }
    if node_identity.has_joined {
        return Ok(wait_for_cluster_identity(raft_group).await);
    }

    let context_secret = rng::array().map_err(|source| NodeOpenError::Io {
        doing: "asking for randomness",
        source,
    })?;
    let cluster_identity = control::ClusterIdentity {
        cluster: node_identity.cluster,
        first_node: node_identity.node,
        created_ms: WallTime::now().as_millis(),
        context_secret,
    };

    raft_group
        .propose(Command::Bootstrap(cluster_identity.clone()))
        .await
        .map_err(NodeOpenError::Bootstrap)?;
    Ok(cluster_identity)
}

/// Waits until this joining node has received the control state, and returns the cluster's
/// identity. The state arrives as soon as the Raft leader can reach this node.
async fn wait_for_cluster_identity(raft_group: &Group) -> control::ClusterIdentity {
    let mut view_receiver = raft_group.watch();
    loop {
        let state_arrival = view_receiver.wait_for(|view| view.state.cluster_identity.is_some());
        match tokio::time::timeout(JOIN_WARNING_INTERVAL, state_arrival).await {
            Ok(Ok(view)) => {
                if let Some(cluster_identity) = view.state.cluster_identity.clone() {
                    return cluster_identity;
                }
            }
            Ok(Err(_closed)) => std::future::pending().await,
            Err(_elapsed) => tracing::warn!(
                "the cluster's state did not come yet: a node of it has to reach this machine where it says it listens \
                 (--advertise, if it is behind NAT), and a majority of its voters has to be up"
            ),
        }
    }
}
