//! Applies the commands for a node's departure (leave, removal or replacement), for draining a
//! node, and for pausing handoff (the copying of partitions to new owners). The sibling module
//! `layout` decides what happens to the node's data.
//!
//! The node that proposes a departure first checks that it is safe, for example that enough Raft
//! voters are up. Two concurrent departures could each pass that check, yet be unsafe together. So
//! each command carries the `departure_count` that its proposer saw, and is refused if the count
//! has changed. The proposer must then repeat the check.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::applied::Applied;
use crate::cluster::ring::layout::Layout;
use crate::cluster::ring::plan::Plan;
use crate::control::State;
use crate::control::members::{LayoutCommit, MemberState, machine_not_found};
use crate::refusal::Refused;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::DRAIN_REASON_BYTES_MAX;

/// How a node departs from the cluster. This enum is persisted by variant index, so add variants
/// only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeDeparture {
    /// A live node hands over its data and leaves.
    Leave { node: NodeId },
    /// A permanently lost node is removed without waiting for its data.
    Remove {
        node: NodeId,
        /// Proceeds even if acked writes may be lost.
        accept_loss: bool,
    },
    /// `new` replaces `old` in each partition's preference list (its ordered owners), and `old`
    /// leaves. `new` must not own any partition yet.
    Replace { old: NodeId, new: NodeId },
}

/// The details of a node's drain. A drained node still stores and replicates its data, but
/// redirects client devices to other nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    pub reason: String,
    /// The wall-clock time at which the drain expires.
    pub until_ms: Option<u64>,
}

/// While handoff is paused, no node starts or continues to copy a partition. Nodes still serve
/// requests and repair missed writes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandoffPause {
    pub reason: String,
    /// When the pause began, by the wall clock.
    pub since_ms: u64,
    /// The wall-clock time at which the pause expires. Every pause must expire, because a forgotten
    /// pause would leave the cluster degraded.
    pub until_ms: u64,
}

impl State {
    pub(super) fn apply_departure(
        &mut self,
        departure: &NodeDeparture,
        seen_departure_count: Option<u64>,
    ) -> Result<Applied, Refused> {
        if seen_departure_count.is_some_and(|count| count != self.departure_count) {
            return Err(Refused::ConcurrentLeave);
        }

        let applied = match *departure {
            NodeDeparture::Leave { node } => self.start_leaving(node),
            NodeDeparture::Remove { node, accept_loss } => self.remove_member(node, accept_loss),
            NodeDeparture::Replace { old, new } => self.replace_member(old, new),
        }?;
        self.departure_count = self.departure_count.saturating_add(1);
        Ok(applied)
    }

    fn start_leaving(&mut self, node: NodeId) -> Result<Applied, Refused> {
        let member = self.member_mut(node)?;
        if member.state == MemberState::Leaving {
            return Ok(Applied::Unchanged);
        }

        member.set_state(
            MemberState::Leaving,
            "asked to leave: it gives away what it owns",
        );
        self.check_an_owner_remains(node)?;
        self.stage_plan_if_manual();
        Ok(Applied::Changed)
    }

    fn remove_member(&mut self, node: NodeId, accept_loss: bool) -> Result<Applied, Refused> {
        if self
            .members
            .get(&node)
            .is_some_and(|member| member.state == MemberState::Removed)
            && (!accept_loss
                || self.accepted_lost_nodes.contains(&node)
                || !self.layout.contains_node(node))
        {
            return Ok(Applied::Unchanged);
        }

        let member = self
            .members
            .get_mut(&node)
            .ok_or_else(|| machine_not_found(node))?;
        let reason = if accept_loss {
            "removed; what only it had is given up"
        } else {
            "removed"
        };
        member.set_state(MemberState::Removed, reason);
        self.check_an_owner_remains(node)?;

        if accept_loss {
            if self.layout.contains_node(node) {
                self.accepted_lost_nodes.insert(node);
            }
        } else {
            let at_risk_count = self.count_partitions_at_risk();
            if at_risk_count > 0 {
                return Err(Refused::WouldLoseData {
                    node,
                    partitions: at_risk_count,
                });
            }
        }

        self.stage_plan_if_manual();
        Ok(Applied::Removed)
    }

