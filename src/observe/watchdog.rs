//! The supervisor process uses the watchdog to detect a hung worker process. The worker increments
//! two heartbeat counters: one for the process, and one for its async runtime. It is hung if only
//! the process counter advances. If neither advances, the worker is stopped or starved of CPU. The
//! watchdog does not kill such a worker, because it may only be slow.

use std::time::Duration;

use ringfort_base::flight::Heartbeats;
use ringfort_base::limits::RUNTIME_SILENCE_MAX;
use ringfort_base::time::millis;

/// A longer gap between two checks means that the supervisor itself was paused, so that time does
/// not count as a hang.
const CHECK_GAP_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Default)]
pub struct Watchdog {
    last_check: Option<(u64, Heartbeats)>,
    /// How long the process counter has advanced while the runtime counter has not.
    hung_ms: u64,
}

impl Watchdog {
    /// Records the current heartbeats, and returns whether to kill the process.
    pub fn observe(&mut self, now_ms: u64, beats: Heartbeats) -> bool {
        let Some((previous_ms, previous_beats)) = self.last_check.replace((now_ms, beats)) else {
            return false;
        };

        let elapsed_ms = now_ms.saturating_sub(previous_ms);
        let is_progressing_or_starting =
            beats.runtime != previous_beats.runtime || beats.runtime == 0;
        let is_stopped = beats.process == previous_beats.process;
        if is_progressing_or_starting || is_stopped || elapsed_ms > millis(CHECK_GAP_MAX) {
            self.hung_ms = 0;
        } else {
            self.hung_ms += elapsed_ms;
        }

        self.hung_ms >= millis(RUNTIME_SILENCE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::Watchdog;
    use ringfort_base::flight::Heartbeats;

    fn beats(process: u64, runtime: u64) -> Heartbeats {
        Heartbeats { process, runtime }
    }

    /// Runs a check every 250 ms. Each item gives the numbers of process and runtime heartbeats
    /// since the previous check. Returns the index of the first check that would kill the process.
    fn first_killing_check(checks: impl Iterator<Item = (u64, u64)>) -> Option<usize> {
        let mut watchdog = Watchdog::default();
        let mut total = beats(1, 1);
        let kills = checks.enumerate().map(|(number, (process, runtime))| {
            total = beats(total.process + process, total.runtime + runtime);
            (number, watchdog.observe(number as u64 * 250, total))
        });
        kills
            .into_iter()
            .find(|(_, kills)| *kills)
            .map(|(number, _)| number)
    }

    #[test]
    fn a_process_with_a_heartbeat_but_a_stalled_runtime_is_killed_after_three_seconds() {
        assert_eq!(
            first_killing_check(std::iter::repeat_n((2, 0), 100)),
            Some(12)
        );
        assert_eq!(first_killing_check(std::iter::repeat_n((2, 1), 100)), None);
    }

    #[test]
    fn a_process_without_a_heartbeat_is_never_killed() {
        assert_eq!(first_killing_check(std::iter::repeat_n((0, 0), 1000)), None);
        // The stalls before and after the process was frozen are not added together.
        let stall_then_freeze =
            std::iter::repeat_n((2, 0), 8).chain(std::iter::repeat_n((0, 0), 40));
        assert_eq!(
            first_killing_check(stall_then_freeze.chain(std::iter::repeat_n((2, 0), 8))),
            None
        );
    }

    #[test]
    fn a_process_whose_runtime_has_not_started_is_not_killed() {
        let mut watchdog = Watchdog::default();
        assert!((0..100).all(|tick| !watchdog.observe(tick * 250, beats(tick, 0))));
    }

    #[test]
    fn a_gap_between_checks_resets_the_count() {
        let mut watchdog = Watchdog::default();
        let check = |watchdog: &mut Watchdog, now_ms| watchdog.observe(now_ms, beats(now_ms, 1));
        assert!((1..12).all(|tick| !check(&mut watchdog, tick * 250)));
        assert!(!check(&mut watchdog, 60_000));
        assert!((1..12).all(|tick| !check(&mut watchdog, 60_000 + tick * 250)));
        assert!(check(&mut watchdog, 60_000 + 12 * 250));
    }
}
