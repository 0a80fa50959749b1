//! Lets the node whose Paxos proposal was chosen skip the prepare round of its next proposal
//! (Rystsov 2018, ADR 48).
//!
//! Ballots sort by timestamp, then by actor (a node and its incarnation), then by counter. No other
//! proposer's ballot lies between two ballots that differ only in their counter, so an owner
//! (replica) that accepts a ballot has implicitly promised that actor's next ballot. The owner
//! stores nothing more, and a read sees no pending promise.

use crate::kv::causal::Actor;
use crate::kv::object::Object;
use crate::kv::strong::cell::{self, Ballot, Cell};
use crate::mutant::Mutant;

/// Records that a majority has accepted `ballot` under this epoch (a number that rises when the
/// key's owners change) and this purge floor (a number that rises when tombstones are purged).
///
/// The proposer's caller keeps the promise only in memory, and removes it whenever it starts a
/// proposal for the key. That proposal may be chosen even if it times out, so a later proposal must
/// not build on the same state.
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
    /// The prepare round exists to find what lower ballots have chosen. For an unused key, a lower
    /// ballot can only have chosen "absent": once an owner has accepted this node's value, it
    /// rejects lower ballots.
    pub fn of_unused_key((epoch, purge_floor): (u64, u64)) -> Self {
        Self {
            ballot: Ballot::ZERO,
            epoch,
            purge_floor,
        }
    }

    /// Returns the cell (the key's Paxos state) on which a proposal may build without a prepare
    /// round, if the promise is still valid. `local_copy` is this node's copy of the key.
    ///
    /// A purge removes the ballots that would reject a stale proposal. After that, only the purge
    /// floor stops such a proposal, and the owners of a later epoch do not know that floor. So the
    /// promise is valid only while both the epoch and the floor are unchanged.
    pub fn redeem(
        self,
        local_copy: Option<&Object>,
        actor: Actor,
        (epoch, purge_floor): (u64, u64),
    ) -> Option<Cell> {
        let is_own_ballot = self.ballot == Ballot::ZERO || actor == self.ballot.dot.actor;
        let is_valid = cell::settled_ballot(local_copy) == Some(self.ballot)
            && (is_own_ballot || Mutant::PromiseOutlivesARestart.is_on())
            && (epoch == self.epoch || Mutant::PromiseOutlivesItsEpoch.is_on())
            && (purge_floor == self.purge_floor || Mutant::PromiseOutlivesAPurge.is_on());
        is_valid.then(|| Cell::of(local_copy))
    }
}
