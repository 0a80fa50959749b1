//! The state transitions (steps) of a group of queued jobs. A put enqueues a job, a take leases it
//! to a worker, and a report gives the worker's result. Steps and replies are sent between nodes,
//! so their variants are appended, never reordered.
//!
//! A group is a sequence of jobs that run in order, and is stored as one row. A job is dead once it
//! has expired or permanently failed. The group's oldest dead jobs move to the archive, where each
//! has its own row.
//!
//! Jobs are enqueued by clients, by other jobs, and by app objects (stateful objects of the user's
//! deployed app).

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

/// A job's back-off doubles with each failure, up to this limit. A longer initial back-off stays as
/// it is.
pub const BACKOFF_MS_MAX: u64 = 3_600_000;
/// How long a job waits after [`Report::Release`] before it can be taken again.
const RELEASE_PAUSE_MS: u64 = 1_000;
/// Each level of [`Reserve`] lets a group exceed its limits by this many jobs, and by
/// [`JOB_BYTES_MAX`] bytes.
const RESERVE_JOBS: usize = 32;
/// The limits for a row that holds dead jobs. They count both live and dead jobs, and keep the row
/// below the store's maximum value size.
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
        job_id: Tag,
        take_id: Tag,
        report: Report,
    },
    Command(JobCommand, TargetJobs),
    /// Only advances the row to the current time.
    Advance,
    /// A put by a parent job that runs in the deployed app. The `Tag` is the parent's id. If the
    /// parent is dead, a put with the parent's idempotency key does not count as a duplicate.
    PutByJob(NewJob, Tag, Reserve),
    /// A take that does not count as an attempt until the worker sends
    /// [`Report::FailAndCountAttempt`]. It is for workers that survive a job's crash, and so can
    /// always report the failure.
    UnchargedTake {
        lease_ms: u64,
    },
    /// Removes the dead jobs with these fingerprints (hashes of the whole job), after they were
    /// copied to the archive.
    Evict(Vec<Tag>),
    /// Retries a dead job from the archive, given as JSON.
    RetryArchived(String),
    /// A put on behalf of a client device. The `Tag` identifies the device.
    PutByDevice(NewJob, Tag),
    /// A report, followed by a take of the next job if the report was applied. The reply is that of
    /// the take if a job was leased, and otherwise that of the report.
    ReportAndTake {
        job_id: Tag,
        take_id: Tag,
        report: Report,
        next_lease: LeaseTerms,
    },
    /// Releases a job whose lease never reached a worker. See [`QueueRow::undo_take`].
    UndoTake {
        job_id: Tag,
        take_id: Tag,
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
    /// For a put by a job that has already enqueued other jobs in the target group. If this put
    /// failed, the job would run again and repeat its earlier puts.
    Single,
    /// For a put by a job whose own group is at least as full as the target group. Without this
    /// reserve, jobs of two full groups could deadlock, each waiting for room in the other's group.
    Double,
}

/// A worker's report on the job that it holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    Done,
    /// The job has failed. `delay_ms`, if set, replaces the back-off. If `should_retry` is false,
    /// the job dies at once.
    Fail {
        error: String,
        delay_ms: Option<u64>,
        should_retry: bool,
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
    DropDead,
    /// Removes live jobs.
    Cancel,
    /// Ends the delay or back-off of live jobs. Requires data format level 4, because older
    /// releases cannot decode this command.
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
    /// `changed_count` is the number of jobs that the command has changed. `still_dead_count` is
    /// the number of jobs that could not be requeued because the group is full.
    CommandApplied {
        changed_count: usize,
        still_dead_count: usize,
    },
    /// No job is ready, or the report has nothing to change.
    NoChange,
    /// The group or its row has no room.
    Full,
    /// The worker's receipt (its job id and take id) is no longer valid.
    StaleReceipt,
    /// The idempotency key belongs to a job with a different body.
    IdempotencyKeyReused,
    /// The stored row or the given job cannot be decoded.
    Unreadable,
    /// Like [`Self::Taken`], for a job that has saved progress or was enqueued by a device.
    TakenWithExtras {
        leased_job: LeasedJob,
        progress: JobProgress,
        device: Option<Tag>,
    },
}

