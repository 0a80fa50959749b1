//! State machines without I/O for membership, partition ownership changes, handoff, anti-entropy
//! and tombstone purging. The `cluster` crate drives them.

pub mod address;
// Decides how far to trust the wall clock when removing expired values.
pub mod clock;
pub mod durability;
// Anti-entropy: finds and repairs differences between replicas.
pub mod exchange;
pub mod handoff;
pub mod invite;
pub mod join;
pub mod member;
pub mod merkle;
pub mod purge;
pub mod redirect;
pub mod ring;
pub mod summary;
// Derives the cluster's time from the nodes' wall clocks.
pub mod time;
