//! The control group uses Raft to order the commands of `proto::control`. A single node is a group
//! of one. [`consensus`] defines the interface for the layers above, and [`group`] implements it.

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