impl QueueStep {
    pub fn new_job(&self) -> Option<&NewJob> {
        if let Self::Put(job) | Self::PutByJob(job, ..) | Self::PutByDevice(job, _) = self {
            Some(job)
        } else {
            None
        }
    }

    /// If `reply` shows that this step leased a job, returns the step that releases the job and
    /// refunds its attempt.
    pub fn release_step(&self, reply: &Reply) -> Option<Self> {
        let (Reply::Taken(leased_job) | Reply::TakenWithExtras { leased_job, .. }) = reply else {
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
                job_id: leased_job.job_id,
                take_id: leased_job.take_id,
            });
        }
        let report = Report::Defer {
            reason: "its take timed out".to_owned(),
            delay_ms: 0,
        };
        Some(Self::Report {
            job_id: leased_job.job_id,
            take_id: leased_job.take_id,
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
                | Self::CommandApplied {
                    changed_count: 1..,
                    ..
                }
        )
    }
}

impl NewJob {
    /// A hash of the body, to recognize a repeated put. The options are not hashed, because a
    /// repeated put may have a recomputed delay.
    pub(crate) fn digest(&self) -> u64 {
        let (Body::Text(body) | Body::Base64(body)) = &self.body;
        checksum::sha256_u64(&[body.as_bytes()])
    }
}

impl QueueRow {
    /// Applies a [`QueueStep::UndoTake`], and returns whether the row has changed. Call this before
    /// [`Self::advance`], which may mark the job dead if its lease has expired. The take of a dead
    /// job cannot be undone.
    pub fn undo_take(&mut self, step: &QueueStep) -> bool {
        let QueueStep::UndoTake { job_id, take_id } = step else {
            return false;
        };
        self.apply_report(*job_id, *take_id, &Report::Release)
            .is_a_change()
    }

    /// Applies a step at the row's time. Call [`Self::advance`] first. `new_id` becomes the id of
    /// the new job or take.
    pub fn apply(&mut self, step: &QueueStep, new_id: Tag) -> Reply {
        let reply = match step {
            QueueStep::Put(new_job) => self.put(new_job, new_id, None, Reserve::None, None),
            QueueStep::PutByDevice(new_job, device) => {
                self.put(new_job, new_id, None, Reserve::None, Some(*device))
            }
            QueueStep::PutByJob(new_job, parent_job, reserve) => {
                self.put(new_job, new_id, Some(*parent_job), *reserve, None)
            }
            QueueStep::Take { lease_ms } => self.take(*lease_ms, new_id, 1),
            QueueStep::UnchargedTake { lease_ms } => self.take(*lease_ms, new_id, 0),
            QueueStep::Evict(fingerprints) => {
                let changed_count = self
                    .dead_jobs
                    .extract_if(.., |job| fingerprints.contains(&job.fingerprint()))
                    .count();
                Reply::CommandApplied {
                    changed_count,
                    still_dead_count: 0,
                }
            }
            QueueStep::RetryArchived(json) => {
                serde_json::from_str(json).map_or(Reply::Unreadable, |archived_job| {
                    let is_requeued = self.requeue_dead_job(archived_job);
                    Reply::CommandApplied {
                        changed_count: is_requeued.into(),
                        still_dead_count: (!is_requeued).into(),
                    }
                })
            }
            QueueStep::Report {
                job_id,
                take_id,
                report,
            } => {
                let job_count_before = self.jobs.len();
                let reply = self.apply_report(*job_id, *take_id, report);
                if self.jobs.len() < job_count_before {
                    // Groups are served in the order of their ready times. Move this group behind
                    // all other ready groups, so that its backlog does not starve them.
                    self.ready_at_ms = Some(self.time_ms);
                }
                reply
            }
            QueueStep::ReportAndTake {
                job_id,
                take_id,
                report,
                next_lease,
            } => {
                let report_reply = self.apply(
                    &QueueStep::Report {
                        job_id: *job_id,
                        take_id: *take_id,
                        report: report.clone(),
                    },
                    new_id,
                );
                if !report_reply.is_a_change() {
                    return report_reply;
                }
                let take_reply = self.take(
                    next_lease.lease_ms,
                    new_id,
                    next_lease.uses_an_attempt.into(),
                );
                if take_reply.is_a_change() {
                    take_reply
                } else {
                    report_reply
                }
            }
            QueueStep::Command(command, targets) => self.apply_command(*command, *targets),
            QueueStep::Advance | QueueStep::UndoTake { .. } => Reply::NoChange,
        };

        // Advance again, to mark expired jobs dead. The step may have added a job that has already
        // expired, or ended the lease of a job that has outlived its TTL.
        self.advance(self.time_ms);
        reply
    }

