//! What each request does to a group. Steps and replies are sent between nodes: variants are appended, never reordered.

#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use super::id::Tag;
use super::progress::Progress;
use super::row::{Body, Cause, Job, Row, Span};
use super::{ERROR_BYTES_MAX, GROUP_BYTES_MAX, GROUP_JOBS_MAX, JOB_BYTES_MAX};
use crate::mutant::Mutant;
use ringfort_base::checksum;
use ringfort_base::id::OpId;

/// A back-off doubles up to this length.
const BACKOFF_MS_MAX: u64 = 3_600_000;
const RELEASE_PAUSE_MS: u64 = 1_000;
/// The jobs that one reserve adds to a group; see [`Reserve`]. It also adds [`JOB_BYTES_MAX`].
const RESERVE_JOBS: usize = 32;
/// With all dead jobs that still wait for the archive. Such a row fits into a value.
const ROW_JOBS_MAX: usize = 576;
const ROW_BYTES_MAX: usize = 768 << 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewJob {
    pub content_type: String,
    pub body: Body,
    /// When an object enqueued it. Its delay and TTL count from then.
    pub since_ms: Option<u64>,
    pub delay_ms: u64,
    pub ttl_ms: Option<u64>,
    pub tries: u32,
    pub backoff_ms: u64,
    /// From an `Idempotency-Key`.
    pub name: Option<OpId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    Put(NewJob),
    Take {
        lease_ms: u64,
    },
    Report {
        job: Tag,
        take: Tag,
        report: Report,
    },
    Order(Order, Which),
    /// Only lets time pass.
    Advance,
    /// A put from within this job of the app. If that job is dead, the put may reuse its name.
    ///
    /// Release 0.4.0 refuses a hand-over of this step and the following ones, and the sender then proposes it itself.
    PutByJob(NewJob, Tag, Reserve),
    /// A take that uses no try, for a worker that outlives its jobs' crashes. It reports those with [`Report::Charge`].
    Lease {
        lease_ms: u64,
    },
    /// Removes the dead jobs with these fingerprints, which the archive has.
    Evict(Vec<Tag>),
    /// Retries a dead job from the archive, given as JSON.
    Revive(String),
    /// A put that a request of this device has caused.
    PutByDevice(NewJob, Tag),
}

/// How far a put may exceed the limit of its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reserve {
    None,
    /// For a job that has begun to add to this group. If it ran again, it would repeat those puts.
    Single,
    /// For a job whose own group is at least as full. Of groups that wait for each other, the fullest thus always moves.
    Double,
}

