//! Facts about this build, and the environment variable that tells a worker process its supervisor.

pub const COMMIT: &str = env!("RINGFORT_COMMIT");

/// The target triple.
pub const TARGET: &str = env!("RINGFORT_TARGET");

/// `static`, or `dynamic` for a build that needs the C library of its system.
pub const LINKAGE: &str = env!("RINGFORT_LINKED");

/// The environment variable that marks a process as the worker (the process that serves requests),
/// and names the supervisor process that started it.
pub const WORKER_OF_VAR: &str = "RINGFORT_WORKER_OF";
