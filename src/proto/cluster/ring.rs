//! The ring assigns partitions to nodes. Its modules map a partition to its owners (replicas), and
//! change the owners without letting a read miss an acknowledged write. See
//! `docs/internals/ownership.md`. [`crate::kv::partition`] maps a key to its partition.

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
