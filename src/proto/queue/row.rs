//! The stored form of a group of jobs, and how its leases, delays and TTLs expire. A group is
//! stored as one *row*. Rows are JSON, so indexes, exports and backups need no special handling.
//!
//! A put enqueues a job, and a take leases it to a worker. A job dies when it expires or fails
//! permanently, and is then retained for inspection or a manual retry.

use serde::{Deserialize, Serialize};

use super::id::Tag;
use super::progress::JobProgress;
use crate::cluster::time::ClusterTime;
use ringfort_base::codec;

/// The largest difference between clocks that counts as normal skew.
pub const SKEW_MS: u64 = 3_000;
/// If the nodes' clocks disagree on whether a job has expired, the job is delayed by this long and
/// then checked again.
const EXPIRY_RECHECK_MS: u64 = 5_000;

/// A group of jobs, which run one at a time and in order. Times are milliseconds since 1970. An
/// unknown field is an error, because writing the row back would drop it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QueueRow {
    /// The earliest time at which a worker may take the first job. For fairness among groups, this
    /// is never before the end of the group's previous job.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "ready")]
    pub ready_at_ms: Option<u64>,
    /// When the row next needs maintenance. This is normally the earliest time at which a job will
    /// die, because its TTL or the lease of its last attempt ends. If the row has too many dead
    /// jobs, maintenance is due at once, to move them to the archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "due")]
    pub due_at_ms: Option<u64>,
    /// When the most recent dead job died.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "died")]
    pub last_death_ms: Option<u64>,
    /// The current time for all checks of this row's leases, delays and TTLs. It is set by each
    /// write and by [`Self::advance`].
    #[serde(rename = "at")]
    pub time_ms: u64,
    pub jobs: Vec<Job>,
    /// Dead jobs, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "dead")]
    pub dead_jobs: Vec<Job>,
    /// The number of dead jobs that were deleted to make room for newer ones. Only earlier Ringfort
    /// releases did this.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[serde(rename = "displaced")]
    pub displaced_count: u32,
    /// Clock uncertainty: while the nodes' clocks disagree, the true time may be this much later
    /// than the row's time.
    #[serde(skip)]
    pub uncertainty_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Job {
    pub id: Tag,
    /// The job's sequence number within the row. Jobs can die in any order, so a manual retry uses
    /// this number to requeue dead jobs in their original order.
    #[serde(rename = "place")]
    pub sequence_number: u64,
    /// When the job was enqueued.
    #[serde(rename = "put")]
    pub enqueued_ms: u64,
    /// The time to live, counted from when the job was enqueued.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "ttl")]
    pub ttl_ms: Option<u64>,
    /// The maximum number of attempts.
    #[serde(rename = "tries")]
    pub attempts_max: u32,
    /// The pause in milliseconds after the first failure. It doubles with each further failure.
    #[serde(rename = "backoff")]
    pub backoff_ms: u64,
    /// A hash of the put's `Idempotency-Key`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "once")]
    pub idempotency_hash: Option<Tag>,
    /// The number of attempts used so far.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[serde(rename = "taken")]
    pub attempts_used: u32,
    /// The job's current delay, lease or back-off.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "wait")]
    pub wait_period: Option<Span>,
    /// The id of the latest take (a lease of the job to a worker). A worker's receipt is valid only
    /// if it has this id.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "take")]
    pub take_id: Option<Tag>,
    /// Whether the worker has ended the latest take without completing the job, by reporting a
    /// failure or by releasing it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "failed")]
    pub has_failed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub death: Option<Death>,
    #[serde(default, skip_serializing_if = "JobProgress::is_empty")]
    pub progress: JobProgress,
    /// The client device whose request enqueued the job. The job's writes count against that
    /// device's quota.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device: Option<Tag>,
    #[serde(rename = "type", default, skip_serializing_if = "String::is_empty")]
    pub content_type: String,
    pub body: Body,
}

