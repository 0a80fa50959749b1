//! Diagnostics tell operators what is wrong and why: alarms, logs, metrics, the timeline, crash
//! reports and support bundles. The [`supervisor`] watches the worker process from outside and
//! explains its exit.

pub mod activity;
pub mod alarms;
pub mod availability;
pub mod blackbox;
pub mod bundle;
pub mod contacts;
pub mod crashes;
pub mod doctor;
pub mod events;
pub mod health;
mod history;
pub mod inside;
pub mod logs;
pub mod mail;
pub mod recover;
pub mod reload;
pub mod rescue;
pub mod series;
pub mod shared;
pub mod skew;
pub mod snmp;
pub mod status;
pub mod summary;
pub mod supervisor;
pub mod support;
pub mod syslog;
pub mod timeline;
pub mod top_clients;
pub mod trends;
pub mod trial;
pub mod verdict;
