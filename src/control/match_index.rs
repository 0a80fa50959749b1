//! Tracks the match index of each voter, which is the last entry that it is known to have. The
//! table is filled from responses before openraft sees them, and serves as an independent check: no
//! entry commits unless a majority in this table has it. This module also tracks which entries the
//! snapshot on disk covers.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::types::{Ballot, EntryId, Members};

/// The replication progress that the log, the state machine and the network share.
pub struct MatchIndexes {
    me: u64,
    table: Mutex<MatchTable>,
    snapshot: watch::Sender<SnapshotProgress>,
}

#[derive(Default)]
struct MatchTable {
    /// The ballot under which the responses in this table were received.
    ballot: Option<Ballot>,
    /// The index of the last entry that each node is known to have.
    indexes: BTreeMap<u64, u64>,
    /// For each node, the send time of the latest request to which it responded.
    last_acked: BTreeMap<u64, Instant>,
    /// The applied membership.
    members: Members,
}

/// The state of the snapshot on disk, and of one that a leader sends.
#[derive(Debug, Clone, Copy, Default)]
struct SnapshotProgress {
    /// The index of the snapshot's last entry plus one, or 0 if there is no snapshot.
    next: u64,
    /// Whether a leader has begun to send a snapshot since the start. From then on a purge waits
    /// for the snapshot on disk, because openraft may request the purge before the snapshot is
    /// installed.
    received: bool,
    /// Whether a received snapshot could not be installed.
    failed: bool,
}

/// An entry is about to be committed although no majority is known to have it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "entry {index} counts as committed, but of voters {voters:?} only these have it: {own:?} {match_indexes:?}"
)]
pub struct CommitWithoutMajority {
    index: u64,
    voters: Vec<BTreeSet<u64>>,
    own: Option<u64>,
    match_indexes: BTreeMap<u64, u64>,
}

impl MatchIndexes {
    pub fn new(me: u64) -> Self {
        Self {
            me,
            table: Mutex::default(),
            snapshot: watch::Sender::new(SnapshotProgress::default()),
        }
    }

    /// Whether `node` is this node.
    pub fn is_this_node(&self, node: u64) -> bool {
        self.me == node
    }

    /// Records that `node` responded to a request that was sent at `sent_at` under this ballot, and
    /// that it has all entries up to `last`.
    pub fn record_response(&self, ballot: Ballot, node: u64, last: Option<u64>, sent_at: Instant) {
        let mut table = self.table.lock();
        // A response may arrive after this node has been elected again.
        if table.ballot.is_some_and(|known| known.term > ballot.term) {
            return;
        }

        if table.ballot != Some(ballot) {
            table.ballot = Some(ballot);
            table.indexes.clear();
            table.last_acked.clear();
        }

        // Responses may arrive out of order, so neither value may decrease.
        let last_acked = table.last_acked.entry(node).or_insert(sent_at);
        *last_acked = sent_at.max(*last_acked);
        if let Some(last) = last {
            let match_index = table.indexes.entry(node).or_default();
            *match_index = last.max(*match_index);
        }
    }

    /// Sets the applied membership.
    pub fn set_members(&self, members: Members) {
        self.table.lock().members = members;
    }

    /// Checks that a majority has an entry that is about to be committed. Only the leader can check
    /// this, so it passes on other nodes. `own` is this node's last index, and `members` the latest
    /// membership in its log.
    pub fn check_commit(
        &self,
        committed: EntryId,
        own: Option<u64>,
        ballot: Option<Ballot>,
        members: Option<&Members>,
    ) -> Result<(), CommitWithoutMajority> {
        if !ballot.is_some_and(|ballot| ballot.committed && ballot.node == self.me) {
            return Ok(());
        }

        let table = self.table.lock();
        let members = members.unwrap_or(&table.members);
        let has_entry = |node: u64| {
            let match_index = if node == self.me {
                own
            } else if table.ballot == ballot {
                table.indexes.get(&node).copied()
            } else {
                None
            };
            match_index.is_some_and(|index| index >= committed.index)
        };
        if members.voters.is_empty() || members.is_majority(has_entry) {
            return Ok(());
        }

        Err(CommitWithoutMajority {
            index: committed.index,
            voters: members.voters.clone(),
            own,
            match_indexes: table.indexes.clone(),
        })
    }

    /// Returns when a majority last confirmed this ballot, or `None` if that is unknown. The time
    /// is that at which the requests were sent, so it is a lower bound.
    pub fn majority_confirmed_at(
        &self,
        ballot: Ballot,
        members: &Members,
        now: Instant,
    ) -> Option<Instant> {
        let table = self.table.lock();
        let acked_at = |node: u64| {
            if node == self.me {
                Some(now)
            } else if table.ballot == Some(ballot) {
                table.last_acked.get(&node).copied()
            } else {
                None
            }
        };

        // With the newest time first, the middle one is the latest that a majority has reached.
        let majority_acked_at = |set: &BTreeSet<u64>| {
            let mut times: Vec<_> = set.iter().filter_map(|node| acked_at(*node)).collect();
            times.sort_unstable_by(|a, b| b.cmp(a));
            times.get(set.len() / 2).copied()
        };

        // Every voter set must confirm. `None` sorts first, so a set without a majority decides.
        members.voters.iter().map(majority_acked_at).min()?
    }

    /// Records the last index of the snapshot on disk.
    pub fn record_snapshot(&self, last: Option<u64>) {
        let next = last.map_or(0, |last| last + 1);
        self.snapshot
            .send_modify(|progress| progress.next = next.max(progress.next));
    }

