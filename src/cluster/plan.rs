//! Carries out operators' orders to stage and commit a plan, and to let nodes leave, remove them or
//! replace them. The control state decides the consequences (ADR 20). This file checks what only a
//! node can see: whether enough live voters would remain.

use std::collections::BTreeSet;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ring::Ring;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{GONE_AFTER, HANDOFF_BYTES_PER_SECOND, HANDOFFS_AT_ONCE};
use ringfort_base::time::{self, SteadyTime, WallTime};
use ringfort_proto::cluster::member::view::MayReturn;
use ringfort_proto::cluster::ring::layout::{Assignment, Candidate};
use ringfort_proto::cluster::ring::survives::Survives;
use ringfort_proto::cluster::ring::what_if;
use ringfort_proto::control::members::{ClusterChange, LayoutCommit, MemberState};
use ringfort_proto::control::part::{Drain, Part};
use ringfort_proto::control::{Command, State};
use ringfort_proto::refusal::Refused;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::{NodeError, Retirement};

/// How long a node must be down before it can be replaced without confirmation. A restart takes
/// less.
const REPLACEABLE_AFTER: Duration = Duration::from_secs(600);

/// The most attempts at a departure that races with another. Such races are rare, because only
/// operators order departures.
const DEPARTURE_ATTEMPTS_MAX: usize = 5;
/// How long this node waits to apply the competing departure.
const DEPARTURE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Plans")]
pub struct PlansView {
    /// How plans for joins, leaves and removals are committed: `auto` or `manual`.
    pub commit: LayoutCommit,
    /// Removed nodes that are still in an owner list. A commit may accept the loss of their data.
    pub removed: Vec<NodeId>,
    /// The staged plan that waits for an operator's commit; null if there is none.
    pub plan: Option<PlanView>,
}

/// A staged plan and its effects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlanView {
    /// The plan's number, which a commit must name.
    pub version: u64,
    pub nodes: Vec<PlannedNode>,
    /// The partitions that have to be copied at least, each with the node that receives it.
    pub moves: Vec<Move>,
    /// The bytes to copy, estimated from the size that each node reports; null if a node has not
    /// reported.
    pub bytes: Option<u64>,
    /// The shortest time that the copying can take, given the highest rate at which a node pulls.
    pub seconds: Option<u64>,
    /// The failures that the cluster survives before the plan. `during` and `after` have the same
    /// for the time of the plan and after it.
    pub before: Margins,
    pub during: Margins,
    pub after: Margins,
}

/// Counts the partitions in which a node is among the first three owners.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlannedNode {
    pub id: NodeId,
    pub name: String,
    pub before: usize,
    pub after: usize,
    pub gains: usize,
    pub loses: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Move {
    pub partition: PartitionId,
    pub to: NodeId,
}

/// How many machines or zones may fail while all reads and writes still succeed; null if some
/// requests fail already.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Margins {
    pub machines: Option<usize>,
    pub zones: Option<usize>,
}

impl From<Survives> for Margins {
    fn from(survives: Survives) -> Self {
        let margins = survives.strict.or(survives.weak);
        Self {
            machines: margins.and_then(|margins| margins.machines.left),
            zones: margins.and_then(|margins| margins.zones.left),
        }
    }
}

/// The operator's confirmations for removing a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Removal {
    /// Removes the node even if acknowledged writes may be lost.
    pub accept_loss: bool,
    /// Confirms that the node will never return, although it was up recently.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub gone_for_good: bool,
}

/// A node whose membership was changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Part")]
pub struct MemberChange {
    pub id: NodeId,
    pub name: String,
    pub part: MemberState,
    pub reason: String,
    /// The number of the staged plan; null if none waits for a commit.
    pub plan: Option<u64>,
    /// Consequences that the caller may not expect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl Ring {
    /// Returns the outcome of a hypothetical change of machines, or `None` if no owner would
    /// remain.
    pub fn what_if(&self, change: &what_if::RingChange) -> Option<what_if::ChangeOutcome> {
        let state = self.control.state();
        what_if::attempt(
            &state.layout,
            &self.cluster.live(),
            &state.user_numbers(),
            change,
        )
    }

