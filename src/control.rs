//! A Raft group orders the commands of `proto::control`; a single node is a group of one. The trait is what
//! the floors above see.

pub mod consensus;
pub mod group;
pub mod lane;
pub mod log;
pub mod machine;
pub mod match_index;
pub mod message;
pub mod recover;
pub mod snapshot;
pub mod types;