    /// Counts the partitions that may lose acknowledged writes because of the removed nodes. Nodes
    /// that were removed with `accept_loss` are ignored.
    fn count_partitions_at_risk(&self) -> usize {
        let is_removed_without_accepted_loss = |node: &&NodeId| {
            self.members
                .get(node)
                .is_none_or(|member| member.state == MemberState::Removed)
                && !self.accepted_lost_nodes.contains(node)
        };
        let layout: &Layout = &self.layout;
        let removed_nodes: BTreeSet<NodeId> = layout
            .candidates
            .keys()
            .chain(layout.leaving_zones.keys())
            .filter(is_removed_without_accepted_loss)
            .copied()
            .collect();

        // Simulate the loss on a copy of the layout. Do so twice: for the current owners, and after
        // committing the rebalancing plan that the removal would cause.
        let quorums = self.all_bucket_quorums();
        let mut simulated_layout = layout.clone();
        let mut lost_partitions: BTreeSet<PartitionId> = simulated_layout
            .accept_loss(&removed_nodes, &quorums)
            .into_iter()
            .collect();
        if simulated_layout
            .commit_plan(
                Plan::new(&simulated_layout, self.target_candidates()),
                &quorums,
            )
            .is_ok()
        {
            lost_partitions.extend(simulated_layout.accept_loss(&removed_nodes, &quorums));
        }
        lost_partitions.len()
    }

    /// Substitutes `new` for `old` in the preference lists. Only the data of `old` moves.
    fn replace_member(&mut self, old: NodeId, new: NodeId) -> Result<Applied, Refused> {
        self.member_mut(old)?;
        let successor = self.member_mut(new)?;
        let is_eligible = successor.is_staying() && successor.weight > 0 && old != new;
        let candidate = successor.candidate();
        if !is_eligible
            || !self.layout.candidates.contains_key(&old)
            || self.layout.contains_node(new)
        {
            return Err(Refused::InvalidReplacement { old, new });
        }

        let substitute = |node: &NodeId| if *node == old { new } else { *node };
        let preference_lists = self
            .layout
            .assignments()
            .map(|(_, assignment)| {
                assignment
                    .target_list()
                    .owners
                    .iter()
                    .map(substitute)
                    .collect()
            })
            .collect();
        let mut candidates = self.layout.candidates.clone();
        candidates.remove(&old);
        candidates.insert(new, candidate);
        let plan = Plan {
            base_version: self.layout.planned_version,
            candidates,
            lists: preference_lists,
        };

        match self.layout_commit {
            LayoutCommit::Manual => self.stage_plan(plan),
            LayoutCommit::Auto => {
                let quorums = self.all_bucket_quorums();
                self.layout.commit_plan(plan, &quorums)?;
            }
        }

        self.member_mut(old)?
            .set_state(MemberState::Leaving, "another node takes its place");
        Ok(Applied::Changed)
    }

    /// Applies each pending node replacement, unless an unfinished change of partition owners (a
    /// layout transition) blocks it.
    pub(super) fn apply_replacements(&mut self) {
        let mut pending_replacements: Vec<(NodeId, NodeId)> = Vec::new();
        for (new, member) in self.members.iter() {
            if let Some(old) = member.replaces
                && member.is_staying()
            {
                pending_replacements.push((*new, old));
            }
        }

        for (new, old) in pending_replacements {
            match self.replace_member(old, new) {
                // An earlier layout transition must finish first. The next command tries again.
                Err(Refused::Layout(_)) => continue,
                Ok(_) => {}
                // The new node cannot take the old node's positions, so the old node leaves and the
                // new one joins normally.
                Err(_) => self.leave_without_successor(old, new),
            }
            if let Ok(successor) = self.member_mut(new) {
                successor.replaces = None;
            }
        }
    }

    /// Marks `old` as leaving, provided that it differs from `new` and another member can own its
    /// data.
    fn leave_without_successor(&mut self, old: NodeId, new: NodeId) {
        let has_other_eligible_member = self
            .members
            .iter()
            .any(|(node, member)| *node != old && member.is_staying() && member.weight > 0);
        if let Ok(member) = self.member_mut(old)
            && has_other_eligible_member
            && old != new
        {
            member.set_state(MemberState::Leaving, "another node takes its place");
        }
    }

    pub(super) fn set_drain(
        &mut self,
        node: NodeId,
        drain: Option<Drain>,
    ) -> Result<Applied, Refused> {
        if let Some(drain) = &drain {
            check_reason(&drain.reason)?;
        }

        Ok(Applied::assign(&mut self.member_mut(node)?.drain, drain))
    }

    pub(super) fn set_handoff_pause(
        &mut self,
        pause: Option<HandoffPause>,
    ) -> Result<Applied, Refused> {
        if let Some(pause) = &pause {
            check_reason(&pause.reason)?;
        }

        Ok(Applied::assign(&mut self.handoff_pause, pause))
    }
}

/// Validates the reason text of a drain or a pause. The text is displayed on one line.
fn check_reason(reason: &str) -> Result<(), Refused> {
    if reason.len() > DRAIN_REASON_BYTES_MAX || reason.chars().any(char::is_control) {
        let message = format!(
            "a reason has at most {DRAIN_REASON_BYTES_MAX} bytes and no control characters"
        );
        return Err(Refused::BadName(message));
    }
    Ok(())
}
