//! The first live owner of a result holds the lease for its computation. The callers on one node
//! queue up, and only the first one asks that owner.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

use super::{Cache, CacheQuery, Lookup};
use ringfort_base::limits::ANSWER_BUDGET;
use ringfort_base::time::SteadyTime;
use ringfort_proto::cache::{Ask, ComputationId};
use ringfort_proto::message::{Request, Response};
use ringfort_runtime::error::NodeError;

/// How long an owner holds [`Ask::Await`]. The caller then checks for changed sources and an
/// expired lease.
const AWAIT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Line {
    first: tokio::sync::Mutex<()>,
    /// The job is done or outdated.
    over: Notify,
}

/// A caller in a queue. The last one to leave removes the queue.
struct InLine<'c> {
    cache: &'c Cache,
    job: ComputationId,
    line: Arc<Line>,
}

impl Drop for InLine<'_> {
    fn drop(&mut self) {
        let mut lines = self.cache.lines.lock();
        // Under the lock, so that the last of several that end together sees itself as the last.
        drop(std::mem::take(&mut self.line));
        if lines
            .get(&self.job)
            .is_some_and(|line| Arc::strong_count(line) == 1)
        {
            lines.remove(&self.job);
        }
    }
}

impl Cache {
    /// Handles a lease request as the owner. Returns whether the lease was free.
    pub async fn answer(&self, job: ComputationId, ask: Ask) -> bool {
        let signal = self
            .released
            .get(usize::from(job.0.to_le_bytes()[0]) % self.released.len());
        let released = signal.map(Notify::notified);
        let is_free = self
            .leases
            .lock()
            .ask(job, ask, SteadyTime::now().as_millis());
        match (ask, signal.zip(released)) {
            (Ask::Release, Some((signal, _))) => signal.notify_waiters(),
            (Ask::Await, Some((_, released))) if !is_free => drop(timeout(AWAIT, released).await),
            _ => {}
        }
        is_free
    }

    /// Asks the first owner that answers. The next one knows nothing of its leases, so a result may
    /// be computed twice.
    pub(super) async fn ask(
        &self,
        question: &CacheQuery,
        job: ComputationId,
        ask: Ask,
    ) -> Result<bool, NodeError> {
        for owner in self.cluster.live_owners(&question.key) {
            if owner == self.cluster.who.node {
                return Ok(self.answer(job, ask).await);
            }
            let answer = self
                .cluster
                .request(owner, Request::Lease { job, ask }, AWAIT + ANSWER_BUDGET)
                .await;
            if let Some(Response::Lease(is_free)) = answer {
                return Ok(is_free);
            }
        }
        Err(NodeError::TooFewOwners {
            answered: 0,
            need: 1,
        })
    }

    pub(super) async fn release(&self, question: &CacheQuery, job: ComputationId) {
        let _else_it_ends_by_the_clock = self.ask(question, job, Ask::Release).await;
    }

    /// Waits for the result of a job, or for the turn to compute it. Returns [`Lookup::Computing`]
    /// on timeout.
    pub async fn wait(
        &self,
        question: &CacheQuery,
        mut job: ComputationId,
        wait: Duration,
    ) -> Result<Lookup, NodeError> {
        let until = Instant::now() + wait;
        loop {
            let line = Arc::clone(self.lines.lock().entry(job).or_default());
            let place = InLine {
                cache: self,
                job,
                line,
            };
            let first = tokio::select! {
                first = place.line.first.lock() => Some(first),
                () = place.line.over.notified() => None,
                () = tokio::time::sleep_until(until) => return Ok(Lookup::Computing(job)),
            };
            let lookup = match first {
                Some(_first) => self.wait_as_first(question, &place, until).await?,
                None => self.look_up(question).await?,
            };
            match lookup {
                Lookup::Computing(next) if Instant::now() < until => job = next,
                Lookup::Computing(_) | Lookup::Hit(..) | Lookup::Miss(_) => return Ok(lookup),
            }
        }
    }

    async fn wait_as_first(
        &self,
        question: &CacheQuery,
        place: &InLine<'_>,
        until: Instant,
    ) -> Result<Lookup, NodeError> {
        loop {
            let Ok(asked) = timeout_at(until, self.ask(question, place.job, Ask::Await)).await
            else {
                return Ok(Lookup::Computing(place.job));
            };
            asked?;
            let lookup = self.look_up(question).await?;
            match lookup {
                Lookup::Computing(job) if job == place.job => continue,
                // This caller got the ticket, so the others keep waiting.
                Lookup::Miss(Some(_)) => {}
                Lookup::Computing(_) | Lookup::Hit(..) | Lookup::Miss(None) => {
                    place.line.over.notify_waiters()
                }
            }
            return Ok(lookup);
        }
    }
}
