//! Pure state machines that turn observations into alarms, events, timeline entries, crash reports
//! and log records. The timeline is the stored history of events. The crate `diagnostics` supplies
//! the observations and acts on the results.
//!
//! Like `proto`, the crate of protocol state machines, this crate does no I/O and reads no clock.
//! It is separate from `proto` because the protocol simulator does not need it.

pub mod agree;
pub mod alarm;
pub mod availability;
pub mod crash;
pub mod event;
pub mod figures;
pub mod flood;
pub mod logline;
#[cfg(test)]
mod migrate;
pub mod outcomes;
pub mod refusals;
pub mod rescue;
pub mod restarts;
pub mod timeline;
pub mod top_clients;
pub mod watchdog;
