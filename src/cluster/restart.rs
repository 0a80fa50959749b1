//! Restarts one machine on request, if the others can serve without it. The launcher starts the
//! next worker process, and the listening sockets stay open meanwhile, as in an update.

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
use ringfort_runtime::cluster::status::{is_synced, margin};
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_runtime::settings::{Configuration, Reload};
use ringfort_runtime::{Runtime, worker};

/// The timeout of a restart request. The target validates its configuration before it responds.
const RESTART_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a stopping leader waits for each peer in [`Restarts::wait_for_peers_to_catch_up`].
const SHARE_VIEW_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a machine does not trust its configuration for a restart.
#[derive(Debug, thiserror::Error)]
pub enum ConfigCheckError {
    #[error("it would not start again with its configuration ({why})")]
    Invalid { why: String },
    #[error(transparent)]
    Unchecked(NodeError),
}

pub struct Restarts {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
    /// Sending `true` makes this worker process hand over to its successor.
    switch: watch::Sender<bool>,
}

impl Restarts {
    pub fn new(runtime: &Runtime, switch: watch::Sender<bool>) -> Self {
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            configuration: runtime.configuration.clone(),
            switch,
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
        if node == self.cluster.who.node {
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

    /// Claims and audits the restart, unless another machine is restarting.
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

    /// Restarts this machine on its own initiative. The caller must have checked that a restart is
    /// safe. `prepare` runs when nothing else can refuse the restart.
    pub(crate) async fn restart_self(
        &self,
        purpose: &str,
        prepare: impl Future<Output = Result<(), NodeError>>,
    ) -> Result<(), NodeError> {
        let who = &self.cluster.who;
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
        self.switch.send_replace(true);
        Ok(())
    }

    /// Restarts this machine when a recovery has replaced its history of the control state.
    pub async fn follow_recovery(self: Arc<Self>) {
        self.control.group.must_restart().await;
        tracing::warn!(
            "this node follows a recovery from another history; it restarts to drop the buckets of its own"
        );
        self.switch.send_replace(true);
    }

    /// Restarts this machine with a start number above that of an earlier run. The peers ignore a
    /// run with a lower number, so they do not rely on the current run.
    pub fn exceed_start(self: &Arc<Self>, earlier: u64) {
        if self.cluster.marks.read(|marks| marks.starts) >= earlier {
            return;
        }

        let this = Arc::clone(self);
        worker::spawn("raising the start number", async move {
            let raised = this
                .cluster
                .change_marks(move |marks| marks.starts = marks.starts.max(earlier))
                .await;
            match raised {
                // A restart was already under way.
                Ok(()) if this.switch.send_replace(true) => {}
                Ok(()) => tracing::warn!(
                    earlier,
                    "an earlier run of this node had a higher start number, as after a clock went back; it restarts"
                ),
                Err(error) => tracing::warn!(%error, "the start number could not be raised"),
            }
        });
    }

    /// Whether the cluster can serve without this node. Unlike [`Self::check_restart`], it makes no
    /// exception for a cluster that has no spare replica.
    pub(crate) fn can_spare_this_node(&self) -> bool {
        let state = self.control.state();
        let mut others = self.cluster.serving();
        others.remove(&self.cluster.who.node);
        self.has_quorums(&state, &others)
            && self
                .check_restart(&state, self.cluster.who.node, &self.cluster.who.name)
                .is_ok()
    }

    /// Whether the nodes in `up` form a majority of the control group and a quorum for all data.
    fn has_quorums(&self, state: &State, up: &BTreeSet<NodeId>) -> bool {
        let voters = self.control.group.voters();
        let has_majority =
            2 * voters.iter().filter(|voter| up.contains(voter)).count() > voters.len();
        has_majority && margin(state, up).is_none_or(|margin| margin.left.is_some())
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
            .intersection(&self.cluster.serving())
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
    /// the commit would send requests that a lagging peer cannot serve before the next election,
    /// and they would time out.
    pub async fn wait_for_peers_to_catch_up(&self) {
        let me = self.cluster.who.node;
        let is_leader = self.control.group.leader() == Some(me);
        let others = self
            .cluster
            .serving()
            .into_iter()
            .filter(|node| is_leader && *node != me);

        // An empty request is enough, because a node responds to a data request only once it has
        // the sender's view.
        join_all(others.map(|node| {
            self.cluster.request(
                node,
                Request::Roots {
                    partitions: Vec::new(),
                },
                SHARE_VIEW_TIMEOUT,
            )
        }))
        .await;
    }

    /// Restarts this machine, unless its configuration would keep it from starting again.
    pub async fn restart_on_request(&self) -> Result<(), ConfigCheckError> {
        self.check_configuration().await?;
        tracing::info!("this machine restarts on request");
        self.switch.send_replace(true);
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
