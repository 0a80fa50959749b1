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

/// The time between heartbeats. Every second heartbeat coincides with the process's 250 ms timers,
/// so it causes no extra wake-up.
const BEAT_INTERVAL: Duration = Duration::from_millis(125);
/// A longer gap between beats counts as a pause. A busy machine does not delay a thread for this
/// long.
pub const PAUSE_THRESHOLD: Duration = Duration::from_millis(500);
/// For this long after a pause, requests that waited during it may still arrive.
const RESUME_WINDOW: Duration = Duration::from_millis(200);

/// The time of the last beat, in milliseconds. 0 means none.
static LAST_BEAT_MS: AtomicU64 = AtomicU64::new(0);
/// When the last pause ended. 0 means none.
static LAST_PAUSE_END_MS: AtomicU64 = AtomicU64::new(0);
/// How long the last pause lasted.
static LAST_PAUSE_LENGTH_MS: AtomicU64 = AtomicU64::new(0);
static PAUSE_COUNT: AtomicU64 = AtomicU64::new(0);

fn encode_time(at: Uptime) -> u64 {
    // Never 0, which means that there was no beat yet.
    at.as_millis() + 1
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

    LAST_BEAT_MS.store(encode_time(Uptime::now()), Ordering::SeqCst);
    thread::Builder::new().name("pulse".to_owned()).spawn(|| {
        let mut last_polls = 0;
        loop {
            beat(&mut last_polls);
            tick::park(BEAT_INTERVAL);
        }
    })?;
    Ok(())
}

/// Records one heartbeat. `last_polls` holds the value of [`tasks::poll_count`] at the previous
/// heartbeat.
pub(crate) fn beat(last_polls: &mut u64) {
    let _pause_count = pause_count();
    flight::beat_process();
    LAST_BEAT_MS.store(encode_time(Uptime::now()), Ordering::SeqCst);

    // Under heavy load the runtime's heartbeat task can wait for seconds behind other tasks. The
    // runtime is not hung then, so count any poll as progress.
    let current_polls = tasks::poll_count();
    if std::mem::replace(last_polls, current_polls) != current_polls {
        flight::note_task_polled();
    }
}

/// Returns how many pauses this process has had, including a pause that has just ended. If the
/// count has risen since a request arrived, the request predates a pause.
#[must_use]
pub fn pause_count() -> u64 {
    let last_beat = LAST_BEAT_MS.load(Ordering::SeqCst);
    let now = encode_time(Uptime::now());
    let was_paused =
        last_beat != 0 && now.saturating_sub(last_beat) > time::millis(PAUSE_THRESHOLD);

    // Only one of the threads that notice the pause counts it.
    if was_paused
        && LAST_BEAT_MS
            .compare_exchange(last_beat, now, Ordering::SeqCst, Ordering::SeqCst)
            .is_ok()
    {
        LAST_PAUSE_LENGTH_MS.store(now.saturating_sub(last_beat), Ordering::SeqCst);
        LAST_PAUSE_END_MS.store(now, Ordering::SeqCst);
        return PAUSE_COUNT.fetch_add(1, Ordering::SeqCst) + 1;
    }

    PAUSE_COUNT.load(Ordering::SeqCst)
}

/// The length of the last pause if it ended less than `age` ago, else zero.
pub fn last_pause_within(age: Duration) -> Duration {
    let _pause_count = pause_count();
    let pause_end = LAST_PAUSE_END_MS.load(Ordering::SeqCst);
    let is_within = decode_time(pause_end).is_some_and(|pause_end| Uptime::now() < pause_end + age);
    if is_within {
        Duration::from_millis(LAST_PAUSE_LENGTH_MS.load(Ordering::SeqCst))
    } else {
        Duration::ZERO
    }
}

/// Whether the process has just resumed, so that arriving requests may have waited.
pub fn has_just_resumed() -> bool {
    let _pause_count = pause_count();
    let pause_end = LAST_PAUSE_END_MS.load(Ordering::SeqCst);
    decode_time(pause_end).is_some_and(|pause_end| pause_end.elapsed() < RESUME_WINDOW)
}
