//! Restarts one machine by order, if the others can serve without it. The launcher starts the next worker, and the
//! listening sockets stay open meanwhile, as in an update.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use ringfort_base::id::NodeId;
use ringfort_base::time;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::control::State;
use ringfort_proto::control::rejection::Reason;
use ringfort_proto::diagnostics::diagnosis::Question;
use ringfort_proto::message::Request;
use ringfort_runtime::Runtime;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::status::{is_synced, margin};
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_runtime::settings::{Configuration, Reload};

/// Within this time the others notice that a machine has begun to stop.
pub const APART: Duration = Duration::from_secs(5);
/// The machine reads its configuration first.
const ASK_WITHIN: Duration = Duration::from_secs(10);
const SHARE_WITHIN: Duration = Duration::from_secs(1);

pub struct Restarts {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
    /// Makes this worker give way to the next one.
    switch: watch::Sender<bool>,
}

fn refused(why: impl Into<String>) -> NodeError {
    Reason::Conflict.because(why).into()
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

    /// Returns when the machine has begun to stop. Refuses if the restart would fail requests or disturb an update, or
    /// if the machine would not start again.
    pub async fn order(&self, caller: &Caller, node: NodeId) -> Result<(), NodeError> {
        self.control.group.catch_up().await?;
        let state = self.control.state();
        let missing = || NodeError::NotFound { what: "node", name: node.to_string() };
        let name = &state.member(node).ok_or_else(missing)?.name;
        self.check(&state, node, name)?;
        self.take_turn(caller, node, format!("asks node {node} ({name}) to restart")).await?;

        let done = if node == self.cluster.who.node {
            self.here().await
        } else {
            self.cluster.ask_json(node, Question::Restart, ASK_WITHIN).await.map(drop)
        };
        done.map_err(|why| refused(format!("{name} does not restart: {why}")))
    }

    /// Records the restart in the audit log, unless another machine is restarting.
    async fn take_turn(&self, caller: &Caller, node: NodeId, what: String) -> Result<(), NodeError> {
        let record = AuditAction::RestartNode.on_node(node);
        check_turn(&self.control.state(), node, u64::MAX)?;
        self.control.note(caller, record.clone(), what).await?;

        // The audit has one order on all machines. Of two restarts that were asked for at once, the later one gives way.
        let state = self.control.state();
        let own = state.audit.entries().rev().find(|entry| entry.record == record).map_or(u64::MAX, |entry| entry.seq);
        check_turn(&state, node, own)
    }

    /// Restarts this machine by its own decision, after the caller has made the checks. `prepare` runs when nothing else can
    /// refuse the restart.
    pub(crate) async fn order_own(
        &self,
        purpose: &str,
        prepare: impl Future<Output = Result<(), NodeError>>,
    ) -> Result<(), NodeError> {
        let who = &self.cluster.who;
        let caller = Caller { name: who.name.as_str().into(), ..Caller::local() };
        self.take_turn(&caller, who.node, format!("asks node {} ({}) to restart and {purpose}", who.node, who.name))
            .await?;

        prepare.await?;
        self.switch.send_replace(true);
        Ok(())
    }

    /// Like the check of an ordered restart, but it also refuses in a cluster that has no spare copy.
    pub(crate) fn can_spare_this_node(&self) -> bool {
        let state = self.control.state();
        let mut others = self.cluster.serving();
        others.remove(&self.cluster.who.node);
        self.is_enough(&state, &others) && self.check(&state, self.cluster.who.node, &self.cluster.who.name).is_ok()
    }

    fn is_enough(&self, state: &State, there: &BTreeSet<NodeId>) -> bool {
        let voters = self.control.group.voters();
        let has_majority = 2 * voters.iter().filter(|voter| there.contains(voter)).count() > voters.len();
        has_majority && margin(state, there).is_none_or(|margin| margin.left.is_some())
    }

    fn check(&self, state: &State, node: NodeId, name: &str) -> Result<(), NodeError> {
        if state.update.rollout.as_ref().is_some_and(|rollout| !rollout.is_complete(&state.members)) {
            return Err(refused("an update is under way; let it finish, or go back"));
        }
        let others: BTreeSet<NodeId> =
            state.members.keys().copied().filter(|it| *it != node && state.member(*it).is_some()).collect();
        let there: BTreeSet<NodeId> = others.intersection(&self.cluster.serving()).copied().collect();
        if self.is_enough(state, &there) {
            return Ok(());
        }
        let away: Vec<&str> =
            others.difference(&there).filter_map(|it| Some(state.member(*it)?.name.as_str())).collect();
        if !away.is_empty() {
            return Err(refused(format!("requests would fail without {name}; bring {} back first", away.join(", "))));
        }
        if !is_synced(state) {
            return Err(refused(format!("requests would fail without {name}; wait until all data is copied")));
        }
        // This cluster was built without a spare copy, so no later moment is better.
        Ok(())
    }

    /// Keeps a leader that stops until the others know its last commit. If only one of them did, its requests would wait at
    /// the other for the next election, and fail.
    pub async fn share_view(&self) {
        let me = self.cluster.who.node;
        let is_leader = self.control.group.leader() == Some(me);
        let others = self.cluster.serving().into_iter().filter(|node| is_leader && *node != me);
        // A node answers any request about data only once it has the sender's view.
        join_all(
            others.map(|node| self.cluster.request(node, Request::Roots { partitions: Vec::new() }, SHARE_WITHIN)),
        )
        .await;
    }

    /// Restarts this machine, unless its configuration would keep it from starting again.
    pub async fn here(&self) -> Result<(), String> {
        self.check_configuration().await?;
        tracing::info!("this machine restarts by order");
        self.switch.send_replace(true);
        Ok(())
    }

    pub(crate) async fn check_configuration(&self) -> Result<(), String> {
        match self.configuration.reload(Reload::Check).await {
            Ok(_) => Ok(()),
            Err(NodeError::BadConfig(why)) => Err(format!("it would not start again with its configuration ({why})")),
            Err(error) => Err(error.to_string()),
        }
    }
}

/// Refuses if another machine was asked to restart a moment before the entry `before`.
fn check_turn(state: &State, node: NodeId, before: u64) -> Result<(), NodeError> {
    let mut entries = state.audit.entries().rev().filter(|entry| entry.seq < before);
    let last = entries.find(|entry| entry.record.action == AuditAction::RestartNode && entry.record.node != Some(node));
    match last.filter(|entry| time::wall_ms().abs_diff(entry.by.at_ms) < time::millis(APART)) {
        Some(_) => Err(refused("another machine is restarting; try again when it is back")),
        None => Ok(()),
    }
}
