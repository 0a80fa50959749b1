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

/// At this interval, every other heartbeat coincides with a tick of the periodic checks.
const BEAT_INTERVAL: Duration = Duration::from_millis(125);
/// A longer gap between beats counts as a pause. A busy machine does not delay a thread for this
/// long.
pub const PAUSE_THRESHOLD: Duration = Duration::from_millis(500);
/// For this long after a pause, requests that waited during it may still arrive.
const RESUME_WINDOW: Duration = Duration::from_millis(200);

/// The time of the last beat, in milliseconds. 0 means none.
static LAST_BEAT: AtomicU64 = AtomicU64::new(0);
/// When the last pause ended. 0 means none.
static LAST_PAUSE_END: AtomicU64 = AtomicU64::new(0);
/// How long the last pause lasted.
static LAST_PAUSE_MS: AtomicU64 = AtomicU64::new(0);
static PAUSE_COUNT: AtomicU64 = AtomicU64::new(0);

fn encode(at: Uptime) -> u64 {
    // Never 0, which means that there was no beat yet.
    at.as_millis() + 1
}

fn decode(stored: u64) -> Option<Uptime> {
    stored.checked_sub(1).map(Uptime::from_millis)
}

/// Starts the heartbeat thread, once. No pause is detected before this call.
pub fn begin() -> io::Result<()> {
    static STARTED: OnceLock<()> = OnceLock::new();
    if STARTED.set(()).is_err() {
        return Ok(());
    }

    LAST_BEAT.store(encode(Uptime::now()), Ordering::SeqCst);
    thread::Builder::new().name("pulse".to_owned()).spawn(|| {
        let mut polls = 0;
        loop {
            beat(&mut polls);
            tick::park(BEAT_INTERVAL);
        }
    })?;
    Ok(())
}

/// Records one heartbeat. `polls` holds the value of [`tasks::polls`] at the previous heartbeat.
pub(crate) fn beat(polls: &mut u64) {
    let _counted = pause_count();
    flight::beat_process();
    LAST_BEAT.store(encode(Uptime::now()), Ordering::SeqCst);

    // Under heavy load the runtime's heartbeat task can wait for seconds behind other tasks. The
    // runtime is not hung then, so count any poll as progress.
    let current_polls = tasks::polls();
    if std::mem::replace(polls, current_polls) != current_polls {
        flight::note_polls();
    }
}

/// Returns how many pauses this process has had, including a pause that has just ended. If the
/// count has risen since a request arrived, the request predates a pause.
#[must_use]
pub fn pause_count() -> u64 {
    let last_beat = LAST_BEAT.load(Ordering::SeqCst);
    let now = encode(Uptime::now());
    let was_paused =
        last_beat != 0 && now.saturating_sub(last_beat) > time::millis(PAUSE_THRESHOLD);

    // Only one of the threads that notice the pause counts it.
    if was_paused
        && LAST_BEAT
            .compare_exchange(last_beat, now, Ordering::SeqCst, Ordering::SeqCst)
            .is_ok()
    {
        LAST_PAUSE_MS.store(now.saturating_sub(last_beat), Ordering::SeqCst);
        LAST_PAUSE_END.store(now, Ordering::SeqCst);
        return PAUSE_COUNT.fetch_add(1, Ordering::SeqCst) + 1;
    }

    PAUSE_COUNT.load(Ordering::SeqCst)
}

/// The length of the last pause if it ended less than `age` ago, else zero.
pub fn last_pause_within(age: Duration) -> Duration {
    let _noticed = pause_count();
    let ended = LAST_PAUSE_END.load(Ordering::SeqCst);
    let is_within = decode(ended).is_some_and(|ended| Uptime::now() < ended + age);
    if is_within {
        Duration::from_millis(LAST_PAUSE_MS.load(Ordering::SeqCst))
    } else {
        Duration::ZERO
    }
}

/// Whether the process has just resumed, so that arriving requests may have waited.
pub fn has_just_resumed() -> bool {
    let _noticed = pause_count();
    let ended = LAST_PAUSE_END.load(Ordering::SeqCst);
    decode(ended).is_some_and(|ended| ended.elapsed() < RESUME_WINDOW)
}
