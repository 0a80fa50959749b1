//! Runs the operator's commands that change the ring (the assignment of partitions to nodes). Some
//! commands stage or commit a plan, which is a proposed new assignment. Others start a departure: a
//! node leaves, is removed or is replaced.
//!
//! The Raft state machine validates and applies these commands (ADR 20). This file checks what that
//! state machine cannot see, such as whether enough Raft voters would remain up.

use std::collections::BTreeSet;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ring::Ring;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{CONCURRENT_HANDOFFS_MAX, HANDOFF_BYTES_PER_SECOND, NODE_LOST_AFTER};
use ringfort_base::time::{self, MonotonicTime, WallTime};
use ringfort_proto::cluster::member::view::MayReturnReason;
use ringfort_proto::cluster::ring::layout::{Assignment, Candidate};
use ringfort_proto::cluster::ring::survives::FaultTolerance;
use ringfort_proto::cluster::ring::what_if;
use ringfort_proto::control::members::{ClusterChange, LayoutCommit, MemberState};
use ringfort_proto::control::part::{Drain, NodeDeparture};
use ringfort_proto::control::{Command, State};
use ringfort_proto::refusal::Refused;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::{NodeError, RetirementKind};

/// How long a node must be down before it can be replaced without confirmation. A restart takes
/// less time than this.
const REPLACEABLE_AFTER: Duration = Duration::from_secs(600);

/// The maximum number of attempts to submit a departure. An attempt fails if it races with another
/// departure. Such races are rare, because only operators start departures.
const DEPARTURE_ATTEMPTS_MAX: usize = 5;
/// After a lost race, how long to wait for the competing departure to appear in the local cluster
/// state.
const DEPARTURE_RACE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Plans")]
pub struct PlansView {
    /// How plans for joins, leaves and removals are committed: `auto` or `manual`.
    pub commit: LayoutCommit,
    /// Removed nodes that are still listed as owners of partitions. When committing a plan, the
    /// operator may accept the loss of their data.
    pub removed: Vec<NodeId>,
    /// The staged plan that waits for an operator's commit; null if there is none.
    pub plan: Option<PlanView>,
}

/// A staged plan and its effects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlanView {
    /// The plan's version. A request to commit the plan must include it.
    pub version: u64,
    pub nodes: Vec<PlannedNode>,
    /// The minimum set of partitions that must be copied, each with the node that receives it.
    pub moves: Vec<Move>,
    /// The bytes to copy, estimated from the size that each node reports; null if a node has not
    /// reported.
    pub bytes: Option<u64>,
    /// A lower bound on the duration of the copying, based on the rate limit at which a node
    /// receives data.
    pub seconds: Option<u64>,
    /// The failures that the cluster survives before the plan is committed.
    pub before: Margins,
    /// The failures that the cluster survives while the plan is carried out.
    pub during: Margins,
    /// The failures that the cluster survives once the plan is complete.
    pub after: Margins,
}

/// A node's number of partitions before and after a plan. A partition counts if the node is among
/// its first three owners.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlannedNode {
    pub id: NodeId,
    pub name: String,
    pub before: usize,
    pub after: usize,
    /// The number of partitions that the node gains.
    pub gains: usize,
    /// The number of partitions that the node loses.
    pub loses: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Move {
    pub partition: PartitionId,
    pub to: NodeId,
}

/// How many machines or zones may fail while all reads and writes still succeed. A value is null if
/// some requests already fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Margins {
    pub machines: Option<usize>,
    pub zones: Option<usize>,
}

