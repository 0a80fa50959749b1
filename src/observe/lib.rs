//! Pure state machines that turn observations into alarms, events, timeline entries, crash reports
//! and log records. The timeline is the stored history of events. The crate `diagnostics` supplies
//! the observations and acts on the results.
//!
//! Like `proto`, the crate of protocol state machines, this crate does no I/O and reads no clock.
//! It is separate from `proto` because the protocol simulator does not need it.

pub mod agree; // Checks that all nodes have the same Raft-replicated state.
pub mod alarm;
pub mod availability;
pub mod crash;
pub mod event;
pub mod figures; // The metrics that show what a node was doing before it failed.
pub mod flood; // Limits the rate of log lines.
pub mod logline;
#[cfg(test)]
mod migrate;
pub mod outcomes;
pub mod refusals;
pub mod rescue; // Decides whether a failing node restarts or serves a diagnostic console.
pub mod restarts;
pub mod timeline;
pub mod top_clients;
pub mod watchdog;
