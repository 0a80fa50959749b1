//! The stored form of a group of jobs, and how its leases, delays and TTLs expire. A row is JSON,
//! so indexes, exports and backups need no special handling.
//!
//! A put enqueues a job, and a take leases it to a worker. A job dies when it expires or fails for
//! good, and is then kept for inspection or a manual retry.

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
    /// The earliest time at which the first job may be handed out. For fairness among groups, it is
    /// never before the group's previous job ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready: Option<u64>,
    /// When the row next needs maintenance: the earliest time at which an unfinished job dies,
    /// because its TTL or the lease of its last attempt ends. It is a past time while excess dead
    /// jobs are waiting to move to the archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<u64>,
    /// When the last job died.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub died: Option<u64>,
    /// The row's time: when it was written, or the time to which [`Self::advance`] has moved it.
    pub at: u64,
    pub jobs: Vec<Job>,
    /// Dead jobs, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dead: Vec<Job>,
    /// The number of dead jobs that an earlier release has deleted to make room for newer dead
    /// jobs.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub displaced: u32,
    /// Clock uncertainty: while the nodes' clocks disagree, the true time may be this much later
    /// than `at`.
    #[serde(skip)]
    pub doubt_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Job {
    pub id: Tag,
    /// The job's sequence number within the row. Jobs die in any order, and a retry of several dead
    /// jobs uses this number to requeue them in their original order.
    pub place: u64,
    /// When the job was enqueued.
    pub put: u64,
    /// The time to live, counted from `put`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<u64>,
    /// The maximum number of attempts.
    pub tries: u32,
    /// The pause in milliseconds after the first failure. It doubles with each further failure.
    pub backoff: u64,
    /// A hash of the put's `Idempotency-Key`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub once: Option<Tag>,
    /// The number of attempts used so far.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub taken: u32,
    /// The job's current delay, lease or back-off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait: Option<Span>,
    /// The id of the latest take (a lease of the job to a worker). A worker's receipt is valid only
    /// if it has this id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub take: Option<Tag>,
    /// The worker of the last take has reported a failure.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub death: Option<Death>,
    #[serde(default, skip_serializing_if = "JobProgress::is_empty")]
    pub progress: JobProgress,
    /// The device whose request enqueued the job. The job's writes count against that device's
    /// quota.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device: Option<Tag>,
    #[serde(rename = "type", default, skip_serializing_if = "String::is_empty")]
    pub content_type: String,
    pub body: Body,
}

/// A period of `ms` milliseconds that starts at `from`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Span {
    pub from: u64,
    pub ms: u64,
    /// A substitute start time, used while `from` lies in the future after a clock jump. `from` is
    /// kept, because the current clock may be the wrong one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub again: Option<u64>,
}

/// When and why a job died.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Death {
    pub at: u64,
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
    pub ready: Option<u64>,
    pub at: u64,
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
pub(super) fn escaped_bytes(text: &str) -> usize {
    let escaped_width = |byte| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 2,
        ..b' ' => 6,
        _ => 1,
    };
    text.bytes().map(escaped_width).sum()
}

