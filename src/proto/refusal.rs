//! Why a control command (a change of the cluster's replicated metadata) was refused. A refusal
//! without a variant of its own uses `Refused::Rejected`, which has a [`Reason`] and a message.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use crate::cluster::ring::transition;
use crate::kv::bucket::OutOfRange;
use crate::tasks::TaskError;
use ringfort_base::id::NodeId;

/// A refused command leaves the state unchanged. This enum is sent between nodes by variant index,
/// so add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refused {
    #[error("there is no {what} `{name}`")]
    NotFound {
        /// The kind of resource, such as `bucket`.
        what: Cow<'static, str>,
        name: String,
    },
    #[error("there is already a {what} `{name}`")]
    NameTaken {
        what: Cow<'static, str>,
        name: String,
    },
    #[error(transparent)]
    OutOfRange(#[from] OutOfRange),
    #[error("{0}")]
    BadName(String),
    #[error(
        "bucket `{0}` keeps its kind: what is stored in it would change its meaning; make a new bucket"
    )]
    BucketKindImmutable(String),
    #[error("there are {max} {what} already, which is the most; remove one first")]
    LimitReached {
        /// The kind of resource in the plural, such as `buckets`.
        what: Cow<'static, str>,
        max: usize,
    },
    /// The cluster is already bootstrapped.
    #[error("this cluster is already bootstrapped")]
    AlreadyBootstrapped,
    /// The first user already exists.
    #[error("this cluster has a user already; sign in, or have an admin add you")]
    FirstUserExists,
    #[error(
        "user `{0}` is the last admin; make another one first, or use `ringfort user` as the node's owner on its own \
         machine"
    )]
    LastAdmin(String),
    #[error("this cluster has not been created yet; nothing was changed; start its first node")]
    NotBootstrapped,
    /// Unknown, used and expired invites share this error, so that an unauthenticated caller cannot
    /// distinguish them.
    #[error(
        "this invite does not open this cluster: it is not known, or used, or has expired; nothing was changed; make \
         another with `ringfort invite`"
    )]
    InvalidInvite,
    #[error(transparent)]
    Layout(#[from] transition::LayoutChangeError),
    #[error(
        "machine {0} is the last that owns data; nothing was changed; let another node join first"
    )]
    LastDataNode(NodeId),
    /// Removing the node could lose acknowledged writes, which may exist only on that node.
    #[error(
        "in {partitions} of 256 partitions too few others have what was acked; without machine {node} it would be lost; \
         nothing was changed; bring the node back, or remove it with `--accept-loss`"
    )]
    WouldLoseData { node: NodeId, partitions: usize },
    #[error(
        "machine {new} cannot take the place of machine {old}: the old one has to own data, the new one must not own any yet \
         and needs a weight; nothing was changed; see `ringfort members`"
    )]
    InvalidReplacement { old: NodeId, new: NodeId },
    #[error(
        "plan {given} is not what is staged now ({}); nothing was changed; look at `ringfort plan show` and \
         commit that",
        staged.map_or_else(|| "nothing is".to_owned(), |staged| format!("plan {staged} is"))
    )]
    PlanNotStaged { given: u64, staged: Option<u64> },
    /// Another node was concurrently ordered to leave the cluster. The operator must recheck the
    /// members before retrying.
    #[error(
        "another node was ordered to leave concurrently; nothing was changed; check `ringfort members` and try again"
    )]
    ConcurrentLeave,
    #[error(
        "machine {0} is still a member; nothing was changed; remove it first if it is gone for ever"
    )]
    StillMember(NodeId),
    #[error(
        "the cluster is in generation {known} already, {given} is not above it; nothing was changed"
    )]
    StaleGeneration { given: u64, known: u64 },
    /// The command conflicts with the state of a rolling upgrade, or a machine's release is too old
    /// for the cluster.
    #[error("{0}; nothing was changed")]
    UpgradeConflict(String),
    #[error(transparent)]
    Task(#[from] TaskError),
    /// The command needs a higher data format level than the cluster has, or tries to raise the
    /// level before that is possible.
    #[error("{0}; nothing was changed")]
    FormatLevel(String),
    #[error("{text}; nothing was changed")]
    Rejected {
        reason: Reason,
        text: String,
        /// The name of the invalid input field. It is not serialized, so only the node that found
        /// the error knows it.
        #[serde(skip)]
        field: Option<Box<str>>,
    },
}

/// The category of a refusal, from which the caller can decide what to do next. This enum is sent
/// between nodes by variant index, so add variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    Invalid,
    NotFound,
    /// The request conflicts with the current state.
    Conflict,
    Full,
    /// The request's `If-Match` header does not match the resource's current version.
    VersionChanged,
    /// The request needs `If-Match`.
    VersionRequired,
}

impl Refused {
    pub(crate) fn not_found(resource_kind: &'static str, name: impl Into<String>) -> Self {
        let name = name.into();
        Self::NotFound {
            what: resource_kind.into(),
            name,
        }
    }
}

impl Reason {
    /// Builds a refusal with this reason and message.
    pub fn because(self, text: impl Into<String>) -> Refused {
        Refused::Rejected {
            reason: self,
            text: text.into(),
            field: None,
        }
    }
}

/// Builds the refusal for a request with an invalid field.
pub fn invalid_field(field: &str, problem: impl std::fmt::Display) -> Refused {
    Refused::Rejected {
        reason: Reason::Invalid,
        text: format!("{field}: {problem}"),
        field: Some(field.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::Refused;

    #[test]
    fn not_found_keeps_its_resource_kind_through_serialization() {
        for resource_kind in ["machine", "invite", "nodes", "weight"] {
            let refused = Refused::not_found(resource_kind, "7");
            let bytes = postcard::to_vec(&refused).unwrap();
            assert_eq!(postcard::from_bytes::<Refused>(&bytes).unwrap(), refused);
        }
    }
}
