//! Runs a node's cluster protocols: membership, joining, partition assignment (the ring), partition
//! transfer (handoff), anti-entropy repair, and lost-write detection. This crate does the I/O; the
//! state machines in `proto::cluster` make the decisions.

pub mod announce;
mod cleanup;
pub mod durability;
pub mod find;
pub mod handoff;
pub mod invites;
pub mod join;
pub mod last_words;
pub mod links;
pub mod locate;
pub mod members;
mod notices;
pub mod peers;
pub mod plan;
pub mod redirect;
pub mod repair;
pub mod restart;
pub mod ring;
pub mod survival;
