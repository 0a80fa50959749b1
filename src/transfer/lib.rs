//! Imports files into buckets, and exports buckets as files. Backups use this crate too, and so do
//! sources, which are tasks that fetch and import a file on a schedule.

pub mod export;
pub mod import;
