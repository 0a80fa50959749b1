//! The stored form of a strongly consistent ("strong") key. [`crate::paxos`] has the protocol that
//! changes it.
//!
//! Each replica holds a [`cell`]: the key's Paxos state, stored as an ordinary object. Merging two
//! cells takes the higher promised ballot and the higher accepted ballot. So the mechanisms that
//! copy objects between replicas, such as hinted handoff, repair and rebalancing, carry promises as
//! well as values.

pub mod cell;
pub mod outbox;
