//! Polling with a timeout, speed assertions, and the parameters of long runs.

use std::time::{Duration, Instant};

/// Nothing here takes longer, even on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Asserts how fast this machine did something, but only where `RINGFORT_TIMED` is set: in the check, beside other tests,
/// a time says nothing about the product. List each test that calls this in the profile `timed` of `.config/nextest.toml`.
#[track_caller]
pub fn assert_speed(holds: bool, measured: impl std::fmt::Display) {
    assert!(holds || std::env::var_os("RINGFORT_TIMED").is_none(), "too slow: {measured}");
}

/// Asks until there is an answer, and panics after [`PATIENCE`].
pub async fn eventually<T>(what: &str, mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(found) = ask().await {
            return found;
        }
        assert!(Instant::now() < deadline, "waited in vain: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Looks again and again until it is so.
pub async fn until(what: &str, mut so: impl AsyncFnMut() -> bool) {
    let deadline = std::time::Instant::now() + PATIENCE;
    while !so().await {
        assert!(std::time::Instant::now() < deadline, "it does not come true that {what}");
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    }
}

/// A number from the environment, for longer campaigns.
pub fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

#[expect(clippy::print_stdout, reason = "a timed run shows its figures")]
pub fn assert_within(seconds: u64, took: Duration, what: &str) {
    println!("{what} took {took:.2?}");
    assert_speed(took.as_secs() < seconds, what);
}
