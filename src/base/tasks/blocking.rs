//! Runs blocking work on a pool of threads.
//!
//! tokio's own pool rotates work among its idle threads. After a burst, even light work keeps all
//! those threads alive, each with a stack and an allocator cache. This pool picks the thread that
//! became idle last, so that the surplus threads time out and exit.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{io, thread};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::{allocator, tasks};

/// The maximum number of threads. Each kind of slow work (lists, row reads, searches, long jobs)
/// has its own concurrency limit. This maximum exceeds the sum of those limits, so short work
/// always finds a thread.
const THREADS_MAX: usize = 128;
/// An idle thread exits after this time, unless it is the last one. The node's frequent periodic
/// checks run at shorter intervals, so they do not start a new thread each time.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1200);

static POOL: OnceLock<Arc<Pool>> = OnceLock::new();

type BlockingJob = Box<dyn FnOnce() + Send>;

/// Starts this process's pool. Its threads enter `runtime`, so that jobs can call tokio functions.
pub fn start_pool(runtime: Handle) -> io::Result<()> {
    let pool = Pool::start(runtime, IDLE_TIMEOUT)?;
    POOL.get_or_init(|| pool);
    Ok(())
}

/// Runs `work` on a pool thread, and fails if `work` panics. Until [`start_pool`] is called, this
/// uses tokio's blocking pool.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let (sender, receiver) = oneshot::channel();
    submit(Box::new(move || {
        drop(sender.send(catch_unwind(AssertUnwindSafe(work))))
    }));

    let result = receiver
        .await
        .map_err(|_dropped| io::Error::other("the process is ending"))?;
    result.map_err(|panic| {
        io::Error::other(format!(
            "a thread panicked: {}",
            tasks::panic_message(panic.as_ref())
        ))
    })
}

fn submit(job: BlockingJob) {
    match POOL.get() {
        Some(pool) => pool.submit(job),
        None => drop(tokio::task::spawn_blocking(job)),
    }
}

/// Waits until all work is done, but no longer than `timeout`.
pub fn wait_until_idle(timeout: Duration) {
    if let Some(pool) = POOL.get() {
        pool.wait_until_idle(timeout);
    }
}

struct Pool {
    runtime: Handle,
    idle_timeout: Duration,
    state: Mutex<PoolState>,
    became_idle: Condvar,
}

#[derive(Default)]
struct PoolState {
    jobs: VecDeque<BlockingJob>,
    /// The condition variable of each idle thread, in the order in which the threads became idle.
    idle_threads: Vec<Arc<Condvar>>,
    thread_count: usize,
}

impl Pool {
    fn start(runtime: Handle, idle_timeout: Duration) -> io::Result<Arc<Self>> {
        let pool = Arc::new(Self {
            runtime,
            idle_timeout,
            state: Mutex::default(),
            became_idle: Condvar::new(),
        });
        pool.add_thread(&mut pool.state.lock())?;
        Ok(pool)
    }

    fn submit(self: &Arc<Self>, job: BlockingJob) {
        let mut state = self.state.lock();
        state.jobs.push_back(job);

        if let Some(wakeup) = state.idle_threads.pop() {
            wakeup.notify_one();
        } else if state.thread_count < THREADS_MAX {
            // If the system refuses a new thread, the job waits until a busy thread is free. The
            // alarm `threads_used_up` reports the refusal.
            let _spawn_result = self.add_thread(&mut state);
        }
    }

    fn add_thread(self: &Arc<Self>, state: &mut PoolState) -> io::Result<()> {
        let pool = Arc::clone(self);
        thread::Builder::new()
            .name("blocking".to_owned())
            .spawn(move || pool.run_thread())?;
        state.thread_count += 1;
        Ok(())
    }

    fn run_thread(&self) {
        let _runtime = self.runtime.enter();
        let wakeup = Arc::new(Condvar::new());
        let mut state = self.state.lock();

        loop {
            while let Some(job) = state.jobs.pop_front() {
                MutexGuard::unlocked(&mut state, || {
                    // `run` already catches a panic in the work. This second `catch_unwind` covers
                    // a panic while the work's result is dropped. The panic hook reports that
                    // panic.
                    let _job_result = catch_unwind(AssertUnwindSafe(job));
                    allocator::flush_thread_cache_if_requested();
                });
            }

            state.idle_threads.push(Arc::clone(&wakeup));
            self.became_idle.notify_all();
            wakeup.wait_for(&mut state, self.idle_timeout);

            // When `submit` wakes a thread, it removes that thread from the idle list. So if this
            // thread is still listed, its wait timed out.
            let Some(index) = state
                .idle_threads
                .iter()
                .position(|listed| Arc::ptr_eq(listed, &wakeup))
            else {
                continue;
            };
            state.idle_threads.remove(index);

            // The last thread never exits, because the system might refuse to start a new one.
            if state.thread_count > 1 {
                state.thread_count -= 1;
                self.became_idle.notify_all();
                return;
            }
        }
    }

    fn wait_until_idle(&self, timeout: Duration) {
        self.became_idle.wait_while_for(
            &mut self.state.lock(),
            |state| state.idle_threads.len() < state.thread_count,
            timeout,
        );
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::{Arc, Duration, Handle, Mutex, Pool, THREADS_MAX};
    use crate::time;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn extra_threads_exit_after_a_burst_despite_continuing_light_work() {
        let pool = Pool::start(Handle::current(), Duration::from_millis(300)).unwrap();
        for barrier in std::iter::repeat_n(Arc::new(Barrier::new(8)), 8) {
            pool.submit(Box::new(move || _ = barrier.wait()));
        }
        assert!(pool.state.lock().thread_count >= 8);
        let started_at = time::mono();
        while pool.state.lock().thread_count > 1 {
            assert!(started_at.elapsed() < TIMEOUT);
            pool.wait_until_idle(TIMEOUT);
            pool.submit(Box::new(|| ()));
        }
    }

    #[tokio::test]
    async fn jobs_beyond_the_thread_limit_wait_and_all_run_despite_panics() {
        static GATE: Mutex<()> = Mutex::new(());
        static JOBS_RUN: AtomicUsize = AtomicUsize::new(0);
        let pool = Pool::start(Handle::current(), TIMEOUT).unwrap();
        let gate_guard = GATE.lock();
        for _ in 0..2 * THREADS_MAX {
            pool.submit(Box::new(|| {
                drop(GATE.lock());
                JOBS_RUN.fetch_add(1, Ordering::Relaxed);
                std::panic::resume_unwind(Box::new(()));
            }));
        }
        assert_eq!(pool.state.lock().thread_count, THREADS_MAX);
        drop(gate_guard);
        pool.wait_until_idle(TIMEOUT);
        assert_eq!(JOBS_RUN.load(Ordering::Relaxed), 2 * THREADS_MAX);
    }
}
