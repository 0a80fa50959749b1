//! Keys of a `strong` bucket are linearizable. Each key is its own instance of CASPaxos (Rystsov
//! 2018), so there is no leader and no log. `kv::strong` drives these cores, and the simulator does
//! the same in `tests/sim/node/strong.rs`.
//!
//! 1. A [`proposer`] asks the owners to promise a new ballot, and takes the state with the highest
//!    accepted ballot.
//! 2. It applies its [`operation`]s to that state and has the owners accept the result, also if
//!    nothing changed.
//! 3. Both rounds need a majority of every list of owners, and the first one also of the synced
//!    owners. Both use one epoch and one purge floor, which the driver sends along; an owner
//!    refuses older ones, and answers only what is durable.
//! 4. A [`read`] needs one round if such a majority holds the same accepted ballot and has promised
//!    nothing since.
//! 5. A chosen proposal leaves its node a [`promise`], with which the next proposal skips the first
//!    round.
//!
//! [`crate::kv::strong`] defines what an owner holds.

pub mod operation;
pub mod promise;
pub mod proposer;
pub mod read;
pub mod wire;

use crate::kv::quorum::{Owners, Quorum, owners_of};
use ringfort_base::id::NodeId;

/// The quorums of one epoch.
#[derive(Debug, Clone)]
pub struct Rules {
    /// A majority of each list of owners.
    pub writes: Vec<Quorum>,
    /// A quorum of the synced owners, which hold all that was accepted before their list took
    /// effect.
    pub reads: Quorum,
}

impl Rules {
    pub fn owners(&self) -> Owners {
        owners_of(&self.writes)
    }

    fn can_accept(&self, by: &[NodeId]) -> bool {
        self.writes.iter().all(|rule| rule.is_met(by, 0))
    }

    /// Whether these owners are enough for a first round.
    pub fn can_read(&self, by: &[NodeId]) -> bool {
        self.can_accept(by) && self.reads.is_met(by, 0)
    }

    fn without(&self, excluded: &[NodeId]) -> Owners {
        self.owners()
            .into_iter()
            .filter(|owner| !excluded.contains(owner))
            .collect()
    }
}
