//! Carries out operators' orders to stage and commit a plan, and to let nodes leave, remove them or replace them. The
//! control state decides the consequences (ADR 20). This file checks what only a node can see: whether enough live
//! voters would remain.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Serialize;

use crate::ring::Ring;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{GONE_AFTER, HANDOFF_BYTES_PER_SECOND, HANDOFFS_AT_ONCE};
use ringfort_base::time;
use ringfort_proto::cluster::member::view::MayReturn;
use ringfort_proto::cluster::ring::layout::Candidate;
use ringfort_proto::cluster::ring::survives::Survives;
use ringfort_proto::cluster::ring::what_if;
use ringfort_proto::control::members::{Change, LayoutCommit, MemberState};
use ringfort_proto::control::part::{Drain, Part};
use ringfort_proto::control::{Command, Refused, State};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::view::now_ms;
use ringfort_runtime::error::NodeError;

/// How long one is away before another machine takes its place without a further word: a restart takes less.
const REPLACED_AFTER: Duration = Duration::from_secs(600);

/// How often an order to go is judged again that another one outran: operators are few.
const DEPARTURE_TRIES: usize = 5;
/// How long this node may need to hear of the other one.
const DEPARTURE_PATIENCE: Duration = Duration::from_secs(2);

/// What is staged, if anything.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PlansView {
    /// Who commits plans for joins, leaves and removals: `auto`, `manual`.
    pub commit: LayoutCommit,
    /// Removed nodes that are still in a list; a commit may accept what is lost with them.
    pub removed: Vec<NodeId>,
    /// The plan that waits for an operator.
    pub plan: Option<PlanView>,
}

/// A staged plan, and what it would bring.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PlanView {
    /// Its number: a commit names it.
    pub version: u64,
    /// What it means for each node.
    pub nodes: Vec<PlannedNode>,
    /// What has to be copied at least.
    pub moves: Vec<Move>,
    /// About so many bytes, from what each node says that it stores; null where one did not say.
    pub bytes: Option<u64>,
    /// At least so many seconds, at the most that a node takes in.
    pub seconds: Option<u64>,
    /// What may be lost as it is.
    pub before: Margins,
    pub during: Margins,
    /// And when the plan is done.
    pub after: Margins,
}

/// Partitions within whose first three owners a node is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PlannedNode {
    pub id: NodeId,
    pub name: String,
    pub before: usize,
    /// When the plan is done.
    pub after: usize,
    /// Those that are new to it.
    pub gains: usize,
    /// Those that it gives away.
    pub loses: usize,
}

/// A partition that a node gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Move {
    pub partition: PartitionId,
    pub to: NodeId,
}

/// How many may be lost with every read and write still answered; null: not even now everything is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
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

/// What an operator says to the removal of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Removal {
    /// Goes on where acked writes may be lost with it.
    pub accept_loss: bool,
    /// It never comes back, though it was there a moment ago.
    pub gone_for_good: bool,
}

/// A node whose part in the cluster was changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PartView {
    pub id: NodeId,
    pub name: String,
    /// How far its part goes now.
    pub part: MemberState,
    /// Why, for people.
    pub reason: String,
    /// The plan that waits for a commit, where plans do.
    pub plan: Option<u64>,
}

impl Ring {
    /// What a change of machines would bring about. None where nobody would own anything.
    #[must_use]
    pub fn what_if(&self, change: &what_if::Change) -> Option<what_if::Outcome> {
        let state = self.control.state();
        what_if::attempt(&state.layout, &self.cluster.live(), &state.user_numbers(), change)
    }

    /// Nodes that own something, with their zone and share.
    #[must_use]
    pub fn owners_with_shares(&self) -> Vec<(NodeId, String, Candidate)> {
        let state = self.control.state();
        let name = |node: &NodeId| state.members.get(node).map_or_else(|| node.to_string(), |it| it.name.clone());
        state.layout.nodes.iter().map(|(node, seen)| (*node, name(node), seen.clone())).collect()
    }

    /// What is staged.
    #[must_use]
    pub fn plans(&self) -> PlansView {
        let state = self.control.state();
        PlansView { commit: state.layout_commit, removed: removed(&state), plan: self.staged(&state) }
    }

