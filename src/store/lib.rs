//! The storage layer owns the data files. The journal (a write-ahead log) is the source of truth.
//! Once a record is durable there, it is applied to the index (an LSM tree), which serves reads.

pub mod appended;
pub mod cache_size;
pub mod clock;
pub mod crashes;
pub mod damage;
pub mod data_dir;
pub mod disk;
pub mod documents;
pub mod gaps;
pub mod hints;
pub mod identity;
pub mod index;
pub mod journal;
pub mod log_file;
pub mod marks;
pub mod memory;
pub mod partition;
pub mod repair;
pub mod roots;
pub mod slots;
pub mod space;
pub mod tasks;
