//! Detects nodes whose Raft logs (histories) have diverged, and never merges such logs. Logs
//! diverge if a majority of the voters is reset to older disk contents: those voters reuse terms
//! and indexes, so Raft itself does not notice. See `proto::control::history`.
//!
//! Before its first command, each leader begins a branch: a run of entries with a random id. A
//! lineage lists the branches of a log. A follower accepts entries only after the leader's lineage
//! has shown that the leader has everything that the follower has applied. A node without a leader
//! compares its lineage with those of its peers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::Vote;

use crate::group::{Group, Inner};
use crate::message::{Comparison, Request, Response};
use crate::random::random_u64;
use crate::types::Ballot;
use ringfort_base::id::NodeId;
use ringfort_base::time;
use ringfort_proto::control::Command;
use ringfort_proto::control::history::LogSummary;
use ringfort_proto::level::Level;

/// How often a node without a leader compares its history, and the timeout of that request.
pub const COMPARE_INTERVAL: Duration = Duration::from_secs(2);
/// How long a divergence is reported after it was last seen. This is long enough to span a restart
/// of the peer.
const DIVERGENCE_TTL: Duration = Duration::from_secs(15);

/// A peer whose history differs from this node's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Divergence {
    /// The lowest bucket number that may mean a different bucket on the peer. It is `None` if the
    /// histories diverged too long ago to determine it.
    pub first_disputed_bucket: Option<u32>,
}

/// What this node knows about the histories of its peers.
#[derive(Default)]
pub struct PeerHistories {
    /// The ballot (term and node) of the leader whose history this node has accepted.
    accepted_ballot: Option<Ballot>,
    /// The peers that have another history.
    diverged_peers: BTreeMap<NodeId, SeenDivergence>,
}

struct SeenDivergence {
    divergence: Divergence,
    /// This node's generation (a number that rises with each recovery) when it last saw the
    /// divergence. After a recovery the divergence is no longer reported.
    generation: u64,
    seen_at: Instant,
}

impl Group {
    /// The peers that were recently found to have another history.
    pub fn divergences(&self) -> BTreeMap<NodeId, Divergence> {
        let generation = self.0.link.generation();
        let histories = self.0.peer_histories.lock();

        histories
            .diverged_peers
            .iter()
            .filter(|(_, seen)| {
                seen.generation == generation && seen.seen_at.elapsed() < DIVERGENCE_TTL
            })
            .map(|(node, seen)| (*node, seen.divergence))
            .collect()
    }

    /// Waits until this node has stored the snapshot of another history. The node then applies no
    /// more entries, and must restart to [drop the data](crate::fork) of its old history.
    pub async fn wait_until_restart_required(&self) {
        let mut must_restart = self.0.must_restart.clone();
        if must_restart
            .wait_for(|is_required| *is_required)
            .await
            .is_err()
        {
            std::future::pending().await
        }
    }
}

impl Inner {
    /// Begins this leader's branch of the history, unless it has one. Returns false if the entry
    /// that begins the branch was not committed.
    pub(super) async fn begin_branch(&self) -> bool {
        // Branches exist only from format level 4 (a version of the cluster's data formats) on.
        if self.view.borrow().state.level() < Level::FOUR {
            return true;
        }

        let mut branch_ballot = self.branch_ballot.lock().await;
        let ballot = self.leader_ballot();
        if ballot.is_some() && *branch_ballot == ballot {
            return true;
        }

        let is_committed = self
            .raft
            .client_write(Command::BeginBranch { id: random_u64() })
            .await
            .is_ok();
        *branch_ballot = if is_committed { ballot } else { None };
        is_committed
    }

    /// Whether the leader with this ballot must send its history ([`Request::Introduce`]) before
    /// this node accepts its entries.
    pub(super) fn needs_introduction(&self, ballot: Ballot) -> bool {
        let has_history = !self.view.borrow().state.sections.history.is_empty();
        has_history
            && self.peer_histories.lock().accepted_ballot != Some(ballot)
            && !self.is_outdated_ballot(ballot)
    }