/// What a worker says about its job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    Done,
    /// `delay_ms` replaces the back-off. Without `retry` the job is dead at once.
    Fail {
        error: String,
        delay_ms: Option<u64>,
        retry: bool,
    },
    /// From now. `None` keeps the length of the lease.
    Extend {
        lease_ms: Option<u64>,
    },
    /// The job is not at fault, so it gets the try of its take back.
    Release,
    /// Ends a [`Step::Lease`] with a failure of the job, which uses a try.
    Charge {
        error: String,
    },
    /// Ends a [`Step::Lease`] without using a try.
    Defer {
        reason: String,
        delay_ms: u64,
    },
    /// For the job's next run. The lease goes on.
    Save(Progress),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// Puts dead jobs at the end of their group, with new tries and a new TTL.
    Retry,
    /// Removes dead jobs.
    Drop,
    /// Removes jobs that are not dead.
    Cancel,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Which {
    One(Tag),
    All,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Taken {
    pub job: Tag,
    pub take: Tag,
    pub nth_try: u32,
    pub tries: u32,
    pub put_ms: u64,
    pub expires_ms: Option<u64>,
    pub content_type: String,
    pub body: Body,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    Put(Tag),
    /// An earlier put with the same name has made this job.
    Duplicate(Tag),
    Taken(Taken),
    /// The report has changed the job.
    Noted,
    /// `left` jobs stay dead, because the group is full.
    Ordered {
        jobs: usize,
        left: usize,
    },
    /// No job is ready, or the report has nothing to change.
    Nothing,
    Full,
    /// The receipt is no longer valid.
    Stale,
    /// The name belongs to a job with another body.
    NameReused,
    Unreadable,
    /// Like [`Self::Taken`], for a job with saved progress or with a device.
    TakenWith {
        taken: Taken,
        progress: Progress,
        device: Option<Tag>,
    },
}

impl Step {
    #[must_use]
    pub fn new_job(&self) -> Option<&NewJob> {
        if let Self::Put(new) | Self::PutByJob(new, ..) | Self::PutByDevice(new, _) = self { Some(new) } else { None }
    }
}

impl Reply {
    #[must_use]
    pub fn is_a_change(&self) -> bool {
        matches!(
            self,
            Self::Put(_) | Self::Taken(_) | Self::TakenWith { .. } | Self::Noted | Self::Ordered { jobs: 1.., .. }
        )
    }
}

impl NewJob {
    /// Covers no option, because a repeated put may count its delay anew.
    pub(crate) fn digest(&self) -> u64 {
        let (Body::Text(body) | Body::Base64(body)) = &self.body;
        checksum::sha256_u64(&[body.as_bytes()])
    }
}

impl Row {
    /// Takes a step at the row's time, after [`Self::advance`]. `tag` names the job or the take that it makes.
    pub fn apply(&mut self, step: &Step, tag: Tag) -> Reply {
        let reply = match step {
            Step::Put(new) => self.put(new, tag, None, Reserve::None, None),
            Step::PutByDevice(new, device) => self.put(new, tag, None, Reserve::None, Some(*device)),
            Step::PutByJob(new, by, reserve) => self.put(new, tag, Some(*by), *reserve, None),
            Step::Take { lease_ms } => self.take(*lease_ms, tag, 1),
            Step::Lease { lease_ms } => self.take(*lease_ms, tag, 0),
            Step::Evict(copied) => {
                let jobs = self.dead.extract_if(.., |job| copied.contains(&job.fingerprint())).count();
                Reply::Ordered { jobs, left: 0 }
            }
            Step::Revive(json) => serde_json::from_str(json).map_or(Reply::Unreadable, |job| {
                let is_back = self.revive(job);
                Reply::Ordered { jobs: is_back.into(), left: (!is_back).into() }
            }),
            Step::Report { job, take, report } => {
                let jobs_before = self.jobs.len();
                let reply = self.report(*job, *take, report);
                if self.jobs.len() < jobs_before {
                    // The group goes behind all others that are ready, so that its backlog does not hold them up.
                    self.ready = Some(self.at);
                }
                reply
            }
            Step::Order(order, which) => self.order(*order, *which),
            Step::Advance => Reply::Nothing,
        };
        // A job may have expired before its put, or while it ran.
        self.advance(self.at);
        reply
    }

    fn bytes(&self) -> usize {
        self.jobs.iter().chain(&self.dead).map(Job::bytes).sum()
    }

    /// How full the group is, by jobs or by bytes. [`GROUP_BYTES_MAX`] is its limit.
    #[must_use]
    pub fn fill(&self) -> usize {
        self.jobs.iter().map(Job::bytes).sum::<usize>().max(self.jobs.len() * (GROUP_BYTES_MAX / GROUP_JOBS_MAX))
    }

    /// Whether a put could be waiting for room here. Escapes can double the size of a job.
    #[must_use]
    pub fn may_refuse_puts(&self) -> bool {
        let largest_job = 2 * (JOB_BYTES_MAX + ERROR_BYTES_MAX);
        self.jobs.len() >= GROUP_JOBS_MAX
            || self.jobs.iter().map(Job::bytes).sum::<usize>() + largest_job > GROUP_BYTES_MAX
    }

    fn group_has_room(&self, job: &Job, reserve: Reserve) -> bool {
        let reserves = reserve as usize;
        let bytes: usize = self.jobs.iter().chain([job]).map(Job::bytes).sum();
        self.jobs.len() < GROUP_JOBS_MAX + reserves * RESERVE_JOBS
            && bytes <= GROUP_BYTES_MAX + reserves * JOB_BYTES_MAX
    }

    fn row_has_room(&self, job: &Job) -> bool {
        self.dead.is_empty()
            || (self.jobs.len() + self.dead.len() < ROW_JOBS_MAX && self.bytes() + job.bytes() <= ROW_BYTES_MAX)
    }

    fn next_place(&self) -> u64 {
        self.jobs.iter().chain(&self.dead).map(|job| job.place.saturating_add(1)).max().unwrap_or(0)
    }

    fn put(&mut self, new: &NewJob, id: Tag, by: Option<Tag>, reserve: Reserve, device: Option<Tag>) -> Reply {
        let once = new.name.map(|name| Tag(xxhash_rust::xxh3::xxh3_64(&name.0.to_le_bytes())));
        let other_dead = self.dead.iter().filter(|job| Some(job.id) != by);
        if let Some(known) = self.jobs.iter().chain(other_dead).find(|job| once.is_some() && job.once == once) {
            return if known.body == new.body { Reply::Duplicate(known.id) } else { Reply::NameReused };
        }
        // An object may repeat its put after the name is forgotten. Workers can then tell by the id.
        let id = once.filter(|_| new.since_ms.is_some()).unwrap_or(id);
        let put = new.since_ms.unwrap_or(self.time().latest_ms());
        let job = Job {
            id,
            place: self.next_place(),
            put,
            ttl: new.ttl_ms,
            tries: new.tries,
            backoff: new.backoff_ms,
            once,
            taken: 0,
            wait: (new.delay_ms > 0).then(|| Span::new(put, new.delay_ms)),
            take: None,
            failed: false,
            error: None,
            death: None,
            progress: Progress::default(),
            device,
            content_type: new.content_type.clone(),
            body: new.body.clone(),
        };

        let fits = self.group_has_room(&job, reserve) || job.cause_of_death(self.time()).is_some();
        if !fits || !self.row_has_room(&job) {
            return Reply::Full;
        }
        if let Some(first) = self.jobs.first_mut().filter(|it| Mutant::PutRenewsTheLease.is_on() && it.take.is_some()) {
            first.wait = first.wait.map(|wait| Span::new(self.at, wait.ms));
        }
        self.jobs.push(job);
        Reply::Put(id)
    }

    /// An ordinary take uses the try at once, so that a job which kills its workers dies too.
    fn take(&mut self, lease_ms: u64, take: Tag, tries_used: u32) -> Reply {
        let from_ms = self.time().latest_ms();
        let reach = if Mutant::SkipTheFirstJob.is_on() { 2 } else { 1 };
        let Some(job) = self.jobs.iter_mut().take(reach).find(|job| !job.waits(self.at)) else { return Reply::Nothing };
        let nth_try = job.taken + 1;
        job.taken += tries_used;
        job.take = Some(take);
        job.failed = false;
        job.wait = Some(Span::new(from_ms, lease_ms));

        let taken = Taken {
            job: job.id,
            take,
            nth_try,
            tries: job.tries,
            put_ms: job.put,
            expires_ms: job.expires_ms(),
            content_type: job.content_type.clone(),
            body: job.body.clone(),
        };
        if job.progress.is_empty() && job.device.is_none() {
            Reply::Taken(taken)
        } else {
            Reply::TakenWith { taken, progress: job.progress.clone(), device: job.device }
        }
    }

    /// A receipt outlives its lease until the next take, because late work is still work.
    fn report(&mut self, id: Tag, take: Tag, report: &Report) -> Reply {
        let from_ms = self.time().latest_ms();
        // Reports must not grow the row without bound while its dead jobs wait for the archive.
        let may_grow = self.dead.is_empty() || self.bytes() <= ROW_BYTES_MAX;

        let mut all = self.jobs.iter_mut().chain(&mut self.dead).enumerate();
        let Some((place, job)) = all.find(|(_, job)| job.id == id) else {
            return if matches!(report, Report::Extend { .. }) { Reply::Stale } else { Reply::Nothing };
        };
        match report {
            _ if job.take != Some(take) && !Mutant::CountAStaleReceipt.is_on() => return Reply::Stale,
            Report::Fail { .. } | Report::Charge { .. } | Report::Defer { .. } | Report::Release if job.failed => {
                return Reply::Nothing;
            }
            _ if job.failed => return Reply::Stale,
            Report::Done => [&mut self.jobs, &mut self.dead].into_iter().for_each(|it| it.retain(|job| job.id != id)),
            Report::Extend { lease_ms } => {
                let Some(lease) = job.wait else { return Reply::Stale };
                job.wait = Some(Span::new(from_ms, lease_ms.unwrap_or(lease.ms)));
            }
            Report::Fail { error, delay_ms, retry } => {
                let doubled_ms = job.backoff.saturating_mul(2_u64.saturating_pow(job.taken.saturating_sub(1)));
                let backoff_ms = doubled_ms.min(BACKOFF_MS_MAX).max(job.backoff);
                job.failed = true;
                job.error = may_grow.then(|| error.clone());
                job.wait = job.wait.map(|_| Span::new(from_ms, delay_ms.unwrap_or(backoff_ms)));
                if job.death.is_none() && (!retry || job.taken >= job.tries) {
                    self.bury(place, Cause::Failed);
                }
            }
            Report::Charge { error } => {
                job.taken += 1;
                return self.report(id, take, &Report::Fail { error: error.clone(), delay_ms: None, retry: true });
            }
            Report::Defer { reason, delay_ms } => {
                let report = Report::Fail { error: reason.clone(), delay_ms: Some(*delay_ms), retry: true };
                return self.report(id, take, &report);
            }
            Report::Save(_) if !may_grow => return Reply::Full,
            Report::Save(progress) => job.progress.clone_from(progress),
            Report::Release if job.death.is_some() => return Reply::Stale,
            Report::Release => {
                job.failed = true;
                job.taken = job.taken.saturating_sub(1);
                job.wait = job.wait.map(|_| Span::new(self.at, RELEASE_PAUSE_MS));
            }
        }
        Reply::Noted
    }

    fn order(&mut self, order: Order, which: Which) -> Reply {
        let is_meant = |job: &Job| which == Which::All || which == Which::One(job.id);
        let list = if order == Order::Cancel { &mut self.jobs } else { &mut self.dead };
        let meant = list.iter().filter(|job| is_meant(job)).count();
        if order != Order::Retry {
            list.retain(|job| !is_meant(job));
            return Reply::Ordered { jobs: meant, left: 0 };
        }
        let mut jobs = 0;
        while let Some(job) = self.dead.iter().filter(|job| is_meant(job)).min_by_key(|job| job.place).cloned()
            && self.revive(job)
        {
            jobs += 1;
        }
        Reply::Ordered { jobs, left: meant - jobs }
    }

    /// Puts a dead job at the end of the group, unless that is full. A job can be both here and in the archive.
    fn revive(&mut self, job: Job) -> bool {
        let [is_alive, is_dead] = [&self.jobs, &self.dead].map(|list| list.iter().any(|it| it.id == job.id));
        if !is_alive {
            if !self.group_has_room(&job, Reserve::None) || !(is_dead || self.row_has_room(&job)) {
                return false;
            }
            let (place, put) = (self.next_place(), self.time().latest_ms());
            self.jobs.push(Job { place, put, taken: 0, take: None, failed: false, error: None, death: None, ..job });
        }
        self.dead.retain(|it| it.id != job.id);
        true
    }
}
