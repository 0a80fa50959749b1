//! A queue's archive holds the dead jobs (expired, or failed for good) that do not fit into the
//! stored row of their job group. Each such job gets its own row in the same bucket, so indexes,
//! counts and backups treat it like a dead job without a group.
//!
//! ```text
//! key = ~dead/GROUP/JOB
//! ```
//! A job is copied to the archive before it is evicted from its group, so a crash may duplicate it
//! but cannot lose it.

use super::id::{JobId, Tag};
use super::row::{Job, QueueRow};
use super::{GROUP_BYTES_MAX, GROUP_DEAD_JOBS_MAX};

pub const ARCHIVE_KEY_PREFIX: &str = "~dead/";
/// How long an archived job is kept, counted from its death.
pub const RETENTION_DAYS: u64 = 30;

/// The common prefix of the archive keys of a group's jobs.
pub fn prefix_of(group: &str) -> String {
    format!("{ARCHIVE_KEY_PREFIX}{group}/")
}

pub fn key_of(id: &JobId) -> String {
    prefix_of(&id.key) + &String::from(id.job)
}

/// The group of an archived job, or `None` for a key outside the archive.
pub fn group_of(key: &str) -> Option<&str> {
    Some(key.strip_prefix(ARCHIVE_KEY_PREFIX)?.rsplit_once('/')?.0)
}

/// The archive row that holds only this dead job.
pub fn row_of(job: Job) -> QueueRow {
    let mut row = QueueRow {
        at: job.death.map_or(0, |death| death.at),
        dead: vec![job],
        ..QueueRow::default()
    };
    row.update_derived_fields();
    row
}

pub fn has_expired(died_ms: u64, now_ms: u64) -> bool {
    now_ms.saturating_sub(died_ms) >= RETENTION_DAYS * 86_400_000
}

impl Job {
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// A hash of the whole job. It changes if the job is retried and dies again, so a delayed
    /// eviction cannot remove the newer dead job.
    pub fn fingerprint(&self) -> Tag {
        Tag(xxhash_rust::xxh3::xxh3_64(self.to_json().as_bytes()))
    }
}

impl QueueRow {
    /// The oldest dead jobs, which exceed the row's limits and so must move to the archive.
    pub fn jobs_to_archive(&self) -> &[Job] {
        let mut bytes = 0;
        let jobs_that_fit = self
            .dead
            .iter()
            .rev()
            .take(GROUP_DEAD_JOBS_MAX)
            .take_while(|job| {
                bytes += job.bytes();
                bytes <= GROUP_BYTES_MAX
            });
        self.dead
            .split_at(self.dead.len() - jobs_that_fit.count())
            .0
    }
}
