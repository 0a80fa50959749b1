//! Imports files into buckets, and exports buckets as files. Sources and backups build on both.

pub mod export;
pub mod import;
