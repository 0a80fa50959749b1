//! The job ids and receipts that clients see. A worker gets a receipt when it *takes* (leases) a
//! job.
//!
//! All jobs of a group are stored in one row. Ids and receipts include that row's key, so a request
//! need not name the group as well.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{GROUP_NAME_BYTES_MAX, UNGROUPED_PREFIX};
use crate::kv::causal::Dot;
use crate::kv::object::Stamp;
use ringfort_base::codec;

/// A 64-bit identifier or hash. As the id of a job or of a take, it is normally a hash of the row
/// version in which the job was enqueued or taken. In JSON, a tag is a hex string, because JSON
/// numbers cannot safely hold 64 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "&str", into = "String")]
pub struct Tag(pub u64);

impl Tag {
    pub fn from_version(stamp: Stamp, Dot { actor, counter }: Dot) -> Self {
        let parts = [stamp.0, actor.node.0, actor.incarnation.0, counter].map(u64::to_le_bytes);
        Self(xxhash_rust::xxh3::xxh3_64(parts.as_flattened()))
    }
}

impl TryFrom<&str> for Tag {
    type Error = &'static str;

    fn try_from(text: &str) -> Result<Self, Self::Error> {
        match u64::from_str_radix(text, 16) {
            Ok(number) if text.len() == 16 => Ok(Self(number)),
            _ => Err("not 16 hexadecimal digits"),
        }
    }
}

impl From<Tag> for String {
    fn from(tag: Tag) -> Self {
        format!("{:016x}", tag.0)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobId {
    pub tag: Tag,
    /// The key of the job's row: the name of its group, or a generated key if it has no group.
    pub row_key: String,
}

/// Identifies one take of a job. The worker sends it back when it reports on the job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Receipt {
    pub take_id: Tag,
    pub job_id: JobId,
}

/// The running job on whose behalf a request is made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningJob {
    /// The job's queue. It is known only if the job runs in the deployed app, rather than in an
    /// external worker.
    pub queue: Option<String>,
    pub id: JobId,
}

impl RunningJob {
    /// Whether `group` in `queue` is this job's own group, whose other jobs must wait until this
    /// job ends. If the job's queue is unknown, only the group names are compared.
    pub fn blocks_group(&self, queue: &str, group: Option<&str>) -> bool {
        group == Some(&self.id.row_key)
            && self
                .queue
                .as_ref()
                .is_none_or(|job_queue| job_queue == queue)
    }
}

impl JobId {
    pub fn parse(text: &str) -> Option<Self> {
        let (job_hex, row_key) = text.split_once('.')?;
        let row_key = String::from_utf8(codec::from_base64url(row_key)?).ok()?;
        (1..=GROUP_NAME_BYTES_MAX)
            .contains(&row_key.len())
            .then_some(Self {
                tag: job_hex.try_into().ok()?,
                row_key,
            })
    }

    pub fn group(&self) -> Option<&str> {
        (!self.row_key.starts_with(UNGROUPED_PREFIX)).then_some(&self.row_key)
    }
}

impl Receipt {
    pub fn parse(text: &str) -> Option<Self> {
        let (job_id_text, take_hex) = text.rsplit_once('.')?;
        Some(Self {
            take_id: take_hex.try_into().ok()?,
            job_id: JobId::parse(job_id_text)?,
        })
    }
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:016x}.{}",
            self.tag.0,
            codec::base64url(self.row_key.as_bytes())
        )
    }
}

impl fmt::Display for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:016x}", self.job_id, self.take_id.0)
    }
}
