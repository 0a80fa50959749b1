//! Keys of a `strong` bucket are linearizable. Each key is its own instance of CASPaxos (Rystsov
//! 2018), so there is no leader and no log. `kv::strong` drives the state machines of these modules
//! in the server, and `tests/sim/node/strong.rs` drives them in the simulator.
//!
//! 1. In the prepare round, a [`proposer`] asks the key's *owners*, the nodes that store it, to
//!    promise a new ballot. From their responses, it takes the state with the highest accepted
//!    ballot.
//! 2. In the accept round, the proposer applies its [`operation`]s to that state. It asks the
//!    owners to accept the result, even if nothing changed.
//!
//! Both rounds need a majority of the owners. During rebalancing, a key has several lists of
//! owners, and a round needs a majority of each. A new owner may still lack the key's state, so the
//! prepare round also needs a quorum of the owners that have finished copying the data.
//!
//! An owner responds only with durable state. It refuses a request that has an outdated value for
//! either of these:
//! - the *epoch*, which rises when the owners change;
//! - the *purge floor*, which rises when tombstones are purged.
//!
//! There are two fast paths:
//! - A [`read`] needs only one round if a prepare quorum of owners hold the same accepted ballot
//!   and have promised nothing since.
//! - After a proposal is chosen, its node holds a [`promise`], which lets its next proposal skip
//!   the prepare round.
//!
//! [`crate::kv::strong`] defines the acceptor state that each owner stores.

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
    /// A majority of each list of owners. There are several lists only during rebalancing.
    pub write_quorums: Vec<Quorum>,
    /// A quorum of the owners that have finished copying the partition's data.
    pub read_quorum: Quorum,
}

impl PaxosQuorums {
    pub fn owners(&self) -> Owners {
        owners_of(&self.write_quorums)
    }

    /// Whether `responders` are enough for an accept round.
    fn can_accept(&self, responders: &[NodeId]) -> bool {
        self.write_quorums
            .iter()
            .all(|quorum| quorum.is_met(responders, 0))
    }

    /// Whether `responders` are enough for a prepare round or a one-round read.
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
