//! The key-value service stores values in buckets. `requests` takes reads and writes, the `coordinator` asks the owners
//! of a key, and `replica` answers as an owner. Lists, imports, exports and backups build on them.

pub mod admission;
pub mod backup;
pub mod buckets;
pub(crate) mod catch_ups;
pub(crate) mod coordinator;
pub mod edits;
pub mod export;
pub mod import;
pub mod list;
pub(crate) mod replica;
pub mod requests;
