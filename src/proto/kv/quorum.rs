//! The state machines that read and write one key across its owners (replicas). They decide which
//! owners to contact, when enough owners have responded, and what the client receives. The
//! coordinating node runs one state machine for each client request.

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use ringfort_base::id::NodeId;

pub mod fanout;
pub mod read;
pub mod write;

/// The owners of a key. A key usually has three owners, which fit without a heap allocation.
pub type Owners = SmallVec<NodeId, 3>;

/// A quorum rule: a list of owners, and how many of them must respond.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quorum {
    /// The owners, in order of preference.
    pub owners: Vec<NodeId>,
    pub needed_count: usize,
}

impl Quorum {
    /// Whether `responders` includes at least `needed_count - allowed_shortfall` owners.
    /// `allowed_shortfall` is 0, except when a mutation test injects a bug for the simulator to
    /// catch.
    pub fn is_met(&self, responders: &[NodeId], allowed_shortfall: usize) -> bool {
        self.owners
            .iter()
            .filter(|owner| responders.contains(owner))
            .count()
            + allowed_shortfall
            >= self.needed_count
    }

    /// Whether enough owners remain if the `unavailable` owners never respond.
    pub fn can_be_met(&self, unavailable: &[NodeId]) -> bool {
        self.owners
            .iter()
            .filter(|owner| !unavailable.contains(owner))
            .count()
            >= self.needed_count
    }
}

/// The distinct owners of all rules, in order.
pub fn owners_of(rules: &[Quorum]) -> Owners {
    let mut owners = Owners::new();
    for owner in rules.iter().flat_map(|rule| &rule.owners) {
        if !owners.contains(owner) {
            owners.push(*owner);
        }
    }
    owners
}
