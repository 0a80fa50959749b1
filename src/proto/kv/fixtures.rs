//! Values that the unit tests of several modules need.

use crate::kv::causal::{Actor, Dot};
use crate::kv::object::DedupClock;
use crate::kv::quorum::Quorum;
use ringfort_base::id::{Incarnation, NodeId};

/// The actor (writer id) for the first process run of `node`.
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

/// A clock for the expiry of deduplication records, on a node that has been running for a while.
pub(crate) fn dedup_clock_at(now_ms: u64) -> DedupClock {
    DedupClock {
        now_ms,
        has_just_started: false,
    }
}

/// A quorum rule that needs responses from `needed_count` of the nodes in `owners`.
pub(crate) fn quorum_rule(owners: impl IntoIterator<Item = u64>, needed_count: usize) -> Quorum {
    Quorum {
        owners: owners.into_iter().map(NodeId).collect(),
        needed_count,
    }
}
