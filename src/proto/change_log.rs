//! The change log delivers every acknowledged change of a bucket to each of its sinks at least
//! once. `features::sinks` drives these cores, and so does the simulator (`tests/sim/node/log.rs`).
//!
//! 1. The node that mints a version also creates an [`entry`]: an immutable object in the key's
//!    partition, with the same owners. An owner counts for the write only if it holds both, even if
//!    a later write has replaced the value. A second round and a retry create an entry too. Hints,
//!    repair, handoff and refill move entries like any object.
//! 2. A new sink raises all epochs. So a write either ends before the sink's first copy reads its
//!    key, or restarts with an entry that names the sink.
//! 3. The first live owner of a partition sends what it holds ([`delivery`]), and saves its
//!    [`progress`] as an object.
//! 4. An entry is *done* when a saved progress shows that no sink needs it. Each owner then removes
//!    it independently, and again if a repair brings it back. No other member needs to be up for
//!    that.

pub mod backlog;
pub mod change;
pub mod delivery;
pub mod entry;
pub mod pace;
pub mod progress;
pub mod request;
pub mod sink;
pub mod tally;
