//! Detects that this process was paused: stopped, swapped out or suspended. Requests that waited in
//! its sockets meanwhile must not run, because their clients have given up.
//!
//! A thread records heartbeats. Any caller can detect a pause from the age of the last heartbeat,
//! even before that thread wakes.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{io, thread};

use crate::time::{self, Uptime};
use crate::{flight, tasks, tick};

/// The time between heartbeats. Every other heartbeat coincides with the process's 250 ms timers,
/// and so causes no extra wake-up.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(125);
/// A longer gap between heartbeats counts as a pause. A busy machine does not delay a thread for
/// this long.
pub const PAUSE_THRESHOLD: Duration = Duration::from_millis(500);
/// For this long after a pause, the process may still be reading requests that were sent during the
/// pause.
const RESUME_WINDOW: Duration = Duration::from_millis(200);

/// The time of the last heartbeat, encoded by `encode_time`. 0 means no heartbeat yet.
static LAST_HEARTBEAT_MS: AtomicU64 = AtomicU64::new(0);
/// When the last pause ended, encoded by `encode_time`. 0 means no pause yet.
static LAST_PAUSE_END_MS: AtomicU64 = AtomicU64::new(0);
/// How long the last pause lasted.
static LAST_PAUSE_LENGTH_MS: AtomicU64 = AtomicU64::new(0);
static PAUSE_COUNT: AtomicU64 = AtomicU64::new(0);

fn encode_time(uptime: Uptime) -> u64 {
    // Never 0, which means that there was no heartbeat yet.
    uptime.as_millis() + 1
}

fn decode_time(stored: u64) -> Option<Uptime> {
    stored.checked_sub(1).map(Uptime::from_millis)
}

/// Starts the heartbeat thread, once. No pause is detected before this call.
pub fn start_heartbeat_thread() -> io::Result<()> {
    static STARTED: OnceLock<()> = OnceLock::new();
    if STARTED.set(()).is_err() {
        return Ok(());
    }

    LAST_HEARTBEAT_MS.store(encode_time(Uptime::now()), Ordering::SeqCst);
    thread::Builder::new().name("pulse".to_owned()).spawn(|| {
        let mut last_poll_count = 0;
        loop {
            record_heartbeat(&mut last_poll_count);
            tick::park(HEARTBEAT_INTERVAL);
        }
    })?;
    Ok(())
}

/// Checks for a pause, and records one heartbeat. `last_poll_count` is the value that
/// [`tasks::async_poll_count`] had at the previous heartbeat.
pub(crate) fn record_heartbeat(last_poll_count: &mut u64) {
    let _pause_count = pause_count();
    flight::record_process_heartbeat();
    LAST_HEARTBEAT_MS.store(encode_time(Uptime::now()), Ordering::SeqCst);

    // A separate async task records the runtime's heartbeat, to detect a hung runtime. Under heavy
    // load that task can wait for seconds behind other tasks, although the runtime is not hung. So
    // count a poll of any task as a runtime heartbeat too.
    let poll_count = tasks::async_poll_count();
    if std::mem::replace(last_poll_count, poll_count) != poll_count {
        flight::record_task_poll();
    }
}

/// Records a new pause if the last heartbeat is too old, and returns how many pauses this process
/// has had. If the count has risen since a request arrived, the request predates a pause.
#[must_use]
pub fn pause_count() -> u64 {
    let last_heartbeat_ms = LAST_HEARTBEAT_MS.load(Ordering::SeqCst);
    let now_ms = encode_time(Uptime::now());
    let was_paused = last_heartbeat_ms != 0
        && now_ms.saturating_sub(last_heartbeat_ms) > time::millis(PAUSE_THRESHOLD);

    // Only one of the threads that notice the pause counts it.
    if was_paused
        && LAST_HEARTBEAT_MS
            .compare_exchange(
                last_heartbeat_ms,
                now_ms,
                Ordering::SeqCst,
                Ordering::SeqCst,
            )
            .is_ok()
    {
        LAST_PAUSE_LENGTH_MS.store(now_ms.saturating_sub(last_heartbeat_ms), Ordering::SeqCst);
        LAST_PAUSE_END_MS.store(now_ms, Ordering::SeqCst);
        return PAUSE_COUNT.fetch_add(1, Ordering::SeqCst) + 1;
    }

    PAUSE_COUNT.load(Ordering::SeqCst)
}

/// The length of the last pause if it ended less than `window` ago, else zero.
pub fn last_pause_within(window: Duration) -> Duration {
    let _pause_count = pause_count();
    let pause_end = LAST_PAUSE_END_MS.load(Ordering::SeqCst);
    let is_within_window =
        decode_time(pause_end).is_some_and(|pause_end| Uptime::now() < pause_end + window);
    if is_within_window {
        Duration::from_millis(LAST_PAUSE_LENGTH_MS.load(Ordering::SeqCst))
    } else {
        Duration::ZERO
    }
}

/// Whether a pause has just ended. A request that is read now may have been sent during the pause.
pub fn has_just_resumed() -> bool {
    let _pause_count = pause_count();
    let pause_end = LAST_PAUSE_END_MS.load(Ordering::SeqCst);
    decode_time(pause_end).is_some_and(|pause_end| pause_end.elapsed() < RESUME_WINDOW)
}
