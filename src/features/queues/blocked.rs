//! Finds the group whose first job holds up the most others. Such jobs count as delayed, which
//! hides the cause when a queue's workers get nothing.

use ringfort_base::time;
use ringfort_observe::outcomes::dependencies::Obstacle;
use ringfort_proto::queue::row::{JobStage, QueueRow};
use ringfort_proto::resource::ResourceKind;

/// A group counts as blocked only from this many waiting jobs. Fewer are ordinary use.
const BLOCKED_JOBS_MIN: usize = 3;
/// A group counts as blocked only from this delay of its first job. A shorter one is ordinary use.
const DELAY_MS_MIN: u64 = 60_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BlockedGroup {
    /// The jobs that would be ready without the first. This field orders groups by their severity.
    jobs: usize,
    first_put_ms: u64,
    until_ms: u64,
    /// Whether the first job waits for a retry, and not for the delay of its put.
    has_failed: bool,
}

impl BlockedGroup {
    pub(super) fn of(row: &QueueRow) -> Option<Self> {
        let (first, others) = row.jobs.split_first()?;
        if row.states().next() != Some(JobStage::Delayed) {
            return None;
        }
        let wait = first.wait.filter(|wait| wait.ms >= DELAY_MS_MIN)?;

        let jobs = others
            .iter()
            .filter(|job| job.wait.is_none_or(|own| own.end() <= row.at))
            .count();
        let group = Self {
            jobs,
            first_put_ms: first.put,
            until_ms: wait.end(),
            has_failed: first.failed,
        };
        (jobs >= BLOCKED_JOBS_MIN).then_some(group)
    }

    /// Describes the blockage. The text names neither the group nor a job's error, which may be
    /// personal data.
    pub(super) fn to_obstacle(self, queue: &str) -> Obstacle {
        let [put, until] = [self.first_put_ms, self.until_ms].map(time::rfc3339);
        let (reason, remedy) = if self.has_failed {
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

        Obstacle {
            resource: ResourceKind::Bucket.named(queue),
            text: format!(
                "In one group, {} jobs wait behind a job that was put at {put} and {reason} {until}.",
                self.jobs
            ),
            to_do: remedy.to_owned(),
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

    fn blocked_jobs(delays_ms: &[u64]) -> Option<usize> {
        let mut row = QueueRow::default();
        for (nth, delay_ms) in (1..).zip(delays_ms.iter().copied()) {
            let job = NewJob {
                content_type: String::new(),
                body: Body::of(b"job"),
                since_ms: None,
                delay_ms,
                ttl_ms: None,
                tries: 1,
                backoff_ms: 0,
                name: None,
            };
            row.advance(nth);
            row.apply(&QueueStep::Put(job), Tag(nth));
        }
        BlockedGroup::of(&row).map(|group| group.jobs)
    }

    #[test]
    fn only_due_jobs_behind_a_long_delay_are_blocked() {
        assert_eq!(blocked_jobs(&[HOUR_MS, 0, 0, HOUR_MS, 0]), Some(3));

        // A schedule of delayed jobs, a short delay, and a backlog whose first job is ready.
        assert_eq!(blocked_jobs(&[HOUR_MS; 5]), None);
        assert_eq!(blocked_jobs(&[1000, 0, 0, 0, 0]), None);
        assert_eq!(blocked_jobs(&[0, HOUR_MS, 0, 0, 0]), None);
    }
}
