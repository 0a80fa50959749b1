//! Runs membership, joining, ring changes, handoff, repair and the durability check. This crate
//! does their I/O; the state machines in `proto::cluster` make the decisions.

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