/// A delay, lease or back-off period.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Span {
    #[serde(rename = "from")]
    pub start_ms: u64,
    #[serde(rename = "ms")]
    pub duration_ms: u64,
    /// A temporary start time, used after the clock has jumped back and left `start_ms` in the
    /// future. `start_ms` is kept, because it applies again if the clock is corrected.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "again")]
    pub substitute_start_ms: Option<u64>,
}

/// When and why a job died.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Death {
    #[serde(rename = "at")]
    pub at_ms: u64,
    pub cause: CauseOfDeath,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CauseOfDeath {
    Expired,
    Failed,
    /// The lease of the job's last attempt expired without a report.
    Abandoned,
}

/// The payload of a job. It is also sent between nodes, so variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Body {
    Text(String),
    Base64(String),
}

/// The leading fields of a [`QueueRow`], which are enough to decide whether a job is ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct RowHeader {
    #[serde(rename = "ready")]
    pub ready_at_ms: Option<u64>,
    #[serde(rename = "at")]
    pub time_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobStage {
    /// The job waits for a worker, or for the running job of its group.
    Ready,
    Running,
    /// The job waits for its own delay or back-off, or for that of a job ahead of it.
    Delayed,
}

fn is_zero(count: &u32) -> bool {
    *count == 0
}

/// Whether `at_ms` is further ahead of `now_ms` than normal clock skew explains.
pub fn is_in_the_future(at_ms: u64, now_ms: u64) -> bool {
    at_ms > now_ms.saturating_add(SKEW_MS)
}

/// The length of `text` after JSON escaping.
pub(super) fn escaped_len(text: &str) -> usize {
    let escaped_width = |byte| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 2,
        ..b' ' => 6,
        _ => 1,
    };
    text.bytes().map(escaped_width).sum()
}

impl Body {
    pub fn from_bytes(bytes: &[u8]) -> Self {
        match str::from_utf8(bytes) {
            Ok(text) if escaped_len(text) <= 2 * bytes.len() => Self::Text(text.to_owned()),
            _ => Self::Base64(codec::base64(bytes)),
        }
    }

    /// Returns `None` if the stored base64 is invalid.
    pub fn into_bytes(self) -> Option<Vec<u8>> {
        match self {
            Self::Text(text) => Some(text.into()),
            Self::Base64(text) => codec::from_base64(&text),
        }
    }
}

impl Span {
    pub(super) fn new(start_ms: u64, duration_ms: u64) -> Self {
        Self {
            start_ms,
            duration_ms,
            substitute_start_ms: None,
        }
    }

    pub fn end_ms(self) -> u64 {
        self.substitute_start_ms
            .unwrap_or(self.start_ms)
            .saturating_add(self.duration_ms)
    }

    /// Restarts the span now if its start lies in the future, and undoes the restart once the clock
    /// has caught up. Returns whether the span changed.
    fn adjust_for_clock_jump(&mut self, now_ms: u64) -> bool {
        let restart_ms = self
            .substitute_start_ms
            .filter(|substitute_start| !is_in_the_future(*substitute_start, now_ms))
            .unwrap_or(now_ms);
        let substitute_start = is_in_the_future(self.start_ms, now_ms).then_some(restart_ms);
        std::mem::replace(&mut self.substitute_start_ms, substitute_start) != substitute_start
    }
}

impl Job {
    /// The size of the job, as counted towards [`super::GROUP_BYTES_MAX`].
    pub(super) fn size_bytes(&self) -> usize {
        let (Body::Text(body) | Body::Base64(body)) = &self.body;
        let texts = [body, &self.content_type].into_iter().chain(&self.error);
        texts.map(|text| escaped_len(text)).sum::<usize>() + self.progress.size_bytes()
    }

    /// Whether the job's delay, lease or back-off has not ended yet.
    pub(super) fn is_delayed_or_leased(&self, now_ms: u64) -> bool {
        self.wait_period.is_some_and(|wait| now_ms < wait.end_ms())
    }

    pub(super) fn lease(&self) -> Option<Span> {
        if self.take_id.is_some() && !self.has_failed {
            self.wait_period
        } else {
            None
        }
    }

