//! Configures openraft's types, and defines Ringfort's own types for entry ids, votes, memberships
//! and log entries. Only Ringfort's types are stored and sent, so the formats do not depend on
//! openraft's struct layouts.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;

use openraft::impls::OneshotResponder;
use openraft::{
    CommittedLeaderId, EmptyNode, Entry, EntryPayload, LeaderId, LogId, Membership, RaftTypeConfig,
    StoredMembership, TokioRuntime, Vote,
};
use serde::{Deserialize, Serialize};

use ringfort_base::id::NodeId;
use ringfort_proto::applied::Applied;
use ringfort_proto::control::Command;
use ringfort_proto::refusal::Refused;

/// The limit on the total number of voters and learners in a membership.
const CONTROL_MEMBERS_MAX: usize = 256;

/// The type configuration for openraft.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RaftTypes;

/// The result of applying an entry, or `None` if the entry has no command.
pub type ApplyResult = Option<Result<Applied, Refused>>;

impl RaftTypeConfig for RaftTypes {
    type D = Command;
    type R = ApplyResult;
    type NodeId = u64;
    type Node = EmptyNode;
    type Entry = Entry<Self>;
    type SnapshotData = Cursor<Vec<u8>>;
    type AsyncRuntime = TokioRuntime;
    type Responder = OneshotResponder<Self>;
}

/// The id of a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EntryId {
    /// The term of the leader that proposed the entry.
    pub term: u64,
    /// The leader that proposed the entry.
    pub node: u64,
    /// The position in the log. Indexes start at 0 and have no gaps.
    pub index: u64,
}

/// The index that follows `last_entry`, or 0 for an empty log.
pub(crate) fn index_after(last_entry: Option<EntryId>) -> u64 {
    last_entry.map_or(0, |id| id.index + 1)
}

impl From<LogId<u64>> for EntryId {
    fn from(id: LogId<u64>) -> Self {
        Self {
            term: id.leader_id.term,
            node: id.leader_id.node_id,
            index: id.index,
        }
    }
}

impl From<EntryId> for LogId<u64> {
    fn from(id: EntryId) -> Self {
        Self::new(CommittedLeaderId::new(id.term, id.node), id.index)
    }
}

/// A vote for one node in one term. It is the stored and wire form of openraft's [`Vote`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ballot {
    pub term: u64,
    /// The candidate or leader that received the vote.
    pub node: u64,
    /// Whether a majority has voted for `node`, which makes it the leader of the term.
    pub is_committed: bool,
}

impl From<Vote<u64>> for Ballot {
    fn from(vote: Vote<u64>) -> Self {
        Self {
            term: vote.leader_id.term,
            node: vote.leader_id.node_id,
            is_committed: vote.committed,
        }
    }
}

impl From<Ballot> for Vote<u64> {
    fn from(ballot: Ballot) -> Self {
        Self {
            leader_id: LeaderId::new(ballot.term, ballot.node),
            committed: ballot.is_committed,
        }
    }
}

/// The voters and learners (non-voting members) of the Raft group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// Normally one set of voters. A membership change (joint consensus) has two sets, the old and
    /// the new voters, and needs a majority of each.
    pub voters: Vec<BTreeSet<u64>>,
    pub learners: BTreeSet<u64>,
}

impl Members {
    /// Returns the membership of a group whose only voter is `node`.
    pub fn with_sole_voter(node: u64) -> Self {
        Self {
            voters: vec![BTreeSet::from([node])],
            learners: BTreeSet::new(),
        }
    }

    /// Converts to openraft's type, or returns `None` if the membership is invalid.
    pub fn to_raft_membership(&self) -> Option<Membership<u64, EmptyNode>> {
        let voter_count: usize = self.voters.iter().map(BTreeSet::len).sum();
        let has_valid_sets =
            (1..=2).contains(&self.voters.len()) && self.voters.iter().all(|set| !set.is_empty());
        let is_within_limit = voter_count + self.learners.len() <= CONTROL_MEMBERS_MAX;
        if !has_valid_sets || !is_within_limit {
            return None;
        }

        let learners: BTreeMap<u64, EmptyNode> =
            self.learners.iter().map(|id| (*id, EmptyNode {})).collect();
        Some(Membership::new(self.voters.clone(), learners))
    }

    /// Whether `node` is the only voter. There may be learners.
    pub(crate) fn is_sole_voter(&self, node: NodeId) -> bool {
        self.voters == Self::with_sole_voter(node.0).voters
    }

    /// The voters of all sets, except `local_node`.
    pub(crate) fn other_voters(&self, local_node: NodeId) -> BTreeSet<NodeId> {
        let voters = self.voters.iter().flatten().copied().map(NodeId);
        voters.filter(|node| *node != local_node).collect()
    }

    /// Returns the voter sets as `NodeId`s.
    pub fn voter_sets(&self) -> Vec<BTreeSet<NodeId>> {
        self.voters
            .iter()
            .map(|set| set.iter().copied().map(NodeId).collect())
            .collect()
    }

    /// Whether `is_included` is true for a majority of every voter set.
    pub fn is_majority(&self, is_included: impl Fn(u64) -> bool) -> bool {
        self.voters
            .iter()
            .all(|set| 2 * set.iter().filter(|node| is_included(**node)).count() > set.len())
    }
}

impl From<&Membership<u64, EmptyNode>> for Members {
    fn from(membership: &Membership<u64, EmptyNode>) -> Self {
        Self {
            voters: membership.get_joint_config().clone(),
            learners: membership.learner_ids().collect(),
        }
    }
}

/// A membership and the log entry that established it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipEntry {
    /// The id of the entry, or `None` before the first membership entry.
    pub id: Option<EntryId>,
    pub members: Members,
}

impl MembershipEntry {
    /// Converts to openraft's type, or returns `None` if the membership is invalid.
    pub fn to_stored_membership(&self) -> Option<StoredMembership<u64, EmptyNode>> {
        match self.id {
            None if self.members == Members::default() => Some(StoredMembership::default()),
            id => Some(StoredMembership::new(
                id.map(Into::into),
                self.members.to_raft_membership()?,
            )),
        }
    }
}

impl From<&StoredMembership<u64, EmptyNode>> for MembershipEntry {
    fn from(stored: &StoredMembership<u64, EmptyNode>) -> Self {
        Self {
            id: stored.log_id().map(Into::into),
            members: stored.membership().into(),
        }
    }
}

/// The payload of a log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryContent {
    /// A new leader's first entry.
    Blank,
    Command(Box<Command>),
    Members(Members),
}

/// A log entry as it is stored and sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    pub id: EntryId,
    pub content: EntryContent,
}

impl From<&Entry<RaftTypes>> for LogEntry {
    fn from(entry: &Entry<RaftTypes>) -> Self {
        let content = match &entry.payload {
            EntryPayload::Blank => EntryContent::Blank,
            EntryPayload::Normal(command) => EntryContent::Command(Box::new(command.clone())),
            EntryPayload::Membership(membership) => EntryContent::Members(membership.into()),
        };
        Self {
            id: entry.log_id.into(),
            content,
        }
    }
}

impl LogEntry {
    /// Converts to openraft's type, or returns `None` if its membership is invalid.
    pub fn into_raft_entry(self) -> Option<Entry<RaftTypes>> {
        let payload = match self.content {
            EntryContent::Blank => EntryPayload::Blank,
            EntryContent::Command(command) => EntryPayload::Normal(*command),
            EntryContent::Members(members) => {
                EntryPayload::Membership(members.to_raft_membership()?)
            }
        };

        Some(Entry {
            log_id: self.id.into(),
            payload,
        })
    }
}