impl Body {
    pub fn of(bytes: &[u8]) -> Self {
        match str::from_utf8(bytes) {
            Ok(text) if escaped_bytes(text) <= 2 * bytes.len() => Self::Text(text.to_owned()),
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
    pub(super) fn new(from: u64, ms: u64) -> Self {
        Self {
            from,
            ms,
            again: None,
        }
    }

    pub fn end(self) -> u64 {
        self.again.unwrap_or(self.from).saturating_add(self.ms)
    }

    /// Restarts the span now if its start lies in the future, and undoes the restart once the clock
    /// has caught up. Returns whether the span changed.
    fn follow_clock(&mut self, now_ms: u64) -> bool {
        let restart_ms = self
            .again
            .filter(|substitute_start| !is_in_the_future(*substitute_start, now_ms))
            .unwrap_or(now_ms);
        let substitute_start = is_in_the_future(self.from, now_ms).then_some(restart_ms);
        std::mem::replace(&mut self.again, substitute_start) != substitute_start
    }
}

impl Job {
    /// The size of the job, as counted towards [`super::GROUP_BYTES_MAX`].
    pub(super) fn bytes(&self) -> usize {
        let (Body::Text(body) | Body::Base64(body)) = &self.body;
        let texts = [body, &self.content_type].into_iter().chain(&self.error);
        texts.map(|text| escaped_bytes(text)).sum::<usize>() + self.progress.bytes()
    }

    pub(super) fn is_waiting(&self, now_ms: u64) -> bool {
        self.wait.is_some_and(|wait| now_ms < wait.end())
    }

    pub(super) fn lease(&self) -> Option<Span> {
        if self.take.is_some() && !self.failed {
            self.wait
        } else {
            None
        }
    }

    pub fn expires_ms(&self) -> Option<u64> {
        self.ttl.map(|ttl| self.put.saturating_add(ttl))
    }

    /// When the job dies unless it finishes first. A running job may outlive its TTL until its
    /// lease ends.
    fn dies_at_ms(&self) -> Option<u64> {
        let lease_end_ms = self.lease().map_or(0, Span::end);
        if self.taken >= self.tries {
            Some(lease_end_ms)
        } else {
            self.expires_ms()
                .map(|expires_ms| expires_ms.max(lease_end_ms))
        }
    }

    /// Why the job must be marked dead at `time`, or `None` if it stays live.
    pub(super) fn cause_of_death(&self, time: ClusterTime) -> Option<CauseOfDeath> {
        let now_ms = time.now_ms;
        // If all clocks have gone back by more than the TTL, the job's age is unknown, so it counts
        // as expired.
        let is_too_old = |ttl| {
            now_ms >= self.put.saturating_add(ttl)
                || (time.uncertainty_ms == 0
                    && is_in_the_future(self.put.saturating_sub(ttl), now_ms))
        };

        if self.lease().is_some() && self.is_waiting(now_ms) {
            None
        } else if self.taken >= self.tries {
            Some(CauseOfDeath::Abandoned)
        } else {
            self.ttl
                .is_some_and(is_too_old)
                .then_some(CauseOfDeath::Expired)
        }
    }
}

impl RowHeader {
    /// Reads only the start of a row, because each replica calls this for every change of a row.
    pub fn decode(row: &[u8]) -> Option<Self> {
        const JOBS_FIELD: &[u8] = br#","jobs":"#;
        let header_json = row
            .windows(JOBS_FIELD.len())
            .position(|window| window == JOBS_FIELD)
            .and_then(|end| row.get(..end))?;
        serde_json::from_slice(&[header_json, b"}"].concat()).ok()
    }

    /// The time until a take could succeed, and so is worth a Paxos round. `None` if the row has no
    /// job to hand out.
    pub fn ready_in_ms(self, now_ms: u64) -> Option<u64> {
        let left_ms = self.ready?.saturating_sub(now_ms.max(self.at));
        Some(if is_in_the_future(self.at, now_ms) {
            0
        } else {
            left_ms
        })
    }
}

impl QueueRow {
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }

    /// Returns `None` if the row has no jobs, in which case its key can be deleted.
    pub fn encode(&self) -> Option<Vec<u8>> {
        if self.jobs.is_empty() && self.dead.is_empty() {
            return None;
        }
        Some(serde_json::to_vec(self).unwrap_or_default())
    }

    /// Like [`Self::advance`], but also takes into account how far the nodes' clocks disagree.
    pub fn advance_to(&mut self, time: ClusterTime) -> bool {
        self.doubt_ms = time.uncertainty_ms;
        self.advance(time.now_ms)
    }

    pub(super) fn time(&self) -> ClusterTime {
        ClusterTime {
            now_ms: self.at,
            uncertainty_ms: self.doubt_ms,
        }
    }

    /// Advances the row to `now_ms`, and marks expired and abandoned jobs as dead. Returns whether
    /// the row must be written back.
    pub fn advance(&mut self, now_ms: u64) -> bool {
        let mut is_changed = is_in_the_future(self.at, now_ms);
        // The row's time moves back only after a real clock jump, never because of normal skew.
        let now_ms = if is_changed {
            now_ms
        } else {
            now_ms.max(self.at)
        };
        self.at = now_ms;
        for wait in self.jobs.iter_mut().filter_map(|job| job.wait.as_mut()) {
            is_changed |= wait.follow_clock(now_ms);
        }

        let time = self.time();
        let index_and_cause =
            |(index, job): (usize, &Job)| Some((index, job.cause_of_death(time)?));
        while let Some((index, cause)) = self.jobs.iter().enumerate().find_map(index_and_cause) {
            self.mark_dead(index, cause);
            is_changed = true;
        }

        // If the clocks disagree on whether the job has expired, delay it instead of starting it or
        // marking it dead.
        if let Some(first_job) = self.jobs.first_mut()
            && !first_job.is_waiting(now_ms)
            && first_job
                .expires_ms()
                .is_some_and(|expires_ms| expires_ms <= time.latest_ms())
        {
            first_job.wait = Some(Span::new(now_ms, EXPIRY_RECHECK_MS));
            is_changed = true;
        }

        self.update_derived_fields();
        is_changed
    }

    pub(super) fn mark_dead(&mut self, index: usize, cause: CauseOfDeath) {
        // The archive's retention period starts at the death, so use the latest time that any clock
        // may show.
        let death = Death {
            at: self.time().latest_ms(),
            cause,
        };
        self.dead.push(Job {
            wait: None,
            death: Some(death),
            ..self.jobs.remove(index)
        });
    }

    /// Ends the lease of the running job and refunds its attempt, because after a restore from a
    /// backup its worker will never report a result. The job can then rerun at once, before the app
    /// objects that it called forget the idempotency keys of those calls. Returns whether a job was
    /// running.
    pub fn release_after_restore(&mut self) -> bool {
        let Some(job) = self.jobs.first_mut().filter(|job| job.lease().is_some()) else {
            return false;
        };
        job.taken = job.taken.saturating_sub(1);
        job.wait = None;
        self.update_derived_fields();
        true
    }

    /// Recomputes `ready`, `due`, `died` and `displaced` from the jobs.
    pub(super) fn update_derived_fields(&mut self) {
        let previous_job_ended_ms = self.ready.filter(|ready| *ready <= self.at).unwrap_or(0);
        self.ready = self.jobs.first().map(|first| {
            first
                .wait
                .map_or(first.put.min(self.at), Span::end)
                .max(previous_job_ended_ms)
        });
        self.due = self.jobs.iter().filter_map(Job::dies_at_ms).min();
        self.died = self
            .dead
            .last()
            .and_then(|job| job.death)
            .map(|death| death.at);

        if !self.jobs_to_archive().is_empty() {
            self.due = self.died.min(Some(self.at));
        }
        if self.dead.is_empty() {
            self.displaced = 0;
        }
    }

    /// The next time at which a job may change its state without a write.
    pub fn next_change_at_ms(&self) -> Option<u64> {
        let times = self
            .jobs
            .iter()
            .flat_map(|job| [job.wait.map(Span::end), job.dies_at_ms(), job.expires_ms()]);
        times.flatten().filter(|time_ms| *time_ms > self.at).min()
    }

    /// The stage of each job in `jobs`, at the row's time.
    pub fn job_stages(&self) -> impl Iterator<Item = JobStage> {
        self.jobs
            .iter()
            .scan(JobStage::Ready, |stage_of_waiting_jobs, job| {
                if job.is_waiting(self.at) && job.lease().is_some() {
                    return Some(JobStage::Running);
                }
                if job.is_waiting(self.at) {
                    *stage_of_waiting_jobs = JobStage::Delayed;
                }
                Some(*stage_of_waiting_jobs)
            })
    }
}
