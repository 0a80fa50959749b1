//! Diagnostics tell operators what is wrong and why: alarms, logs, metrics, the event timeline,
//! crash reports and support bundles. The server runs in a worker process. Its parent process, the
//! [`supervisor`], monitors the worker and records why it exited.

pub mod activity;
pub mod alarms;
// Replicates a node's logs to other machines.
pub mod blackbox;
pub mod bundle;
// Lists the network addresses that the machines may connect to.
pub mod contacts;
pub mod counters;
pub mod crashes;
pub mod doctor;
pub mod event_watcher;
pub mod health;
pub mod history;
// Reports a node's internal state: its process, threads, tasks, files and disk.
pub mod inside;
mod latency;
pub mod log_search;
pub mod logs;
pub mod notifications;
pub mod recover;
pub mod reload;
pub mod rescue;
mod secrets;
// Describes each component of the cluster's state, and how it is kept consistent.
pub mod shared;
// Measures how evenly a bucket's keys spread over the partitions.
pub mod skew;
pub mod status;
pub mod summary;
pub mod supervisor;
pub mod support;
pub mod timeline;
pub mod top_clients;
// Tests whether a group of settings, such as those for mail, works.
pub mod trial;
// Computes the cluster's overall health.
pub mod verdict;
