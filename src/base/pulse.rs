//! Detects that this process was paused: stopped, swapped out or suspended. Requests that waited in its sockets
//! meanwhile must not run, because their clients have given up.
//!
//! A thread records heartbeats. A caller sees the pause from the age of the last one, even before that thread wakes.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{io, thread};

use crate::{flight, tasks, time};

/// Between two beats.
const BEAT: Duration = Duration::from_millis(100);
/// Without a beat for so long the process stood still: longer than a busy machine keeps a thread waiting.
pub const STANDSTILL: Duration = Duration::from_millis(500);
/// So long after it what waited before may still come in.
const AFTERMATH: Duration = Duration::from_millis(200);

/// Milliseconds of the last beat, and of the end of the last standstill; 0 = none.
static LAST_BEAT: AtomicU64 = AtomicU64::new(0);
/// See [`LAST_BEAT`].
static ENDED: AtomicU64 = AtomicU64::new(0);
/// How long that took.
static LASTED: AtomicU64 = AtomicU64::new(0);
/// How often.
static COUNT: AtomicU64 = AtomicU64::new(0);

fn now_ms() -> u64 {
    // Never 0: that is before the first beat.
    time::steady_ms().1 + 1
}

/// Begins to beat, once; until then the process never stands still.
///
/// # Errors
/// There is no thread to be had.
pub fn begin() -> io::Result<()> {
    static BEGUN: OnceLock<()> = OnceLock::new();
    if BEGUN.set(()).is_err() {
        return Ok(());
    }
    LAST_BEAT.store(now_ms(), Ordering::SeqCst);
    thread::Builder::new().name("pulse".to_owned()).spawn(|| {
        let mut polls = 0;
        loop {
            beat(&mut polls);
            thread::park_timeout(BEAT);
        }
    })?;
    Ok(())
}

/// One beat. `polls` holds [`tasks::polls`] of the beat before.
pub(crate) fn beat(polls: &mut u64) {
    let _counted = standstills();
    flight::beat_process();
    LAST_BEAT.store(now_ms(), Ordering::SeqCst);
    // Under a flood the runtime's heartbeat task can wait for seconds behind the others, and that is no hang.
    let now = tasks::polls();
    if std::mem::replace(polls, now) != now {
        flight::note_polls();
    }
}

/// How often this process has stood still so far: what came in under another number is of before.
#[must_use]
pub fn standstills() -> u64 {
    let last = LAST_BEAT.load(Ordering::SeqCst);
    let now = now_ms();
    let still = last != 0 && now.saturating_sub(last) > time::millis(STANDSTILL);
    // Only one of those who notice counts it.
    if still && LAST_BEAT.compare_exchange(last, now, Ordering::SeqCst, Ordering::SeqCst).is_ok() {
        LASTED.store(now.saturating_sub(last), Ordering::SeqCst);
        ENDED.store(now, Ordering::SeqCst);
        return COUNT.fetch_add(1, Ordering::SeqCst) + 1;
    }
    COUNT.load(Ordering::SeqCst)
}

/// How long the last standstill took, where it ended less than `age` ago; else nothing.
#[must_use]
pub fn stood_still_within(age: Duration) -> Duration {
    let _noticed = standstills();
    let ended = ENDED.load(Ordering::SeqCst);
    let is_within = ended != 0 && now_ms().saturating_sub(ended) < time::millis(age);
    if is_within { Duration::from_millis(LASTED.load(Ordering::SeqCst)) } else { Duration::ZERO }
}

/// Whether it has only just gone on: what comes in now may have waited.
#[must_use]
pub fn just_stood_still() -> bool {
    let _noticed = standstills();
    let ended = ENDED.load(Ordering::SeqCst);
    ended != 0 && now_ms().saturating_sub(ended) < time::millis(AFTERMATH)
}
