//! Detects nodes whose Raft logs (histories) have diverged, and never merges such logs. Logs
//! diverge if the disks of a majority of the voters are rolled back. Those voters then reuse terms
//! and indexes for different entries. Raft compares entries only by term and index, so it does not
//! notice. See `proto::control::history`.
//!
//! To make divergence visible, each leader logs a random id before its first command. The entries
//! from there to the next such id form a *branch*. A *log summary* lists the branches of a log.
//!
//! A follower accepts a leader's entries only if the leader's log summary covers every entry that
//! the follower has applied, or if a disaster recovery has chosen the leader's log. A node without
//! a leader compares its log summary with those of its peers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::Vote;

use crate::group::{Group, Inner};
use crate::message::{HistoryComparison, Request, Response};
use crate::random::random_u64;
use crate::types::Ballot;
use ringfort_base::id::NodeId;
use ringfort_base::time;
use ringfort_proto::control::Command;
use ringfort_proto::control::history::LogSummary;
use ringfort_proto::level::FormatLevel;

/// How often a node without a leader compares its history with its peers'. This is also the timeout
/// of each comparison request.
pub const HISTORY_COMPARISON_INTERVAL: Duration = Duration::from_secs(2);
/// How long a divergence is reported after it was last seen. The report thus persists while the
/// diverged peer restarts.
const DIVERGENCE_TTL: Duration = Duration::from_secs(15);

/// A peer whose history differs from this node's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Divergence {
    /// The lowest bucket id that may mean a different bucket on the peer. `None` if the histories
    /// diverged too long ago to determine that id.
    pub first_disputed_bucket: Option<u32>,
}

/// What this node knows about the histories of its peers.
#[derive(Default)]
pub struct PeerHistories {
    /// The ballot (term and node) of the leader whose history this node has accepted.
    accepted_ballot: Option<Ballot>,
    /// The peers whose history has diverged from this node's.
    diverged_peers: BTreeMap<NodeId, SeenDivergence>,
}

struct SeenDivergence {
    divergence: Divergence,
    /// This node's generation when it last saw the divergence. Each disaster recovery increases the
    /// generation, and divergences from earlier generations are not reported.
    generation: u64,
    seen_at: Instant,
}

impl Group {
    /// The peers whose history was recently found to have diverged from this node's.
    pub fn divergences(&self) -> BTreeMap<NodeId, Divergence> {
        let generation = self.0.client.generation();
        let histories = self.0.peer_histories.lock();

        histories
            .diverged_peers
            .iter()
            .filter(|(_, seen_divergence)| {
                seen_divergence.generation == generation
                    && seen_divergence.seen_at.elapsed() < DIVERGENCE_TTL
            })
            .map(|(node, seen_divergence)| (*node, seen_divergence.divergence))
            .collect()
    }

