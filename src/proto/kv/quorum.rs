//! The quorum cores read and write one key across its owners. They decide which owners get a
//! request, when enough have responded, and what the client receives. Each request has its own
//! core, owned by its coordinator.

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use ringfort_base::id::NodeId;

pub mod fanout;
pub mod read;
pub mod write;

/// Owners of a key. The usual three need no allocation.
pub type Owners = SmallVec<NodeId, 3>;

/// A rule that requires `need` of these owners.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quorum {
    /// The owners, in order of preference.
    pub owners: Vec<NodeId>,
    pub need: usize,
}

impl Quorum {
    /// Whether `by` includes enough owners. `less` lowers the requirement, and only mutants use it.
    pub fn is_met(&self, by: &[NodeId], less: usize) -> bool {
        self.owners
            .iter()
            .filter(|owner| by.contains(owner))
            .count()
            + less
            >= self.need
    }

    /// Whether enough owners remain without these.
    pub fn can_be_met(&self, without: &[NodeId]) -> bool {
        self.owners
            .iter()
            .filter(|owner| !without.contains(owner))
            .count()
            >= self.need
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
