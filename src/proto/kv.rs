//! The I/O-free logic of the key-value store. These modules define keys, buckets and stored
//! objects. They also merge concurrent writes, evaluate quorums, and merge the key listings of
//! several replicas. The crate `kv` performs the I/O for them.

pub mod backup;
pub mod bucket;
pub mod causal;
pub mod embed;
#[cfg(test)]
pub(crate) mod fixtures;
pub mod forward;
pub mod increment;
pub mod index;
pub mod key;
pub mod map;
pub mod object;
pub mod partition;
pub mod pointer;
pub mod quorum;
pub mod rows;
pub mod strong;
pub mod wire;
