//! Values that the unit tests of several modules need.

use crate::kv::causal::{Actor, Dot};
use crate::kv::object::DedupClock;
use crate::kv::quorum::Quorum;
use ringfort_base::id::{Incarnation, NodeId};

/// The first incarnation of a node.
pub(crate) fn actor(node: u64) -> Actor {
    Actor {
        node: NodeId(node),
        incarnation: Incarnation(1),
    }
}

pub(crate) fn dot(node: u64, counter: u64) -> Dot {
    Dot {
        actor: actor(node),
        counter,
    }
}

/// The deduplication clock of a node that has not just started.
pub(crate) fn memory(now_ms: u64) -> DedupClock {
    DedupClock {
        now_ms,
        has_just_started: false,
    }
}

/// A quorum that requires `need` of the nodes with these ids.
pub(crate) fn rule(owners: impl IntoIterator<Item = u64>, need: usize) -> Quorum {
    Quorum {
        owners: owners.into_iter().map(NodeId).collect(),
        need,
    }
}
