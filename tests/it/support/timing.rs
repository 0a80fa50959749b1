//! Polling with a timeout, speed assertions, and the parameters of long runs.

use std::time::{Duration, Instant};

/// Nothing here takes longer, even on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The shortest and the longest pause between two polls.
const POLL_MIN: Duration = Duration::from_millis(10);
const POLL_MAX: Duration = Duration::from_millis(250);

/// Whether the test has the machine to itself, as in the long runs of `tests/run`.
pub fn is_timed() -> bool {
    std::env::var_os("RINGFORT_TIMED").is_some()
}

/// Asserts how fast this machine did something, but only where `RINGFORT_TIMED` is set: in the
/// check, beside other tests, a time says nothing about the product. List each test that calls this
/// in the profile `timed` of `.config/nextest.toml`.
#[track_caller]
pub fn assert_speed(holds: bool, measured: impl std::fmt::Display) {
    assert!(holds || !is_timed(), "too slow: {measured}");
}

/// Polls with [`backoff`] until `probe` returns a value. Panics after [`TIMEOUT`].
pub async fn eventually<T>(what: &str, probe: impl AsyncFnMut() -> Option<T>) -> T {
    eventually_within(TIMEOUT, what, probe).await
}

/// Like [`eventually`], with another timeout.
pub async fn eventually_within<T>(
    timeout: Duration,
    what: &str,
    probe: impl AsyncFnMut() -> Option<T>,
) -> T {
    poll(timeout, what, backoff, probe).await
}

/// Like [`eventually`], but without backoff: for a state that lasts only a moment, or a probe that
/// is itself the load.
pub async fn poll_fast<T>(what: &str, probe: impl AsyncFnMut() -> Option<T>) -> T {
    poll(TIMEOUT, what, |_| POLL_MIN, probe).await
}

async fn poll<T>(
    timeout: Duration,
    what: &str,
    pause: fn(Duration) -> Duration,
    mut probe: impl AsyncFnMut() -> Option<T>,
) -> T {
    let began = Instant::now();
    loop {
        if let Some(found) = probe().await {
            return found;
        }

        assert!(began.elapsed() < timeout, "timed out waiting for: {what}");
        tokio::time::sleep(pause(began.elapsed())).await;
    }
}

/// Returns the pause before the next poll: a tenth of the time waited so far.
///
/// Most waits are for a node's timer, and polling those at full rate starves the other tests. Timed
/// runs do not back off, because they measure the wait.
pub fn backoff(waited: Duration) -> Duration {
    if is_timed() {
        POLL_MIN
    } else {
        (waited / 10).clamp(POLL_MIN, POLL_MAX)
    }
}

/// Limits a loop of background load to 50 rounds a second in the check. Timed runs apply the full
/// load.
pub async fn throttle() {
    if !is_timed() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Looks again and again until it is so.
pub async fn until(what: &str, mut so: impl AsyncFnMut() -> bool) {
    let deadline = std::time::Instant::now() + TIMEOUT;
    while !so().await {
        assert!(
            std::time::Instant::now() < deadline,
            "it does not come true that {what}"
        );
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    }
}

/// A number from the environment, for longer campaigns.
pub fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

pub fn assert_within(seconds: u64, took: Duration, what: &str) {
    println!("{what} took {took:.2?}");
    assert_speed(took.as_secs() < seconds, what);
}