    pub fn expires_ms(&self) -> Option<u64> {
        self.ttl_ms
            .map(|ttl_ms| self.enqueued_ms.saturating_add(ttl_ms))
    }

    /// When the job dies unless it finishes first. A running job may outlive its TTL until its
    /// lease ends.
    fn dies_at_ms(&self) -> Option<u64> {
        let lease_end_ms = self.lease().map_or(0, Span::end_ms);
        if self.attempts_used >= self.attempts_max {
            Some(lease_end_ms)
        } else {
            self.expires_ms()
                .map(|expires_ms| expires_ms.max(lease_end_ms))
        }
    }

    /// Why the job must be marked dead at `time`, or `None` if it stays live.
    pub(super) fn cause_of_death(&self, time: ClusterTime) -> Option<CauseOfDeath> {
        let now_ms = time.now_ms;
        // An enqueue time more than one TTL in the future means that the clock has jumped back. The
        // job's age is then unknown, so it counts as expired, but only if the nodes' clocks agree.
        let is_too_old = |ttl_ms| {
            now_ms >= self.enqueued_ms.saturating_add(ttl_ms)
                || (time.uncertainty_ms == 0
                    && is_in_the_future(self.enqueued_ms.saturating_sub(ttl_ms), now_ms))
        };

        if self.lease().is_some() && self.is_delayed_or_leased(now_ms) {
            None
        } else if self.attempts_used >= self.attempts_max {
            Some(CauseOfDeath::Abandoned)
        } else {
            self.ttl_ms
                .is_some_and(is_too_old)
                .then_some(CauseOfDeath::Expired)
        }
    }
}

impl RowHeader {
    /// Decodes only the start of a row. This must be cheap, because each replica calls it for every
    /// row change.
    pub fn decode(row: &[u8]) -> Option<Self> {
        const JOBS_FIELD: &[u8] = br#","jobs":"#;
        let header_json = row
            .windows(JOBS_FIELD.len())
            .position(|window| window == JOBS_FIELD)
            .and_then(|end| row.get(..end))?;
        serde_json::from_slice(&[header_json, b"}"].concat()).ok()
    }

    /// The time until a take could succeed, or `None` if the row has no live job. An earlier take
    /// would waste a Paxos round.
    ///
    /// Returns 0 if a clock jump has left the row's time in the future, so that a take corrects it.
    pub fn ready_in_ms(self, now_ms: u64) -> Option<u64> {
        let remaining_ms = self.ready_at_ms?.saturating_sub(now_ms.max(self.time_ms));
        Some(if is_in_the_future(self.time_ms, now_ms) {
            0
        } else {
            remaining_ms
        })
    }
}

