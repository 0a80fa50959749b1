//! Keeps two histories of the control state apart (`proto::control::history`). A leader begins a
//! branch before its first entry. A follower takes entries only from a leader whose log has all
//! that it has applied. A node without a leader compares its history with those of its peers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::Vote;

use crate::group::{Group, Inner, draw};
use crate::message::{Comparison, Request, Response};
use crate::types::Ballot;
use ringfort_base::id::NodeId;
use ringfort_base::time;
use ringfort_proto::control::Command;
use ringfort_proto::control::format::Level;
use ringfort_proto::control::history::Lineage;

/// How often a node without a leader compares its history, and the timeout of that request.
pub const COMPARE_EVERY: Duration = Duration::from_secs(2);
/// How long a divergence counts without being seen again. It outlasts a restart of the peer.
const DIVERGENCE_KEPT: Duration = Duration::from_secs(15);

/// A peer whose history differs from this node's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Divergence {
    /// The lowest bucket number that may mean something else there. `None` if the common part is
    /// too far back.
    pub first_disputed_bucket: Option<u32>,
}

#[derive(Default)]
pub struct Histories {
    /// The ballot of the leader whose history this node has accepted.
    accepted: Option<Ballot>,
    /// With the generation of this node, and when it was last seen.
    diverged: BTreeMap<NodeId, (Divergence, u64, Instant)>,
}

impl Group {
    /// The peers that were recently found to have another history.
    pub fn divergences(&self) -> BTreeMap<NodeId, Divergence> {
        let generation = self.0.link.generation();
        let histories = self.0.histories.lock();
        let recent = histories
            .diverged
            .iter()
            .filter(|(_, it)| it.1 == generation && it.2.elapsed() < DIVERGENCE_KEPT);
        recent
            .map(|(node, (divergence, ..))| (*node, *divergence))
            .collect()
    }

    /// Returns when this node has stored the state of another history. It then applies nothing
    /// more, and must restart to [drop the data](crate::fork) of the old one.
    pub async fn must_restart(&self) {
        let mut must_restart = self.0.must_restart.clone();
        if must_restart.wait_for(|must| *must).await.is_err() {
            std::future::pending().await
        }
    }
}

impl Inner {
    /// Begins this leader's branch, unless it has one. Returns false if that was not committed.
    pub(super) async fn begin_branch(&self) -> bool {
        if self.view.borrow().state.level() < Level::FOUR {
            return true;
        }

        let mut begun = self.branch.lock().await;
        let ballot = self.leads();
        if ballot.is_some() && *begun == ballot {
            return true;
        }
        let is_committed = self
            .raft
            .client_write(Command::BeginBranch { id: draw() })
            .await
            .is_ok();
        *begun = ballot.filter(|_| is_committed);
        is_committed
    }

    /// Whether this leader has to introduce itself before its entries are taken.
    pub(super) fn needs_introduction(&self, ballot: Ballot) -> bool {
        let has_history = !self.view.borrow().state.sections.history.is_empty();
        has_history && self.histories.lock().accepted != Some(ballot) && !self.is_outvoted(ballot)
    }

    /// A former leader may well lack entries. Raft refuses it.
    fn is_outvoted(&self, ballot: Ballot) -> bool {
        self.log
            .ballot()
            .is_some_and(|own| Vote::from(own) > Vote::from(ballot))
    }

    pub(super) fn check_leader(
        &self,
        ballot: Ballot,
        generation: u64,
        leader: &Lineage,
    ) -> Response {
        if self.is_outvoted(ballot) {
            return Response::Heard;
        }

        // With a recovery an operator has chosen the leader's history. Its snapshot replaces this
        // node's.
        let own = self.link.lineage();
        let is_chosen = generation > self.link.generation() && leader.contains(&own).is_some();
        let is_accepted = is_chosen || leader.contains(&own) == Some(true);

        self.histories.lock().accepted = is_accepted.then_some(ballot);
        if is_accepted {
            self.histories.lock().diverged.remove(&NodeId(ballot.node));
            self.hears(ballot);
            return Response::Heard;
        }
        self.note_divergence(NodeId(ballot.node), &own, leader);
        Response::Diverged
    }

    pub(super) fn compare(&self, other: &Lineage) -> Response {
        let lineage = self.link.lineage();
        let state = Arc::clone(&self.view.borrow().state);
        let first = lineage
            .history
            .first_disputed_bucket(&other.history)
            .unwrap_or(u32::MAX);
        let last_change = state.last_change();
        let own_buckets = state.buckets_from(first);
        let buckets = state
            .user_buckets()
            .map(|(name, bucket)| (name.clone(), bucket.id))
            .collect();
        Response::Compared(Box::new(Comparison {
            lineage,
            own_buckets,
            buckets,
            last_change,
        }))
    }

    pub(super) async fn compare_with(self: Arc<Self>, peer: NodeId) {
        let own = self.link.lineage();
        if let Ok(Response::Compared(theirs)) = self.link.ask(peer, Request::Compare(own.clone()), COMPARE_EVERY).await
            && own.diverges_from(&theirs.lineage)
            // The snapshot of a recovery may have arrived in the meantime.
            && self.next() == own.applied
        {
            self.note_divergence(peer, &own, &theirs.lineage);
        }
    }

    fn note_divergence(&self, peer: NodeId, own: &Lineage, theirs: &Lineage) {
        let divergence = Divergence {
            first_disputed_bucket: own.history.first_disputed_bucket(&theirs.history),
        };
        let seen = (divergence, self.link.generation(), time::mono());
        if self.histories.lock().diverged.insert(peer, seen).is_none() {
            tracing::error!(%peer, "that node has another history of the control state; the two are not merged");
        }
    }
}
