//! Raises the cluster's format level (the version of its stored and exchanged data) before this
//! node serves. This is needed if the cluster last ran a release from 0.1.0 to 0.4.0, or ran 0.5.0
//! with a format level below 3. The module `proto::migrate::raise` decides each step of this
//! migration.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::Node;
use ringfort_base::id::NodeId;
use ringfort_base::release::{self, OLDEST_PEER};
use ringfort_base::time;
use ringfort_control::consensus::Consensus as _;
use ringfort_diagnostics::supervisor::service;
use ringfort_proto::applied::Applied;
use ringfort_proto::control::Command;
use ringfort_proto::migrate;
use ringfort_proto::migrate::raise::{self, Liveness, RaiseStep};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

/// The delay between attempts to advance the migration.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A member's `Liveness` is `Undetermined` until it has been up or down for this long. The delay
/// gives a member that last ran an unsupported release time to announce its new release.
const LIVENESS_SETTLE_TIME: Duration = Duration::from_secs(15);
/// How often this node logs why the migration is blocked.
const WARNING_INTERVAL: Duration = Duration::from_secs(20);
const FIRST_WARNING_DELAY: Duration = Duration::from_secs(5);

/// A peer runs a release that is too old to share a cluster with this one.
#[derive(Debug, thiserror::Error)]
#[error(
    "machine {name} runs release {release}, and {own} runs only beside {OLDEST_PEER} or newer; this machine does not \
     serve; stop all machines and start them with {own}, or start the previous program here again",
    own = release::own()
)]
pub struct OlderPeerError {
    name: String,
    release: String,
}

/// Raises the format level step by step, and returns once it is high enough for this node to serve.
/// The caller must have started three things: the membership workers of
/// [`background`](crate::background), gossip, and the task that announces this node's release to
/// the cluster.
pub async fn raise_format_level(node: &Node) -> Result<(), OlderPeerError> {
    // Whether each member is up, and since when.
    let mut up_state_by_peer = BTreeMap::<NodeId, (bool, Instant)>::new();
    let mut next_warning_at = time::mono() + FIRST_WARNING_DELAY;

    while migrate::is_pending(&node.control.state()) {
        refuse_older_peers(node)?;

        for peer in node.control.state().members.keys() {
            let is_up = node.cluster.is_up(*peer);
            if up_state_by_peer
                .get(peer)
                .is_none_or(|(was_up, _)| *was_up != is_up)
            {
                up_state_by_peer.insert(*peer, (is_up, time::mono()));
            }
        }

        let liveness_of = |peer| match up_state_by_peer
            .get(&peer)
            .filter(|(_, changed_at)| changed_at.elapsed() >= LIVENESS_SETTLE_TIME)
        {
            Some((true, _)) => Liveness::Up,
            Some((false, _)) => Liveness::Down,
            None => Liveness::Undetermined,
        };

        let obstacle = advance_migration(node, liveness_of)
            .await
            .unwrap_or_else(|error| Some(error.to_string()));
        if let Some(obstacle) = obstacle
            && time::mono() >= next_warning_at
        {
            // Report readiness to systemd early, because the migration may be waiting for machines
            // that have not been started. Otherwise `systemctl start` would hang, and an operator
            // who starts the machines one by one would never reach the next one.
            service::notify_ready();
            next_warning_at = time::mono() + WARNING_INTERVAL;
            tracing::warn!(
                obstacle,
                "this data is of an earlier release, and is not served yet"
            );
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Fails if a peer runs an unsupported release. The check uses the peer's own report, because this
/// node's copy of the cluster's metadata may be outdated.
fn refuse_older_peers(node: &Node) -> Result<(), OlderPeerError> {
    let state = node.control.state();
    for (peer, status) in node.cluster.peer_status().iter() {
        if let Some((peer_report, member)) = status.report.as_ref().zip(state.member(*peer))
            && peer_report.is_unsupported()
        {
            return Err(OlderPeerError {
                name: member.name.clone(),
                release: peer_report.release.clone(),
            });
        }
    }
    Ok(())
}

/// Takes the next step towards the new level. If the step is blocked, returns the reason.
async fn advance_migration(
    node: &Node,
    liveness_of: impl Fn(NodeId) -> Liveness,
) -> Result<Option<String>, NodeError> {
    let control = &node.control;
    if let Err(error) = control.raft.catch_up().await {
        tracing::debug!(%error, "the control group cannot be reached");
        let obstacle = "most machines of the cluster must run this release; start them, or if they are gone, stop this \
                        one and run `ringfort recover control`";
        return Ok(Some(obstacle.to_owned()));
    }

    let command = match raise::next_step(&control.state(), liveness_of) {
        RaiseStep::Done => return Ok(None),
        RaiseStep::WaitFor(peer) => {
            return Ok(Some(format!(
                "node {peer} has not announced a newer release"
            )));
        }
        RaiseStep::RollbackStillPossible(peer) => {
            return Ok(Some(format!(
                "the last update is open on node {peer}; run `ringfort update finish` there, or start it with this release"
            )));
        }
        RaiseStep::Propose(command) => command,
    };

    let applied = control.raft.propose(command.clone()).await?;
    if matches!(command, Command::RaiseFormatLevel(_)) && applied == Applied::Changed {
        // Write the audit record in a separate step. A command normally carries its own audit
        // record, but the old format level did not support that.
        control
            .record_audit(
                &Caller::local(),
                command.audit_record(&control.state()),
                command.describe(),
            )
            .await?;
    }
    Ok(None)
}
