//! Keys of a `strong` bucket are linearizable. Each key is its own instance of CASPaxos (Rystsov
//! 2018), so there is no leader and no log. `kv::strong` drives these state machines, and the
//! simulator does the same in `tests/sim/node/strong.rs`.
//!
//! 1. A [`proposer`] asks the owners (the key's replicas) to promise a new ballot in the first
//!    round, and takes the state with the highest accepted ballot.
//! 2. In the second round, the proposer applies its [`operation`]s to that state and asks the
//!    owners to accept the result, even if nothing changed.
//! 3. Both rounds need a majority of the owners. During rebalancing a key has several lists of
//!    owners, and each list needs a majority. The first round also needs a quorum of the owners
//!    that have finished copying the data. Every message carries the proposal's epoch (a number
//!    that rises when the owners change) and purge floor (a number that rises when tombstones are
//!    purged). An owner refuses a message in which either is outdated, and responds only with
//!    durable state.
//! 4. A [`read`] needs one round if such a majority holds the same accepted ballot and has promised
//!    nothing since.
//! 5. After a proposal is chosen, its node holds a [`promise`], with which the node's next proposal
//!    skips the first round.
//!
//! [`crate::kv::strong`] defines what an owner holds.

pub mod operation;
pub mod promise;
pub mod proposer;
pub mod read;
pub mod wire;

use crate::kv::quorum::{Owners, Quorum, owners_of};
use ringfort_base::id::NodeId;

/// The quorums of a key's partition in one epoch.
#[derive(Debug, Clone)]
pub struct PaxosQuorums {
    /// A majority of each list of owners.
    pub write_quorums: Vec<Quorum>,
    /// A quorum of the synced owners, which have copied everything that was accepted before they
    /// became owners.
    pub read_quorum: Quorum,
}

impl PaxosQuorums {
    pub fn owners(&self) -> Owners {
        owners_of(&self.write_quorums)
    }

    /// Whether these owners are enough for a second (accept) round.
    fn can_accept(&self, responders: &[NodeId]) -> bool {
        self.write_quorums
            .iter()
            .all(|quorum| quorum.is_met(responders, 0))
    }

    /// Whether these owners are enough for a first (prepare) round or a one-round read.
    pub fn can_read(&self, responders: &[NodeId]) -> bool {
        self.can_accept(responders) && self.read_quorum.is_met(responders, 0)
    }

    fn owners_except(&self, excluded: &[NodeId]) -> Owners {
        self.owners()
            .into_iter()
            .filter(|owner| !excluded.contains(owner))
            .collect()
    }
}
