//! A queue's archive of dead (expired or permanently failed) jobs.
//!
//! A group of jobs is stored as one row, which has room for only a few dead jobs. Older ones move
//! to the archive, where each gets its own row in the same bucket. Indexes, counts and backups thus
//! treat an archived job like a dead job without a group.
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
/// How long an archived job is retained, counted from its death.
pub const RETENTION_DAYS: u64 = 30;

/// The key prefix of a group's archived jobs.
pub fn group_prefix(group: &str) -> String {
    format!("{ARCHIVE_KEY_PREFIX}{group}/")
}

pub fn job_key(id: &JobId) -> String {
    group_prefix(&id.row_key) + &String::from(id.tag)
}

/// The group of an archived job, or `None` for a key outside the archive.
pub fn group_of_key(key: &str) -> Option<&str> {
    Some(key.strip_prefix(ARCHIVE_KEY_PREFIX)?.rsplit_once('/')?.0)
}

/// Builds the archive row for a dead job.
pub fn archive_row(job: Job) -> QueueRow {
    let mut row = QueueRow {
        time_ms: job.death.map_or(0, |death| death.at_ms),
        dead_jobs: vec![job],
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

    /// A hash of the whole job. After a job is archived, it is evicted from its group only if this
    /// hash is unchanged. This protects a job that was meanwhile retried and died again: it stays
    /// until its new state is archived.
    pub fn fingerprint(&self) -> Tag {
        Tag(xxhash_rust::xxh3::xxh3_64(self.to_json().as_bytes()))
    }
}

impl QueueRow {
    /// The dead jobs that exceed the row's limits and must move to the archive. These are the
    /// oldest ones.
    pub fn jobs_to_archive(&self) -> &[Job] {
        let mut total_bytes = 0;
        let jobs_that_fit = self
            .dead_jobs
            .iter()
            .rev()
            .take(GROUP_DEAD_JOBS_MAX)
            .take_while(|job| {
                total_bytes += job.size_bytes();
                total_bytes <= GROUP_BYTES_MAX
            });
        self.dead_jobs
            .split_at(self.dead_jobs.len() - jobs_that_fit.count())
            .0
    }
}
