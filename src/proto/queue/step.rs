//! The state transitions, or steps, of a group of jobs. A put enqueues a job, a take leases it to a
//! worker, and a report gives the worker's result. A job is dead once it has expired or failed for
//! good. A group is stored as one row, and its oldest dead jobs move from there to the archive.
//! Steps and replies are sent between nodes, so their variants are appended, never reordered.

#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use super::id::Tag;
use super::progress::JobProgress;
use super::row::{Body, CauseOfDeath, Job, QueueRow, Span};
use super::{ERROR_BYTES_MAX, GROUP_BYTES_MAX, GROUP_JOBS_MAX, JOB_BYTES_MAX};
use crate::mutant::Mutant;
use ringfort_base::backoff::doubled_ms;
use ringfort_base::checksum;
use ringfort_base::id::OpId;

/// A back-off doubles up to this length.
pub const BACKOFF_MS_MAX: u64 = 3_600_000;
/// How long a job waits after [`Report::Release`] before it can be taken again.
const RELEASE_PAUSE_MS: u64 = 1_000;
/// Each level of [`Reserve`] lets a group exceed its limits by this many jobs, and by
/// [`JOB_BYTES_MAX`] bytes.
const RESERVE_JOBS: usize = 32;
/// Limits for a whole row, including dead jobs that are not archived yet. They keep it below the
/// maximum value size.
const ROW_JOBS_MAX: usize = 576;
const ROW_BYTES_MAX: usize = 768 << 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewJob {
    pub content_type: String,
    pub body: Body,
    /// When an app object enqueued the job. Its delay and TTL count from then.
    pub enqueued_ms: Option<u64>,
    pub delay_ms: u64,
    pub ttl_ms: Option<u64>,
    pub attempts_max: u32,
    pub backoff_ms: u64,
    /// A hash of the put's `Idempotency-Key`.
    pub idempotency_key: Option<OpId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueueStep {
    Put(NewJob),
    Take {
        lease_ms: u64,
    },
    Report {
        job: Tag,
        take: Tag,
        report: Report,
    },
    Command(JobCommand, TargetJobs),
    /// Only advances the row to the current time.
    Advance,
    /// A put made by one of the app's jobs, the parent, whose id is the `Tag`. If the parent is
    /// dead, the put may reuse the parent's idempotency key.
    PutByJob(NewJob, Tag, Reserve),
    /// A take that does not count as an attempt, for a worker that survives when a job crashes. The
    /// worker reports such a crash with [`Report::FailAndCountAttempt`].
    UnchargedTake {
        lease_ms: u64,
    },
    /// Removes the dead jobs with these fingerprints, after they were copied to the archive.
    Evict(Vec<Tag>),
    /// Retries a dead job from the archive, given as JSON.
    Revive(String),
    /// A put caused by a request of the device that the `Tag` identifies.
    PutByDevice(NewJob, Tag),
    /// A report, followed by a take if the report changes its job. Replies with the leased job if
    /// there is one, and otherwise with the report's reply.
    ReportAndTake {
        job: Tag,
        take: Tag,
        report: Report,
        next_lease: LeaseTerms,
    },
    /// Releases a job whose lease never reached a worker. See [`QueueRow::undo_take`].
    UndoTake {
        job: Tag,
        take: Tag,
    },
}

/// The terms on which a worker takes a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTerms {
    pub lease_ms: u64,
    /// False for a [`QueueStep::UnchargedTake`].
    pub uses_an_attempt: bool,
}

impl From<LeaseTerms> for QueueStep {
    fn from(
        LeaseTerms {
            lease_ms,
            uses_an_attempt,
        }: LeaseTerms,
    ) -> Self {
        if uses_an_attempt {
            Self::Take { lease_ms }
        } else {
            Self::UnchargedTake { lease_ms }
        }
    }
}

/// How far a put may exceed the size limits of its target group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reserve {
    None,
    /// For a put by a job that has already put jobs into this group, and would repeat those puts if
    /// it had to run again.
    Single,
    /// For a put by a job whose own group is at least as full as the target group. This prevents
    /// deadlock: among groups that wait for each other, the fullest can always make progress.
    Double,
}