    fn total_bytes(&self) -> usize {
        self.jobs
            .iter()
            .chain(&self.dead_jobs)
            .map(Job::size_bytes)
            .sum()
    }

    /// How full the group is, on a scale from 0 to [`GROUP_BYTES_MAX`] (full). Uses the job count
    /// or the total size, whichever is closer to its limit.
    pub fn fill_level(&self) -> usize {
        self.jobs
            .iter()
            .map(Job::size_bytes)
            .sum::<usize>()
            .max(self.jobs.len() * (GROUP_BYTES_MAX / GROUP_JOBS_MAX))
    }

    /// Whether the group is too full for the largest possible job. JSON escaping can double a job's
    /// size.
    pub fn may_refuse_puts(&self) -> bool {
        let largest_job_bytes = 2 * (JOB_BYTES_MAX + ERROR_BYTES_MAX);
        self.jobs.len() >= GROUP_JOBS_MAX
            || self.jobs.iter().map(Job::size_bytes).sum::<usize>() + largest_job_bytes
                > GROUP_BYTES_MAX
    }

    fn group_has_room(&self, job: &Job, reserve: Reserve) -> bool {
        let reserve_levels = reserve as usize;
        let bytes: usize = self.jobs.iter().chain([job]).map(Job::size_bytes).sum();
        self.jobs.len() < GROUP_JOBS_MAX + reserve_levels * RESERVE_JOBS
            && bytes <= GROUP_BYTES_MAX + reserve_levels * JOB_BYTES_MAX
    }

    fn row_has_room(&self, job: &Job) -> bool {
        self.dead_jobs.is_empty()
            || (self.jobs.len() + self.dead_jobs.len() < ROW_JOBS_MAX
                && self.total_bytes() + job.size_bytes() <= ROW_BYTES_MAX)
    }

    fn next_sequence_number(&self) -> u64 {
        self.jobs
            .iter()
            .chain(&self.dead_jobs)
            .map(|job| job.sequence_number.saturating_add(1))
            .max()
            .unwrap_or(0)
    }

    fn put(
        &mut self,
        new_job: &NewJob,
        id: Tag,
        parent_job: Option<Tag>,
        reserve: Reserve,
        device: Option<Tag>,
    ) -> Reply {
        let idempotency_hash = new_job
            .idempotency_key
            .map(|key| Tag(xxhash_rust::xxh3::xxh3_64(&key.0.to_le_bytes())));
        let dead_jobs_except_parent = self
            .dead_jobs
            .iter()
            .filter(|job| Some(job.id) != parent_job);
        if let Some(existing_job) = self
            .jobs
            .iter()
            .chain(dead_jobs_except_parent)
            .find(|job| idempotency_hash.is_some() && job.idempotency_hash == idempotency_hash)
        {
            return if existing_job.body == new_job.body {
                Reply::Duplicate(existing_job.id)
            } else {
                Reply::IdempotencyKeyReused
            };
        }

        // An app object may repeat a put after the queue has forgotten its idempotency key. Derive
        // the job id from that key, so that workers can detect the duplicate job. Only app objects
        // set `enqueued_ms`.
        let id = if new_job.enqueued_ms.is_some() {
            idempotency_hash.unwrap_or(id)
        } else {
            id
        };
        let enqueued_ms = new_job
            .enqueued_ms
            .unwrap_or(self.cluster_time().latest_ms());
        let job = Job {
            id,
            sequence_number: self.next_sequence_number(),
            enqueued_ms,
            ttl_ms: new_job.ttl_ms,
            attempts_max: new_job.attempts_max,
            backoff_ms: new_job.backoff_ms,
            idempotency_hash,
            attempts_used: 0,
            wait_period: (new_job.delay_ms > 0).then(|| Span::new(enqueued_ms, new_job.delay_ms)),
            take_id: None,
            has_failed: false,
            error: None,
            death: None,
            progress: JobProgress::default(),
            device,
            content_type: new_job.content_type.clone(),
            body: new_job.body.clone(),
        };

        let fits =
            self.group_has_room(&job, reserve) || job.cause_of_death(self.cluster_time()).is_some();
        if !fits || !self.row_has_room(&job) {
            return Reply::Full;
        }

        if let Some(first_job) = self.jobs.first_mut()
            && Mutant::PutRenewsTheLease.is_on()
            && first_job.take_id.is_some()
        {
            first_job.wait_period = first_job
                .wait_period
                .map(|wait| Span::new(self.time_ms, wait.duration_ms));
        }
        self.jobs.push(job);
        Reply::Put(id)
    }

