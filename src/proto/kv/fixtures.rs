//! Values that the unit tests of several modules need.

use crate::kv::causal::{Actor, Dot};
use crate::kv::object::DedupClock;
use crate::kv::quorum::Quorum;
use ringfort_base::id::{Incarnation, NodeId};

/// The writer id of a node's first process run (incarnation).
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
pub(crate) fn dedup_clock_at(now_ms: u64) -> DedupClock {
    DedupClock {
        now_ms,
        has_just_started: false,
    }
}

/// A quorum that requires `needed_count` of the nodes with these ids.
pub(crate) fn quorum_rule(owners: impl IntoIterator<Item = u64>, needed_count: usize) -> Quorum {
    Quorum {
        owners: owners.into_iter().map(NodeId).collect(),
        needed_count,
    }
}
