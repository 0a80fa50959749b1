//! One group of a queue as the manual describes it, without replicas or rows. It says what each
//! step must answer.

use crate::check::{Promise, Violation};
use ringfort_proto::queue::id::Tag;
use ringfort_proto::queue::row::SKEW_MS;
use ringfort_proto::queue::step::{JobCommand, QueueStep, Reply, Report, TargetJobs};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    New,
    Held(Tag),
    Failed(Tag),
}

#[derive(Debug, Clone, Copy)]
struct Job {
    id: Tag,
    /// How many jobs had entered the line with this one.
    number: u64,
    put_ms: u64,
    ttl_ms: Option<u64>,
    tries: u32,
    backoff_ms: u64,
    used: u32,
    phase: Phase,
    /// When its delay, lease or back-off began, from when that counts by the present clock, and its
    /// length.
    pause: (u64, u64, u64),
}

#[derive(Debug, Clone, Default)]
pub struct Model {
    line: Vec<Job>,
    dead: Vec<Job>,
    entered: u64,
}

impl Job {
    fn pauses(&self, now: u64) -> bool {
        self.pause.2 > 0 && now < self.pause.1 + self.pause.2
    }

    fn is_over(&self, now: u64) -> bool {
        let is_young =
            |ttl| (self.put_ms.saturating_sub(ttl + SKEW_MS)..self.put_ms + ttl).contains(&now);
        let runs = matches!(self.phase, Phase::Held(_)) && self.pauses(now);
        !runs && (self.used >= self.tries || !self.ttl_ms.is_none_or(is_young))
    }
}

impl Model {
    pub fn follow(&mut self, step: &QueueStep, reply: &Reply, now: u64) -> Result<(), Violation> {
        if let QueueStep::ReportAndTake {
            job_id: job,
            take_id: take,
            report,
            next_lease: next,
        } = step
        {
            let report = QueueStep::Report {
                job_id: *job,
                take_id: *take,
                report: report.clone(),
            };
            let taken = match reply {
                Reply::Taken(_) => reply,
                Reply::ReportApplied => &Reply::NoChange,
                _ => return self.follow(&report, reply, now),
            };
            self.follow(&report, &Reply::ReportApplied, now)?;
            return self.follow(&QueueStep::from(*next), taken, now);
        }

        self.pass_time(now);
        if !self.allows(step, reply, now) {
            return Err(Violation(
                Promise::Queued,
                format!("{step:?} at {now} got {reply:?}, in {self:?}"),
            ));
        }
        self.pass_time(now);
        Ok(())
    }

    fn enter(&mut self, job: Job) {
        self.entered += 1;
        self.line.push(Job {
            number: self.entered,
            ..job
        });
    }

    fn pass_time(&mut self, now: u64) {
        for Job {
            pause: (began, counts, _),
            ..
        } in &mut self.line
        {
            *counts = [*began, *counts]
                .into_iter()
                .find(|at| *at <= now + SKEW_MS)
                .unwrap_or(now);
        }
        self.dead
            .extend(self.line.extract_if(.., |job| job.is_over(now)));
    }

    fn allows(&mut self, step: &QueueStep, reply: &Reply, now: u64) -> bool {
        let next = self.line.first_mut().filter(|job| !job.pauses(now));
        match (step, reply, next) {
            (QueueStep::Put(new), Reply::Put(id), _) => {
                self.enter(Job {
                    id: *id,
                    number: 0,
                    put_ms: now,
                    ttl_ms: new.ttl_ms,
                    tries: new.attempts_max,
                    backoff_ms: new.backoff_ms,
                    used: 0,
                    phase: Phase::New,
                    pause: (now, now, new.delay_ms),
                });
                true
            }
            (QueueStep::Put(new), Reply::Duplicate(_), _) => new.idempotency_key.is_some(),
            (QueueStep::Take { lease_ms }, Reply::Taken(taken), Some(job)) => {
                *job = Job {
                    used: job.used + 1,
                    phase: Phase::Held(taken.take_id),
                    pause: (now, now, *lease_ms),
                    ..*job
                };
                (taken.job_id, taken.attempt_number) == (job.id, job.used)
            }
            (QueueStep::UnchargedTake { lease_ms }, Reply::Taken(taken), Some(job)) => {
                *job = Job {
                    phase: Phase::Held(taken.take_id),
                    pause: (now, now, *lease_ms),
                    ..*job
                };
                (taken.job_id, taken.attempt_number) == (job.id, job.used + 1)
            }
            (QueueStep::Take { .. } | QueueStep::UnchargedTake { .. }, Reply::NoChange, None)
            | (QueueStep::Advance, Reply::NoChange, _) => true,
            (
                QueueStep::Report {
                    job_id: job,
                    take_id: take,
                    report,
                },
                ..,
            ) => *reply == self.report(*job, *take, report, now),
            (
                QueueStep::Command(order, TargetJobs::All),
                Reply::CommandApplied {
                    changed_count: jobs,
                    still_dead_count: 0,
                },
                _,
            ) => {
                let mut dead = std::mem::take(&mut self.dead);
                dead.sort_by_key(|job| job.number);
                let anew = |job: &Job| Job {
                    put_ms: now,
                    used: 0,
                    phase: Phase::New,
                    pause: (0, 0, 0),
                    ..*job
                };
                dead.iter()
                    .filter(|_| *order == JobCommand::Retry)
                    .for_each(|job| self.enter(anew(job)));
                *jobs == dead.len()
            }
            _ => false,
        }
    }

    fn report(&mut self, id: Tag, take: Tag, report: &Report, now: u64) -> Reply {
        let is_dead = self.dead.iter().any(|job| job.id == id);
        let list = if is_dead {
            &mut self.dead
        } else {
            &mut self.line
        };
        match (list.iter_mut().find(|job| job.id == id), report) {
            (None, Report::Done | Report::Fail { .. } | Report::Defer { .. } | Report::Release) => {
                return Reply::NoChange;
            }
            (Some(job), Report::Fail { .. } | Report::Defer { .. } | Report::Release)
                if job.phase == Phase::Failed(take) =>
            {
                return Reply::NoChange;
            }
            (Some(job), _) if job.phase != Phase::Held(take) => return Reply::StaleReceipt,
            (Some(_), Report::Done) => list.retain(|job| job.id != id),
            (Some(job), Report::Extend { .. }) if !is_dead => job.pause = (now, now, job.pause.2),
            (Some(job), Report::Fail { .. }) => {
                *job = Job {
                    phase: Phase::Failed(take),
                    pause: (now, now, job.backoff_ms << (job.used - 1)),
                    ..*job
                };
            }
            (Some(job), Report::Defer { delay_ms, .. }) => {
                *job = Job {
                    phase: Phase::Failed(take),
                    pause: (now, now, *delay_ms),
                    ..*job
                };
            }
            (Some(job), Report::Release) if !is_dead => {
                *job = Job {
                    used: job.used - 1,
                    phase: Phase::Failed(take),
                    pause: (now, now, 1000),
                    ..*job
                };
            }
            (_, Report::Extend { .. } | Report::Release) => return Reply::StaleReceipt,
            (_, Report::FailAndCountAttempt { .. } | Report::SaveProgress(_)) => {
                unreachable!("no simulated job of an app fails")
            }
        }
        Reply::ReportApplied
    }
}