    /// Returns the nodes in the layout, with name, zone and weight.
    pub fn owners_with_shares(&self) -> Vec<(NodeId, String, Candidate)> {
        let state = self.control.state();
        let name = |node: &NodeId| {
            state
                .members
                .get(node)
                .map_or_else(|| node.to_string(), |member| member.name.clone())
        };
        state
            .layout
            .nodes
            .iter()
            .map(|(node, candidate)| (*node, name(node), candidate.clone()))
            .collect()
    }

    pub fn plans(&self) -> PlansView {
        let state = self.control.state();
        PlansView {
            commit: state.layout_commit,
            removed: removed(&state),
            plan: self.staged(&state),
        }
    }

    fn staged(&self, state: &State) -> Option<PlanView> {
        let staged = state.staged.as_ref()?;
        let preview = state.preview(&self.cluster.live())?;

        let name = |id: NodeId| {
            state
                .members
                .get(&id)
                .map(|member| member.name.clone())
                .unwrap_or_default()
        };
        let nodes = preview.nodes.into_iter().map(|(id, held)| PlannedNode {
            id,
            name: name(id),
            before: held.before,
            after: held.after,
            gains: held.gains,
            loses: held.loses,
        });
        let moves: Vec<_> = preview
            .moves
            .into_iter()
            .map(|(partition, to)| Move { partition, to })
            .collect();

        // The node that receives the most partitions determines the duration.
        let partition_bytes = self.partition_bytes(state);
        let bytes_of =
            |count: usize| partition_bytes.map(|bytes| bytes.saturating_mul(count as u64));
        let moves_to = |node| moves.iter().filter(|other| other.to == node).count();
        let moves_per_node_max = moves
            .iter()
            .map(|planned| moves_to(planned.to))
            .max()
            .unwrap_or(0);

        Some(PlanView {
            version: staged.version,
            nodes: nodes.collect(),
            bytes: bytes_of(moves.len()),
            seconds: bytes_of(moves_per_node_max)
                .map(|bytes| bytes.div_ceil(HANDOFF_BYTES_PER_SECOND * HANDOFFS_AT_ONCE as u64)),
            moves,
            before: preview.before.into(),
            during: preview.during.into(),
            after: preview.after.into(),
        })
    }

    /// Returns the average bytes of one replica of one partition, or `None` if an owner has not
    /// reported its size.
    fn partition_bytes(&self, state: &State) -> Option<u64> {
        let mut bytes = 0_u64;
        let mut replicas = 0_u64;
        for node in state.layout.nodes.keys() {
            let synced_partitions = state
                .layout
                .assignments()
                .filter(|(_, assignment)| assignment.read_from().is_synced(*node))
                .count() as u64;
            if synced_partitions > 0 {
                bytes = bytes.saturating_add(self.cluster.load_of(*node)?.disk.stored);
                replicas += synced_partitions;
            }
        }
        bytes.checked_div(replicas)
    }

    /// Stages a plan for all members, even if there are only two.
    pub async fn stage_plan(&self, caller: &Caller) -> Result<PlansView, NodeError> {
        self.control
            .submit(caller, Command::Cluster(ClusterChange::StagePlan))
            .await?;
        Ok(self.plans())
    }

    /// Drops the staged plan, if there is one.
    pub async fn clear_plan(&self, caller: &Caller) -> Result<(), NodeError> {
        self.control
            .submit(caller, Command::Cluster(ClusterChange::ClearPlan))
            .await?;
        Ok(())
    }

    /// Commits the staged plan and returns the layout's version. Fails if `version` is not the
    /// staged one.
    pub async fn commit_plan(
        &self,
        caller: &Caller,
        version: u64,
        accept_loss: BTreeSet<NodeId>,
    ) -> Result<u64, NodeError> {
        let change = ClusterChange::CommitPlan {
            version,
            accept_loss,
        };
        self.control
            .submit(caller, Command::Cluster(change))
            .await?;
        Ok(self.control.state().layout.version)
    }

    /// Has a running node hand off its partitions and leave. Refuses if too few live voters would
    /// remain.
    pub async fn leave(&self, caller: &Caller, node_name: &str) -> Result<MemberChange, NodeError> {
        let node = self.control.node_named(node_name)?;
        self.depart(caller, node, Part::Leave { node }).await
    }