impl QueueRow {
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }

    /// Returns `None` if the row has neither live nor dead jobs. Its key can then be deleted.
    pub fn encode(&self) -> Option<Vec<u8>> {
        if self.jobs.is_empty() && self.dead_jobs.is_empty() {
            return None;
        }
        Some(serde_json::to_vec(self).unwrap_or_default())
    }

    /// Like [`Self::advance`], but also takes into account how far the nodes' clocks disagree.
    pub fn advance_to_cluster_time(&mut self, time: ClusterTime) -> bool {
        self.uncertainty_ms = time.uncertainty_ms;
        self.advance(time.now_ms)
    }

    pub(super) fn cluster_time(&self) -> ClusterTime {
        ClusterTime {
            now_ms: self.time_ms,
            uncertainty_ms: self.uncertainty_ms,
        }
    }

    /// Advances the row to `now_ms`, and marks expired and abandoned jobs as dead. Returns whether
    /// the row must be written back.
    pub fn advance(&mut self, now_ms: u64) -> bool {
        let mut is_changed = is_in_the_future(self.time_ms, now_ms);
        // The row's time moves back only after a real clock jump, never because of normal skew.
        let now_ms = if is_changed {
            now_ms
        } else {
            now_ms.max(self.time_ms)
        };
        self.time_ms = now_ms;
        for wait in self
            .jobs
            .iter_mut()
            .filter_map(|job| job.wait_period.as_mut())
        {
            is_changed |= wait.adjust_for_clock_jump(now_ms);
        }

        let time = self.cluster_time();
        let index_and_cause =
            |(index, job): (usize, &Job)| Some((index, job.cause_of_death(time)?));
        while let Some((index, cause)) = self.jobs.iter().enumerate().find_map(index_and_cause) {
            self.mark_dead(index, cause);
            is_changed = true;
        }

        // If the clocks disagree on whether the job has expired, delay it instead of starting it or
        // marking it dead.
        if let Some(first_job) = self.jobs.first_mut()
            && !first_job.is_delayed_or_leased(now_ms)
            && first_job
                .expires_ms()
                .is_some_and(|expires_ms| expires_ms <= time.latest_ms())
        {
            first_job.wait_period = Some(Span::new(now_ms, EXPIRY_RECHECK_MS));
            is_changed = true;
        }

        self.update_derived_fields();
        is_changed
    }

    pub(super) fn mark_dead(&mut self, index: usize, cause: CauseOfDeath) {
        // A dead job's retention period starts at its death. Use the latest time that any clock may
        // show, so that a slow clock cannot shorten that period.
        let death = Death {
            at_ms: self.cluster_time().latest_ms(),
            cause,
        };
        self.dead_jobs.push(Job {
            wait_period: None,
            death: Some(death),
            ..self.jobs.remove(index)
        });
    }

    /// Ends the lease of the running job and refunds its attempt. Returns whether a job was
    /// running.
    ///
    /// Call this after a restore from a backup, because the job's worker will never report a
    /// result. The job must run again before the idempotency keys of its earlier calls expire.
    /// Otherwise those calls would take effect twice.
    pub fn release_after_restore(&mut self) -> bool {
        let Some(job) = self.jobs.first_mut().filter(|job| job.lease().is_some()) else {
            return false;
        };
        job.attempts_used = job.attempts_used.saturating_sub(1);
        job.wait_period = None;
        self.update_derived_fields();
        true
    }

    /// Recomputes the fields that depend on the jobs: the ready, due and last death times, and the
    /// displaced count.
    pub(super) fn update_derived_fields(&mut self) {
        let previous_job_ended_ms = self
            .ready_at_ms
            .filter(|ready_ms| *ready_ms <= self.time_ms)
            .unwrap_or(0);
        self.ready_at_ms = self.jobs.first().map(|first_job| {
            first_job
                .wait_period
                .map_or(first_job.enqueued_ms.min(self.time_ms), Span::end_ms)
                .max(previous_job_ended_ms)
        });
        self.due_at_ms = self.jobs.iter().filter_map(Job::dies_at_ms).min();
        self.last_death_ms = self
            .dead_jobs
            .last()
            .and_then(|job| job.death)
            .map(|death| death.at_ms);

        if !self.jobs_to_archive().is_empty() {
            self.due_at_ms = self.last_death_ms.min(Some(self.time_ms));
        }
        if self.dead_jobs.is_empty() {
            self.displaced_count = 0;
        }
    }

    /// The next time at which a job may change its state without a write.
    pub fn next_change_at_ms(&self) -> Option<u64> {
        let times = self.jobs.iter().flat_map(|job| {
            [
                job.wait_period.map(Span::end_ms),
                job.dies_at_ms(),
                job.expires_ms(),
            ]
        });
        times
            .flatten()
            .filter(|time_ms| *time_ms > self.time_ms)
            .min()
    }

    /// The stage of each job in `jobs`, at the row's time.
    pub fn job_stages(&self) -> impl Iterator<Item = JobStage> {
        self.jobs
            .iter()
            .scan(JobStage::Ready, |stage_of_waiting_jobs, job| {
                if job.is_delayed_or_leased(self.time_ms) && job.lease().is_some() {
                    return Some(JobStage::Running);
                }
                if job.is_delayed_or_leased(self.time_ms) {
                    *stage_of_waiting_jobs = JobStage::Delayed;
                }
                Some(*stage_of_waiting_jobs)
            })
    }
}