    /// Leases the first job. `attempt_cost` is 1 for an ordinary take and 0 for an uncharged one.
    /// Counting the attempt up front makes a job that crashes its workers run out of attempts.
    fn take(&mut self, lease_ms: u64, take_id: Tag, attempt_cost: u32) -> Reply {
        let start_ms = self.cluster_time().latest_ms();
        let eligible_job_count = if Mutant::SkipTheFirstJob.is_on() {
            2
        } else {
            1
        };
        let Some(job) = self
            .jobs
            .iter_mut()
            .take(eligible_job_count)
            .find(|job| !job.is_delayed_or_leased(self.time_ms))
        else {
            return Reply::NoChange;
        };

        let attempt_number = job.attempts_used + 1;
        job.attempts_used += attempt_cost;
        job.take_id = Some(take_id);
        job.has_failed = false;
        job.wait_period = Some(Span::new(start_ms, lease_ms));

        let leased_job = LeasedJob {
            job_id: job.id,
            take_id,
            attempt_number,
            attempts_max: job.attempts_max,
            enqueued_ms: job.enqueued_ms,
            expires_ms: job.expires_ms(),
            content_type: job.content_type.clone(),
            body: job.body.clone(),
        };
        if job.progress.is_empty() && job.device.is_none() {
            Reply::Taken(leased_job)
        } else {
            Reply::TakenWithExtras {
                leased_job,
                progress: job.progress.clone(),
                device: job.device,
            }
        }
    }

    /// Applies a worker's report. An expired lease does not invalidate the report unless the job
    /// has been taken again, so work that finishes late need not be repeated.
    fn apply_report(&mut self, job_id: Tag, take_id: Tag, report: &Report) -> Reply {
        let start_ms = self.cluster_time().latest_ms();
        // Reports must not grow the row without bound while its dead jobs wait for the archive.
        let may_grow = self.dead_jobs.is_empty() || self.total_bytes() <= ROW_BYTES_MAX;

        let mut all_jobs = self.jobs.iter_mut().chain(&mut self.dead_jobs).enumerate();
        let Some((index, job)) = all_jobs.find(|(_, job)| job.id == job_id) else {
            return if matches!(report, Report::Extend { .. }) {
                Reply::StaleReceipt
            } else {
                Reply::NoChange
            };
        };

        match report {
            _ if job.take_id != Some(take_id) && !Mutant::AcceptAStaleReceipt.is_on() => {
                return Reply::StaleReceipt;
            }
            Report::Fail { .. }
            | Report::FailAndCountAttempt { .. }
            | Report::Defer { .. }
            | Report::Release
                if job.has_failed =>
            {
                return Reply::NoChange;
            }
            _ if job.has_failed => return Reply::StaleReceipt,
            Report::Done => {
                self.jobs.retain(|job| job.id != job_id);
                self.dead_jobs.retain(|job| job.id != job_id);
            }
            Report::Extend { lease_ms } => {
                let Some(lease) = job.wait_period else {
                    return Reply::StaleReceipt;
                };
                job.wait_period = Some(Span::new(start_ms, lease_ms.unwrap_or(lease.duration_ms)));
            }
            Report::Fail {
                error,
                delay_ms,
                should_retry,
            } => {
                let doublings = job.attempts_used.saturating_sub(1);
                let backoff_ms = doubled_ms(
                    job.backoff_ms,
                    doublings,
                    BACKOFF_MS_MAX.max(job.backoff_ms),
                );
                job.has_failed = true;
                job.error = may_grow.then(|| error.clone());
                job.wait_period = job
                    .wait_period
                    .map(|_| Span::new(start_ms, delay_ms.unwrap_or(backoff_ms)));
                if job.death.is_none() && (!should_retry || job.attempts_used >= job.attempts_max) {
                    self.mark_dead(index, CauseOfDeath::Failed);
                }
            }
            Report::FailAndCountAttempt { error } => {
                job.attempts_used += 1;
                return self.apply_report(
                    job_id,
                    take_id,
                    &Report::Fail {
                        error: error.clone(),
                        delay_ms: None,
                        should_retry: true,
                    },
                );
            }
            Report::Defer { reason, delay_ms } => {
                let report = Report::Fail {
                    error: reason.clone(),
                    delay_ms: Some(*delay_ms),
                    should_retry: true,
                };
                return self.apply_report(job_id, take_id, &report);
            }
            Report::SaveProgress(_) if !may_grow => return Reply::Full,
            Report::SaveProgress(progress) => job.progress.clone_from(progress),
            Report::Release if job.death.is_some() => return Reply::StaleReceipt,
            Report::Release => {
                job.has_failed = true;
                job.attempts_used = job.attempts_used.saturating_sub(1);
                job.wait_period = job
                    .wait_period
                    .map(|_| Span::new(self.time_ms, RELEASE_PAUSE_MS));
            }
        }
        Reply::ReportApplied
    }

