//! The vote guard stops a node from voting while it may have lost earlier votes or entries
//! (`proto::cluster::durability::VoteGuard`). `node` detects such a loss by asking peers what they
//! remember of this node's journals.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;

use crate::group::{Group, Inner};
use crate::message::Status;
use crate::types::{Ballot, Members};
use ringfort_base::id::NodeId;
use ringfort_proto::cluster::durability::VoteGuard;

impl Group {
    pub fn has_other_voters(&self) -> bool {
        self.0.members().voters != Members::sole(self.0.me.0).voters
    }

    /// The number of the last durable group of its journal.
    pub fn durable_group(&self) -> u64 {
        self.0.log.durable_group()
    }

    pub fn vote_guard(&self) -> VoteGuard {
        self.0.vote_guard()
    }

    pub fn set_vote_guard(&self, vote_guard: VoteGuard) {
        self.0.set_vote_guard(vote_guard);
    }

    /// One more than the highest term of all other voters, or `None` unless all of them respond.
    pub async fn floor(&self, within: Duration) -> Option<u64> {
        let (voters, statuses) = self.survey(within).await;
        if !voters.iter().all(|node| statuses.contains_key(node)) {
            return None;
        }
        statuses.values().map(|status| status.term + 1).max()
    }

    /// The other voters according to a peer whose log is newer than this node's, if one responds.
    pub async fn newer_voters(&self, within: Duration) -> Option<BTreeSet<NodeId>> {
        let (voters, statuses) = self.survey(within).await;
        statuses
            .values()
            .any(|status| status.last > self.0.last())
            .then_some(voters)
    }

    /// Asks the other voters for their status. Returns those that the newest response names, and
    /// all responses.
    ///
    /// This node's own list may be outdated, and it must not wait for a voter that was replaced.
    async fn survey(&self, within: Duration) -> (BTreeSet<NodeId>, BTreeMap<NodeId, Status>) {
        let mut statuses: BTreeMap<NodeId, Status> = BTreeMap::new();
        let mut voters = self.others(&self.0.members());
        loop {
            let missing = voters
                .iter()
                .copied()
                .filter(|node| !statuses.contains_key(node));
            let ask = async |node| Some((node, self.status_of(node, within).await.ok()?));
            let responses: Vec<(NodeId, Status)> = join_all(missing.map(ask))
                .await
                .into_iter()
                .flatten()
                .collect();
            if responses.is_empty() {
                return (voters, statuses);
            }

            statuses.extend(responses);
            if let Some(newest) = statuses.values().max_by_key(|status| status.last) {
                voters = self.others(&newest.members);
            }
        }
    }

    fn others(&self, members: &Members) -> BTreeSet<NodeId> {
        members
            .voters
            .iter()
            .flatten()
            .copied()
            .map(NodeId)
            .filter(|node| *node != self.0.me)
            .collect()
    }
}

impl Inner {
    pub(super) fn vote_guard(&self) -> VoteGuard {
        *self.vote_guard.lock()
    }

    fn set_vote_guard(&self, next: VoteGuard) {
        let before = std::mem::replace(&mut *self.vote_guard.lock(), next);
        if before != next {
            tracing::info!(
                ?before,
                ?next,
                "what this node may promise as a voter has changed"
            );
        }
    }

    /// The lowest ballot that this node accepts, because it may have promised that before the loss.
    pub(super) fn promised(&self) -> Option<Ballot> {
        match self.vote_guard() {
            VoteGuard::CatchingUp { floor } => Some(Ballot {
                term: floor,
                node: self.me.0,
                committed: false,
            }),
            VoteGuard::Asking | VoteGuard::Broken | VoteGuard::Kept => None,
        }
    }

    /// Lifts the guard once this voter has caught up.
    pub(super) fn update_vote_guard(&self) {
        let vote_guard = self.vote_guard();
        if matches!(vote_guard, VoteGuard::CatchingUp { .. }) {
            self.set_vote_guard(vote_guard.after(self.last().map(|id| id.term)));
        }
    }
}
