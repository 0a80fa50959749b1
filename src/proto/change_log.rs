//! The change log delivers every acknowledged change of a bucket to each of the bucket's sinks
//! (external consumers) at least once. This module has the state machines, without I/O.
//! `features::sinks` drives them, and so does the simulator (`tests/sim/node/log.rs`).
//!
//! 1. The node that creates a new version of a key also creates a log [`entry`]. Each further
//!    attempt or round of the write creates another. An entry is an immutable object in the key's
//!    partition, so it is replicated like any other. An owner (replica) counts towards the write's
//!    quorum only once it has stored both the version and the entry. It stores the entry even if a
//!    later write has already replaced the version.
//! 2. A new sink receives an initial copy of the bucket. Adding the sink raises the configuration
//!    epoch of every partition, which restarts the writes in progress. The sink thus misses no
//!    write: a finished write is in the copy, and a restarted write creates an entry for the sink.
//! 3. A partition's first live owner sends the partition's entries to the sinks ([`delivery`]). It
//!    saves the delivery [`progress`] as another stored object.
//! 4. An entry is *removable* once the saved progress shows that no sink needs it. Each owner
//!    removes such entries independently, even if all other nodes are down. If a repair restores a
//!    removed entry, the owner removes it again.

pub mod backlog;
pub mod change;
pub mod delivery;
pub mod entry;
pub mod pace;
pub mod progress;
pub mod request;
pub mod sink;
pub mod tally;
