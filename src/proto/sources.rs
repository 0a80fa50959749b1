//! Sources: files that the cluster imports on a schedule.
//!
//! Each source runs as a [task](crate::tasks) of the same name, which provides scheduling, leases
//! and failover. [`definition`] holds the user's settings, and [`state`] holds the replicated
//! state.
//!
//! In *mirror* mode, an import also removes the keys that the file lacks. [`guard`] decides whether
//! a file is safe to mirror.

pub mod definition;
pub mod guard;
pub mod state;
#[cfg(test)]
mod tests;
