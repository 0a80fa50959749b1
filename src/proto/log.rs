//! The change log: every acknowledged change of a bucket reaches each of its sinks at least once. These are its decisions.
//! `node/sinks` drives them, and so does the simulator (`tests/sim/node/log.rs`).
//!
//! 1. Whoever mints a version also makes an [`entry`]: an immutable object in the key's partition, with the same owners. An
//!    owner counts for the write only if it holds both, also where a later write has replaced the value. A second round and
//!    a retry make an entry too. Hints, repair, handoff and refill move entries as they move any object.
//! 2. A new sink raises all epochs. So a write either ends before the sink's first copy reads its key, or begins again with an
//!    entry that names the sink.
//! 3. The first live owner of a partition sends what it holds ([`delivery`]), and saves its [`progress`] as an object.
//! 4. An entry is *done* when a saved progress shows that no sink needs it. Each owner then removes it by itself, again
//!    if a repair brings it back. No member needs to be up for that.

pub mod backlog;
pub mod change;
pub mod delivery;
pub mod entry;
pub mod pace;
pub mod progress;
pub mod request;
pub mod sink;
pub mod tally;
