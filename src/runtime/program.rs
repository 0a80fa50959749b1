//! Facts about this build, and how its processes know each other.

/// The commit it was built from.
pub const COMMIT: &str = env!("RINGFORT_COMMIT");

/// What it was built for.
pub const TARGET: &str = env!("RINGFORT_TARGET");

/// `static`, or `dynamic` for a build that needs the C library of its system.
pub const LINKED: &str = env!("RINGFORT_LINKED");

/// Tells a process that it is the worker, and of which supervisor.
pub const WORKER_OF: &str = "RINGFORT_WORKER_OF";
