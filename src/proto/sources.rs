//! Sources: files that the cluster imports by a schedule.
//!
//! A source is a [task](crate::tasks) of the same name, which gives it its schedule, its lease and
//! its takeover. [`definition`] is what the user writes, [`state`] is the replicated part, and
//! [`guard`] decides whether a mirror may trust a file.

pub mod definition;
pub mod guard;
pub mod state;
#[cfg(test)]
mod tests;
