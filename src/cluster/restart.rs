//! Restarts one machine of the cluster on request. A machine runs a launcher process and a worker
//! process, which runs the node. Only the worker is replaced. The launcher keeps the listening
//! sockets open meanwhile, as it does during an upgrade.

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
use ringfort_runtime::cluster::status::{are_all_partitions_synced, failure_margin};
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_runtime::settings::{Configuration, ReloadScope};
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
    CheckNotRun(NodeError),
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

    /// Restarts `node`, and returns once it has begun to stop. Refuses in these cases:
    ///
    /// - An upgrade or another restart is in progress.
    /// - Client requests would fail without `node`, because other nodes are down or still lack
    ///   data.
    /// - The machine's configuration would keep it from starting again.
    pub async fn restart_node(&self, caller: &Caller, node: NodeId) -> Result<(), NodeError> {
        self.control.raft.catch_up().await?;
        let state = self.control.state();
        let not_found = || NodeError::not_found("node", node);
        let node_name = &state.member(node).ok_or_else(not_found)?.name;

        self.check_restart(&state, node, node_name)?;
        self.claim_restart(
            caller,
            node,
            format!("asks machine `{node_name}` to restart"),
        )
        .await?;

        let refusal_error = |reason: &dyn Display| {
            NodeError::conflict(format!("{node_name} does not restart: {reason}"))
        };
        if node == self.cluster.identity.node {
            return self
                .restart_on_request()
                .await
                .map_err(|error| refusal_error(&error));
        }
        self.cluster
            .query_peer(node, DiagnosisQuery::Restart, RESTART_REQUEST_TIMEOUT)
            .await
            .map(drop)
            .map_err(|error| refusal_error(&error))
    }

    /// Reserves the cluster's single restart slot for `node`, by committing an audit record of the
    /// restart. Fails if another machine is restarting.
    async fn claim_restart(
        &self,
        caller: &Caller,
        node: NodeId,
        audit_text: String,
    ) -> Result<(), NodeError> {
        let current_operations = || self.control.state().sections.operations.clone();
        if current_operations().may_restart(node, WallTime::now().as_millis()) {
            let audit_record = AuditAction::RestartNode.on_node(node);
            self.control
                .record_audit(caller, audit_record, audit_text)
                .await?;
            if current_operations().is_restart_granted(node) {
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
        let local_identity = &self.cluster.identity;
        let caller = Caller {
            name: local_identity.name.as_str().into(),
            ..Caller::local()
        };
        self.claim_restart(
            &caller,
            local_identity.node,
            format!(
                "asks machine `{}` to restart and {purpose}",
                local_identity.name
            ),
        )
        .await?;

        prepare.await?;
        self.restart_trigger.send_replace(true);
        Ok(())
    }

    /// Waits until a disaster recovery has replaced this machine's Raft history. Then restarts the
    /// machine, so that it drops the data that belongs to its old history.
    pub async fn restart_after_recovery(self: Arc<Self>) {
        self.control.raft.wait_until_restart_required().await;
        tracing::warn!(
            "this node follows a recovery from another history; it restarts to drop the buckets of its own"
        );
        self.restart_trigger.send_replace(true);
    }

    /// Restarts this machine if its site becomes a standby, or stops being the primary. Its caches
    /// would otherwise hold state that the other site replaces.
    pub async fn restart_when_passive(self: Arc<Self>) {
        let mut index_changes = self.control.watch_index();
        for is_passive in [false, true] {
            while self.control.state().sections.standby.is_passive() != is_passive {
                if index_changes.changed().await.is_err() {
                    return;
                }
            }
        }

        tracing::info!("the other site is the primary now, so this node restarts");
        self.restart_trigger.send_replace(true);
    }

    /// Restarts this machine with an incarnation number above `earlier_incarnation`, which an
    /// earlier run used. Does nothing if the saved number is at least `earlier_incarnation`.
    ///
    /// The restart needs no safety check, because the cluster already runs without this node: peers
    /// ignore a process whose number is lower than that of an earlier run.
    pub fn restart_above_incarnation(self: &Arc<Self>, earlier_incarnation: u64) {
        if self
            .cluster
            .ring_state
            .read(|ring_state| ring_state.last_incarnation)
            >= earlier_incarnation
        {
            return;
        }

        let this = Arc::clone(self);
        worker::spawn("raising the start number", async move {
            let raise_result = this
                .cluster
                .change_ring_state(move |ring_state| {
                    ring_state.last_incarnation =
                        ring_state.last_incarnation.max(earlier_incarnation)
                })
                .await;
            match raise_result {
                // `send_replace` triggers the restart. If it returns true, a restart was already
                // under way, so nothing is logged.
                Ok(()) if this.restart_trigger.send_replace(true) => {}
                Ok(()) => tracing::warn!(
                    earlier = earlier_incarnation,
                    "an earlier run of this node had a higher start number, as after a clock went back; it restarts"
                ),
                Err(error) => tracing::warn!(%error, "the start number could not be raised"),
            }
        });
    }

    /// Whether the cluster can serve requests without this node, and no upgrade is in progress.
    /// This is stricter than [`Self::check_restart`], which allows a restart in a healthy cluster
    /// that has no spare replica.
    pub(crate) fn can_spare_this_node(&self) -> bool {
        let state = self.control.state();
        let mut other_nodes = self.cluster.serving_nodes();
        other_nodes.remove(&self.cluster.identity.node);
        self.has_quorums(&state, &other_nodes)
            && self
                .check_restart(
                    &state,
                    self.cluster.identity.node,
                    &self.cluster.identity.name,
                )
                .is_ok()
    }

    /// Whether `up_nodes` include a majority of the Raft voters and a quorum for all data.
    fn has_quorums(&self, state: &State, up_nodes: &BTreeSet<NodeId>) -> bool {
        let voters = self.control.raft.voters();
        let has_majority = 2 * voters
            .iter()
            .filter(|voter| up_nodes.contains(voter))
            .count()
            > voters.len();
        has_majority
            && failure_margin(state, up_nodes)
                .is_none_or(|margin| margin.tolerated_failures.is_some())
    }

    fn check_restart(&self, state: &State, node: NodeId, node_name: &str) -> Result<(), NodeError> {
        if let Some(rollout) = &state.upgrade.rollout
            && !rollout.is_complete(&state.members)
        {
            return Err(NodeError::conflict(
                "an update is under way; let it finish, or go back",
            ));
        }

        let other_members: BTreeSet<NodeId> = state
            .members
            .keys()
            .copied()
            .filter(|id| *id != node && state.member(*id).is_some())
            .collect();
        let up_nodes: BTreeSet<NodeId> = other_members
            .intersection(&self.cluster.serving_nodes())
            .copied()
            .collect();
        if self.has_quorums(state, &up_nodes) {
            return Ok(());
        }

        let down_node_names: Vec<&str> = other_members
            .difference(&up_nodes)
            .filter_map(|id| Some(state.member(*id)?.name.as_str()))
            .collect();
        if !down_node_names.is_empty() {
            return Err(NodeError::conflict(format!(
                "requests would fail without {node_name}; bring {} back first",
                down_node_names.join(", ")
            )));
        }
        if !are_all_partitions_synced(state) {
            return Err(NodeError::conflict(format!(
                "requests would fail without {node_name}; wait until all data is copied"
            )));
        }
        // All peers are up and synced, so this cluster simply has no spare replica. Allow the
        // restart, because waiting would not help.
        Ok(())
    }

    /// Delays a stopping Raft leader until all serving peers know its last commit, but at most for
    /// `PEER_CATCH_UP_TIMEOUT`.
    ///
    /// Without the delay, some peers could lag behind in the Raft log until a new leader is
    /// elected. A node responds to a request only after it has caught up with the sender's log
    /// position, so requests to those peers would time out.
    pub async fn wait_for_peers_to_catch_up(&self) {
        let local_node = self.cluster.identity.node;
        let is_leader = self.control.raft.leader() == Some(local_node);
        let other_nodes = self
            .cluster
            .serving_nodes()
            .into_iter()
            .filter(|node| is_leader && *node != local_node);

        // An empty request is enough. Before a node responds to any data request, it catches up
        // with the sender's position in the Raft log.
        join_all(other_nodes.map(|node| {
            self.cluster.request(
                node,
                Request::MerkleRoots {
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
        match self.configuration.reload(ReloadScope::Check).await {
            Ok(_) => Ok(()),
            Err(NodeError::BadConfig(why)) => Err(ConfigCheckError::Invalid { why }),
            Err(error) => Err(ConfigCheckError::CheckNotRun(error)),
        }
    }
}
