//! Lets a node skip the Paxos prepare round if its previous proposal for the key was chosen
//! (Rystsov 2018, ADR 48).
//!
//! Ballots sort by timestamp, then by actor (a node and its incarnation), then by counter. So no
//! other proposer's ballot can lie between two ballots that differ only in their counter. A replica
//! that accepts a ballot has therefore implicitly promised the same ballot with a higher counter.
//! This promise is not stored, so reads do not mistake it for a proposal in progress.

use crate::kv::causal::Actor;
use crate::kv::object::Object;
use crate::kv::strong::cell::{self, Ballot, Cell};
use crate::mutant::Mutant;

/// Records that a majority has accepted `ballot`, and under which epoch and purge floor. The epoch
/// rises when the key's owners change. The purge floor rises when tombstones are purged.
///
/// A node holds a promise only in memory. It discards the promise when it starts another proposal
/// for the key, because that proposal may change the key's state even if it times out.
#[derive(Debug, Clone)]
pub struct Promise {
    pub ballot: Ballot,
    pub epoch: u64,
    pub purge_floor: u64,
}

impl Promise {
    /// Creates a promise for a new key whose name this node has just generated at random, so that
    /// no other request will create the key.
    ///
    /// Such a key needs no prepare round. That round looks for a value that was chosen under a
    /// lower ballot, but nobody else has written one. A lower ballot cannot overwrite this node's
    /// value either, because an owner that has accepted the value rejects lower ballots.
    pub fn for_unused_key((epoch, purge_floor): (u64, u64)) -> Self {
        Self {
            ballot: Ballot::ZERO,
            epoch,
            purge_floor,
        }
    }

    /// If the promise is still valid, returns the cell (the key's Paxos state) on which the next
    /// proposal may build. `local_copy` is this node's replica of the key.
    ///
    /// Skipping the prepare round is safe even if another node has proposed in the meantime: the
    /// owners then store a higher ballot, and reject this node's proposal. Two changes can defeat
    /// that check, so each invalidates the promise:
    ///
    /// - The purge floor changes. A purge can erase the higher ballot.
    /// - The epoch changes. New owners may not know that the purge floor has risen.
    pub fn into_base_cell(
        self,
        local_copy: Option<&Object>,
        actor: Actor,
        (epoch, purge_floor): (u64, u64),
    ) -> Option<Cell> {
        let is_local_ballot = self.ballot == Ballot::ZERO || actor == self.ballot.dot.actor;
        let is_valid = cell::settled_ballot(local_copy) == Some(self.ballot)
            && (is_local_ballot || Mutant::PromiseOutlivesARestart.is_on())
            && (epoch == self.epoch || Mutant::PromiseOutlivesItsEpoch.is_on())
            && (purge_floor == self.purge_floor || Mutant::PromiseOutlivesAPurge.is_on());
        is_valid.then(|| Cell::from_object(local_copy))
    }
}
