//! Runs a node's cluster protocols: membership, joining, partition assignment (the ring), partition
//! transfer (handoff), anti-entropy repair, and lost-write detection. This crate does the I/O; the
//! state machines in `proto::cluster` make the decisions.

pub mod announce;
mod cleanup;
pub mod durability;
// Reconnects to members whose addresses have changed.
pub mod find;
pub mod handoff;
pub mod invites;
pub mod join;
// Exit notices, which report to the peers why a process exits.
pub mod last_words;
pub mod links;
// Finds the nodes that store a key.
pub mod locate;
pub mod members;
mod notices;
pub mod peers;
pub mod plan;
pub mod redirect;
pub mod repair;
pub mod restart;
pub mod ring;
// Reports the cluster's fault tolerance.
pub mod survival;
