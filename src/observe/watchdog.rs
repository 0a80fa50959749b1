//! The watchdog detects a hung process: its heartbeat continues while its runtime makes no
//! progress. A process without a heartbeat is stopped or starved. The watchdog leaves it alone,
//! because killing it would turn slow into dead.

use std::time::Duration;

use ringfort_base::flight::Beats;
use ringfort_base::limits::RUNTIME_SILENCE_MAX;
use ringfort_base::time::millis;

/// After a longer gap between checks, the supervisor itself was paused and knows nothing of that
/// time.
const WATCH_GAP: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Default)]
pub struct Watchdog {
    last: Option<(u64, Beats)>,
    /// How long the heartbeat has continued without progress of the runtime.
    silent_ms: u64,
}

impl Watchdog {
    /// Returns whether to kill the process.
    pub fn look(&mut self, now_ms: u64, beats: Beats) -> bool {
        let Some((then_ms, before)) = self.last.replace((now_ms, beats)) else {
            return false;
        };
        let passed_ms = now_ms.saturating_sub(then_ms);
        let turns = beats.runtime != before.runtime || beats.runtime == 0;
        let is_still = beats.process == before.process;
        if turns || is_still || passed_ms > millis(WATCH_GAP) {
            self.silent_ms = 0;
        } else {
            self.silent_ms += passed_ms;
        }
        self.silent_ms >= millis(RUNTIME_SILENCE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::Watchdog;
    use ringfort_base::flight::Beats;

    /// Checks every 250 ms with the given beats in between. Returns the check that kills.
    fn first_bite(looks: impl Iterator<Item = (u64, u64)>) -> Option<usize> {
        let mut dog = Watchdog::default();
        let mut beats = Beats {
            process: 1,
            runtime: 1,
        };
        let bites = looks.enumerate().map(|(number, (process, runtime))| {
            beats = Beats {
                process: beats.process + process,
                runtime: beats.runtime + runtime,
            };
            (number, dog.look(number as u64 * 250, beats))
        });
        bites
            .into_iter()
            .find(|(_, bites)| *bites)
            .map(|(number, _)| number)
    }

    #[test]
    fn a_runtime_that_stands_while_its_process_beats_is_dead_after_three_seconds() {
        assert_eq!(first_bite(std::iter::repeat_n((2, 0), 100)), Some(12));
        assert_eq!(first_bite(std::iter::repeat_n((2, 1), 100)), None);
    }

    #[test]
    fn a_process_that_does_not_beat_is_left_alone_however_long() {
        assert_eq!(first_bite(std::iter::repeat_n((0, 0), 1000)), None);
        // A thawed process needs a moment, which is not added to its silence before the freeze.
        let frozen = std::iter::repeat_n((2, 0), 8).chain(std::iter::repeat_n((0, 0), 40));
        assert_eq!(
            first_bite(frozen.chain(std::iter::repeat_n((2, 0), 8))),
            None
        );
    }

    #[test]
    fn one_that_never_turned_is_still_starting() {
        let mut dog = Watchdog::default();
        assert!((0..100).all(|tick| !dog.look(
            tick * 250,
            Beats {
                process: tick,
                runtime: 0
            }
        )));
    }

    #[test]
    fn a_gap_in_the_looks_begins_the_count_anew() {
        let mut dog = Watchdog::default();
        let look = |dog: &mut Watchdog, now_ms| {
            dog.look(
                now_ms,
                Beats {
                    process: now_ms,
                    runtime: 1,
                },
            )
        };
        assert!((1..12).all(|tick| !look(&mut dog, tick * 250)));
        assert!(!look(&mut dog, 60_000));
        assert!((1..12).all(|tick| !look(&mut dog, 60_000 + tick * 250)));
        assert!(look(&mut dog, 60_000 + 12 * 250));
    }
}
