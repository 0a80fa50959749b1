//! Tracks each voter's match index: the index of the last entry that the voter is known to have.
//! The indexes are used to double-check that openraft commits an entry only if a majority has it.
//! The leader records each response here before openraft sees it, so the indexes are never older
//! than openraft's own.
//!
//! This module also tracks which entries the snapshot on disk covers.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::types::{Ballot, EntryId, Members};

/// The followers' acknowledgements, and the state of this node's snapshot. The Raft log, the state
/// machine and the network layer share one instance.
pub struct ReplicationProgress {
    local_id: u64,
    table: Mutex<MatchTable>,
    snapshot_progress: watch::Sender<SnapshotProgress>,
}

#[derive(Default)]
struct MatchTable {
    /// The ballot (term and leader) under which the responses in this table were received.
    ballot: Option<Ballot>,
    /// The index of the last entry that each node is known to have.
    indexes: BTreeMap<u64, u64>,
    /// For each node, the send time of the latest request that it has acknowledged.
    acked_send_times: BTreeMap<u64, Instant>,
    /// The Raft membership as of the last applied entry.
    members: Members,
}

/// The state of the snapshot on disk, and of any snapshot being received from a leader.
#[derive(Debug, Clone, Copy, Default)]
struct SnapshotProgress {
    /// The index of the snapshot's last entry plus one, or 0 if there is no snapshot.
    end_index: u64,
    /// Whether a leader has begun to send a snapshot since this process started. openraft may
    /// request a log purge before it has installed that snapshot. So once this is set, a purge
    /// waits until the snapshot on disk covers the purged entries.
    has_begun_receiving: bool,
    /// Whether a received snapshot could not be installed.
    has_install_failed: bool,
}

/// The error for an entry that is about to be committed although no majority is known to have it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "entry {index} counts as committed, but of voters {voters:?} only these have it: {local_last_index:?} {match_indexes:?}"
)]
pub struct CommitWithoutMajority {
    index: u64,
    voters: Vec<BTreeSet<u64>>,
    local_last_index: Option<u64>,
    match_indexes: BTreeMap<u64, u64>,
}

impl ReplicationProgress {
    pub fn new(local_id: u64) -> Self {
        Self {
            local_id,
            table: Mutex::default(),
            snapshot_progress: watch::Sender::new(SnapshotProgress::default()),
        }
    }

    /// Whether `node` is this node.
    pub fn is_this_node(&self, node: u64) -> bool {
        self.local_id == node
    }

    /// Records a response from `node`. The request was sent at `sent_at` under `ballot`. The
    /// response shows that `node` has all entries up to `last_index`.
    pub fn record_response(
        &self,
        ballot: Ballot,
        node: u64,
        last_index: Option<u64>,
        sent_at: Instant,
    ) {
        let mut table = self.table.lock();
        // Ignore a delayed response from an earlier term of this node's leadership.
        if table
            .ballot
            .is_some_and(|table_ballot| table_ballot.term > ballot.term)
        {
            return;
        }

        if table.ballot != Some(ballot) {
            table.ballot = Some(ballot);
            table.indexes.clear();
            table.acked_send_times.clear();
        }

        // Responses may arrive out of order, so keep the maximum of each value.
        let latest_sent_at = table.acked_send_times.entry(node).or_insert(sent_at);
        *latest_sent_at = sent_at.max(*latest_sent_at);
        if let Some(last_index) = last_index {
            let match_index = table.indexes.entry(node).or_default();
            *match_index = last_index.max(*match_index);
        }
    }

    /// Sets the Raft membership as of the last applied entry.
    pub fn set_members(&self, members: Members) {
        self.table.lock().members = members;
    }

    /// Checks that a majority has an entry that is about to be committed. Always succeeds on a node
    /// that is not the leader. `members` is the latest membership in this node's log; if it is
    /// `None`, the applied membership is used.
    pub fn check_commit(
        &self,
        committed_entry: EntryId,
        local_last_index: Option<u64>,
        ballot: Option<Ballot>,
        members: Option<&Members>,
    ) -> Result<(), CommitWithoutMajority> {
        if !ballot.is_some_and(|ballot| ballot.is_committed && ballot.node == self.local_id) {
            return Ok(());
        }

        let table = self.table.lock();
        let members = members.unwrap_or(&table.members);
        let has_entry = |node: u64| {
            let match_index = if node == self.local_id {
                local_last_index
            } else if table.ballot == ballot {
                table.indexes.get(&node).copied()
            } else {
                None
            };
            match_index.is_some_and(|index| index >= committed_entry.index)
        };
        if members.voters.is_empty() || members.is_majority(has_entry) {
            return Ok(());
        }

        Err(CommitWithoutMajority {
            index: committed_entry.index,
            voters: members.voters.clone(),
            local_last_index,
            match_indexes: table.indexes.clone(),
        })
    }

