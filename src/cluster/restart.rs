//! Restarts one machine on request, if the cluster can serve requests without it. As in an update,
//! the launcher starts a new worker process and keeps the listening sockets open meanwhile.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use ringfort_base::id::NodeId;
use ringfort_base::time::WallTime;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::control::State;
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_proto::message::Request;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::status::{failure_margin, is_synced};
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_runtime::settings::{Configuration, Reload};
use ringfort_runtime::{Runtime, worker};

/// The timeout of a restart request. The target validates its configuration before it responds.
const RESTART_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a stopping leader waits for each peer in [`Restarts::wait_for_peers_to_catch_up`].
const PEER_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// Why the configuration check before a restart failed.
#[derive(Debug, thiserror::Error)]
pub enum ConfigCheckError {
    #[error("it would not start again with its configuration ({why})")]
    Invalid { why: String },
    /// The check itself could not be run.
    #[error(transparent)]
    Unchecked(NodeError),
}

pub struct Restarts {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
    /// Sending `true` makes this worker process stop and hand over to a new worker process.
    restart_trigger: watch::Sender<bool>,
}

impl Restarts {
    pub fn new(runtime: &Runtime, restart_trigger: watch::Sender<bool>) -> Self {
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            configuration: runtime.configuration.clone(),
            restart_trigger,
        }
    }

    /// Restarts `node`, and returns when it has begun to stop. Refuses if the restart would fail
    /// requests or disturb an update, or if the machine would not start again.
    pub async fn restart_node(&self, caller: &Caller, node: NodeId) -> Result<(), NodeError> {
        self.control.group.catch_up().await?;
        let state = self.control.state();
        let not_found = || NodeError::not_found("node", node);
        let name = &state.member(node).ok_or_else(not_found)?.name;

        self.check_restart(&state, node, name)?;
        self.claim_restart(caller, node, format!("asks machine `{name}` to restart"))
            .await?;

        let refused =
            |why: &dyn Display| NodeError::conflict(format!("{name} does not restart: {why}"));
        if node == self.cluster.identity.node {
            return self
                .restart_on_request()
                .await
                .map_err(|error| refused(&error));
        }
        self.cluster
            .ask_json(node, DiagnosisQuery::Restart, RESTART_REQUEST_TIMEOUT)
            .await
            .map(drop)
            .map_err(|error| refused(&error))
    }

    /// Records the restart in the audit log, which also reserves the restart for `node`. Fails if
    /// another machine is restarting.
    async fn claim_restart(
        &self,
        caller: &Caller,
        node: NodeId,
        audit_text: String,
    ) -> Result<(), NodeError> {
        let operations = || self.control.state().sections.operations.clone();
        if operations().may_restart(node, WallTime::now().as_millis()) {
            let record = AuditAction::RestartNode.on_node(node);
            self.control
                .record_audit(caller, record, audit_text)
                .await?;
            if operations().is_restart_granted(node) {
                return Ok(());
            }
        }
        Err(NodeError::conflict(
            "another machine is restarting; try again when it is back",
        ))
    }

    /// Restarts this machine without a request from an operator. The caller must have checked that
    /// a restart is safe. `prepare` runs last, once the restart can no longer be refused.
    pub(crate) async fn restart_self(
        &self,
        purpose: &str,
        prepare: impl Future<Output = Result<(), NodeError>>,
    ) -> Result<(), NodeError> {
        let who = &self.cluster.identity;
        let caller = Caller {
            name: who.name.as_str().into(),
            ..Caller::local()
        };
        self.claim_restart(
            &caller,
            who.node,
            format!("asks machine `{}` to restart and {purpose}", who.name),
        )
        .await?;

        prepare.await?;
        self.restart_trigger.send_replace(true);
        Ok(())
    }

    /// Waits until a disaster recovery has replaced this machine's history of the control state,
    /// then restarts the machine.
    pub async fn restart_after_recovery(self: Arc<Self>) {
        self.control.group.wait_until_restart_required().await;
        tracing::warn!(
            "this node follows a recovery from another history; it restarts to drop the buckets of its own"
        );
        self.restart_trigger.send_replace(true);
    }

    /// Restarts this machine with an incarnation number above `earlier_incarnation`, which an
    /// earlier process of this node used. Peers ignore a process with a lower number, so no peer
    /// relies on the current process and the restart needs no safety check.
    pub fn restart_above_incarnation(self: &Arc<Self>, earlier_incarnation: u64) {
        if self.cluster.ring_state.read(|marks| marks.last_incarnation) >= earlier_incarnation {
            return;
        }

        let this = Arc::clone(self);
        worker::spawn("raising the start number", async move {
            let raise_result = this
                .cluster
                .change_ring_state(move |marks| {
                    marks.last_incarnation = marks.last_incarnation.max(earlier_incarnation)
                })
                .await;
            match raise_result {
                // A restart was already under way.
                Ok(()) if this.restart_trigger.send_replace(true) => {}
                Ok(()) => tracing::warn!(
                    earlier = earlier_incarnation,
                    "an earlier run of this node had a higher start number, as after a clock went back; it restarts"
                ),
                Err(error) => tracing::warn!(%error, "the start number could not be raised"),
            }
        });
    }

    /// Whether the cluster can serve requests without this node. Unlike [`Self::check_restart`],
    /// this rejects a cluster that has no spare replica even with all nodes up.
    pub(crate) fn can_spare_this_node(&self) -> bool {
        let state = self.control.state();
        let mut others = self.cluster.serving_nodes();
        others.remove(&self.cluster.identity.node);
        self.has_quorums(&state, &others)
            && self
                .check_restart(
                    &state,
                    self.cluster.identity.node,
                    &self.cluster.identity.name,
                )
                .is_ok()
    }

    /// Whether the nodes in `up` form a majority of the control group and a quorum for all data.
    fn has_quorums(&self, state: &State, up_nodes: &BTreeSet<NodeId>) -> bool {
        let voters = self.control.group.voters();
        let has_majority = 2 * voters
            .iter()
            .filter(|voter| up_nodes.contains(voter))
            .count()
            > voters.len();
        has_majority
            && failure_margin(state, up_nodes)
                .is_none_or(|margin| margin.tolerated_failures.is_some())
    }

    fn check_restart(&self, state: &State, node: NodeId, name: &str) -> Result<(), NodeError> {
        if let Some(rollout) = &state.update.rollout
            && !rollout.is_complete(&state.members)
        {
            return Err(NodeError::conflict(
                "an update is under way; let it finish, or go back",
            ));
        }

        let others: BTreeSet<NodeId> = state
            .members
            .keys()
            .copied()
            .filter(|id| *id != node && state.member(*id).is_some())
            .collect();
        let up: BTreeSet<NodeId> = others
            .intersection(&self.cluster.serving_nodes())
            .copied()
            .collect();
        if self.has_quorums(state, &up) {
            return Ok(());
        }

        let down: Vec<&str> = others
            .difference(&up)
            .filter_map(|id| Some(state.member(*id)?.name.as_str()))
            .collect();
        if !down.is_empty() {
            return Err(NodeError::conflict(format!(
                "requests would fail without {name}; bring {} back first",
                down.join(", ")
            )));
        }
        if !is_synced(state) {
            return Err(NodeError::conflict(format!(
                "requests would fail without {name}; wait until all data is copied"
            )));
        }
        // All peers are up and synced, so this cluster simply has no spare replica. Waiting would
        // not help.
        Ok(())
    }

    /// Delays a stopping leader until all peers know its last commit. Otherwise a peer that knows
    /// the commit could send requests to a peer that does not. Those requests would time out,
    /// because the lagging peer cannot catch up before the next election.
    pub async fn wait_for_peers_to_catch_up(&self) {
        let me = self.cluster.identity.node;
        let is_leader = self.control.group.leader() == Some(me);
        let others = self
            .cluster
            .serving_nodes()
            .into_iter()
            .filter(|node| is_leader && *node != me);

        // An empty request is enough, because a node responds to a data request only after it has
        // caught up with the sender's control state.
        join_all(others.map(|node| {
            self.cluster.request(
                node,
                Request::Roots {
                    partitions: Vec::new(),
                },
                PEER_CATCH_UP_TIMEOUT,
            )
        }))
        .await;
    }

    /// Restarts this machine, unless its configuration would keep it from starting again.
    pub async fn restart_on_request(&self) -> Result<(), ConfigCheckError> {
        self.check_configuration().await?;
        tracing::info!("this machine restarts on request");
        self.restart_trigger.send_replace(true);
        Ok(())
    }

    pub(crate) async fn check_configuration(&self) -> Result<(), ConfigCheckError> {
        match self.configuration.reload(Reload::Check).await {
            Ok(_) => Ok(()),
            Err(NodeError::BadConfig(why)) => Err(ConfigCheckError::Invalid { why }),
            Err(error) => Err(ConfigCheckError::Unchecked(error)),
        }
    }
}