    fn staged(&self, state: &State) -> Option<PlanView> {
        let staged = state.staged.as_ref()?;
        let preview = state.preview(&self.cluster.live())?;
        let name = |id: NodeId| state.members.get(&id).map(|member| member.name.clone()).unwrap_or_default();
        let nodes = preview.nodes.into_iter().map(|(id, held)| PlannedNode {
            id,
            name: name(id),
            before: held.before,
            after: held.after,
            gains: held.gains,
            loses: held.loses,
        });
        let moves: Vec<_> = preview.moves.into_iter().map(|(partition, to)| Move { partition, to }).collect();
        let each = self.partition_bytes(state);
        let times = |count: usize| each.map(|each| each.saturating_mul(count as u64));
        let most = moves.iter().map(|to| moves.iter().filter(|one| one.to == to.to).count()).max().unwrap_or(0);
        Some(PlanView {
            version: staged.version,
            nodes: nodes.collect(),
            bytes: times(moves.len()),
            seconds: times(most).map(|bytes| bytes.div_ceil(HANDOFF_BYTES_PER_SECOND * HANDOFFS_AT_ONCE as u64)),
            moves,
            before: preview.before.into(),
            during: preview.during.into(),
            after: preview.after.into(),
        })
    }

    /// Bytes of one replica of one partition, on average over those who hold some; none where one did not say.
    fn partition_bytes(&self, state: &State) -> Option<u64> {
        let mut bytes = 0_u64;
        let mut replicas = 0_u64;
        for node in state.layout.nodes.keys() {
            let holds =
                state.layout.assignments().filter(|(_, assignment)| assignment.read_from().is_synced(*node)).count()
                    as u64;
            if holds > 0 {
                bytes = bytes.saturating_add(self.cluster.load_of(*node)?.disk.stored);
                replicas += holds;
            }
        }
        bytes.checked_div(replicas)
    }

    /// Stages a plan for all who are in, also for a second node.
    pub async fn stage_plan(&self, caller: &Caller) -> Result<PlansView, NodeError> {
        self.control.order(caller, Command::Cluster(Change::StagePlan)).await?;
        Ok(self.plans())
    }

    /// Drops what is staged; nothing staged is no error.
    pub async fn clear_plan(&self, caller: &Caller) -> Result<(), NodeError> {
        self.control.order(caller, Command::Cluster(Change::ClearPlan)).await?;
        Ok(())
    }

    /// Begins what is staged under this number. Returns the layout's version.
    ///
    /// # Errors
    /// [`NodeError`]; also where something else is staged by now.
    pub async fn commit_plan(
        &self,
        caller: &Caller,
        version: u64,
        accept_loss: BTreeSet<NodeId>,
    ) -> Result<u64, NodeError> {
        self.control.order(caller, Command::Cluster(Change::CommitPlan { version, accept_loss })).await?;
        Ok(self.control.state().layout.version)
    }

    /// A node that is up gives away what it owns and goes.
    ///
    /// # Errors
    /// [`NodeError`]; also where too few voters would be left that are up.
    pub async fn leave(&self, caller: &Caller, which: &str) -> Result<PartView, NodeError> {
        let node = self.control.node_named(which)?;
        self.depart(caller, node, Part::Leave { node }).await
    }

    /// A node that is gone for good is struck off.
    ///
    /// # Errors
    /// [`NodeError`]; also where it may come back, where too few voters would be left that are up, or where acked writes
    /// would be lost.
    pub async fn remove(&self, caller: &Caller, which: &str, removal: Removal) -> Result<PartView, NodeError> {
        let node = self.control.node_named(which)?;
        let Removal { accept_loss, gone_for_good } = removal;
        if self.control.state().member(node).is_some() {
            self.check_gone(node, gone_for_good).await?;
        }
        self.depart(caller, node, Part::Remove { node, accept_loss }).await
    }

    /// Why a node may still come back, as this one sees it; none where it was away for long.
    #[must_use]
    pub fn may_return(&self, node: NodeId) -> Option<MayReturn> {
        if node == self.cluster.who.node {
            return Some(MayReturn::IsUp);
        }
        let not_looked = Some(MayReturn::TooEarly { watched_ms: 0 });
        self.cluster.peer_status().get(&node).map_or(not_looked, |seen| seen.may_return(now_ms()))
    }

    /// Whoever is removed is refused for ever: a machine that only restarts would be lost by it.
    async fn check_gone(&self, node: NodeId, gone_for_good: bool) -> Result<(), NodeError> {
        match self.may_return(node) {
            None => Ok(()),
            // Nobody would tell it, and it would go on with what it owns: that is what leaving is for.
            Some(MayReturn::IsUp) => Err(NodeError::StillUp(node)),
            Some(_) if gone_for_good => Ok(()),
            Some(MayReturn::TooEarly { .. }) if self.is_long_silent(node).await => Ok(()),
            Some(why) => Err(NodeError::MayReturn { node, why }),
        }
    }

