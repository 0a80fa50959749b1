//! Imports files into buckets, and exports buckets as files. Scheduled imports (sources) and
//! backups use this crate too.

pub mod export;
pub mod import;