    /// Removes a node that is gone for good. Refuses if it may return, if too few live voters would
    /// remain, or if acked writes would be lost.
    pub async fn remove(
        &self,
        caller: &Caller,
        node_name: &str,
        removal: Removal,
    ) -> Result<MemberChange, NodeError> {
        let node = self.control.node_named(node_name)?;
        let Removal {
            accept_loss,
            gone_for_good,
        } = removal;
        if self.control.state().member(node).is_some() {
            self.check_gone(node, gone_for_good).await?;

            let partitions = refills_that_need(&self.control.state(), node);
            if partitions > 0 && !accept_loss {
                return Err(NodeError::Control(Refused::WouldLose { node, partitions }));
            }
        }

        self.depart(caller, node, Part::Remove { node, accept_loss })
            .await
    }

    /// Returns why a node may still return, in this node's view, or `None` if it has been down for
    /// long.
    pub fn may_return(&self, node: NodeId) -> Option<MayReturn> {
        if node == self.cluster.who.node {
            return Some(MayReturn::IsUp);
        }

        match self.cluster.peer_status().get(&node) {
            Some(seen) => seen.may_return(SteadyTime::now().as_millis()),
            None => Some(MayReturn::TooEarly { watched_ms: 0 }),
        }
    }

    /// Refuses a node that may return. Removal is permanent, so it must not hit a machine that is
    /// only restarting.
    async fn check_gone(&self, node: NodeId, gone_for_good: bool) -> Result<(), NodeError> {
        match self.may_return(node) {
            None => Ok(()),
            // A running node would not learn of its removal and would keep serving its partitions.
            // It should leave instead.
            Some(MayReturn::IsUp) => Err(NodeError::StillUp(self.name_of(node))),
            Some(_) if gone_for_good => Ok(()),
            Some(MayReturn::TooEarly { .. }) if self.is_long_silent(node).await => Ok(()),
            Some(why) => Err(NodeError::MayReturn {
                name: self.name_of(node),
                why,
                attempt: Retirement::Removal,
            }),
        }
    }

    /// Returns the name by which commands refer to a node, or its number once it is no member.
    fn name_of(&self, node: NodeId) -> String {
        self.control
            .state()
            .members
            .get(&node)
            .map_or_else(|| node.to_string(), |member| member.name.clone())
    }

    /// Whether the newest line in the node's black boxes is older than `GONE_AFTER`. This works
    /// even if this node has only just started.
    async fn is_long_silent(&self, node: NodeId) -> bool {
        let newest = (self.last_logged)(node).await;
        // RFC 3339 strings of the same zone and length sort by time.
        newest.is_some_and(|newest| newest < (WallTime::now() - GONE_AFTER).rfc3339())
    }

    /// Refuses a node that is restarting or was up recently, because it would return only to be
    /// emptied. A node that is up or has been down for long may be replaced: others get all its
    /// data before it goes.
    pub(crate) fn check_replaceable(
        &self,
        old: NodeId,
        gone_for_good: bool,
    ) -> Result<(), NodeError> {
        match self.may_return(old) {
            Some(why) if !gone_for_good && is_expected(why) => Err(NodeError::MayReturn {
                name: self.name_of(old),
                why,
                attempt: Retirement::Replacement,
            }),
            Some(_) | None => Ok(()),
        }
    }

    /// Replaces a node with one that owns nothing yet. Refuses if too few live voters would remain,
    /// or if the old node may return and `gone_for_good` is not set.
    pub async fn replace(
        &self,
        caller: &Caller,
        node_name: &str,
        new: NodeId,
        gone_for_good: bool,
    ) -> Result<MemberChange, NodeError> {
        let old = self.control.node_named(node_name)?;
        self.check_replaceable(old, gone_for_good)?;
        self.depart(caller, old, Part::Replace { old, new }).await
    }

    /// Submits a departure after checking the voters in this node's view. The check is repeated if
    /// another departure was ordered meanwhile, because two departures may each leave enough
    /// voters, but too few together.
    async fn depart(
        &self,
        caller: &Caller,
        node: NodeId,
        part: Part,
    ) -> Result<MemberChange, NodeError> {
        for _attempt in 0..DEPARTURE_ATTEMPTS_MAX {
            let seen = Some(self.control.state().partings);
            self.check_voters(node)?;
            let index = self.control.view().index;

            let change = ClusterChange::Parting {
                part: part.clone(),
                seen,
            };
            match self.control.submit(caller, Command::Cluster(change)).await {
                Ok(_) => return self.member_change(node),
                Err(NodeError::Control(Refused::Outrun)) => {
                    // After a timeout, the next attempt checks the state that this node has.
                    let deadline = SteadyTime::now() + DEPARTURE_TIMEOUT;
                    let _may_time_out = self
                        .control
                        .wait_for_index(index.saturating_add(1), deadline)
                        .await;
                }
                Err(error) => return Err(error),
            }
        }
        Err(NodeError::Control(Refused::Outrun))
    }

