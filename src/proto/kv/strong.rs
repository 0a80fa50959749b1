//! The stored form of a strongly consistent ("strong") key. [`crate::paxos`] implements the
//! protocol that writes such a key.
//!
//! Each replica holds a [`cell`]: the key's Paxos acceptor state, stored as an ordinary object.
//! Merging two cells takes the higher promised ballot and the higher accepted ballot. Copying the
//! object to another replica thus transfers the promise along with the value. So hinted handoff,
//! repair and rebalancing need no special case for strong keys.

pub mod cell;
pub mod outbox;
