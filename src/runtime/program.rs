//! Constants that describe this build, and the environment variable that identifies a worker
//! process.

pub const COMMIT: &str = env!("RINGFORT_COMMIT");

/// The target triple.
pub const TARGET: &str = env!("RINGFORT_TARGET");

/// `static`, or `dynamic` for a build that needs the C library of its system.
pub const LINKAGE: &str = env!("RINGFORT_LINKED");

/// The environment variable that the supervisor process sets for its worker (the process that
/// serves requests). The value identifies the supervisor.
pub const SUPERVISOR_ID_VAR: &str = "RINGFORT_WORKER_OF";
