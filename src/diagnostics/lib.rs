//! Diagnostics tell operators what is wrong and why: alarms, logs, metrics, the event timeline,
//! crash reports and support bundles. The server runs in a worker process. Its parent process, the
//! [`supervisor`], monitors the worker and records why it exited.

pub mod activity;
pub mod alarms;
pub mod blackbox;
pub mod bundle;
pub mod contacts;
pub mod crashes;
pub mod doctor;
pub mod event_watcher;
pub mod health;
pub mod history;
pub mod inside;
mod latency;
pub mod log_search;
pub mod logs;
pub mod notifications;
pub mod recover;
pub mod reload;
pub mod rescue;
mod secrets;
pub mod shared;
pub mod skew;
pub mod status;
pub mod summary;
pub mod supervisor;
pub mod support;
pub mod timeline;
pub mod top_clients;
pub mod trial;
pub mod verdict;
