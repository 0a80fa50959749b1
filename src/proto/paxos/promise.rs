//! Lets the node whose proposal was chosen skip the prepare round of its next proposal (Rystsov
//! 2018, ADR 48).
//!
//! Ballots sort by timestamp, then by actor, then by counter. No other proposer's ballot lies
//! between two ballots that differ only in their counter, so an owner that accepts a ballot has
//! implicitly promised that actor's next ballot. The owner stores nothing more, and a read sees no
//! pending promise.

use crate::kv::causal::Actor;
use crate::kv::object::Object;
use crate::kv::strong::cell::{self, Ballot, Cell};
use crate::mutant::Mutant;

/// Records that a majority has accepted `ballot` under this layout epoch and this purge floor (a
/// number that rises when tombstones are purged).
///
/// The driver keeps the promise only in memory, and removes it whenever it starts a proposal for
/// the key. That proposal may be chosen even if it times out, so a later proposal must not build on
/// the same state.
#[derive(Debug, Clone)]
pub struct Promise {
    pub ballot: Ballot,
    pub epoch: u64,
    pub purge_floor: u64,
}

impl Promise {
    /// The promise for a key that this node has just generated at random, and that no other request
    /// will create.
    ///
    /// The prepare round exists to find what lower ballots have chosen. For such a key, they can
    /// only have confirmed that it is absent, because an owner that holds its value rejects them.
    pub fn of_unused_key((epoch, purge_floor): (u64, u64)) -> Self {
        Self {
            ballot: Ballot::ZERO,
            epoch,
            purge_floor,
        }
    }

    /// Returns the cell on which a proposal may build without a prepare round, if the promise is
    /// still valid. `local_copy` is this node's copy of the key.
    ///
    /// A purge removes the ballots that would reject a stale proposal. Only the purge floor stops
    /// such a proposal then, and the owners of a later epoch do not know that floor.
    pub fn redeem(
        self,
        local_copy: Option<&Object>,
        actor: Actor,
        (epoch, purge_floor): (u64, u64),
    ) -> Option<Cell> {
        let is_own = self.ballot == Ballot::ZERO || actor == self.ballot.dot.actor;
        let is_valid = cell::settled_ballot(local_copy) == Some(self.ballot)
            && (is_own || Mutant::PromiseOutlivesARestart.is_on())
            && (epoch == self.epoch || Mutant::PromiseOutlivesItsEpoch.is_on())
            && (purge_floor == self.purge_floor || Mutant::PromiseOutlivesAPurge.is_on());
        is_valid.then(|| Cell::of(local_copy))
    }
}