    /// Returns the time at which a majority last confirmed this ballot, or `None` if that is
    /// unknown. The result is a lower bound, because it is based on the send times of the
    /// acknowledged requests.
    pub fn majority_confirmed_at(
        &self,
        ballot: Ballot,
        members: &Members,
        now: Instant,
    ) -> Option<Instant> {
        let table = self.table.lock();
        let acked_send_time = |node: u64| {
            if node == self.local_id {
                Some(now)
            } else if table.ballot == Some(ballot) {
                table.acked_send_times.get(&node).copied()
            } else {
                None
            }
        };

        // The `voters.len() / 2 + 1` newest times belong to a majority. Return the oldest of them,
        // because that whole majority has confirmed the ballot at that time or later.
        let majority_send_time = |voters: &BTreeSet<u64>| {
            let mut times: Vec<_> = voters
                .iter()
                .filter_map(|node| acked_send_time(*node))
                .collect();
            times.sort_unstable_by(|a, b| b.cmp(a));
            times.get(voters.len() / 2).copied()
        };

        // During a membership change there are two voter sets, and both must confirm. `None` is
        // less than any time, so the result is `None` if any set lacks a majority.
        members.voters.iter().map(majority_send_time).min()?
    }

    /// Records the last index of the snapshot on disk.
    pub fn record_snapshot(&self, last_index: Option<u64>) {
        let end_index = last_index.map_or(0, |last_index| last_index + 1);
        self.snapshot_progress
            .send_modify(|progress| progress.end_index = end_index.max(progress.end_index));
    }

    /// Records that a leader has begun to send a snapshot.
    pub fn record_snapshot_incoming(&self) {
        self.snapshot_progress
            .send_modify(|progress| progress.has_begun_receiving = true);
    }

    /// Records that a received snapshot could not be installed. A purge that waits for it fails.
    pub fn record_snapshot_failure(&self) {
        self.snapshot_progress
            .send_modify(|progress| progress.has_install_failed = true);
    }

