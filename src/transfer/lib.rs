//! Imports files into buckets, and exports buckets as files. Backups and sources also use this
//! crate. A source is a task that fetches and imports a file on a schedule.

pub mod export;
pub mod import;
