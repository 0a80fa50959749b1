//! What each request does to a group. Steps and replies are sent between nodes: variants are appended, never reordered.

#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use super::id::Tag;
use super::row::{Body, Cause, Job, Row, Span};
use super::{GROUP_BYTES_MAX, GROUP_JOBS_MAX};
use crate::mutant::Mutant;
use ringfort_base::checksum;
use ringfort_base::id::OpId;

/// A back-off doubles up to this length.
const BACKOFF_MS_MAX: u64 = 3_600_000;
const RELEASE_PAUSE_MS: u64 = 1_000;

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
    /// The worker could not begin, so the try does not count.
    Release,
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
}

impl Reply {
    #[must_use]
    pub fn is_a_change(&self) -> bool {
        matches!(self, Self::Put(_) | Self::Taken(_) | Self::Noted | Self::Ordered { jobs: 1.., .. })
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
            Step::Put(new) => self.put(new, tag),
            Step::Take { lease_ms } => self.take(*lease_ms, tag),
            Step::Report { job, take, report } => self.report(*job, *take, report),
            Step::Order(order, which) => self.order(*order, *which),
            Step::Advance => Reply::Nothing,
        };
        // A job may have expired before its put, or while it ran.
        self.advance(self.at);
        reply
    }

    fn has_room_for(&self, job: &Job) -> bool {
        self.jobs.len() < GROUP_JOBS_MAX
            && self.jobs.iter().chain([job]).map(Job::bytes).sum::<usize>() <= GROUP_BYTES_MAX
    }

    fn next_place(&self) -> u64 {
        self.jobs.iter().chain(&self.dead).map(|job| job.place.saturating_add(1)).max().unwrap_or(0)
    }

    fn put(&mut self, new: &NewJob, id: Tag) -> Reply {
        let once = new.name.map(|name| Tag(xxhash_rust::xxh3::xxh3_64(&name.0.to_le_bytes())));
        if let Some(known) = self.jobs.iter().chain(&self.dead).find(|job| once.is_some() && job.once == once) {
            return if known.body == new.body { Reply::Duplicate(known.id) } else { Reply::NameReused };
        }
        // An object may repeat its put after the name is forgotten. Workers can then tell by the id.
        let id = once.filter(|_| new.since_ms.is_some()).unwrap_or(id);
        let put = new.since_ms.unwrap_or(self.at);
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
            content_type: new.content_type.clone(),
            body: new.body.clone(),
        };
        if !self.has_room_for(&job) && job.cause_of_death(self.at).is_none() {
            return Reply::Full;
        }
        if let Some(first) = self.jobs.first_mut().filter(|it| Mutant::PutRenewsTheLease.is_on() && it.take.is_some()) {
            first.wait = first.wait.map(|wait| Span::new(self.at, wait.ms));
        }
        self.jobs.push(job);
        Reply::Put(id)
    }

    /// The take counts the try, so that a job which kills its workers dies too.
    fn take(&mut self, lease_ms: u64, take: Tag) -> Reply {
        let reach = if Mutant::SkipTheFirstJob.is_on() { 2 } else { 1 };
        let Some(job) = self.jobs.iter_mut().take(reach).find(|job| !job.waits(self.at)) else { return Reply::Nothing };
        job.taken += 1;
        job.take = Some(take);
        job.failed = false;
        job.wait = Some(Span::new(self.at, lease_ms));
        Reply::Taken(Taken {
            job: job.id,
            take,
            nth_try: job.taken,
            tries: job.tries,
            put_ms: job.put,
            expires_ms: job.expires_ms(),
            content_type: job.content_type.clone(),
            body: job.body.clone(),
        })
    }

    /// A receipt outlives its lease until the next take, because late work is still work.
    fn report(&mut self, id: Tag, take: Tag, report: &Report) -> Reply {
        let mut all = self.jobs.iter_mut().chain(&mut self.dead).enumerate();
        let Some((place, job)) = all.find(|(_, job)| job.id == id) else {
            return if matches!(report, Report::Extend { .. }) { Reply::Stale } else { Reply::Nothing };
        };
        match report {
            _ if job.take != Some(take) && !Mutant::CountAStaleReceipt.is_on() => return Reply::Stale,
            Report::Fail { .. } if job.failed => return Reply::Nothing,
            _ if job.failed => return Reply::Stale,
            Report::Done => [&mut self.jobs, &mut self.dead].into_iter().for_each(|it| it.retain(|job| job.id != id)),
            Report::Extend { lease_ms } => {
                let Some(lease) = job.wait else { return Reply::Stale };
                job.wait = Some(Span::new(self.at, lease_ms.unwrap_or(lease.ms)));
            }
            Report::Fail { error, delay_ms, retry } => {
                let doubled_ms = job.backoff.saturating_mul(2_u64.saturating_pow(job.taken.saturating_sub(1)));
                let backoff_ms = doubled_ms.min(BACKOFF_MS_MAX).max(job.backoff);
                job.failed = true;
                job.error = Some(error.clone());
                job.wait = job.wait.map(|_| Span::new(self.at, delay_ms.unwrap_or(backoff_ms)));
                if job.death.is_none() && (!retry || job.taken >= job.tries) {
                    self.bury(place, Cause::Failed);
                }
            }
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
        while let Some((at, job)) =
            self.dead.iter().enumerate().filter(|(_, job)| is_meant(job)).min_by_key(|(_, job)| job.place)
            && self.has_room_for(job)
        {
            let job = Job { place: self.next_place(), ..self.dead.remove(at) };
            self.jobs.push(Job { put: self.at, taken: 0, take: None, failed: false, error: None, death: None, ..job });
            jobs += 1;
        }
        Reply::Ordered { jobs, left: meant - jobs }
    }
}
