//! The change log delivers every acknowledged change of a bucket to each of the bucket's sinks
//! (external consumers) at least once. This module has the state machines, without I/O.
//! `features::sinks` drives them, and so does the simulator (`tests/sim/node/log.rs`).
//!
//! 1. The node that creates a new version of a key also creates an [`entry`]: an immutable object
//!    in the key's partition, with the same owners (replica nodes). An owner counts towards the
//!    write's quorum only if it holds both the version and the entry, even if a later write has
//!    replaced the value. If the write needs a second round, or is retried, that attempt creates
//!    its own entry. Hinted handoff, repair, partition handoff and recovery move entries like any
//!    other object.
//! 2. Adding a sink raises the epoch (configuration version) of every partition, which restarts the
//!    writes in progress. So a write either ends before the sink's initial copy of the bucket reads
//!    the key, or restarts with an entry that is addressed to the sink.
//! 3. The first live owner of a partition sends the entries that it holds ([`delivery`]), and saves
//!    its [`progress`] as an object.
//! 4. An entry is *done* when the saved progress shows that no sink needs it. Each owner then
//!    removes the entry on its own, even if all other members are down, and removes it again if a
//!    repair brings it back.

pub mod backlog;
pub mod change;
pub mod delivery;
pub mod entry;
pub mod pace;
pub mod progress;
pub mod request;
pub mod sink;
pub mod tally;