/// A worker's report on the job that it holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    Done,
    /// The job has failed. `delay_ms`, if set, replaces the back-off. Without `retry` the job is
    /// dead at once.
    Fail {
        error: String,
        delay_ms: Option<u64>,
        retry: bool,
    },
    /// Restarts the lease from now. With `None` the lease keeps its length.
    Extend {
        lease_ms: Option<u64>,
    },
    /// Returns the job to the queue and refunds its attempt, because the job is not at fault.
    Release,
    /// Ends a [`QueueStep::UnchargedTake`] with a failure of the job, which uses an attempt.
    FailAndCountAttempt {
        error: String,
    },
    /// Ends a [`QueueStep::UnchargedTake`] without using an attempt.
    Defer {
        reason: String,
        delay_ms: u64,
    },
    /// Saves progress for the job's next run, without ending the lease.
    SaveProgress(JobProgress),
}

/// An administrative command on the jobs of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobCommand {
    /// Requeues dead jobs at the end of their group, and resets their attempt count and TTL.
    Retry,
    /// Removes dead jobs.
    Drop,
    /// Removes jobs that are not dead.
    Cancel,
    /// Ends the delay or back-off of jobs that are not dead. This command needs the cluster's data
    /// format level 4.
    RetryNow,
}

/// The jobs of a group to which a [`JobCommand`] applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TargetJobs {
    One(Tag),
    All,
}

/// A job that has been leased to a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeasedJob {
    pub job_id: Tag,
    pub take_id: Tag,
    pub attempt_number: u32,
    pub attempts_max: u32,
    pub enqueued_ms: u64,
    pub expires_ms: Option<u64>,
    pub content_type: String,
    pub body: Body,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    Put(Tag),
    /// An earlier put with the same idempotency key has created this job.
    Duplicate(Tag),
    Taken(LeasedJob),
    /// The report has changed the job.
    ReportApplied,
    /// `jobs` counts the jobs that the command has changed. `still_dead` counts the jobs that stay
    /// dead because the group is full.
    CommandApplied {
        jobs: usize,
        still_dead: usize,
    },
    /// No job is ready, or the report has nothing to change.
    Nothing,
    /// The group or its row has no room.
    Full,
    /// The worker's receipt (its job id and take id) is no longer valid.
    Stale,
    /// The idempotency key belongs to a job with a different body.
    IdempotencyKeyReused,
    /// The stored row or the given job cannot be decoded.
    Unreadable,
    /// Like [`Self::Taken`], for a job that has saved progress or was enqueued by a device.
    TakenWithExtras {
        taken: LeasedJob,
        progress: JobProgress,
        device: Option<Tag>,
    },
}

impl QueueStep {
    pub fn new_job(&self) -> Option<&NewJob> {
        if let Self::Put(new) | Self::PutByJob(new, ..) | Self::PutByDevice(new, _) = self {
            Some(new)
        } else {
            None
        }
    }

    /// Returns the step that releases the job which `self` has leased, and refunds the attempt.
    pub fn release_step(&self, reply: &Reply) -> Option<Self> {
        let (Reply::Taken(taken) | Reply::TakenWithExtras { taken, .. }) = reply else {
            return None;
        };
        if matches!(
            self,
            Self::Take { .. }
                | Self::ReportAndTake {
                    next_lease: LeaseTerms {
                        uses_an_attempt: true,
                        ..
                    },
                    ..
                }
        ) {
            return Some(Self::UndoTake {
                job: taken.job_id,
                take: taken.take_id,
            });
        }
        let report = Report::Defer {
            reason: "its take timed out".to_owned(),
            delay_ms: 0,
        };
        Some(Self::Report {
            job: taken.job_id,
            take: taken.take_id,
            report,
        })
    }
}

impl Reply {
    pub fn is_a_change(&self) -> bool {
        matches!(
            self,
            Self::Put(_)
                | Self::Taken(_)
                | Self::TakenWithExtras { .. }
                | Self::ReportApplied
                | Self::CommandApplied { jobs: 1.., .. }
        )
    }
}

impl NewJob {
    /// A hash of the body, to recognize a repeated put. It omits the options, because a repeat may
    /// recompute its delay.
    pub(crate) fn digest(&self) -> u64 {
        let (Body::Text(body) | Body::Base64(body)) = &self.body;
        checksum::sha256_u64(&[body.as_bytes()])
    }
}

impl QueueRow {
    /// Applies a [`QueueStep::UndoTake`], and returns whether the row has changed. Call it before
    /// [`Self::advance`], which would mark the job dead if an outage has outlasted the lease of its
    /// last attempt.
    pub fn undo_take(&mut self, step: &QueueStep) -> bool {
        let QueueStep::UndoTake { job, take } = step else {
            return false;
        };
        self.apply_report(*job, *take, &Report::Release)
            .is_a_change()
    }

