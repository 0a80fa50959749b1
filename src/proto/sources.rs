//! Sources: files that the cluster imports on a schedule.
//!
//! A source is a [task](crate::tasks) of the same name, which provides scheduling, leases and
//! failover. [`definition`] is what the user writes, [`state`] is the replicated part, and
//! [`guard`] decides whether a file is safe to mirror, which includes removing the keys that it
//! lacks.

pub mod definition;
pub mod guard;
pub mod state;
#[cfg(test)]
mod tests;
