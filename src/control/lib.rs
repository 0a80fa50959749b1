//! Implements the Raft group that replicates the cluster's metadata, such as buckets, users and
//! members. That metadata is called the control state. The Raft log holds the commands of
//! `proto::control`. A single node is a group of one voter. [`consensus`] defines the interface for
//! other crates, and [`group`] implements it.

pub mod consensus;
pub mod copy;
pub mod fork;
pub mod group;
pub mod lane;
pub mod level_mark;
pub mod log;
pub mod machine;
pub mod match_index;
pub mod message;
mod random;
pub mod recover;
pub mod snapshot;
mod task;
pub mod types;
