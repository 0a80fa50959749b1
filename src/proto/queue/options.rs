//! The options of a job, with their defaults and limits.
//!
//! The JSON form of the options must stay compatible, because *app objects* store it for the jobs
//! that they enqueue. An app object is a persistent instance of a class in the deployed app.

use serde::{Deserialize, Serialize};

use super::id::Tag;
use super::row::Body;
use super::step::NewJob;
use super::{GROUP_NAME_BYTES_MAX, JOB_BYTES_MAX, UNGROUPED_PREFIX};

pub const JOB_ATTEMPTS_MAX: u32 = 1000;
const DEFAULT_ATTEMPTS: u32 = 5;
const DEFAULT_BACKOFF_MS: u64 = 1000;
const DURATION_MS_MAX: u64 = 366 * 86_400_000;

/// Times are in milliseconds.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobOptions {
    /// Jobs of the same group run one at a time, in order.
    pub group: Option<String>,
    #[serde(rename = "delay")]
    pub delay_ms: Option<u64>,
    #[serde(rename = "ttl")]
    pub ttl_ms: Option<u64>,
    /// The maximum number of attempts.
    #[serde(rename = "tries")]
    pub attempts_max: Option<u32>,
    #[serde(rename = "backoff")]
    pub backoff_ms: Option<u64>,
    /// When an app object enqueued the job. The delay and the TTL count from this time, even if the
    /// job reaches its queue later.
    #[serde(rename = "since")]
    pub enqueued_ms: Option<u64>,
    /// The client device whose request enqueued the job. See [`super::row::Job::device`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device: Option<Tag>,
}

/// A validation error: the invalid option, and the rule that it breaks.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {rule}")]
pub struct InvalidJobOption {
    pub field: &'static str,
    pub rule: &'static str,
}

fn check_rule(
    is_valid: bool,
    field: &'static str,
    rule: &'static str,
) -> Result<(), InvalidJobOption> {
    if is_valid {
        Ok(())
    } else {
        Err(InvalidJobOption { field, rule })
    }
}

pub fn check_group(group: &str) -> Result<(), InvalidJobOption> {
    let is_valid = (1..=GROUP_NAME_BYTES_MAX).contains(&group.len())
        && !group.starts_with(UNGROUPED_PREFIX)
        && !group.contains(char::is_control);
    check_rule(
        is_valid,
        "group",
        "it has 1 to 256 bytes, no control character, and does not begin with `~`",
    )
}

pub fn check_duration(
    field: &'static str,
    duration_ms: Option<u64>,
) -> Result<(), InvalidJobOption> {
    check_rule(
        duration_ms <= Some(DURATION_MS_MAX),
        field,
        "it is at most 366d",
    )
}

pub fn check_lease(lease_ms: u64) -> Result<(), InvalidJobOption> {
    check_rule(
        (1000..=12 * 3_600_000).contains(&lease_ms),
        "lease",
        "it is between 1s and 12h",
    )
}

impl JobOptions {
    /// Validates the options and the body, and fills in the defaults.
    pub fn build_job(&self, content_type: String, body: &[u8]) -> Result<NewJob, InvalidJobOption> {
        self.group.as_deref().map_or(Ok(()), check_group)?;
        check_rule(
            body.len() <= JOB_BYTES_MAX,
            "job",
            "it has at most 64 KiB; store the rest in a bucket",
        )?;
        check_duration("delay", self.delay_ms)?;
        check_duration("ttl", self.ttl_ms)?;
        check_duration("backoff", self.backoff_ms)?;

        let delay_ms = self.delay_ms.unwrap_or(0);
        check_rule(
            self.ttl_ms.is_none_or(|ttl_ms| ttl_ms > delay_ms),
            "ttl",
            "it counts from the put, so it must be above 0 and above `delay`",
        )?;
        let attempts_max = self.attempts_max.unwrap_or(DEFAULT_ATTEMPTS);
        check_rule(
            (1..=JOB_ATTEMPTS_MAX).contains(&attempts_max),
            "tries",
            "it is between 1 and 1000",
        )?;

        Ok(NewJob {
            content_type,
            body: Body::from_bytes(body),
            enqueued_ms: self.enqueued_ms,
            delay_ms,
            ttl_ms: self.ttl_ms,
            attempts_max,
            backoff_ms: self.backoff_ms.unwrap_or(DEFAULT_BACKOFF_MS),
            idempotency_key: None,
        })
    }
}
