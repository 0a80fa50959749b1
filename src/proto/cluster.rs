//! State machines without I/O for membership, partition ownership changes, handoff, anti-entropy
//! and tombstone purging. The `cluster` crate drives them.

pub mod address;
pub mod clock;
pub mod durability;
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
pub mod time;