    /// Whether the newest line in its black boxes is old: these tell it also to a node that has just started.
    async fn is_long_silent(&self, node: NodeId) -> bool {
        let newest = (self.last_logged)(node).await;
        // RFC 3339 of one zone and one length sorts as time does.
        newest.is_some_and(|newest| newest < time::rfc3339(time::wall_ms().saturating_sub(time::millis(GONE_AFTER))))
    }

    /// One that restarts, or was there a moment ago, would come back only to be emptied. One that is up, or stays away, may be
    /// replaced: others get all that it has before it goes.
    pub(crate) fn check_replaceable(&self, old: NodeId, gone_for_good: bool) -> Result<(), NodeError> {
        match self.may_return(old) {
            Some(why) if !gone_for_good && is_expected(why) => Err(NodeError::MayReturn { node: old, why }),
            Some(_) | None => Ok(()),
        }
    }

    /// A node that owns nothing yet takes the places of another, which goes.
    ///
    /// # Errors
    /// [`NodeError`]; also where it may come back and nobody said otherwise, or where too few voters would be left that are up.
    pub async fn replace(
        &self,
        caller: &Caller,
        which: &str,
        new: NodeId,
        gone_for_good: bool,
    ) -> Result<PartView, NodeError> {
        let old = self.control.node_named(which)?;
        self.check_replaceable(old, gone_for_good)?;
        self.depart(caller, old, Part::Replace { old, new }).await
    }

    /// Judged by what this node sees, and again where another node was told to go meanwhile: two that go at once may each
    /// leave enough voters, and together too few.
    async fn depart(&self, caller: &Caller, node: NodeId, part: Part) -> Result<PartView, NodeError> {
        for _try in 0..DEPARTURE_TRIES {
            let seen = Some(self.control.state().partings);
            self.check_voters(node)?;
            let index = self.control.view().index;
            match self.control.order(caller, Command::Cluster(Change::Parting { part: part.clone(), seen })).await {
                Err(NodeError::Control(Refused::Outrun)) => {
                    let until_ms = now_ms().saturating_add(time::millis(DEPARTURE_PATIENCE));
                    let _judged_by_what_is_here = self.control.reach(index.saturating_add(1), until_ms).await;
                }
                ended => return ended.and_then(|_applied| self.part_of(node)),
            }
        }
        Err(NodeError::Control(Refused::Outrun))
    }

    /// Devices are asked to go to other nodes, or to come back; the node keeps what it owns and takes part in all else.
    pub async fn divert(
        &self,
        caller: &Caller,
        which: &str,
        drain: Option<(String, Option<Duration>)>,
    ) -> Result<PartView, NodeError> {
        let node = self.control.node_named(which)?;
        let until = |lasts: Duration| time::wall_ms().saturating_add(time::millis(lasts));
        let drain = drain.map(|(reason, lasts)| Drain { reason, until_ms: lasts.map(until) });
        self.control.order(caller, Command::Cluster(Change::Drain { node, drain })).await?;
        self.part_of(node)
    }

    /// Whoever goes takes its vote along, and the others have to be able to go on at once. Nobody talks to a removed one
    /// any more, so that it is as good as down, also while it is still among the voters.
    pub(crate) fn check_voters(&self, node: NodeId) -> Result<(), NodeError> {
        let state = self.control.state();
        let live = self.cluster.live().into_iter().filter(|node| state.member(*node).is_some()).collect();
        self.control.group.may_remove(node, &live).map_err(NodeError::FewVoters)
    }

    fn part_of(&self, node: NodeId) -> Result<PartView, NodeError> {
        let state = self.control.state();
        let gone = || NodeError::NotFound { what: "node", name: node.to_string() };
        let member = state.members.get(&node).ok_or_else(gone)?;
        Ok(PartView {
            id: node,
            name: member.name.clone(),
            part: member.state,
            reason: member.reason.clone(),
            plan: state.staged.as_ref().map(|staged| staged.version),
        })
    }
}

/// Whether a machine that is not up is about to come back, as far as anybody can tell.
#[must_use]
pub fn is_expected(why: MayReturn) -> bool {
    match why {
        MayReturn::Restarts => true,
        MayReturn::WasThere { ago_ms } => ago_ms < time::millis(REPLACED_AFTER),
        MayReturn::IsUp | MayReturn::TooEarly { .. } => false,
    }
}

/// Removed nodes in some list that were not given up yet.
fn removed(state: &State) -> Vec<NodeId> {
    let listed: BTreeSet<NodeId> = state
        .layout
        .assignments()
        .flat_map(|(_, assignment)| assignment.lists())
        .flat_map(|list| &list.owners)
        .copied()
        .collect();
    let gone = |node: &NodeId| state.member(*node).is_none() && !state.gone.contains(node);
    listed.into_iter().filter(gone).collect()
}