impl From<FaultTolerance> for Margins {
    fn from(tolerance: FaultTolerance) -> Self {
        let margins = tolerance.strict.or(tolerance.weak);
        Self {
            machines: margins.and_then(|margins| margins.machines.tolerated_failures),
            zones: margins.and_then(|margins| margins.zones.tolerated_failures),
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
    /// The node's membership state after the change.
    #[serde(rename = "part")]
    pub membership_state: MemberState,
    pub reason: String,
    /// The version of the staged plan; null if no plan is staged.
    pub plan: Option<u64>,
    /// Consequences that the caller may not expect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl Ring {
    /// Returns the outcome of a hypothetical change of machines, or `None` if no owner would
    /// remain.
    pub fn simulate_change(&self, change: &what_if::RingChange) -> Option<what_if::ChangeOutcome> {
        let state = self.control.state();
        what_if::simulate(
            &state.layout,
            &self.cluster.live_nodes(),
            &state.user_bucket_quorums(),
            change,
        )
    }

    /// Returns the nodes that own partitions, with name, zone and weight.
    pub fn owners_with_weights(&self) -> Vec<(NodeId, String, Candidate)> {
        let state = self.control.state();
        let name_of = |node: &NodeId| {
            state
                .members
                .get(node)
                .map_or_else(|| node.to_string(), |member| member.name.clone())
        };
        state
            .layout
            .candidates
            .iter()
            .map(|(node, candidate)| (*node, name_of(node), candidate.clone()))
            .collect()
    }

    pub fn plans(&self) -> PlansView {
        let state = self.control.state();
        PlansView {
            commit: state.layout_commit,
            removed: removed_owners(&state),
            plan: self.staged_plan_view(&state),
        }
    }

    fn staged_plan_view(&self, state: &State) -> Option<PlanView> {
        let staged_plan = state.staged_plan.as_ref()?;
        let preview = state.preview_staged_plan(&self.cluster.live_nodes())?;

        let name_of = |id: NodeId| {
            state
                .members
                .get(&id)
                .map(|member| member.name.clone())
                .unwrap_or_default()
        };
        let nodes = preview
            .partition_counts
            .into_iter()
            .map(|(id, partition_counts)| PlannedNode {
                id,
                name: name_of(id),
                before: partition_counts.owned_before,
                after: partition_counts.owned_after,
                gains: partition_counts.gained,
                loses: partition_counts.lost,
            });
        let moves: Vec<_> = preview
            .moves
            .into_iter()
            .map(|(partition, to)| Move { partition, to })
            .collect();

        // The node that receives the most partitions determines the duration.
        let average_partition_bytes = self.average_partition_bytes(state);
        let bytes_of = |partition_count: usize| {
            average_partition_bytes.map(|bytes| bytes.saturating_mul(partition_count as u64))
        };
        let moves_to = |node| {
            moves
                .iter()
                .filter(|planned_move| planned_move.to == node)
                .count()
        };
        let moves_per_node_max = moves
            .iter()
            .map(|planned_move| moves_to(planned_move.to))
            .max()
            .unwrap_or(0);

        Some(PlanView {
            version: staged_plan.version,
            nodes: nodes.collect(),
            bytes: bytes_of(moves.len()),
            seconds: bytes_of(moves_per_node_max).map(|bytes| {
                bytes.div_ceil(HANDOFF_BYTES_PER_SECOND * CONCURRENT_HANDOFFS_MAX as u64)
            }),
            moves,
            before: preview.tolerance_before.into(),
            during: preview.tolerance_during.into(),
            after: preview.tolerance_after.into(),
        })
    }

    /// Returns the average bytes of one replica of one partition, or `None` if an owner has not
    /// reported its size.
    fn average_partition_bytes(&self, state: &State) -> Option<u64> {
        let mut total_bytes = 0_u64;
        let mut replica_count = 0_u64;
        for node in state.layout.candidates.keys() {
            let synced_count = state
                .layout
                .assignments()
                .filter(|(_, assignment)| assignment.read_list().is_synced(*node))
                .count() as u64;
            if synced_count > 0 {
                total_bytes =
                    total_bytes.saturating_add(self.cluster.load_of(*node)?.disk.stored_bytes);
                replica_count += synced_count;
            }
        }
        total_bytes.checked_div(replica_count)
    }

    /// Stages a plan that spreads the partitions over all members. Unlike an automatic plan, this
    /// plan uses both nodes of a two-node cluster.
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

    /// Commits the staged plan, and returns the resulting version of the layout (the ring). Fails
    /// if `version` is not the staged plan's version.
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

    /// Makes a running node hand off its partitions and leave. Refuses if too few live voters would
    /// remain.
    pub async fn leave(&self, caller: &Caller, node_name: &str) -> Result<MemberChange, NodeError> {
        let node = self.control.find_node(node_name)?;
        self.depart(caller, node, NodeDeparture::Leave { node })
            .await
    }

    /// Removes a node that is permanently down. Refuses if too few live voters would remain. Also
    /// refuses if the node may return or acknowledged writes would be lost, unless `removal`
    /// confirms that risk.
    pub async fn remove(
        &self,
        caller: &Caller,
        node_name: &str,
        removal: Removal,
    ) -> Result<MemberChange, NodeError> {
        let node = self.control.find_node(node_name)?;
        let Removal {
            accept_loss,
            gone_for_good,
        } = removal;
        if self.control.state().member(node).is_some() {
            self.check_will_not_return(node, gone_for_good).await?;

            let partition_count = count_recoveries_needing(&self.control.state(), node);
            if partition_count > 0 && !accept_loss {
                return Err(NodeError::Control(Refused::WouldLoseData {
                    node,
                    partitions: partition_count,
                }));
            }
        }

        self.depart(caller, node, NodeDeparture::Remove { node, accept_loss })
            .await
    }

    /// Returns why a node may come back, according to this node's failure detector. Returns `None`
    /// if the node has been down for `NODE_LOST_AFTER`.
    pub fn may_return_reason(&self, node: NodeId) -> Option<MayReturnReason> {
        if node == self.cluster.identity.node {
            return Some(MayReturnReason::IsUp);
        }

        match self.cluster.peer_status().get(&node) {
            Some(peer_state) => peer_state.may_return(MonotonicTime::now().as_millis()),
            None => Some(MayReturnReason::ObservedTooBriefly { observed_ms: 0 }),
        }
    }

    /// Fails if the node is up, or if it may still return and `gone_for_good` is not set. Removal
    /// is permanent, so a machine that is only restarting must not be removed.
    async fn check_will_not_return(
        &self,
        node: NodeId,
        gone_for_good: bool,
    ) -> Result<(), NodeError> {
        match self.may_return_reason(node) {
            None => Ok(()),
            // A running node would not learn of its removal and would keep serving its partitions.
            // The operator should make it leave instead.
            Some(MayReturnReason::IsUp) => Err(NodeError::StillUp(self.name_of(node))),
            Some(_) if gone_for_good => Ok(()),
            Some(MayReturnReason::ObservedTooBriefly { .. })
                if self.has_stopped_logging(node).await =>
            {
                Ok(())
            }
            Some(reason) => Err(NodeError::MayReturn {
                name: self.name_of(node),
                why: reason,
                attempt: RetirementKind::Removal,
            }),
        }
    }

    /// Returns a node's name, or its id if the cluster state no longer lists the node.
    fn name_of(&self, node: NodeId) -> String {
        self.control
            .state()
            .members
            .get(&node)
            .map_or_else(|| node.to_string(), |member| member.name.clone())
    }

    /// Whether the node has logged nothing for `NODE_LOST_AFTER`, according to the copies of its
    /// log that its peers store. Unlike the failure detector, this check works even if the local
    /// node has only just started.
    async fn has_stopped_logging(&self, node: NodeId) -> bool {
        let newest_log_time = (self.find_last_log_time)(node).await;
        // RFC 3339 strings with the same time zone and length sort chronologically.
        newest_log_time.is_some_and(|newest_log_time| {
            newest_log_time < (WallTime::now() - NODE_LOST_AFTER).rfc3339()
        })
    }

    /// Fails if the node is restarting or went down within `REPLACEABLE_AFTER`, unless
    /// `gone_for_good` is set. Such a node will probably come back, and replacing it would move all
    /// its data needlessly. A running node passes, because it hands over its data before it leaves.
    pub(crate) fn check_replaceable(
        &self,
        node: NodeId,
        gone_for_good: bool,
    ) -> Result<(), NodeError> {
        match self.may_return_reason(node) {
            Some(reason) if !gone_for_good && is_expected_back(reason) => {
                Err(NodeError::MayReturn {
                    name: self.name_of(node),
                    why: reason,
                    attempt: RetirementKind::Replacement,
                })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Replaces a node with a node that owns no partitions yet. Refuses if too few live voters
    /// would remain. Unless `gone_for_good` is set, also refuses if the old node is down but likely
    /// to return soon.
    pub async fn replace(
        &self,
        caller: &Caller,
        node_name: &str,
        new_node: NodeId,
        gone_for_good: bool,
    ) -> Result<MemberChange, NodeError> {
        let old_node = self.control.find_node(node_name)?;
        self.check_replaceable(old_node, gone_for_good)?;
        self.depart(
            caller,
            old_node,
            NodeDeparture::Replace {
                old: old_node,
                new: new_node,
            },
        )
        .await
    }

    /// Checks that enough live voters would remain, and submits the departure. Starts over if
    /// another departure commits first, because two departures that are each safe may together
    /// leave too few voters.
    async fn depart(
        &self,
        caller: &Caller,
        node: NodeId,
        departure: NodeDeparture,
    ) -> Result<MemberChange, NodeError> {
        for _attempt in 0..DEPARTURE_ATTEMPTS_MAX {
            let seen_departure_count = Some(self.control.state().departure_count);
            self.check_enough_voters_without(node)?;
            let log_index = self.control.view().index;

            let change = ClusterChange::Depart {
                departure: departure.clone(),
                seen_departure_count,
            };
            match self.control.submit(caller, Command::Cluster(change)).await {
                Ok(_) => return self.member_change(node),
                Err(NodeError::Control(Refused::ConcurrentLeave)) => {
                    // A timeout is ignored: the next attempt uses whatever state this node has by
                    // then.
                    let deadline = MonotonicTime::now() + DEPARTURE_RACE_TIMEOUT;
                    let _wait_result = self
                        .control
                        .wait_for_index(log_index.saturating_add(1), deadline)
                        .await;
                }
                Err(error) => return Err(error),
            }
        }
        Err(NodeError::Control(Refused::ConcurrentLeave))
    }

    /// Starts or ends a drain, which redirects a node's client devices to other nodes. `drain`
    /// holds the reason and an optional duration; `None` ends the drain. A drained node retains its
    /// partitions and all other duties.
    pub async fn set_drain(
        &self,
        caller: &Caller,
        node_name: &str,
        drain: Option<(String, Option<Duration>)>,
    ) -> Result<MemberChange, NodeError> {
        let node = self.control.find_node(node_name)?;
        let end_ms_after = |duration: Duration| (WallTime::now() + duration).as_millis();
        let drain = drain.map(|(reason, duration)| Drain {
            reason,
            until_ms: duration.map(end_ms_after),
        });

        let starts_drain = drain.is_some();
        self.control
            .submit(
                caller,
                Command::Cluster(ClusterChange::Drain { node, drain }),
            )
            .await?;

        let mut change = self.member_change(node)?;
        if starts_drain && !self.cluster.live_nodes().contains(&node) {
            change.warnings.push(format!(
                "machine `{}` is down, and comes back drained",
                change.name
            ));
        }
        if starts_drain && self.cluster.is_all_drained() {
            change.warnings.push(
                "every machine that is up is drained, so a load balancer has no target".to_owned(),
            );
        }
        Ok(change)
    }

    /// Checks that the Raft group keeps a majority of live voters without `node`. A removed node
    /// counts as down even while it is still a voter, because no node talks to it.
    pub(crate) fn check_enough_voters_without(&self, node: NodeId) -> Result<(), NodeError> {
        let state = self.control.state();
        let live_nodes = self
            .cluster
            .live_nodes()
            .into_iter()
            .filter(|node| state.member(*node).is_some())
            .collect();
        self.control
            .raft
            .check_removal(&state, node, &live_nodes)
            .map_err(|error| NodeError::TooFewVoters(error.to_string()))
    }

    fn member_change(&self, node: NodeId) -> Result<MemberChange, NodeError> {
        let state = self.control.state();
        let not_found = || NodeError::not_found("node", node);
        let member = state.members.get(&node).ok_or_else(not_found)?;

        Ok(MemberChange {
            id: node,
            name: member.name.clone(),
            membership_state: member.state,
            reason: member.state_reason.clone(),
            plan: state
                .staged_plan
                .as_ref()
                .map(|staged_plan| staged_plan.version),
            warnings: Vec::new(),
        })
    }
}

/// Whether `reason` describes a machine that is down but likely to return soon.
pub fn is_expected_back(reason: MayReturnReason) -> bool {
    match reason {
        MayReturnReason::IsLeaving => true,
        MayReturnReason::WasUpRecently { ago_ms } => ago_ms < time::millis(REPLACEABLE_AFTER),
        MayReturnReason::IsUp | MayReturnReason::ObservedTooBriefly { .. } => false,
    }
}

/// Returns the removed nodes that still own partitions, except those whose data loss an operator
/// has accepted.
fn removed_owners(state: &State) -> Vec<NodeId> {
    let listed_owners: BTreeSet<NodeId> = state
        .layout
        .assignments()
        .flat_map(|(_, assignment)| assignment.lists())
        .flat_map(|list| &list.owners)
        .copied()
        .collect();
    let has_unaccepted_loss =
        |node: &NodeId| state.member(*node).is_none() && !state.accepted_lost_nodes.contains(node);
    listed_owners
        .into_iter()
        .filter(has_unaccepted_loss)
        .collect()
}

/// Counts the partitions whose recovery needs `node`: another owner has lost its data, and cannot
/// get all of it back without `node`.
///
/// This check runs in `Ring::remove`, not in the Raft state machine, which must reach the same
/// result on all releases. If it ran there, older releases would apply a removal that newer ones
/// refuse.
fn count_recoveries_needing(state: &State, node: NodeId) -> usize {
    let bucket_quorums = state.all_bucket_quorums();
    let remains_member = |owner| owner != node && state.member(owner).is_some();
    let is_lost = |owner| state.layout.is_lost(owner);

    let needs_node = |assignment: &Assignment| {
        let owners = &assignment.current.owners;
        let mut lost_owners = owners
            .iter()
            .copied()
            .filter(|&owner| remains_member(owner) && is_lost(owner));
        owners.contains(&node)
            && lost_owners.any(|owner| {
                assignment
                    .partial_refill_sources(owner, &bucket_quorums, remains_member, is_lost)
                    .is_some()
            })
    };

    state
        .layout
        .assignments()
        .filter(|(_, assignment)| needs_node(assignment))
        .count()
}
