//! Tracks failures of the background jobs that remove data, for the alarm `cleanup_failing`.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use parking_lot::Mutex;

use ringfort_base::id::PartitionId;
use ringfort_base::time::MonotonicTime;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::cluster::purge::sweep::DueSection;

/// The alarm is raised once a job has failed continuously for this long. A peer's restart makes a
/// job fail for less than a minute, so it raises no alarm.
const ALARM_THRESHOLD: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CleanupJob {
    /// Deletes the data of removed buckets.
    RemovedBuckets,
    /// Deletes the local copies of keys that have moved to other nodes.
    MovedKeys,
    /// Purges either the tombstones or the expired keys of a partition.
    Purge(PartitionId, DueSection),
}

/// The times of each job's first and last failure since its last success, on the monotonic clock.
#[derive(Default)]
pub(crate) struct CleanupFailures(Mutex<BTreeMap<CleanupJob, Range<MonotonicTime>>>);

impl CleanupFailures {
    pub fn record(&self, job: CleanupJob, now: MonotonicTime) {
        self.0.lock().entry(job).or_insert(now..now).end = now;
    }

    /// Clears a job's failures. Call this when the job succeeds, or when this node stops running
    /// it.
    pub fn clear(&self, job: CleanupJob) {
        self.0.lock().remove(&job);
    }

    pub fn alarm_finding(&self, this_node: Subject) -> Option<Finding> {
        let job = *self
            .0
            .lock()
            .iter()
            .find(|(_, failure_span)| {
                failure_span.end.since(failure_span.start) >= ALARM_THRESHOLD
            })?
            .0;

        let disk_remedy = "Check the disk. The machine's log has the details.";
        let (cause, remedy) = match job {
            CleanupJob::RemovedBuckets => (
                "The data of a removed bucket cannot be deleted.".to_owned(),
                disk_remedy,
            ),
            CleanupJob::MovedKeys => (
                "Data that has moved to other machines cannot be deleted here.".to_owned(),
                disk_remedy,
            ),
            CleanupJob::Purge(partition, _) => (
                format!("Deleted and expired keys of partition {partition} cannot be purged."),
                "A purge needs every machine. Check their disks and their other alarms.",
            ),
        };
        Some(Finding::new(Code::CleanupFailing, this_node, cause, remedy))
    }
}

#[cfg(test)]
mod tests {
    use ringfort_base::id::NodeId;

    use super::*;

    #[test]
    fn only_uninterrupted_failures_of_one_job_raise_the_alarm() {
        let failures = CleanupFailures::default();
        let is_alarm_raised = || failures.alarm_finding(Subject::Node(NodeId(1))).is_some();
        let [first_job, second_job] =
            [1, 2].map(|partition| CleanupJob::Purge(PartitionId(partition), DueSection::Deleted));

        failures.record(first_job, MonotonicTime::ZERO);
        failures.record(second_job, MonotonicTime::ZERO + ALARM_THRESHOLD);
        failures.clear(second_job);
        assert!(!is_alarm_raised());

        failures.record(first_job, MonotonicTime::ZERO + ALARM_THRESHOLD);
        assert!(is_alarm_raised());

        failures.clear(first_job);
        failures.record(first_job, MonotonicTime::ZERO + 2 * ALARM_THRESHOLD);
        assert!(!is_alarm_raised());
    }
}
