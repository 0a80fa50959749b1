//! The vote guard (`proto::cluster::durability::VoteGuard`) keeps a node from voting in Raft while
//! it may have lost earlier votes or log entries, for example because its disk was rolled back. The
//! crate `node` detects such a loss by comparing this node's journals with what its peers have
//! recorded about them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;

use crate::group::{Group, Inner};
use crate::message::Status;
use crate::types::Ballot;
use ringfort_base::id::NodeId;
use ringfort_proto::cluster::durability::VoteGuard;

impl Group {
    pub fn has_other_voters(&self) -> bool {
        !self.0.members().is_sole_voter(self.0.me)
    }

    /// The sequence number of the last durable group commit (the records written with one sync) in
    /// the journal that stores the Raft log.
    pub fn durable_journal_group(&self) -> u64 {
        self.0.log.durable_journal_group()
    }

    pub fn vote_guard(&self) -> VoteGuard {
        self.0.vote_guard()
    }

    pub fn set_vote_guard(&self, vote_guard: VoteGuard) {
        self.0.set_vote_guard(vote_guard);
    }

    /// Returns the lowest term in which this node cannot have voted: one more than the highest term
    /// of all other voters. Returns `None` unless all of them respond.
    pub async fn lowest_safe_term(&self, timeout: Duration) -> Option<u64> {
        let (voters, statuses) = self.poll_voters(timeout).await;
        if !voters.iter().all(|node| statuses.contains_key(node)) {
            return None;
        }

        statuses.values().map(|status| status.term + 1).max()
    }

    /// If a peer responds whose log is newer than this node's, returns the voters that the peer
    /// knows of, without this node.
    pub async fn voters_from_newer_peer(&self, timeout: Duration) -> Option<BTreeSet<NodeId>> {
        let (voters, statuses) = self.poll_voters(timeout).await;
        let has_newer_peer = statuses
            .values()
            .any(|status| status.last_entry > self.0.last_entry());
        has_newer_peer.then_some(voters)
    }

    /// Requests the status of the other voters. Returns the voters according to the peer with the
    /// newest log, and all responses.
    ///
    /// The peer's list is used because this node's own may be outdated, and the node must not wait
    /// for a voter that was replaced.
    async fn poll_voters(&self, timeout: Duration) -> (BTreeSet<NodeId>, BTreeMap<NodeId, Status>) {
        let mut statuses: BTreeMap<NodeId, Status> = BTreeMap::new();
        let mut voters = self.0.members().other_voters(self.0.me);

        loop {
            let voters_without_status = voters
                .iter()
                .copied()
                .filter(|node| !statuses.contains_key(node));
            let request_status =
                async |node| Some((node, self.request_status(node, timeout).await.ok()?));
            let responses: Vec<(NodeId, Status)> =
                join_all(voters_without_status.map(request_status))
                    .await
                    .into_iter()
                    .flatten()
                    .collect();
            if responses.is_empty() {
                return (voters, statuses);
            }

            // The newest log may name further voters, which the next round polls.
            statuses.extend(responses);
            if let Some(newest) = statuses.values().max_by_key(|status| status.last_entry) {
                voters = newest.members.other_voters(self.0.me);
            }
        }
    }
}

impl Inner {
    pub(super) fn vote_guard(&self) -> VoteGuard {
        *self.vote_guard.lock()
    }

    fn set_vote_guard(&self, new_guard: VoteGuard) {
        let old_guard = std::mem::replace(&mut *self.vote_guard.lock(), new_guard);
        if old_guard != new_guard {
            tracing::info!(
                before = ?old_guard,
                next = ?new_guard,
                "what this node may promise as a voter has changed"
            );
        }
    }

    /// The vote (ballot) that this node claims to have cast while it catches up, so that leaders of
    /// earlier terms step down. The node may have voted in any of those terms before it lost its
    /// data.
    pub(super) fn promised_ballot(&self) -> Option<Ballot> {
        match self.vote_guard() {
            VoteGuard::CatchingUp { safe_term } => Some(Ballot {
                term: safe_term,
                node: self.me.0,
                is_committed: false,
            }),
            VoteGuard::Checking | VoteGuard::CollectingTerms | VoteGuard::Unrestricted => None,
        }
    }

    /// Lifts the guard once this voter has caught up.
    pub(super) fn update_vote_guard(&self) {
        let vote_guard = self.vote_guard();
        if matches!(vote_guard, VoteGuard::CatchingUp { .. }) {
            self.set_vote_guard(vote_guard.after_append(self.last_entry().map(|id| id.term)));
        }
    }
}
