//! Coordinates client requests across the owners of a key, by driving the cores of
//! `proto::kv::quorum` and `proto::kv::forward`. This file has what [`mod@write`], [`read`] and
//! [`forward`] share.

use ringfort_base::id::NodeId;
use ringfort_base::limits::OPERATION_BUDGET;
use ringfort_base::time::SteadyTime;
use ringfort_proto::kv::causal::Context;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::{Stamp, Update};
use ringfort_proto::kv::quorum::Quorum;
use ringfort_proto::message::{Ended, Failure};
use ringfort_runtime::cluster::view::{View, rule};
use ringfort_runtime::error::NodeError;

pub mod absorb;
pub mod answered;
mod batch;
pub(crate) mod batcher;
pub mod forward;
pub mod read;
pub mod timer;
pub mod write;

#[derive(Debug, Clone)]
pub struct WriteRequest {
    pub key: IndexKey,
    pub update: Update,
    /// `?w=`, already validated.
    pub w: Option<u8>,
    /// On the steady clock.
    pub deadline: SteadyTime,
    /// Whether the caller may try the same operation again, as imports and forwarding nodes do.
    pub(crate) may_repeat: bool,
    /// Another node has forwarded it, perhaps to a second owner too.
    pub(crate) is_forwarded: bool,
}

impl WriteRequest {
    /// A request whose deadline is the full [`OPERATION_BUDGET`].
    pub fn new(key: IndexKey, update: Update, w: Option<u8>) -> Self {
        Self {
            key,
            update,
            w,
            deadline: SteadyTime::now() + OPERATION_BUDGET,
            may_repeat: true,
            is_forwarded: false,
        }
    }
}

/// A write that is durable on a quorum.
#[derive(Debug, Clone)]
pub struct Done {
    pub context: Context,
    pub stamp: Stamp,
    pub acked_by: Vec<NodeId>,
}

/// The quorums that a write to this key needs, raised to `w` if the client asks for more.
fn write_rules(view: &View, key: &IndexKey, w: Option<u8>) -> Option<Vec<Quorum>> {
    let known = view.bucket(key.bucket())?;
    let raised = |quorum: Quorum| {
        let need = quorum
            .need
            .max(w.map_or(0, usize::from))
            .min(quorum.owners.len());
        Quorum { need, ..quorum }
    };
    Some(
        view.assignment(key.partition())
            .writes(known.numbers)
            .map(rule)
            .map(raised)
            .collect(),
    )
}

/// The result of a write, as reported to the node that forwarded it.
pub fn ended(result: Result<Done, NodeError>) -> Ended {
    match result {
        Ok(Done {
            context,
            stamp,
            acked_by,
        }) => Ended::Ok {
            context,
            stamp,
            acked_by,
        },
        Err(NodeError::OutcomeUnknown { acked_by }) => Ended::Unknown { acked_by },
        Err(NodeError::Unknown) => Ended::Unknown {
            acked_by: Vec::new(),
        },
        Err(error) => Ended::Failed(failure(error)),
    }
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "whatever else it is: nothing was stored, and another try may go well"
)]
fn failure(error: NodeError) -> Failure {
    let small = |count: usize| u8::try_from(count).unwrap_or(u8::MAX);
    match error {
        NodeError::Refused(refusal) => Failure::Refused(refusal),
        NodeError::DiskFull { reserve_mib } => Failure::DiskFull { reserve_mib },
        NodeError::NoSpace | NodeError::NoFiles { .. } | NodeError::FilesGone => {
            Failure::DiskFull { reserve_mib: 0 }
        }
        NodeError::TooLarge { len } => Failure::TooLarge { len: len as u64 },
        NodeError::LogFull => Failure::LogFull,
        NodeError::Corrupt { detail } => Failure::Corrupt(detail),
        NodeError::TooFewOwners { answered, need } => Failure::NoQuorum {
            answered: small(answered),
            need: small(need),
        },
        _ => Failure::Busy,
    }
}
