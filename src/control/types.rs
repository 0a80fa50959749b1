//! Configures openraft's types, and defines our own stored and wire forms of ids, votes,
//! memberships and entries. So the disk format does not depend on another crate's layout.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;

use openraft::impls::OneshotResponder;
use openraft::{
    CommittedLeaderId, EmptyNode, Entry, EntryPayload, LeaderId, LogId, Membership, RaftTypeConfig,
    StoredMembership, TokioRuntime, Vote,
};
use serde::{Deserialize, Serialize};

use ringfort_base::id::NodeId;
use ringfort_proto::control::{Applied, Command, Refused};

/// Counts voters and learners.
const CONTROL_MEMBERS_MAX: usize = 256;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Types;

/// The result of applying an entry, or `None` if it has no command.
pub type Outcome = Option<Result<Applied, Refused>>;

impl RaftTypeConfig for Types {
    type D = Command;
    type R = Outcome;
    type NodeId = u64;
    type Node = EmptyNode;
    type Entry = Entry<Self>;
    type SnapshotData = Cursor<Vec<u8>>;
    type AsyncRuntime = TokioRuntime;
    type Responder = OneshotResponder<Self>;
}

/// The id of a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Id {
    /// The term of the leader that proposed it.
    pub term: u64,
    pub node: u64,
    /// From 0, without gaps.
    pub index: u64,
}

impl From<LogId<u64>> for Id {
    fn from(id: LogId<u64>) -> Self {
        Self {
            term: id.leader_id.term,
            node: id.leader_id.node_id,
            index: id.index,
        }
    }
}

impl From<Id> for LogId<u64> {
    fn from(id: Id) -> Self {
        Self::new(CommittedLeaderId::new(id.term, id.node), id.index)
    }
}

/// A node's last vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ballot {
    pub term: u64,
    pub node: u64,
    /// Whether a majority voted for it.
    pub committed: bool,
}

impl From<Vote<u64>> for Ballot {
    fn from(vote: Vote<u64>) -> Self {
        Self {
            term: vote.leader_id.term,
            node: vote.leader_id.node_id,
            committed: vote.committed,
        }
    }
}

impl From<Ballot> for Vote<u64> {
    fn from(ballot: Ballot) -> Self {
        Self {
            leader_id: LeaderId::new(ballot.term, ballot.node),
            committed: ballot.committed,
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// During a membership change there are two sets, and each needs a majority.
    pub voters: Vec<BTreeSet<u64>>,
    pub learners: BTreeSet<u64>,
}

impl Members {
    /// A group of one.
    pub fn sole(node: u64) -> Self {
        Self {
            voters: vec![BTreeSet::from([node])],
            learners: BTreeSet::new(),
        }
    }

    /// Converts to openraft's type, or returns `None` if the membership is invalid.
    pub fn membership(&self) -> Option<Membership<u64, EmptyNode>> {
        let voters: usize = self.voters.iter().map(BTreeSet::len).sum();
        let whole =
            (1..=2).contains(&self.voters.len()) && self.voters.iter().all(|set| !set.is_empty());
        let bounded = voters + self.learners.len() <= CONTROL_MEMBERS_MAX;
        (whole && bounded).then(|| {
            let learners: BTreeMap<u64, EmptyNode> =
                self.learners.iter().map(|id| (*id, EmptyNode {})).collect();
            Membership::new(self.voters.clone(), learners)
        })
    }

    /// The voter sets as `NodeId`s.
    pub fn nodes(&self) -> Vec<BTreeSet<NodeId>> {
        self.voters
            .iter()
            .map(|set| set.iter().copied().map(NodeId).collect())
            .collect()
    }

    /// Whether the nodes that `of` accepts are a majority of every voter set.
    pub fn is_majority(&self, of: impl Fn(u64) -> bool) -> bool {
        self.voters
            .iter()
            .all(|set| 2 * set.iter().filter(|node| of(**node)).count() > set.len())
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

/// A membership and the entry that made it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipEntry {
    /// `None` before the first membership entry.
    pub id: Option<Id>,
    pub members: Members,
}

impl MembershipEntry {
    /// Converts to openraft's type, or returns `None` if the membership is invalid.
    pub fn stored(&self) -> Option<StoredMembership<u64, EmptyNode>> {
        match self.id {
            None if self.members == Members::default() => Some(StoredMembership::default()),
            id => Some(StoredMembership::new(
                id.map(Into::into),
                self.members.membership()?,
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

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    /// A new leader's first entry.
    Blank,
    Command(Box<Command>),
    Members(Members),
}

/// A log entry as it is stored and sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    pub id: Id,
    pub content: Content,
}

impl From<&Entry<Types>> for Line {
    fn from(entry: &Entry<Types>) -> Self {
        let content = match &entry.payload {
            EntryPayload::Blank => Content::Blank,
            EntryPayload::Normal(command) => Content::Command(Box::new(command.clone())),
            EntryPayload::Membership(membership) => Content::Members(membership.into()),
        };
        Self {
            id: entry.log_id.into(),
            content,
        }
    }
}

impl Line {
    /// Converts to openraft's type, or returns `None` if its membership is invalid.
    pub fn entry(self) -> Option<Entry<Types>> {
        let payload = match self.content {
            Content::Blank => EntryPayload::Blank,
            Content::Command(command) => EntryPayload::Normal(*command),
            Content::Members(members) => EntryPayload::Membership(members.membership()?),
        };
        Some(Entry {
            log_id: self.id.into(),
            payload,
        })
    }
}
