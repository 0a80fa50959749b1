//! The ring places partitions on nodes. Its modules map a partition to its owners, and change
//! owners so that no read misses an acked write (docs/internals/ownership.md).
//! [`crate::kv::partition`] maps a key to its partition.

pub mod claim;
#[cfg(test)]
pub(crate) mod fixtures;
pub mod health;
pub mod layout;
pub mod numbers;
mod per_partition;
pub mod plan;
pub mod sources;
pub mod survives;
pub mod transition;
pub mod what_if;
