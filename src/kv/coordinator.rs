//! Coordinates client requests across the owners of a key (the nodes that replicate it). The
//! coordinator drives the state machines of `proto::kv::quorum` and `proto::kv::forward`. This file
//! holds the types that [`mod@write`], [`read`] and [`forward`] share.

use ringfort_base::id::NodeId;
use ringfort_base::limits::OPERATION_BUDGET;
use ringfort_base::time::MonotonicTime;
use ringfort_proto::kv::causal::Context;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::{Stamp, Update};
use ringfort_proto::kv::quorum::Quorum;
use ringfort_proto::message::{ForwardFailure, WriteOutcome};
use ringfort_runtime::control::view::{View, to_owned_quorum};
use ringfort_runtime::error::NodeError;

pub mod absorb;
pub mod answered;
mod batch;
pub(crate) mod batcher;
pub mod forward;
pub mod read;
pub mod timer;
pub mod write;

/// A request to write one key.
#[derive(Debug, Clone)]
pub struct WriteRequest {
    pub key: IndexKey,
    pub update: Update,
    /// The number of acknowledgements that the client requires (`?w=`), already validated.
    pub required_acks: Option<u8>,
    pub deadline: MonotonicTime,
    /// Whether the same operation may be submitted again, for example by an import or by a
    /// forwarding node. If false, the write may omit its deduplication record.
    pub(crate) may_be_retried: bool,
    /// Whether another node forwarded the write. That node may have sent the same write to a second
    /// owner.
    pub(crate) is_forwarded: bool,
}

impl WriteRequest {
    /// Creates a request whose deadline is [`OPERATION_BUDGET`] from now.
    pub fn new(key: IndexKey, update: Update, required_acks: Option<u8>) -> Self {
        Self {
            key,
            update,
            required_acks,
            deadline: MonotonicTime::now() + OPERATION_BUDGET,
            may_be_retried: true,
            is_forwarded: false,
        }
    }
}

/// A write that is durable on a quorum.
#[derive(Debug, Clone)]
pub struct CompletedWrite {
    /// The causal context (the set of writes seen) that the client sends back to replace this
    /// version.
    pub context: Context,
    /// The version's hybrid logical clock timestamp.
    pub stamp: Stamp,
    pub acked_by: Vec<NodeId>,
}

/// Returns the quorums that a write to this key needs. Each quorum size is raised to the client's
/// `required_acks`, but not above the number of owners. Returns `None` if the bucket was removed.
fn write_quorums(view: &View, key: &IndexKey, required_acks: Option<u8>) -> Option<Vec<Quorum>> {
    let bucket_info = view.bucket_info(key.bucket())?;
    let raise_to_required_acks = |quorum: Quorum| {
        let needed_count = quorum
            .needed_count
            .max(required_acks.map_or(0, usize::from))
            .min(quorum.owners.len());
        Quorum {
            needed_count,
            ..quorum
        }
    };

    Some(
        view.assignment(key.partition())
            .write_quorums(bucket_info.replication)
            .map(to_owned_quorum)
            .map(raise_to_required_acks)
            .collect(),
    )
}

/// Converts the result of a write into the message for the node that forwarded it.
pub fn to_forwarded_result(result: Result<CompletedWrite, NodeError>) -> WriteOutcome {
    match result {
        Ok(CompletedWrite {
            context,
            stamp,
            acked_by,
        }) => WriteOutcome::Ok {
            context,
            stamp,
            acked_by,
        },
        Err(NodeError::OutcomeUnknown { acked_by }) => WriteOutcome::Unknown { acked_by },
        Err(NodeError::Unconfirmed) => WriteOutcome::Unknown {
            acked_by: Vec::new(),
        },
        Err(error) => WriteOutcome::Failed(to_forward_failure(error)),
    }
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "whatever else it is: nothing was stored, and another try may go well"
)]
fn to_forward_failure(error: NodeError) -> ForwardFailure {
    let saturate_to_u8 = |count: usize| u8::try_from(count).unwrap_or(u8::MAX);
    match error {
        NodeError::Refused(refusal) => ForwardFailure::Refused(refusal),
        NodeError::DiskFull { reserve_mib } => ForwardFailure::DiskFull { reserve_mib },
        NodeError::NoSpace | NodeError::OutOfInodes { .. } | NodeError::FilesGone => {
            ForwardFailure::DiskFull { reserve_mib: 0 }
        }
        NodeError::TooLarge { len } => ForwardFailure::TooLarge {
            total_bytes: len as u64,
        },
        NodeError::ChangeLogFull => ForwardFailure::ChangeLogFull,
        NodeError::Corrupt { detail } => ForwardFailure::Corrupt(detail),
        NodeError::TooFewOwners { answered, need } => ForwardFailure::NoQuorum {
            response_count: saturate_to_u8(answered),
            needed_count: saturate_to_u8(need),
        },
        _ => ForwardFailure::Busy,
    }
}
