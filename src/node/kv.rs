//! The key-value service stores values in buckets. `requests` takes reads and writes, the `coordinator` asks the owners
//! of a key, and `replica` answers as an owner. Lists, imports, exports and backups build on them.

pub mod admission;
pub mod backup;
pub mod buckets;
pub(in crate::node) mod catch_ups;
pub(in crate::node) mod coordinator;
pub mod edits;
pub mod export;
pub mod import;
pub mod list;
pub(in crate::node) mod replica;
pub mod requests;
