//! Raises the format level of a cluster that was stopped on release 0.1.0 to 0.4.0, or on 0.5.0 below level 3, before
//! this node serves. `proto::migrate::raise` decides each step.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::Node;
use ringfort_base::id::NodeId;
use ringfort_base::release::{self, OLDEST_PEER};
use ringfort_base::time;
use ringfort_control::consensus::Consensus as _;
use ringfort_diagnostics::supervisor::service;
use ringfort_proto::control::{Applied, Command};
use ringfort_proto::migrate;
use ringfort_proto::migrate::raise::{self, RaiseStep};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

const TICK: Duration = Duration::from_millis(100);
/// The others go on without a member that has been down for this long.
const ABSENT_AFTER: Duration = Duration::from_secs(15);
/// How often the log says what this node waits for.
const REMINDER_EVERY: Duration = Duration::from_secs(20);

#[derive(Debug, thiserror::Error)]
#[error(
    "machine {name} runs release {release}, and {own} runs only beside {OLDEST_PEER} or newer; this machine does not \
     serve; stop all machines and start them with {own}, or install {OLDEST_PEER} here and update through that release",
    own = release::own()
)]
pub struct OlderPeer {
    name: String,
    release: String,
}

/// Returns when the cluster has a format level at which this node serves. Needs the tasks of
/// [`keep_membership`](crate::background::keep_membership), gossip and this node's announcement.
pub async fn raise_level(node: &Node) -> Result<(), OlderPeer> {
    let mut last_up = BTreeMap::<NodeId, Instant>::new();
    let began = time::mono();
    let mut reminded = began;

    while migrate::is_pending(&node.control.state()) {
        refuse_older_peers(node)?;
        last_up.extend(node.cluster.reached().into_iter().map(|peer| (peer, time::mono())));
        let is_absent = |peer| last_up.get(&peer).unwrap_or(&began).elapsed() >= ABSENT_AFTER;

        let obstacle = take_step(node, is_absent).await.unwrap_or_else(|error| Some(error.to_string()));
        if let Some(obstacle) = obstacle
            && reminded.elapsed() >= REMINDER_EVERY
        {
            // Otherwise `systemctl start` would block until the operator has started the next machine.
            service::is_ready();
            reminded = time::mono();
            tracing::warn!(
                obstacle,
                "this data is of an earlier release, and is served once most machines of the cluster run this one; start \
                 them, or run `ringfort recover control` if they are gone"
            );
        }
        tokio::time::sleep(TICK).await;
    }
    Ok(())
}

/// Judges by a peer's own report, because the control state on this node may be outdated.
fn refuse_older_peers(node: &Node) -> Result<(), OlderPeer> {
    let state = node.control.state();
    for (peer, status) in node.cluster.peer_status().iter().filter(|(peer, _)| node.cluster.is_up(**peer)) {
        if let Some((news, member)) = status.news.as_ref().zip(state.member(*peer))
            // A peer's first report names no release.
            && release::is_one(&news.release)
            && !release::is_supported(&news.release)
        {
            return Err(OlderPeer { name: member.name.clone(), release: news.release.clone() });
        }
    }
    Ok(())
}

/// Returns what this node waits for.
async fn take_step(node: &Node, is_absent: impl Fn(NodeId) -> bool) -> Result<Option<String>, NodeError> {
    let control = &node.control;
    control.group.catch_up().await?;
    let command = match raise::next_step(&control.state(), is_absent) {
        RaiseStep::Done => return Ok(None),
        RaiseStep::WaitFor(peer) => return Ok(Some(format!("node {peer} has not announced a newer release"))),
        RaiseStep::Propose(command) => command,
    };

    let applied = control.group.propose(command.clone()).await?;
    if matches!(command, Command::RaiseLevel(_)) && applied == Applied::Changed {
        // An audited command needs the level that this one has just set.
        control.record_audit(&Caller::local(), command.audit_record(&control.state()), command.in_words()).await?;
    }
    Ok(None)
}
