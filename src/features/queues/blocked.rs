//! Detects head-of-line blocking in a job group. A group's jobs run in order, so a delayed first
//! job blocks the ready jobs behind it. The queue's job counts show the blocked jobs only as
//! delayed, which does not explain why workers are idle.

use ringfort_base::time;
use ringfort_observe::outcomes::dependencies::BlockingCondition;
use ringfort_proto::queue::row::{JobStage, QueueRow};
use ringfort_proto::resource::ResourceKind;

/// A group counts as blocked only if at least this many jobs wait behind its first job. A shorter
/// backlog is normal.
const BLOCKED_JOBS_MIN: usize = 3;
/// A group counts as blocked only if its first job is delayed by at least this long. Shorter delays
/// are normal.
const DELAY_MS_MIN: u64 = 60_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BlockedGroup {
    /// The number of jobs that would be ready if the first job were gone. This field comes first,
    /// so that the derived `Ord` sorts groups by it.
    blocked_count: usize,
    /// When the first job was enqueued.
    first_job_enqueued_ms: u64,
    blocked_until_ms: u64,
    /// True if the first job has failed and waits for a retry. False if it was enqueued with a
    /// delay.
    is_first_job_retrying: bool,
}

impl BlockedGroup {
    pub(super) fn from_row(row: &QueueRow) -> Option<Self> {
        let (first_job, later_jobs) = row.jobs.split_first()?;
        if row.job_stages().next() != Some(JobStage::Delayed) {
            return None;
        }
        let first_job_delay = first_job
            .wait_period
            .filter(|delay| delay.duration_ms >= DELAY_MS_MIN)?;

        let blocked_count = later_jobs
            .iter()
            .filter(|job| {
                job.wait_period
                    .is_none_or(|delay| delay.end_ms() <= row.time_ms)
            })
            .count();
        let group = Self {
            blocked_count,
            first_job_enqueued_ms: first_job.enqueued_ms,
            blocked_until_ms: first_job_delay.end_ms(),
            is_first_job_retrying: first_job.has_failed,
        };
        (blocked_count >= BLOCKED_JOBS_MIN).then_some(group)
    }

    /// Describes the blocked group for an operator. The text omits the group's name and the job's
    /// error, because both may be personal data.
    pub(super) fn to_blocking_condition(self, queue_name: &str) -> BlockingCondition {
        let [enqueued_at, blocked_until] =
            [self.first_job_enqueued_ms, self.blocked_until_ms].map(time::rfc3339);
        let (reason, remedy) = if self.is_first_job_retrying {
            (
                "has failed, and is retried at",
                "Read that job's error on the queue's page. Fix its cause, or cancel it.",
            )
        } else {
            (
                "is delayed until",
                "A group runs its jobs in order. Cancel the delayed job, and put it into a group of its own.",
            )
        };

        BlockingCondition {
            resource: ResourceKind::Bucket.named(queue_name),
            text: format!(
                "In one group, {} jobs wait behind a job that was put at {enqueued_at} and {reason} {blocked_until}.",
                self.blocked_count
            ),
            advice: remedy.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::BlockedGroup;
    use ringfort_proto::queue::id::Tag;
    use ringfort_proto::queue::row::{Body, QueueRow};
    use ringfort_proto::queue::step::{NewJob, QueueStep};

    const HOUR_MS: u64 = 3_600_000;

    fn count_blocked_jobs(delays_ms: &[u64]) -> Option<usize> {
        let mut row = QueueRow::default();
        for (job_number, delay_ms) in (1..).zip(delays_ms.iter().copied()) {
            let job = NewJob {
                content_type: String::new(),
                body: Body::from_bytes(b"job"),
                enqueued_ms: None,
                delay_ms,
                ttl_ms: None,
                attempts_max: 1,
                backoff_ms: 0,
                idempotency_key: None,
            };
            row.advance(job_number);
            row.apply(&QueueStep::Put(job), Tag(job_number));
        }
        BlockedGroup::from_row(&row).map(|group| group.blocked_count)
    }

    #[test]
    fn only_ready_jobs_behind_a_long_delay_are_blocked() {
        assert_eq!(count_blocked_jobs(&[HOUR_MS, 0, 0, HOUR_MS, 0]), Some(3));

        // No job is blocked if all jobs are delayed, if the first job's delay is short, or if the
        // first job is ready.
        assert_eq!(count_blocked_jobs(&[HOUR_MS; 5]), None);
        assert_eq!(count_blocked_jobs(&[1000, 0, 0, 0, 0]), None);
        assert_eq!(count_blocked_jobs(&[0, HOUR_MS, 0, 0, 0]), None);
    }
}
