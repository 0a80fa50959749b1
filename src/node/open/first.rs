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
use ringfort_proto::level::Level;
use ringfort_store::identity::Identity;

/// How long a joining node waits for the cluster's state before it logs the likely causes.
const JOIN_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Proposes the cluster's first commands, unless they have already been applied. A new cluster
/// starts at the format level (the version of its stored and exchanged data) of the running
/// release.
pub(super) async fn initialize_control_state(
    group: &Group,
    identity: &Identity,
) -> Result<control::ClusterIdentity, NodeOpenError> {
    let cluster = get_or_create_cluster_identity(group, identity).await?;

    let is_founding = !identity.is_initialized && !identity.has_joined;
    if let Some(format_level) = Level::of_release(release::own()).to_format()
        && is_founding
    {
        // The command is refused only if the first start was begun under an older release and then
        // interrupted. The module `migrate` raises the level in that case.
        match group.propose(Command::RaiseFormatLevel(format_level)).await {
            Ok(_) | Err(ProposeError::Refused(_)) => {}
            Err(error) => return Err(NodeOpenError::Bootstrap(error)),
        }
    }
    Ok(cluster)
}

/// Returns the cluster's identity from the control state. If the state has no identity yet, a
/// joining node waits for one, and a founding node proposes one.
async fn get_or_create_cluster_identity(
    group: &Group,
    identity: &Identity,
) -> Result<control::ClusterIdentity, NodeOpenError> {
    if let Some(cluster) = group.state().cluster_identity.clone() {
        return Ok(cluster);
    }
    if identity.has_joined {
        return Ok(wait_for_first_state(group).await);
    }

    let context_secret = rng::array().map_err(|source| NodeOpenError::Io {
        doing: "asking for randomness",
        source,
    })?;
    let cluster = control::ClusterIdentity {
        cluster: identity.cluster,
        first_node: identity.node,
        created_ms: WallTime::now().as_millis(),
        context_secret,
    };

    group
        .propose(Command::Bootstrap(cluster.clone()))
        .await
        .map_err(NodeOpenError::Bootstrap)?;
    Ok(cluster)
}

/// Waits for the cluster's state on a joining node. The state arrives as soon as a leader can reach
/// this node.
async fn wait_for_first_state(group: &Group) -> control::ClusterIdentity {
    let mut views = group.watch();
    loop {
        let state_arrival = views.wait_for(|view| view.state.cluster_identity.is_some());
        match tokio::time::timeout(JOIN_WARNING_INTERVAL, state_arrival).await {
            Ok(Ok(view)) => {
                if let Some(cluster) = view.state.cluster_identity.clone() {
                    return cluster;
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