    fn apply_command(&mut self, command: JobCommand, targets: TargetJobs) -> Reply {
        let is_selected =
            |job: &Job| targets == TargetJobs::All || targets == TargetJobs::One(job.id);
        if command == JobCommand::RetryNow {
            let is_delayed =
                |job: &Job| job.is_delayed_or_leased(self.time_ms) && job.lease().is_none();
            let delayed_jobs = self
                .jobs
                .iter_mut()
                .filter(|job| is_selected(job) && is_delayed(job));
            return Reply::CommandApplied {
                changed_count: delayed_jobs
                    .filter_map(|job| job.wait_period.take())
                    .count(),
                still_dead_count: 0,
            };
        }

        let affected_jobs = if command == JobCommand::Cancel {
            &mut self.jobs
        } else {
            &mut self.dead_jobs
        };
        let selected_count = affected_jobs.iter().filter(|job| is_selected(job)).count();
        if command != JobCommand::Retry {
            affected_jobs.retain(|job| !is_selected(job));
            return Reply::CommandApplied {
                changed_count: selected_count,
                still_dead_count: 0,
            };
        }

        let mut changed_count = 0;
        while let Some(job) = self
            .dead_jobs
            .iter()
            .filter(|job| is_selected(job))
            .min_by_key(|job| job.sequence_number)
            .cloned()
            && self.requeue_dead_job(job)
        {
            changed_count += 1;
        }
        Reply::CommandApplied {
            changed_count,
            still_dead_count: selected_count - changed_count,
        }
    }

    /// Requeues a dead job at the end of the group. Returns false if the group is full. A job can
    /// be both in this row and in the archive, so a job that is already live is not added again.
    fn requeue_dead_job(&mut self, job: Job) -> bool {
        let [is_alive, is_dead] =
            [&self.jobs, &self.dead_jobs].map(|list| list.iter().any(|other| other.id == job.id));
        if !is_alive {
            if !self.group_has_room(&job, Reserve::None) || !(is_dead || self.row_has_room(&job)) {
                return false;
            }
            let (sequence_number, enqueued_ms) =
                (self.next_sequence_number(), self.cluster_time().latest_ms());
            self.jobs.push(Job {
                sequence_number,
                enqueued_ms,
                attempts_used: 0,
                take_id: None,
                has_failed: false,
                error: None,
                death: None,
                ..job
            });
        }
        self.dead_jobs.retain(|other| other.id != job.id);
        true
    }
}