    /// Waits until this node has stored a leader's snapshot from a diverged history. The node then
    /// applies no more entries, and must restart to [drop the data](crate::fork) of its old
    /// history.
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
    /// Logs the `BeginBranch` entry for this node's current term as leader, unless that is already
    /// done. Returns false if the `BeginBranch` entry was not committed.
    pub(super) async fn begin_branch(&self) -> bool {
        // Branches were introduced in format level 4 (a version of the cluster's data formats). At
        // a lower level there is nothing to log, so report success.
        if self.state_view.borrow().state.level() < FormatLevel::FOUR {
            return true;
        }

        let mut branch_ballot = self.divergence_marker_ballot.lock().await;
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

    /// Whether the leader with this ballot must send its log summary before this node accepts its
    /// entries.
    pub(super) fn needs_log_summary(&self, ballot: Ballot) -> bool {
        let has_history = !self.state_view.borrow().state.sections.history.is_empty();
        has_history
            && self.peer_histories.lock().accepted_ballot != Some(ballot)
            && !self.is_outdated_ballot(ballot)
    }

    /// Whether `ballot` is lower than this node's own vote, and thus belongs to a former leader.
    /// Such a leader's history is not checked, because it may lack entries without having diverged.
    /// Raft rejects that leader anyway.
    fn is_outdated_ballot(&self, ballot: Ballot) -> bool {
        self.log
            .ballot()
            .is_some_and(|local_ballot| Vote::from(local_ballot) > Vote::from(ballot))
    }

    /// Decides whether to accept entries from a leader. The leader is accepted if its log contains
    /// every entry that this node has applied, or if a disaster recovery has chosen its log.
    /// Otherwise a divergence is recorded. A summary with an outdated ballot is ignored.
    pub(super) fn handle_log_summary(
        &self,
        ballot: Ballot,
        leader_generation: u64,
        leader_summary: &LogSummary,
    ) -> Response {
        if self.is_outdated_ballot(ballot) {
            return Response::Ack;
        }

        // A higher generation means that an operator has chosen the leader's history in a disaster
        // recovery. Accept that leader even if the logs have diverged, because its snapshot will
        // replace this node's state. The logs must still be comparable: `contains` returns `None`
        // if a summary no longer reaches back far enough.
        let local_summary = self.client.log_summary();
        let is_chosen_by_recovery = leader_generation > self.client.generation()
            && leader_summary.contains(&local_summary).is_some();
        let is_accepted =
            is_chosen_by_recovery || leader_summary.contains(&local_summary) == Some(true);

        self.peer_histories.lock().accepted_ballot = is_accepted.then_some(ballot);
        if is_accepted {
            self.peer_histories
                .lock()
                .diverged_peers
                .remove(&NodeId(ballot.node));
            self.reset_election_timer(ballot);
            return Response::Ack;
        }

        self.record_divergence(NodeId(ballot.node), &local_summary, leader_summary);
        Response::Diverged
    }

    /// Responds with this node's log summary, all its buckets, and the buckets that it has created
    /// since its history diverged from the peer's.
    pub(super) fn handle_compare_history(&self, peer_summary: &LogSummary) -> Response {
        let local_summary = self.client.log_summary();
        let state = Arc::clone(&self.state_view.borrow().state);

        let first_disputed_bucket = local_summary
            .history
            .first_disputed_bucket(&peer_summary.history)
            .unwrap_or(u32::MAX);
        let last_change_description = state.describe_last_change();
        let buckets_since_fork = state.bucket_names_from_number(first_disputed_bucket);
        let buckets = state
            .user_buckets()
            .map(|(name, bucket)| (name.clone(), bucket.id))
            .collect();

        Response::HistoryComparison(Box::new(HistoryComparison {
            log_summary: local_summary,
            buckets_since_fork,
            buckets,
            last_change_description,
        }))
    }

    /// Compares this node's history with a peer's, and records a divergence if they conflict.
    pub(super) async fn compare_history_with(self: Arc<Self>, peer: NodeId) {
        let local_summary = self.client.log_summary();
        let response = self
            .client
            .send(
                peer,
                Request::CompareHistory(local_summary.clone()),
                HISTORY_COMPARISON_INTERVAL,
            )
            .await;
        let Ok(Response::HistoryComparison(comparison)) = response else {
            return;
        };

        // Ignore the comparison if this node's applied state has advanced in the meantime, for
        // example by installing the snapshot of a disaster recovery.
        if local_summary.diverges_from(&comparison.log_summary)
            && self.next_index_to_apply() == local_summary.applied_end_index
        {
            self.record_divergence(peer, &local_summary, &comparison.log_summary);
        }
    }

    fn record_divergence(
        &self,
        peer: NodeId,
        local_summary: &LogSummary,
        peer_summary: &LogSummary,
    ) {
        let divergence = Divergence {
            first_disputed_bucket: local_summary
                .history
                .first_disputed_bucket(&peer_summary.history),
        };
        let seen_divergence = SeenDivergence {
            divergence,
            generation: self.client.generation(),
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
