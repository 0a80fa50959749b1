//! Runs request tasks one after the other, as long as one CPU core can keep up with them.
//!
//! tokio wakes a second thread whenever two tasks are ready. A request's task runs for
//! microseconds, so the wake-up and the cache misses cost more than the parallelism gains. Here one
//! tokio task polls all ready request tasks. If they need nearly all of one thread's time, or one
//! of them blocks, each poll becomes a tokio task of its own, and all cores take part.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use async_task::Runnable;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::tasks::CatchPanic;
use crate::time;

/// The share of one thread's time that the polls may take.
const BUSY_PERCENT_MAX: u64 = 85;
/// How much work beyond that share the polls may do before they are spread over all threads. A
/// single poll that takes longer counts as blocked.
const EXCESS_NS_MAX: u64 = 10_000_000;

#[cfg(test)]
mod tests;

static QUEUE: OnceLock<Arc<RequestQueue>> = OnceLock::new();

struct RequestQueue {
    runtime: Handle,
    origin: Instant,
    ready: Mutex<ReadyTasks>,
    /// When the polls so far would end if they got only [`BUSY_PERCENT_MAX`] of one thread's time,
    /// in nanoseconds since `origin`.
    busy_until_ns: AtomicU64,
}

#[derive(Default)]
struct ReadyTasks {
    tasks: VecDeque<Runnable>,
    /// When the queue was started or last handed out a task. It is `None` while no tokio task runs
    /// the queue.
    progress_ns: Option<u64>,
}

/// Starts the queue of this process, on the current runtime.
pub fn begin() {
    QUEUE.get_or_init(RequestQueue::new);
}

/// Drops the tasks that the runtime's shutdown has woken, so that no thread waits for their
/// responses.
pub fn end() {
    while let Some(task) = QUEUE.get().and_then(|queue| queue.next(0)) {
        drop(task);
    }
}

/// Runs a task of a request. Before [`begin`] it is an ordinary tokio task.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    // A panic is caught and ignored, because the panic hook has reported it and the other tasks
    // must continue.
    let task = CatchPanic::new(task);
    match QUEUE.get() {
        Some(queue) => queue.spawn(task),
        None => drop(Handle::current().spawn(task)),
    }
}

/// Lets the tasks that were ready before the caller run first. The queue is first in, first out, so
/// normally this does nothing. tokio runs the newest task first, so this yields whenever tokio
/// schedules the tasks instead of the queue.
pub async fn after_ready_tasks() {
    if QUEUE
        .get()
        .is_none_or(|queue| queue.is_overloaded(queue.now_ns()))
    {
        tokio::task::yield_now().await;
    }
}

/// Moves the tasks that wait behind a blocked task to other threads. Scheduling a new task does
/// that too, but there is no guarantee that a new task arrives.
pub fn spread_if_blocked() {
    if let Some(queue) = QUEUE.get() {
        queue.spread_if_blocked(queue.now_ns());
    }
}

impl RequestQueue {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            runtime: Handle::current(),
            origin: time::mono(),
            ready: Mutex::default(),
            busy_until_ns: AtomicU64::new(0),
        })
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn spawn(self: &Arc<Self>, task: CatchPanic<()>) {
        let queue = Arc::clone(self);
        let (runnable, task) = async_task::spawn(task, move |runnable| queue.schedule(runnable));
        task.detach();
        runnable.schedule();
    }

    fn is_overloaded(&self, now_ns: u64) -> bool {
        self.busy_until_ns.load(Ordering::Relaxed) > now_ns + EXCESS_NS_MAX
    }

    fn schedule(self: &Arc<Self>, task: Runnable) {
        let now_ns = self.now_ns();
        if self.is_overloaded(now_ns) {
            return self.spread(task);
        }

        let mut ready = self.ready.lock();
        ready.tasks.push_back(task);
        let progress_ns = ready.progress_ns;
        ready.progress_ns.get_or_insert(now_ns);
        drop(ready);

        match progress_ns {
            None => drop(self.runtime.spawn(Arc::clone(self).run_all())),
            Some(progress_ns) if now_ns > progress_ns + EXCESS_NS_MAX => {
                self.spread_if_blocked(now_ns)
            }
            Some(_) => {}
        }
    }

    fn spread_if_blocked(self: &Arc<Self>, now_ns: u64) {
        let mut ready = self.ready.lock();
        if ready
            .progress_ns
            .is_some_and(|progress_ns| now_ns > progress_ns + EXCESS_NS_MAX)
        {
            let tasks = std::mem::take(&mut ready.tasks);
            drop(ready);
            for task in tasks {
                self.spread(task);
            }
        }
    }

    /// Polls a task in a tokio task of its own, which any thread may run.
    fn spread(self: &Arc<Self>, task: Runnable) {
        let queue = Arc::clone(self);
        self.runtime
            .spawn(async move { queue.run(task, queue.now_ns()) });
    }

    async fn run_all(self: Arc<Self>) {
        let mut now_ns = self.now_ns();
        while let Some(task) = self.next(now_ns) {
            if self.is_overloaded(now_ns) {
                self.spread(task);
                continue;
            }

            now_ns = self.run(task, now_ns);

            // Let the thread's other tokio tasks run when this one has used up its budget.
            let will_yield = !tokio::task::coop::has_budget_remaining();
            tokio::task::coop::consume_budget().await;
            if will_yield {
                now_ns = self.now_ns();
            }
        }
    }

    fn next(&self, now_ns: u64) -> Option<Runnable> {
        let mut ready = self.ready.lock();
        let task = ready.tasks.pop_front();
        ready.progress_ns = task.is_some().then_some(now_ns);
        task
    }

    /// Polls a task, and returns the time at which the poll ended.
    fn run(&self, task: Runnable, started_ns: u64) -> u64 {
        task.run();
        let ended_ns = self.now_ns();
        let cost_ns = ended_ns.saturating_sub(started_ns) * 100 / BUSY_PERCENT_MAX;

        // Cap the backlog, so that the tasks return to one thread soon after the load ends.
        let add_cost =
            |until_ns: u64| (until_ns.max(started_ns) + cost_ns).min(ended_ns + 2 * EXCESS_NS_MAX);
        self.busy_until_ns
            .update(Ordering::Relaxed, Ordering::Relaxed, add_cost);
        ended_ns
    }
}
