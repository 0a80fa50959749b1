//! Lets the node whose proposal was chosen skip the first round of its next one (Rystsov 2018, ADR 48).
//!
//! Ballots sort by stamp, then by actor, then by counter. No rival's ballot lies between two that differ only in their
//! counter, so an owner that accepts a ballot has also promised that actor's next one. The owner stores nothing more,
//! and a read sees no pending promise.

use super::cell::{self, Ballot, Cell};
use crate::kv::causal::Actor;
use crate::kv::object::Object;
use crate::mutant::Mutant;

/// A majority has accepted `ballot` in this epoch and at this purge floor.
///
/// The driver keeps it only in memory, and removes it whenever it starts a proposal for the key. That proposal may be
/// chosen even if it times out, so a later one must not build on the same state.
#[derive(Debug, Clone)]
pub struct Promise {
    pub ballot: Ballot,
    pub epoch: u64,
    pub floor: u64,
}

impl Promise {
    /// Returns the cell on which a proposal may build without a first round. `held` is this node's copy of the key.
    ///
    /// A purge removes the ballots that would reject a stale proposal. Only the floor stops it then, and the owners of a
    /// later epoch do not know that floor.
    #[must_use]
    pub fn redeem(self, held: &Object, actor: Actor, (epoch, floor): (u64, u64)) -> Option<Cell> {
        let is_valid = cell::settled(Some(held)) == Some(self.ballot)
            && (actor == self.ballot.dot.actor || Mutant::PromiseOutlivesARestart.is_on())
            && (epoch == self.epoch || Mutant::PromiseOutlivesItsEpoch.is_on())
            && (floor == self.floor || Mutant::PromiseOutlivesAPurge.is_on());
        is_valid.then(|| Cell::of(Some(held)))
    }
}
