//! Runs the tasks of requests one after the other, for as long as one core can do their work.
//!
//! tokio wakes a second thread whenever two tasks are ready. A request's task runs for
//! microseconds, so the wake-up and the moves between the cores' caches cost more than they gain.
//! Here one tokio task runs all that are ready. When they need nearly all of its time, or one of
//! them blocks, each poll becomes a tokio task, and all cores take part.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use async_task::Runnable;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::tasks::Caught;
use crate::time;

/// The share of one thread's time that the polls may take.
const BUSY_PERCENT_MAX: u64 = 85;
/// How much work beyond that share they may do before they are spread. A longer poll counts as
/// blocked.
const EXCESS_NS_MAX: u64 = 10_000_000;

#[cfg(test)]
mod tests;

static OF_PROCESS: OnceLock<Arc<RequestQueue>> = OnceLock::new();

struct RequestQueue {
    runtime: Handle,
    began: Instant,
    ready: Mutex<Ready>,
    /// When the polls so far would end if they got only their share of one thread. In nanoseconds
    /// since `began`.
    busy_until_ns: AtomicU64,
}

#[derive(Default)]
struct Ready {
    tasks: VecDeque<Runnable>,
    /// When the queue last moved on. `None` if no tokio task runs it.
    moved_ns: Option<u64>,
}

/// Starts the queue of this process, on the current runtime.
pub fn begin() {
    OF_PROCESS.get_or_init(RequestQueue::new);
}

/// Drops the tasks that the end of the runtime has woken, so that no thread waits for their
/// answers.
pub fn end() {
    while let Some(task) = OF_PROCESS.get().and_then(|queue| queue.next(0)) {
        drop(task);
    }
}

/// Runs a task of a request. Before [`begin`] it is an ordinary tokio task.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    // The panic hook has reported it, and the other tasks must go on.
    let task = Caught::new(task);
    match OF_PROCESS.get() {
        Some(queue) => queue.spawn(task),
        None => drop(Handle::current().spawn(task)),
    }
}

/// Lets the tasks run that were ready when the caller was woken. The queue has run them already,
/// but tokio runs the newest first.
pub async fn after_ready_tasks() {
    if OF_PROCESS
        .get()
        .is_none_or(|queue| queue.is_overloaded(queue.now_ns()))
    {
        tokio::task::yield_now().await;
    }
}

/// Frees the tasks that wait behind a blocked one. New tasks do that too, but none may come.
pub fn relieve() {
    if let Some(queue) = OF_PROCESS.get() {
        queue.relieve(queue.now_ns());
    }
}

impl RequestQueue {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            runtime: Handle::current(),
            began: time::mono(),
            ready: Mutex::default(),
            busy_until_ns: AtomicU64::new(0),
        })
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn spawn(self: &Arc<Self>, task: Caught<()>) {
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
        let moved_ns = ready.moved_ns;
        ready.moved_ns.get_or_insert(now_ns);
        drop(ready);
        match moved_ns {
            None => drop(self.runtime.spawn(Arc::clone(self).run_all())),
            Some(moved_ns) if now_ns > moved_ns + EXCESS_NS_MAX => self.relieve(now_ns),
            Some(_) => {}
        }
    }

    fn relieve(self: &Arc<Self>, now_ns: u64) {
        let mut ready = self.ready.lock();
        if ready
            .moved_ns
            .is_some_and(|moved_ns| now_ns > moved_ns + EXCESS_NS_MAX)
        {
            let tasks = std::mem::take(&mut ready.tasks);
            drop(ready);
            tasks.into_iter().for_each(|task| self.spread(task));
        }
    }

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
            // The thread's other tasks get their turn.
            let yields = !tokio::task::coop::has_budget_remaining();
            tokio::task::coop::consume_budget().await;
            if yields {
                now_ns = self.now_ns();
            }
        }
    }

    fn next(&self, now_ns: u64) -> Option<Runnable> {
        let mut ready = self.ready.lock();
        let task = ready.tasks.pop_front();
        ready.moved_ns = task.is_some().then_some(now_ns);
        task
    }

    /// Polls a task, and returns when that ended.
    fn run(&self, task: Runnable, began_ns: u64) -> u64 {
        task.run();
        let ended_ns = self.now_ns();
        let cost_ns = ended_ns.saturating_sub(began_ns) * 100 / BUSY_PERCENT_MAX;
        // The limit lets the tasks return to one thread soon after the load ends.
        let add =
            |until_ns: u64| (until_ns.max(began_ns) + cost_ns).min(ended_ns + 2 * EXCESS_NS_MAX);
        self.busy_until_ns
            .update(Ordering::Relaxed, Ordering::Relaxed, add);
        ended_ns
    }
}
