//! The supervisor process uses the watchdog to detect a hung worker process. The worker increments
//! two heartbeat counters: one for the process, and one for its async runtime. The worker is hung
//! if only the process counter advances. If neither advances, the worker is not killed, because it
//! may only be suspended or starved of CPU.

use std::time::Duration;

use ringfort_base::flight::Heartbeats;
use ringfort_base::limits::RUNTIME_HANG_TIMEOUT;
use ringfort_base::time::millis;

/// The longest normal interval between two checks. A longer gap means that the supervisor itself
/// was paused, so the hang duration (`hung_ms`) is reset.
const CHECK_GAP_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Default)]
pub struct Watchdog {
    /// The time of the previous check in milliseconds, and the counters that it read.
    last_check: Option<(u64, Heartbeats)>,
    /// How long the runtime counter has stood still while the process counter kept advancing.
    hung_ms: u64,
}

impl Watchdog {
    /// Records the current heartbeat counters, and returns whether to kill the worker.
    pub fn observe(&mut self, now_ms: u64, heartbeats: Heartbeats) -> bool {
        let Some((previous_ms, previous_heartbeats)) =
            self.last_check.replace((now_ms, heartbeats))
        else {
            return false;
        };

        let elapsed_ms = now_ms.saturating_sub(previous_ms);
        let is_progressing_or_starting =
            heartbeats.runtime != previous_heartbeats.runtime || heartbeats.runtime == 0;
        let is_frozen = heartbeats.process == previous_heartbeats.process;
        if is_progressing_or_starting || is_frozen || elapsed_ms > millis(CHECK_GAP_MAX) {
            self.hung_ms = 0;
        } else {
            self.hung_ms += elapsed_ms;
        }

        self.hung_ms >= millis(RUNTIME_HANG_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::Watchdog;
    use ringfort_base::flight::Heartbeats;

    fn heartbeats(process: u64, runtime: u64) -> Heartbeats {
        Heartbeats { process, runtime }
    }

    /// Simulates a check every 250 ms. Each item is `(process heartbeats, runtime heartbeats)`
    /// since the previous check. Returns the index of the first check that would kill the worker.
    fn first_kill_index(increments: impl Iterator<Item = (u64, u64)>) -> Option<usize> {
        let mut watchdog = Watchdog::default();
        let mut counters = heartbeats(1, 1);
        let decisions = increments.enumerate().map(|(index, (process, runtime))| {
            counters = heartbeats(counters.process + process, counters.runtime + runtime);
            (index, watchdog.observe(index as u64 * 250, counters))
        });
        decisions
            .into_iter()
            .find(|(_, should_kill)| *should_kill)
            .map(|(index, _)| index)
    }

    #[test]
    fn a_process_with_a_heartbeat_but_a_stalled_runtime_is_killed_after_three_seconds() {
        assert_eq!(first_kill_index(std::iter::repeat_n((2, 0), 100)), Some(12));
        assert_eq!(first_kill_index(std::iter::repeat_n((2, 1), 100)), None);
    }

    #[test]
    fn a_process_without_a_heartbeat_is_never_killed() {
        assert_eq!(first_kill_index(std::iter::repeat_n((0, 0), 1000)), None);
        // A freeze resets the hang duration. So two runtime stalls of 2 s with a freeze between
        // them do not add up to the 3 s timeout.
        let stall_then_freeze =
            std::iter::repeat_n((2, 0), 8).chain(std::iter::repeat_n((0, 0), 40));
        assert_eq!(
            first_kill_index(stall_then_freeze.chain(std::iter::repeat_n((2, 0), 8))),
            None
        );
    }

    #[test]
    fn a_process_whose_runtime_has_not_started_is_not_killed() {
        let mut watchdog = Watchdog::default();
        assert!((0..100).all(|tick| !watchdog.observe(tick * 250, heartbeats(tick, 0))));
    }

    #[test]
    fn a_gap_between_checks_resets_the_hang_duration() {
        let mut watchdog = Watchdog::default();
        let check =
            |watchdog: &mut Watchdog, now_ms| watchdog.observe(now_ms, heartbeats(now_ms, 1));
        assert!((1..12).all(|tick| !check(&mut watchdog, tick * 250)));
        assert!(!check(&mut watchdog, 60_000));
        assert!((1..12).all(|tick| !check(&mut watchdog, 60_000 + tick * 250)));
        assert!(check(&mut watchdog, 60_000 + 12 * 250));
    }
}
