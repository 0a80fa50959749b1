//! The first state of the control group. A new cluster proposes it, and a joining node receives it.

use std::time::Duration;

use crate::open::NodeOpenError;
use ringfort_base::time::WallTime;
use ringfort_base::{release, rng};
use ringfort_control::consensus::{Consensus as _, ProposeError};
use ringfort_control::group::Group;
use ringfort_proto::control;
use ringfort_proto::control::Command;
use ringfort_proto::control::format::Level;
use ringfort_store::identity::Identity;

/// How long a joining node waits for the cluster's state before it logs the likely causes.
const JOIN_STATE_REMINDER: Duration = Duration::from_secs(10);

/// Proposes the cluster's first commands, unless that is done. A new cluster starts at its
/// release's format level.
pub(super) async fn begin(
    group: &Group,
    identity: &Identity,
) -> Result<control::ClusterIdentity, NodeOpenError> {
    let birth = birth(group, identity).await?;
    if let Some(format) = Level::of(release::own())
        .format()
        .filter(|_| !identity.born && !identity.joined)
    {
        // Refused only if an older release began this first start. `migrate` raises the level then.
        match group.propose(Command::RaiseLevel(format)).await {
            Ok(_) | Err(ProposeError::Refused(_)) => {}
            Err(error) => return Err(NodeOpenError::Begin(error)),
        }
    }
    Ok(birth)
}

async fn birth(
    group: &Group,
    identity: &Identity,
) -> Result<control::ClusterIdentity, NodeOpenError> {
    if let Some(birth) = group.state().birth.clone() {
        return Ok(birth);
    }
    if identity.joined {
        return Ok(first_state(group).await);
    }
    let context_secret = rng::array().map_err(|source| NodeOpenError::Io {
        doing: "asking for randomness",
        source,
    })?;
    let birth = control::ClusterIdentity {
        cluster: identity.cluster,
        node: identity.node,
        at_ms: WallTime::now().as_millis(),
        context_secret,
    };
    group
        .propose(Command::Begin(birth.clone()))
        .await
        .map_err(NodeOpenError::Begin)?;
    Ok(birth)
}

/// Waits for the cluster's state on a joining node. It arrives as soon as a leader can reach this
/// node.
async fn first_state(group: &Group) -> control::ClusterIdentity {
    let mut views = group.watch();
    loop {
        let come = views.wait_for(|view| view.state.birth.is_some());
        match tokio::time::timeout(JOIN_STATE_REMINDER, come).await {
            Ok(Ok(view)) => {
                if let Some(birth) = view.state.birth.clone() {
                    return birth;
                }
            }
            Ok(Err(_ended)) => std::future::pending().await,
            Err(_late) => tracing::warn!(
                "the cluster's state did not come yet: a node of it has to reach this machine where it says it listens \
                 (--advertise, if it is behind NAT), and a majority of its voters has to be up"
            ),
        }
    }
}
