//! The vote guard (`proto::cluster::durability::VoteGuard`) keeps a node from voting in Raft while
//! it may have lost earlier votes or log entries, for example after a disk rollback.
//!
//! The crate `node` detects such a loss. It checks whether this node's journals (write-ahead logs)
//! still reach the positions that its peers have recorded for them.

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
        !self.0.members().is_sole_voter(self.0.local_id)
    }

    /// The number of the last durable group commit (batch of records) in the Raft log's journal.
    pub fn durable_journal_group(&self) -> u64 {
        self.0.log.durable_journal_group()
    }

    pub fn vote_guard(&self) -> VoteGuard {
        self.0.vote_guard()
    }

    pub fn set_vote_guard(&self, vote_guard: VoteGuard) {
        self.0.set_vote_guard(vote_guard);
    }

    /// Returns the lowest term in which this node cannot have voted. That is the highest term among
    /// the other voters, plus one. Returns `None` if any other voter fails to respond.
    pub async fn lowest_safe_term(&self, timeout: Duration) -> Option<u64> {
        let (voters, statuses) = self.poll_voters(timeout).await;
        if !voters.iter().all(|node| statuses.contains_key(node)) {
            return None;
        }

        statuses.values().map(|status| status.term + 1).max()
    }

    /// Returns the other voters, according to the peer with the newest log. Returns `None` if no
    /// responding peer has a newer log than this node.
    pub async fn voters_from_newer_peer(&self, timeout: Duration) -> Option<BTreeSet<NodeId>> {
        let (voters, statuses) = self.poll_voters(timeout).await;
        let has_newer_peer = statuses
            .values()
            .any(|status| status.last_entry > self.0.last_entry());
        has_newer_peer.then_some(voters)
    }

    /// Requests the status of the other voters. Returns those voters, and the responses received.
    ///
    /// The voter list is taken from the responding peer with the newest log. This node's own list
    /// may be outdated, and name a voter that has been replaced and will never respond.
    async fn poll_voters(&self, timeout: Duration) -> (BTreeSet<NodeId>, BTreeMap<NodeId, Status>) {
        let mut statuses: BTreeMap<NodeId, Status> = BTreeMap::new();
        let mut voters = self.0.members().other_voters(self.0.local_id);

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
            if let Some(newest_status) = statuses.values().max_by_key(|status| status.last_entry) {
                voters = newest_status.members.other_voters(self.0.local_id);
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

    /// Returns a Raft ballot (a term and a node) for the term `safe_term`. This node uses it to
    /// make any leader of an earlier term step down. Returns `None` unless the vote guard is
    /// `CatchingUp`.
    ///
    /// `safe_term` is the lowest term in which this node cannot have voted. In any earlier term, it
    /// may have cast a vote that it has since lost with its data.
    pub(super) fn fencing_ballot(&self) -> Option<Ballot> {
        match self.vote_guard() {
            VoteGuard::CatchingUp { safe_term } => Some(Ballot {
                term: safe_term,
                node: self.local_id.0,
                is_committed: false,
            }),
            VoteGuard::Checking | VoteGuard::CollectingTerms | VoteGuard::Unrestricted => None,
        }
    }

    /// Lets a node that is catching up vote again, once its log has an entry from `safe_term` or
    /// later.
    pub(super) fn update_vote_guard(&self) {
        let vote_guard = self.vote_guard();
        if matches!(vote_guard, VoteGuard::CatchingUp { .. }) {
            self.set_vote_guard(vote_guard.after_append(self.last_entry().map(|id| id.term)));
        }
    }
}
