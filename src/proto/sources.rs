//! Sources: files that the cluster imports on a schedule.
//!
//! A source is a [task](crate::tasks) of the same name, which provides scheduling, leases and
//! failover. [`definition`] is what the user writes, [`state`] is what the cluster replicates about
//! a source, and [`guard`] decides whether a file is safe to mirror. Mirroring stores the file's
//! rows and also removes the keys that the file lacks.

pub mod definition;
pub mod guard;
pub mod state;
#[cfg(test)]
mod tests;