    /// Whether this node's vote is higher than `ballot`. A former leader may lack entries without
    /// having diverged, and Raft rejects it anyway, so its history is not checked.
    fn is_outdated_ballot(&self, ballot: Ballot) -> bool {
        self.log
            .ballot()
            .is_some_and(|own_ballot| Vote::from(own_ballot) > Vote::from(ballot))
    }

    /// Accepts a leader if its log contains everything that this node has applied, and otherwise
    /// records a divergence.
    pub(super) fn handle_introduction(
        &self,
        ballot: Ballot,
        leader_generation: u64,
        leader_lineage: &LogSummary,
    ) -> Response {
        if self.is_outdated_ballot(ballot) {
            return Response::Ack;
        }

        // A later generation means that an operator has chosen the leader's history in a recovery.
        // The leader's snapshot then replaces this node's state.
        let own_lineage = self.link.lineage();
        let is_chosen_by_recovery = leader_generation > self.link.generation()
            && leader_lineage.contains(&own_lineage).is_some();
        let is_accepted =
            is_chosen_by_recovery || leader_lineage.contains(&own_lineage) == Some(true);

        self.peer_histories.lock().accepted_ballot = is_accepted.then_some(ballot);
        if is_accepted {
            self.peer_histories
                .lock()
                .diverged_peers
                .remove(&NodeId(ballot.node));
            self.reset_election_timer(ballot);
            return Response::Ack;
        }

        self.record_divergence(NodeId(ballot.node), &own_lineage, leader_lineage);
        Response::Diverged
    }

    /// Describes this node's history, and the buckets that it has created since its history forked
    /// from `peer_lineage`.
    pub(super) fn handle_compare(&self, peer_lineage: &LogSummary) -> Response {
        let lineage = self.link.lineage();
        let state = Arc::clone(&self.view.borrow().state);

        let first_disputed_bucket = lineage
            .history
            .first_disputed_bucket(&peer_lineage.history)
            .unwrap_or(u32::MAX);
        let last_change = state.describe_last_change();
        let buckets_since_fork = state.bucket_names_from_number(first_disputed_bucket);
        let buckets = state
            .user_buckets()
            .map(|(name, bucket)| (name.clone(), bucket.id))
            .collect();

        Response::HistoryComparison(Box::new(Comparison {
            lineage,
            buckets_since_fork,
            buckets,
            last_change,
        }))
    }

    /// Compares this node's history with a peer's, and records a divergence if they conflict.
    pub(super) async fn compare_history_with(self: Arc<Self>, peer: NodeId) {
        let own_lineage = self.link.lineage();
        let response = self
            .link
            .send(
                peer,
                Request::CompareHistory(own_lineage.clone()),
                COMPARE_INTERVAL,
            )
            .await;
        let Ok(Response::HistoryComparison(comparison)) = response else {
            return;
        };

        // The comparison is stale if this node has applied more in the meantime, such as the
        // snapshot of a recovery.
        if own_lineage.diverges_from(&comparison.lineage)
            && self.next_index_to_apply() == own_lineage.applied_end_index
        {
            self.record_divergence(peer, &own_lineage, &comparison.lineage);
        }
    }

    fn record_divergence(&self, peer: NodeId, own_lineage: &LogSummary, peer_lineage: &LogSummary) {
        let divergence = Divergence {
            first_disputed_bucket: own_lineage
                .history
                .first_disputed_bucket(&peer_lineage.history),
        };
        let seen_divergence = SeenDivergence {
            divergence,
            generation: self.link.generation(),
            seen_at: time::mono(),
        };

        if self
            .peer_histories
            .lock()
            .diverged_peers
            .insert(peer, seen_divergence)
            .is_none()
        {
            tracing::error!(%peer, "that node has another history of the control state; the two are not merged");
        }
    }
}