    /// Applies a step at the row's time; call [`Self::advance`] first. `tag` becomes the id of the
    /// new job or take.
    pub fn apply(&mut self, step: &QueueStep, tag: Tag) -> Reply {
        let reply = match step {
            QueueStep::Put(new) => self.put(new, tag, None, Reserve::None, None),
            QueueStep::PutByDevice(new, device) => {
                self.put(new, tag, None, Reserve::None, Some(*device))
            }
            QueueStep::PutByJob(new, parent_job, reserve) => {
                self.put(new, tag, Some(*parent_job), *reserve, None)
            }
            QueueStep::Take { lease_ms } => self.take(*lease_ms, tag, 1),
            QueueStep::UnchargedTake { lease_ms } => self.take(*lease_ms, tag, 0),
            QueueStep::Evict(fingerprints) => {
                let jobs = self
                    .dead
                    .extract_if(.., |job| fingerprints.contains(&job.fingerprint()))
                    .count();
                Reply::CommandApplied {
                    jobs,
                    still_dead: 0,
                }
            }
            QueueStep::Revive(json) => {
                serde_json::from_str(json).map_or(Reply::Unreadable, |job| {
                    let is_requeued = self.revive(job);
                    Reply::CommandApplied {
                        jobs: is_requeued.into(),
                        still_dead: (!is_requeued).into(),
                    }
                })
            }
            QueueStep::Report { job, take, report } => {
                let jobs_before = self.jobs.len();
                let reply = self.apply_report(*job, *take, report);
                if self.jobs.len() < jobs_before {
                    // Groups are served in the order of `ready`. Move this group behind all other
                    // ready groups, so that its backlog does not starve them.
                    self.ready = Some(self.at);
                }
                reply
            }
            QueueStep::ReportAndTake {
                job,
                take,
                report,
                next_lease,
            } => {
                let report_reply = self.apply(
                    &QueueStep::Report {
                        job: *job,
                        take: *take,
                        report: report.clone(),
                    },
                    tag,
                );
                if !report_reply.is_a_change() {
                    return report_reply;
                }
                let take_reply =
                    self.take(next_lease.lease_ms, tag, next_lease.uses_an_attempt.into());
                if take_reply.is_a_change() {
                    take_reply
                } else {
                    report_reply
                }
            }
            QueueStep::Command(command, targets) => self.apply_command(*command, *targets),
            QueueStep::Advance | QueueStep::UndoTake { .. } => Reply::Nothing,
        };

        // A job may have expired before its put, or while it ran.
        self.advance(self.at);
        reply
    }

    fn bytes(&self) -> usize {
        self.jobs.iter().chain(&self.dead).map(Job::bytes).sum()
    }

    /// How full the group is by job count or by bytes, whichever is higher. [`GROUP_BYTES_MAX`]
    /// means full.
    pub fn fill_level(&self) -> usize {
        self.jobs
            .iter()
            .map(Job::bytes)
            .sum::<usize>()
            .max(self.jobs.len() * (GROUP_BYTES_MAX / GROUP_JOBS_MAX))
    }

    /// Whether the group is too full for the largest possible job. JSON escaping can double a job's
    /// size.
    pub fn may_refuse_puts(&self) -> bool {
        let largest_job_bytes = 2 * (JOB_BYTES_MAX + ERROR_BYTES_MAX);
        self.jobs.len() >= GROUP_JOBS_MAX
            || self.jobs.iter().map(Job::bytes).sum::<usize>() + largest_job_bytes > GROUP_BYTES_MAX
    }

    fn group_has_room(&self, job: &Job, reserve: Reserve) -> bool {
        let reserve_levels = reserve as usize;
        let bytes: usize = self.jobs.iter().chain([job]).map(Job::bytes).sum();
        self.jobs.len() < GROUP_JOBS_MAX + reserve_levels * RESERVE_JOBS
            && bytes <= GROUP_BYTES_MAX + reserve_levels * JOB_BYTES_MAX
    }

    fn row_has_room(&self, job: &Job) -> bool {
        self.dead.is_empty()
            || (self.jobs.len() + self.dead.len() < ROW_JOBS_MAX
                && self.bytes() + job.bytes() <= ROW_BYTES_MAX)
    }

    fn next_sequence_number(&self) -> u64 {
        self.jobs
            .iter()
            .chain(&self.dead)
            .map(|job| job.place.saturating_add(1))
            .max()
            .unwrap_or(0)
    }

