//! Runs request tasks one after the other, as long as one CPU core can keep up with them.
//!
//! tokio wakes a second thread whenever two tasks are ready. A request task runs for only
//! microseconds, so the wake-up and the cache misses cost more than parallelism gains. To avoid
//! that cost, a single tokio task polls all ready request tasks from a queue. If the polls nearly
//! saturate one thread, or if a task blocks, each poll becomes a separate tokio task, so that all
//! cores are used.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use async_task::Runnable;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::tasks::CatchPanic;
use crate::time;

/// The queue counts as overloaded once its polls take more than this percentage of one thread's
/// time.
const BUSY_PERCENT_MAX: u64 = 85;
/// Serves as two thresholds. The queue counts as overloaded once its polls exceed
/// [`BUSY_PERCENT_MAX`] by this much time. A single poll counts as blocked once it has run this
/// long.
const BURST_NS_MAX: u64 = 10_000_000;

#[cfg(test)]
mod tests;

static QUEUE: OnceLock<Arc<RequestQueue>> = OnceLock::new();

struct RequestQueue {
    runtime: Handle,
    created_at: Instant,
    ready: Mutex<ReadyTasks>,
    /// The state of a leaky bucket that measures the load: the time at which the bucket will be
    /// empty, in nanoseconds since `created_at`. Each poll postpones that time by the poll's
    /// duration, multiplied by `100 / BUSY_PERCENT_MAX`. The queue is overloaded while that time is
    /// more than [`BURST_NS_MAX`] in the future.
    busy_until_ns: AtomicU64,
}

#[derive(Default)]
struct ReadyTasks {
    tasks: VecDeque<Runnable>,
    /// When the polling task ([`RequestQueue::poll_ready_tasks`]) was spawned or last dequeued a
    /// task. `None` if no polling task is running.
    last_progress_ns: Option<u64>,
}

/// Starts the queue of this process, on the current runtime.
pub fn start() {
    QUEUE.get_or_init(RequestQueue::new);
}

/// Drops the tasks that are still queued after the runtime's shutdown, so that no thread waits for
/// their responses.
pub fn drop_queued_tasks() {
    while let Some(task) = QUEUE.get().and_then(|queue| queue.dequeue(0)) {
        drop(task);
    }
}

/// Spawns a request task on the queue. Before [`start`] is called, spawns an ordinary tokio task.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    // A panic is caught and ignored, because the panic hook has reported it and the other tasks
    // must continue.
    let task = CatchPanic::new(task);
    match QUEUE.get() {
        Some(queue) => queue.spawn(task),
        None => drop(Handle::current().spawn(task)),
    }
}

/// Lets older ready tasks run before the caller continues.
///
/// Normally this does nothing, because the queue runs tasks in FIFO order. It yields only if the
/// queue is overloaded or not started. In those cases tokio schedules the tasks, and runs the
/// newest first.
pub async fn yield_to_ready_tasks() {
    if QUEUE
        .get()
        .is_none_or(|queue| queue.is_overloaded(queue.now_ns()))
    {
        tokio::task::yield_now().await;
    }
}

/// If a poll is blocked, moves the tasks queued behind it to other threads. Call this periodically.
/// The queue makes the same check whenever it schedules a task, but without new requests that check
/// would never run.
pub fn spread_if_blocked() {
    if let Some(queue) = QUEUE.get() {
        queue.spread_if_blocked(queue.now_ns());
    }
}

impl RequestQueue {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            runtime: Handle::current(),
            created_at: time::mono(),
            ready: Mutex::default(),
            busy_until_ns: AtomicU64::new(0),
        })
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.created_at.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn spawn(self: &Arc<Self>, task: CatchPanic<()>) {
        let queue = Arc::clone(self);
        let (runnable, task) = async_task::spawn(task, move |runnable| queue.schedule(runnable));
        task.detach();
        runnable.schedule();
    }

    fn is_overloaded(&self, now_ns: u64) -> bool {
        self.busy_until_ns.load(Ordering::Relaxed) > now_ns + BURST_NS_MAX
    }

    fn schedule(self: &Arc<Self>, task: Runnable) {
        let now_ns = self.now_ns();
        if self.is_overloaded(now_ns) {
            return self.poll_in_own_task(task);
        }

        let mut ready = self.ready.lock();
        ready.tasks.push_back(task);
        let last_progress_ns = ready.last_progress_ns;
        ready.last_progress_ns.get_or_insert(now_ns);
        drop(ready);

        match last_progress_ns {
            None => drop(self.runtime.spawn(Arc::clone(self).poll_ready_tasks())),
            Some(last_progress_ns) if now_ns > last_progress_ns + BURST_NS_MAX => {
                self.spread_if_blocked(now_ns)
            }
            Some(_) => {}
        }
    }

    fn spread_if_blocked(self: &Arc<Self>, now_ns: u64) {
        let mut ready = self.ready.lock();
        if ready
            .last_progress_ns
            .is_some_and(|last_progress_ns| now_ns > last_progress_ns + BURST_NS_MAX)
        {
            let tasks = std::mem::take(&mut ready.tasks);
            drop(ready);
            for task in tasks {
                self.poll_in_own_task(task);
            }
        }
    }

    /// Polls a task in a tokio task of its own, which any thread may run.
    fn poll_in_own_task(self: &Arc<Self>, task: Runnable) {
        let queue = Arc::clone(self);
        self.runtime
            .spawn(async move { queue.poll_and_measure(task, queue.now_ns()) });
    }

    async fn poll_ready_tasks(self: Arc<Self>) {
        let mut now_ns = self.now_ns();
        while let Some(task) = self.dequeue(now_ns) {
            if self.is_overloaded(now_ns) {
                self.poll_in_own_task(task);
                continue;
            }

            now_ns = self.poll_and_measure(task, now_ns);

            // Yield to the thread's other tokio tasks once this task has used up its cooperative
            // budget.
            let will_yield = !tokio::task::coop::has_budget_remaining();
            tokio::task::coop::consume_budget().await;
            if will_yield {
                now_ns = self.now_ns();
            }
        }
    }

    fn dequeue(&self, now_ns: u64) -> Option<Runnable> {
        let mut ready = self.ready.lock();
        let task = ready.tasks.pop_front();
        ready.last_progress_ns = task.is_some().then_some(now_ns);
        task
    }

    /// Polls a task, and returns the time at which the poll ended.
    fn poll_and_measure(&self, task: Runnable, started_ns: u64) -> u64 {
        task.run();
        let ended_ns = self.now_ns();
        let cost_ns = ended_ns.saturating_sub(started_ns) * 100 / BUSY_PERCENT_MAX;

        // Cap the bucket's level, so that polling returns to one thread soon after the overload
        // ends.
        let add_cost =
            |until_ns: u64| (until_ns.max(started_ns) + cost_ns).min(ended_ns + 2 * BURST_NS_MAX);
        self.busy_until_ns
            .update(Ordering::Relaxed, Ordering::Relaxed, add_cost);
        ended_ns
    }
}