    /// Records that a leader has begun to send a snapshot.
    pub fn record_snapshot_incoming(&self) {
        self.snapshot
            .send_modify(|progress| progress.received = true);
    }

    /// Records that a received snapshot could not be installed, which fails a waiting purge.
    pub fn record_snapshot_failure(&self) {
        self.snapshot.send_modify(|progress| progress.failed = true);
    }

    /// Waits until the incoming snapshot, if any, is on disk and covers `upto`. Fails if it could
    /// not be written.
    pub async fn wait_for_snapshot(&self, upto: u64) -> io::Result<()> {
        let mut watch = self.snapshot.subscribe();
        let may_purge = |progress: &SnapshotProgress| !progress.received || progress.next > upto;
        let result = watch
            .wait_for(|progress| progress.failed || may_purge(progress))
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

    use super::MatchIndexes;
    use crate::types::{Ballot, EntryId, Members};
    use ringfort_base::time;

    const LEAD: Ballot = Ballot {
        term: 3,
        node: 1,
        committed: true,
    };

    fn id(index: u64) -> EntryId {
        EntryId {
            term: 3,
            node: 1,
            index,
        }
    }

    fn three() -> Members {
        Members {
            voters: vec![[1, 2, 3].into()],
            learners: [4].into(),
        }
    }

    #[test]
    fn a_commit_that_no_majority_bears_out_is_a_breach() {
        let match_indexes = MatchIndexes::new(1);
        let check = |index, own, ballot| {
            match_indexes.check_commit(id(index), Some(own), Some(ballot), Some(&three()))
        };
        let breach = check(5, 5, LEAD).unwrap_err().to_string();
        assert!(breach.contains("entry 5"), "{breach}");
        assert!(breach.contains("{1, 2, 3}"), "{breach}");
        match_indexes.record_response(LEAD, 4, Some(9), time::mono());
        match_indexes.record_response(LEAD, 2, Some(4), time::mono());
        assert!(check(5, 5, LEAD).is_err(), "a learner does not count");
        assert!(check(4, 5, LEAD).is_ok(), "a learner does not count");
        match_indexes.record_response(LEAD, 2, Some(5), time::mono());
        match_indexes.record_response(LEAD, 2, Some(3), time::mono());
        assert!(
            check(5, 5, LEAD).is_ok(),
            "a late answer takes nothing back"
        );
        match_indexes.record_response(Ballot { term: 2, ..LEAD }, 3, Some(1), time::mono());
        assert!(
            check(5, 5, LEAD).is_ok(),
            "nor does one to an earlier ballot"
        );
        assert!(
            check(5, 4, LEAD).is_err(),
            "its own disk counts as any other"
        );
        // Responses under another ballot do not count, and a follower trusts the leader's commit
        // index.
        assert!(check(5, 5, Ballot { term: 4, ..LEAD }).is_err());
        assert!(check(5, 5, Ballot { node: 2, ..LEAD }).is_ok());
        // During a membership change each set needs a majority.
        let both = Members {
            voters: vec![[1, 2, 3].into(), [1, 4, 5].into()],
            learners: [].into(),
        };
        let check = |index| match_indexes.check_commit(id(index), Some(9), Some(LEAD), Some(&both));
        assert!(check(5).is_ok());
        assert!(check(6).is_err());
    }

    #[test]
    fn leadership_counts_from_the_start_of_the_requests_that_a_majority_answered() {
        let match_indexes = MatchIndexes::new(1);
        let now = time::mono();
        let ago = |ms| now.checked_sub(Duration::from_millis(ms)).unwrap();
        let held = |members: &Members| match_indexes.majority_confirmed_at(LEAD, members, now);
        assert_eq!((held(&Members::sole(1)), held(&three())), (Some(now), None));
        match_indexes.record_response(LEAD, 2, None, ago(50));
        match_indexes.record_response(LEAD, 3, None, ago(10));
        match_indexes.record_response(LEAD, 3, None, ago(20));
        assert_eq!(held(&three()), Some(ago(10)));
        let both = Members {
            voters: vec![[1, 2, 3].into(), [2, 3].into()],
            learners: [].into(),
        };
        assert_eq!(held(&both), Some(ago(50)), "two of two");
        assert_eq!(
            match_indexes.majority_confirmed_at(Ballot { term: 4, ..LEAD }, &three(), now),
            None
        );
    }

    #[tokio::test]
    async fn what_a_sent_snapshot_replaces_stays_until_that_is_on_disk() {
        let match_indexes = MatchIndexes::new(1);
        match_indexes.wait_for_snapshot(7).await.unwrap();
        match_indexes.record_snapshot_incoming();
        let waits = |upto| {
            tokio::time::timeout(
                Duration::from_millis(1),
                match_indexes.wait_for_snapshot(upto),
            )
        };
        assert!(waits(7).await.is_err());
        match_indexes.record_snapshot(Some(7));
        assert!(waits(7).await.is_ok_and(|held| held.is_ok()));
        match_indexes.record_snapshot_incoming();
        assert!(waits(7).await.is_ok());
        assert!(waits(8).await.is_err());
        // A local snapshot does not stand in for the incoming one.
        match_indexes.record_snapshot(Some(5));
        assert!(waits(7).await.is_ok());
        assert!(waits(8).await.is_err());
        match_indexes.record_snapshot_failure();
        assert!(waits(7).await.is_ok_and(|held| held.is_ok()));
        assert!(waits(8).await.is_ok_and(|held| held.is_err()));
    }
}