    fn put(
        &mut self,
        new: &NewJob,
        id: Tag,
        parent_job: Option<Tag>,
        reserve: Reserve,
        device: Option<Tag>,
    ) -> Reply {
        let idempotency_hash = new
            .idempotency_key
            .map(|key| Tag(xxhash_rust::xxh3::xxh3_64(&key.0.to_le_bytes())));
        let dead_jobs_except_parent = self.dead.iter().filter(|job| Some(job.id) != parent_job);
        if let Some(existing_job) = self
            .jobs
            .iter()
            .chain(dead_jobs_except_parent)
            .find(|job| idempotency_hash.is_some() && job.once == idempotency_hash)
        {
            return if existing_job.body == new.body {
                Reply::Duplicate(existing_job.id)
            } else {
                Reply::IdempotencyKeyReused
            };
        }

        // An app object (the only caller that sets the enqueue time) may repeat its put after the
        // idempotency key is forgotten. Deriving the job id from the idempotency key lets workers
        // detect the duplicate.
        let id = if new.enqueued_ms.is_some() {
            idempotency_hash.unwrap_or(id)
        } else {
            id
        };
        let put_ms = new.enqueued_ms.unwrap_or(self.time().latest_ms());
        let job = Job {
            id,
            place: self.next_sequence_number(),
            put: put_ms,
            ttl: new.ttl_ms,
            tries: new.attempts_max,
            backoff: new.backoff_ms,
            once: idempotency_hash,
            taken: 0,
            wait: (new.delay_ms > 0).then(|| Span::new(put_ms, new.delay_ms)),
            take: None,
            failed: false,
            error: None,
            death: None,
            progress: JobProgress::default(),
            device,
            content_type: new.content_type.clone(),
            body: new.body.clone(),
        };

        let fits = self.group_has_room(&job, reserve) || job.cause_of_death(self.time()).is_some();
        if !fits || !self.row_has_room(&job) {
            return Reply::Full;
        }

        if let Some(first) = self.jobs.first_mut()
            && Mutant::PutRenewsTheLease.is_on()
            && first.take.is_some()
        {
            first.wait = first.wait.map(|wait| Span::new(self.at, wait.ms));
        }
        self.jobs.push(job);
        Reply::Put(id)
    }

    /// Leases the first job. An ordinary take uses an attempt up front, so that a job which crashes
    /// its workers runs out of attempts.
    fn take(&mut self, lease_ms: u64, take_id: Tag, attempts_used: u32) -> Reply {
        let from_ms = self.time().latest_ms();
        let eligible_job_count = if Mutant::SkipTheFirstJob.is_on() {
            2
        } else {
            1
        };
        let Some(job) = self
            .jobs
            .iter_mut()
            .take(eligible_job_count)
            .find(|job| !job.is_waiting(self.at))
        else {
            return Reply::Nothing;
        };

        let attempt_number = job.taken + 1;
        job.taken += attempts_used;
        job.take = Some(take_id);
        job.failed = false;
        job.wait = Some(Span::new(from_ms, lease_ms));

        let taken = LeasedJob {
            job_id: job.id,
            take_id,
            attempt_number,
            attempts_max: job.tries,
            enqueued_ms: job.put,
            expires_ms: job.expires_ms(),
            content_type: job.content_type.clone(),
            body: job.body.clone(),
        };
        if job.progress.is_empty() && job.device.is_none() {
            Reply::Taken(taken)
        } else {
            Reply::TakenWithExtras {
                taken,
                progress: job.progress.clone(),
                device: job.device,
            }
        }
    }

