//! The ids and receipts that clients see. Both include the key, so that no request needs the group beside them.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{GROUP_NAME_BYTES_MAX, NO_GROUP};
use crate::kv::causal::Dot;
use crate::kv::object::Stamp;
use ringfort_base::codec;

/// A hash of the version that a put or a take has made. It is a text in JSON, where 64 bits are too many for a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "&str", into = "String")]
pub struct Tag(pub u64);

impl Tag {
    #[must_use]
    pub fn of(stamp: Stamp, Dot { actor, counter }: Dot) -> Self {
        let parts = [stamp.0, actor.node.0, actor.incarnation.0, counter].map(u64::to_le_bytes);
        Self(xxhash_rust::xxh3::xxh3_64(parts.as_flattened()))
    }
}

impl TryFrom<&str> for Tag {
    type Error = &'static str;

    fn try_from(text: &str) -> Result<Self, Self::Error> {
        u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16).map(Self).ok_or("not 16 hexadecimal digits")
    }
}

impl From<Tag> for String {
    fn from(tag: Tag) -> Self {
        format!("{:016x}", tag.0)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobId {
    pub job: Tag,
    pub key: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Receipt {
    pub take: Tag,
    pub id: JobId,
}

/// The job from within which a request comes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningJob {
    /// Known only for the app's own workers.
    pub queue: Option<String>,
    pub id: JobId,
}

impl RunningJob {
    /// Whether that group may be waiting for this job to end.
    #[must_use]
    pub fn holds_up(&self, queue: &str, group: Option<&str>) -> bool {
        group == Some(&self.id.key) && self.queue.as_ref().is_none_or(|own| own == queue)
    }
}

impl JobId {
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (job, key) = text.split_once('.')?;
        let key = String::from_utf8(codec::from_base64url(key)?).ok()?;
        (1..=GROUP_NAME_BYTES_MAX).contains(&key.len()).then_some(Self { job: job.try_into().ok()?, key })
    }

    #[must_use]
    pub fn group(&self) -> Option<&str> {
        (!self.key.starts_with(NO_GROUP)).then_some(&self.key)
    }
}

impl Receipt {
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (id, take) = text.rsplit_once('.')?;
        Some(Self { take: take.try_into().ok()?, id: JobId::parse(id)? })
    }
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}.{}", self.job.0, codec::base64url(self.key.as_bytes()))
    }
}

impl fmt::Display for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:016x}", self.id, self.take.0)
    }
}
