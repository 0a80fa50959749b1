//! Diagnostics tell operators what is wrong and why: alarms, logs, metrics, the timeline, crash reports and support
//! bundles. The [`supervisor`] watches the worker process from outside and explains its exit.

pub mod activity;
pub mod alarms;
pub mod ask_all;
pub mod availability;
pub mod blackbox;
pub mod bundle;
pub mod crashes;
pub mod doctor;
pub mod drill;
pub mod events;
pub mod health;
pub mod inside;
pub mod load;
pub mod logs;
pub mod mail;
pub mod rescue;
pub mod series;
pub mod shared;
pub mod snmp;
pub mod status;
pub mod supervisor;
pub mod support;
pub mod telemetry;
pub mod timeline;
pub mod top_clients;