    /// Waits until the incoming snapshot, if any, is on disk and covers `last_purged_index`. Fails
    /// if the snapshot could not be installed.
    pub async fn wait_for_snapshot(&self, last_purged_index: u64) -> io::Result<()> {
        let mut progress_receiver = self.snapshot_progress.subscribe();
        let may_purge = |progress: &SnapshotProgress| {
            !progress.has_begun_receiving || progress.end_index > last_purged_index
        };
        let result = progress_receiver
            .wait_for(|progress| progress.has_install_failed || may_purge(progress))
            .await;

        match result {
            Ok(progress) if !may_purge(&progress) => Err(io::Error::other(
                "the snapshot of the leader could not be written",
            )),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::ReplicationProgress;
    use crate::types::{Ballot, EntryId, Members};
    use ringfort_base::time;

    const LEADER_BALLOT: Ballot = Ballot {
        term: 3,
        node: 1,
        is_committed: true,
    };

    fn entry_id(index: u64) -> EntryId {
        EntryId {
            term: 3,
            node: 1,
            index,
        }
    }

    fn three_voters() -> Members {
        Members {
            voters: vec![[1, 2, 3].into()],
            learners: [4].into(),
        }
    }

    #[test]
    fn a_commit_without_a_majority_is_an_error() {
        let progress = ReplicationProgress::new(1);
        let check = |index, local_last_index, ballot| {
            progress.check_commit(
                entry_id(index),
                Some(local_last_index),
                Some(ballot),
                Some(&three_voters()),
            )
        };
        let violation = check(5, 5, LEADER_BALLOT).unwrap_err().to_string();
        assert!(violation.contains("entry 5"), "{violation}");
        assert!(violation.contains("{1, 2, 3}"), "{violation}");
        progress.record_response(LEADER_BALLOT, 4, Some(9), time::mono());
        progress.record_response(LEADER_BALLOT, 2, Some(4), time::mono());
        assert!(
            check(5, 5, LEADER_BALLOT).is_err(),
            "a learner does not count"
        );
        assert!(
            check(4, 5, LEADER_BALLOT).is_ok(),
            "a learner does not count"
        );
        progress.record_response(LEADER_BALLOT, 2, Some(5), time::mono());
        progress.record_response(LEADER_BALLOT, 2, Some(3), time::mono());
        assert!(
            check(5, 5, LEADER_BALLOT).is_ok(),
            "a late answer takes nothing back"
        );
        progress.record_response(
            Ballot {
                term: 2,
                ..LEADER_BALLOT
            },
            3,
            Some(1),
            time::mono(),
        );
        assert!(
            check(5, 5, LEADER_BALLOT).is_ok(),
            "nor does one to an earlier ballot"
        );
        assert!(
            check(5, 4, LEADER_BALLOT).is_err(),
            "its own disk counts as any other"
        );
        // Responses under another ballot do not count, and a follower trusts the leader's commit
        // index.
        assert!(
            check(
                5,
                5,
                Ballot {
                    term: 4,
                    ..LEADER_BALLOT
                }
            )
            .is_err()
        );
        assert!(
            check(
                5,
                5,
                Ballot {
                    node: 2,
                    ..LEADER_BALLOT
                }
            )
            .is_ok()
        );
        // During a membership change each set needs a majority.
        let joint_members = Members {
            voters: vec![[1, 2, 3].into(), [1, 4, 5].into()],
            learners: [].into(),
        };
        let check = |index| {
            progress.check_commit(
                entry_id(index),
                Some(9),
                Some(LEADER_BALLOT),
                Some(&joint_members),
            )
        };
        assert!(check(5).is_ok());
        assert!(check(6).is_err());
    }

    #[test]
    fn the_confirmation_time_is_the_send_time_of_the_acknowledged_requests() {
        let progress = ReplicationProgress::new(1);
        let now = time::mono();
        let ago = |ms| now.checked_sub(Duration::from_millis(ms)).unwrap();
        let confirmed_at =
            |members: &Members| progress.majority_confirmed_at(LEADER_BALLOT, members, now);
        assert_eq!(
            (
                confirmed_at(&Members::with_sole_voter(1)),
                confirmed_at(&three_voters())
            ),
            (Some(now), None)
        );
        progress.record_response(LEADER_BALLOT, 2, None, ago(50));
        progress.record_response(LEADER_BALLOT, 3, None, ago(10));
        progress.record_response(LEADER_BALLOT, 3, None, ago(20));
        assert_eq!(confirmed_at(&three_voters()), Some(ago(10)));
        let joint_members = Members {
            voters: vec![[1, 2, 3].into(), [2, 3].into()],
            learners: [].into(),
        };
        assert_eq!(confirmed_at(&joint_members), Some(ago(50)), "two of two");
        assert_eq!(
            progress.majority_confirmed_at(
                Ballot {
                    term: 4,
                    ..LEADER_BALLOT
                },
                &three_voters(),
                now
            ),
            None
        );
    }

    #[tokio::test]
    async fn a_purge_waits_until_the_received_snapshot_is_on_disk() {
        let progress = ReplicationProgress::new(1);
        progress.wait_for_snapshot(7).await.unwrap();
        progress.record_snapshot_incoming();
        let wait_briefly = |last_purged_index| {
            tokio::time::timeout(
                Duration::from_millis(1),
                progress.wait_for_snapshot(last_purged_index),
            )
        };
        assert!(wait_briefly(7).await.is_err());
        progress.record_snapshot(Some(7));
        assert!(wait_briefly(7).await.is_ok_and(|result| result.is_ok()));
        progress.record_snapshot_incoming();
        assert!(wait_briefly(7).await.is_ok());
        assert!(wait_briefly(8).await.is_err());
        // Recording an older snapshot changes nothing. This node may finish building one after it
        // has received a newer one.
        progress.record_snapshot(Some(5));
        assert!(wait_briefly(7).await.is_ok());
        assert!(wait_briefly(8).await.is_err());
        progress.record_snapshot_failure();
        assert!(wait_briefly(7).await.is_ok_and(|result| result.is_ok()));
        assert!(wait_briefly(8).await.is_ok_and(|result| result.is_err()));
    }
}