    /// Starts or ends sending a node's devices to other nodes. The node keeps its partitions and
    /// all other duties.
    pub async fn divert(
        &self,
        caller: &Caller,
        node_name: &str,
        drain: Option<(String, Option<Duration>)>,
    ) -> Result<MemberChange, NodeError> {
        let node = self.control.node_named(node_name)?;
        let until = |duration: Duration| (WallTime::now() + duration).as_millis();
        let drain = drain.map(|(reason, duration)| Drain {
            reason,
            until_ms: duration.map(until),
        });

        let is_drain = drain.is_some();
        self.control
            .submit(
                caller,
                Command::Cluster(ClusterChange::Drain { node, drain }),
            )
            .await?;

        let mut change = self.member_change(node)?;
        if is_drain && !self.cluster.live().contains(&node) {
            change.warnings.push(format!(
                "machine `{}` is down, and comes back drained",
                change.name
            ));
        }
        if is_drain && self.cluster.is_all_drained() {
            change.warnings.push(
                "every machine that is up is drained, so a load balancer has no target".to_owned(),
            );
        }
        Ok(change)
    }

    /// Checks that the other voters can continue at once without `node`. A removed node counts as
    /// down even while it is still a voter, because no node talks to it.
    pub(crate) fn check_voters(&self, node: NodeId) -> Result<(), NodeError> {
        let state = self.control.state();
        let live = self
            .cluster
            .live()
            .into_iter()
            .filter(|node| state.member(*node).is_some())
            .collect();
        self.control
            .group
            .may_remove(&state, node, &live)
            .map_err(|error| NodeError::FewVoters(error.to_string()))
    }

    fn member_change(&self, node: NodeId) -> Result<MemberChange, NodeError> {
        let state = self.control.state();
        let not_found = || NodeError::not_found("node", node);
        let member = state.members.get(&node).ok_or_else(not_found)?;

        Ok(MemberChange {
            id: node,
            name: member.name.clone(),
            part: member.state,
            reason: member.reason.clone(),
            plan: state.staged.as_ref().map(|staged| staged.version),
            warnings: Vec::new(),
        })
    }
}

/// Whether a machine that is down is likely to return soon.
pub fn is_expected(why: MayReturn) -> bool {
    match why {
        MayReturn::Restarts => true,
        MayReturn::WasThere { ago_ms } => ago_ms < time::millis(REPLACEABLE_AFTER),
        MayReturn::IsUp | MayReturn::TooEarly { .. } => false,
    }
}

/// Returns the removed nodes that are still in an owner list and whose loss has not been accepted.
fn removed(state: &State) -> Vec<NodeId> {
    let listed: BTreeSet<NodeId> = state
        .layout
        .assignments()
        .flat_map(|(_, assignment)| assignment.lists())
        .flat_map(|list| &list.owners)
        .copied()
        .collect();
    let is_unresolved = |node: &NodeId| state.member(*node).is_none() && !state.gone.contains(node);
    listed.into_iter().filter(is_unresolved).collect()
}

/// Counts the partitions that a lost owner cannot refill without `node`. The control state cannot
/// check that itself, because all releases must apply a removal alike.
fn refills_that_need(state: &State, node: NodeId) -> usize {
    let numbers = state.numbers();
    let stays = |owner| owner != node && state.member(owner).is_some();
    let is_lost = |owner| state.layout.is_lost(owner);

    let needs_node = |assignment: &Assignment| {
        let owners = &assignment.now.owners;
        let mut lost = owners
            .iter()
            .copied()
            .filter(|&owner| stays(owner) && is_lost(owner));
        owners.contains(&node)
            && lost.any(|owner| {
                assignment
                    .partial_refill(owner, &numbers, stays, is_lost)
                    .is_some()
            })
    };

    state
        .layout
        .assignments()
        .filter(|(_, assignment)| needs_node(assignment))
        .count()
}
