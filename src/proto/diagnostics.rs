//! The diagnostic cores turn observations into alarms, events, timeline entries, crash reports and log records.
//! The crate `diagnostics` drives them.

pub mod agree;
pub mod alarm;
pub mod availability;
pub mod crash;
pub mod dates;
pub mod diagnosis;
pub mod event;
pub mod figures;
pub mod flood;
pub mod logline;
pub mod mentions;
pub mod old_quotes;
pub mod outcomes;
pub mod refusals;
pub mod rescue;
pub mod restarts;
pub mod shared;
pub mod timeline;
pub mod top_clients;
pub mod watchdog;
