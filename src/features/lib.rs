//! The features beyond plain key-value access, such as queues and files. Each feature is a struct
//! that builds on the `runtime` and `kv` crates. The features share one crate because three of them
//! call each other: [`tasks`], [`sources`] and [`sinks`].

pub mod app_jobs;
pub mod cache;
// Connects to another site.
pub mod dialer;
// Configuration documents, whose versions take effect at scheduled times.
pub mod documents;
// Finds the stored rows whose due time has passed.
pub mod due;
mod errors;
pub mod files;
pub mod fleets;
pub mod indexes;
pub mod kv_requests;
pub mod presence;
pub mod queues;
// The lock service. A register is a bucket of locks.
pub mod register;
// Delivers the changes of buckets to external systems.
pub mod sinks;
// Replication to a second site, which is another cluster.
pub mod site;
// Scheduled imports of files into buckets.
pub mod sources;
// A second cluster that follows this one, and can take over.
pub mod standby;
pub mod task_action;
pub mod task_view;
pub mod tasks;
pub mod topics;
pub mod watch;
