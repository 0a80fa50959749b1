//! Lets the node whose proposal was chosen skip the first round of its next one (Rystsov 2018, ADR
//! 48).
//!
//! Ballots sort by stamp, then by actor, then by counter. No rival's ballot lies between two that
//! differ only in their counter, so an owner that accepts a ballot has also promised that actor's
//! next one. The owner stores nothing more, and a read sees no pending promise.

use crate::kv::causal::Actor;
use crate::kv::object::Object;
use crate::kv::strong::cell::{self, Ballot, Cell};
use crate::mutant::Mutant;

/// A majority has accepted `ballot` in this epoch and at this purge floor.
///
/// The driver keeps it only in memory, and removes it whenever it starts a proposal for the key.
/// That proposal may be chosen even if it times out, so a later one must not build on the same
/// state.
#[derive(Debug, Clone)]
pub struct Promise {
    pub ballot: Ballot,
    pub epoch: u64,
    pub floor: u64,
}

impl Promise {
    /// The promise for a key that this node has just drawn at random, and that no other request
    /// will create.
    ///
    /// A first round serves to find what lower ballots have chosen. Here they can only have
    /// confirmed that the key is absent: an owner that holds its value rejects them.
    pub fn of_unused_key((epoch, floor): (u64, u64)) -> Self {
        Self {
            ballot: Ballot::ZERO,
            epoch,
            floor,
        }
    }

    /// Returns the cell on which a proposal may build without a first round. `held` is this node's
    /// copy of the key.
    ///
    /// A purge removes the ballots that would reject a stale proposal. Only the floor stops it
    /// then, and the owners of a later epoch do not know that floor.
    pub fn redeem(
        self,
        held: Option<&Object>,
        actor: Actor,
        (epoch, floor): (u64, u64),
    ) -> Option<Cell> {
        let is_own = self.ballot == Ballot::ZERO || actor == self.ballot.dot.actor;
        let is_valid = cell::settled(held) == Some(self.ballot)
            && (is_own || Mutant::PromiseOutlivesARestart.is_on())
            && (epoch == self.epoch || Mutant::PromiseOutlivesItsEpoch.is_on())
            && (floor == self.floor || Mutant::PromiseOutlivesAPurge.is_on());
        is_valid.then(|| Cell::of(held))
    }
}