    /// Applies a worker's report. Its receipt stays valid until the next take, even if the lease
    /// has expired, so that work which finishes late need not be repeated.
    fn apply_report(&mut self, id: Tag, take: Tag, report: &Report) -> Reply {
        let from_ms = self.time().latest_ms();
        // Reports must not grow the row without bound while its dead jobs wait for the archive.
        let may_grow = self.dead.is_empty() || self.bytes() <= ROW_BYTES_MAX;

        let mut all_jobs = self.jobs.iter_mut().chain(&mut self.dead).enumerate();
        let Some((index, job)) = all_jobs.find(|(_, job)| job.id == id) else {
            return if matches!(report, Report::Extend { .. }) {
                Reply::Stale
            } else {
                Reply::Nothing
            };
        };

        match report {
            _ if job.take != Some(take) && !Mutant::CountAStaleReceipt.is_on() => {
                return Reply::Stale;
            }
            Report::Fail { .. }
            | Report::FailAndCountAttempt { .. }
            | Report::Defer { .. }
            | Report::Release
                if job.failed =>
            {
                return Reply::Nothing;
            }
            _ if job.failed => return Reply::Stale,
            Report::Done => {
                self.jobs.retain(|job| job.id != id);
                self.dead.retain(|job| job.id != id);
            }
            Report::Extend { lease_ms } => {
                let Some(lease) = job.wait else {
                    return Reply::Stale;
                };
                job.wait = Some(Span::new(from_ms, lease_ms.unwrap_or(lease.ms)));
            }
            Report::Fail {
                error,
                delay_ms,
                retry,
            } => {
                let doublings = job.taken.saturating_sub(1);
                let backoff_ms =
                    doubled_ms(job.backoff, doublings, BACKOFF_MS_MAX.max(job.backoff));
                job.failed = true;
                job.error = may_grow.then(|| error.clone());
                job.wait = job
                    .wait
                    .map(|_| Span::new(from_ms, delay_ms.unwrap_or(backoff_ms)));
                if job.death.is_none() && (!retry || job.taken >= job.tries) {
                    self.mark_dead(index, CauseOfDeath::Failed);
                }
            }
            Report::FailAndCountAttempt { error } => {
                job.taken += 1;
                return self.apply_report(
                    id,
                    take,
                    &Report::Fail {
                        error: error.clone(),
                        delay_ms: None,
                        retry: true,
                    },
                );
            }
            Report::Defer { reason, delay_ms } => {
                let report = Report::Fail {
                    error: reason.clone(),
                    delay_ms: Some(*delay_ms),
                    retry: true,
                };
                return self.apply_report(id, take, &report);
            }
            Report::SaveProgress(_) if !may_grow => return Reply::Full,
            Report::SaveProgress(progress) => job.progress.clone_from(progress),
            Report::Release if job.death.is_some() => return Reply::Stale,
            Report::Release => {
                job.failed = true;
                job.taken = job.taken.saturating_sub(1);
                job.wait = job.wait.map(|_| Span::new(self.at, RELEASE_PAUSE_MS));
            }
        }
        Reply::ReportApplied
    }

    fn apply_command(&mut self, command: JobCommand, targets: TargetJobs) -> Reply {
        let is_selected =
            |job: &Job| targets == TargetJobs::All || targets == TargetJobs::One(job.id);
        if command == JobCommand::RetryNow {
            let is_delayed = |job: &Job| job.is_waiting(self.at) && job.lease().is_none();
            let delayed = self
                .jobs
                .iter_mut()
                .filter(|job| is_selected(job) && is_delayed(job));
            return Reply::CommandApplied {
                jobs: delayed.filter_map(|job| job.wait.take()).count(),
                still_dead: 0,
            };
        }

        let affected_list = if command == JobCommand::Cancel {
            &mut self.jobs
        } else {
            &mut self.dead
        };
        let selected_count = affected_list.iter().filter(|job| is_selected(job)).count();
        if command != JobCommand::Retry {
            affected_list.retain(|job| !is_selected(job));
            return Reply::CommandApplied {
                jobs: selected_count,
                still_dead: 0,
            };
        }

        let mut jobs = 0;
        while let Some(job) = self
            .dead
            .iter()
            .filter(|job| is_selected(job))
            .min_by_key(|job| job.place)
            .cloned()
            && self.revive(job)
        {
            jobs += 1;
        }
        Reply::CommandApplied {
            jobs,
            still_dead: selected_count - jobs,
        }
    }

    /// Requeues a dead job at the end of the group. Returns false if the group is full. A job can
    /// be both in this row and in the archive, so a job that is already live is not added again.
    fn revive(&mut self, job: Job) -> bool {
        let [is_alive, is_dead] =
            [&self.jobs, &self.dead].map(|list| list.iter().any(|other| other.id == job.id));
        if !is_alive {
            if !self.group_has_room(&job, Reserve::None) || !(is_dead || self.row_has_room(&job)) {
                return false;
            }
            let (place, put) = (self.next_sequence_number(), self.time().latest_ms());
            self.jobs.push(Job {
                place,
                put,
                taken: 0,
                take: None,
                failed: false,
                error: None,
                death: None,
                ..job
            });
        }
        self.dead.retain(|other| other.id != job.id);
        true
    }
}
