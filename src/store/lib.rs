//! The storage layer owns the data files. The journal (a write-ahead log) is the source of truth.
//! Once a record is durable there, it is applied to the index (an LSM tree), which serves reads.

// The upper bound on the timestamps in the keys that this node has generated.
pub mod appended;
pub mod cache_size;
pub mod clock;
pub mod crashes;
pub mod damage;
pub mod data_dir;
pub mod disk;
pub mod documents;
// The key ranges that the index may have lost.
pub mod gaps;
pub mod hints;
pub mod identity;
pub mod index;
pub mod journal;
pub mod log_file;
// This node's durable record of its replication progress.
pub mod marks;
// The durable state of the check for journals that have lost acknowledged writes.
pub mod memory;
pub mod partition;
pub mod repair;
// Detects directories and files that are removed while the node runs.
pub mod roots;
// The releases that this machine was upgraded to, one directory each.
pub mod slots;
pub mod space;
pub mod tasks;
