//! Decides how far to trust the wall clock when removing expired values. Reads hide an expired
//! value at once, and correcting the clock undoes that. Removal is final: a clock that is nine
//! hours ahead for a minute would remove all values with less than nine hours to live. So removal
//! uses an [`ExpiryTime`] that ignores a forward jump until the clock has been stable for
//! [`CLOCK_TRUSTED_AFTER`].
//!
//! A jump is detected by comparing the wall clock with the steady (monotonic) clock. The steady
//! clock restarts with the machine, so the time that a machine was off counts as a jump too. The
//! waiting period before a jump is trusted advances only while the node runs, because only then can
//! an operator notice a wrong clock. A wall clock that stops jumping is eventually trusted, even if
//! it is wrong.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use ringfort_base::limits::{CLOCK_SKEW_MAX, CLOCK_TRUSTED_AFTER};
use ringfort_base::time::millis;

/// One interval between readings advances the waiting period by at most this much. A running node
/// takes a reading every second.
const READING_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// A machine without a clock battery gets its time from the network within this time of booting, so
/// a forward jump in this period raises no alarm.
const BOOT_GRACE_PERIOD: Duration = Duration::from_secs(180);

/// A trusted time below this value means that the node has no clock history. Such a node starts its
/// trusted time at 0 (1970), and comes to trust the wall clock long before the trusted time reaches
/// this value.
const NO_HISTORY_BELOW_MS: u64 = 365 * 86_400_000;

/// The steady clock and the wall clock, read at the same moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClockReading {
    /// Identifies the machine's boot; 0 if unknown.
    pub boot_id: u64,
    /// The time since that boot.
    pub steady_ms: u64,
    /// The time since 1970.
    pub wall_ms: u64,
}

/// The time that decides whether an expired value may be removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExpiryTime {
    wall_ms: u64,
    /// The wall time after the last forward jump.
    jumped_at_ms: u64,
    /// The wall time without the jumps that are not trusted yet.
    trusted_ms: u64,
}

impl ExpiryTime {
    /// Returns the time of a wall clock that is fully trusted.
    pub fn fully_trusted(wall_ms: u64) -> Self {
        Self {
            wall_ms,
            jumped_at_ms: 0,
            trusted_ms: wall_ms,
        }
    }

    /// Returns the time against which to check the expiry of a value written at `written_ms`. A
    /// value written after the last jump is unaffected by it, and gets the wall time. A value whose
    /// write time is in the future gets the trusted time: its timestamp was raised to exceed that
    /// of an earlier write, and so does not show when the write happened.
    pub fn now_ms_for(self, written_ms: u64) -> u64 {
        if (self.jumped_at_ms..=self.wall_ms).contains(&written_ms) {
            self.wall_ms
        } else {
            self.trusted_ms
        }
    }
}

/// The recent history of the wall clock. It is stored on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockHistory {
    last_reading: ClockReading,
    /// The history is divided into windows that last [`CLOCK_TRUSTED_AFTER`]. This is the age of
    /// the current window.
    window_age_ms: u64,
    /// The forward jumps that are not trusted yet: how far the offset between the wall clock and
    /// the steady clock has risen above its minimum. Index 0 takes the minimum since the previous
    /// window began, and index 1 since the current window began.
    ahead_ms: [u64; 2],
    /// The wall time after the last forward jump.
    jumped_at_ms: u64,
    /// The sum of the recent jumps, negative if backwards.
    net_jump_ms: i64,
    /// How much longer [`Self::recent_jump_ms`] reports the jumps.
    report_left_ms: u64,
}

impl ClockHistory {
    /// Starts the history of a node that has stored nothing yet. The wall clock is trusted at once,
    /// because there is no older value that could be removed too early.
    #[must_use]
    pub fn for_new_node(now: ClockReading) -> Self {
        Self {
            last_reading: now,
            window_age_ms: 0,
            ahead_ms: [0; 2],
            jumped_at_ms: now.wall_ms,
            net_jump_ms: 0,
            report_left_ms: 0,
        }
    }

    /// Starts the history of a node that has no stored history, and last ran at wall time
    /// `last_run_ms`.
    pub fn since_last_run(last_run_ms: u64, now: ClockReading) -> Self {
        // If the last run seems to be in the future, either time may be wrong, so trust neither.
        let trusted_ms = if last_run_ms <= now.wall_ms {
            last_run_ms
        } else {
            0
        };
        Self {
            ahead_ms: [now.wall_ms - trusted_ms; 2],
            ..Self::for_new_node(now)
        }
    }

    /// Records a reading. Returns how far the wall clock has jumped since the previous reading, if
    /// the jump should be reported.
    pub fn record_reading(&mut self, now: ClockReading) -> Option<i64> {
        let last = std::mem::replace(&mut self.last_reading, now);
        let is_same_boot = now.boot_id == last.boot_id && now.boot_id != 0;
        // The steady clock restarts with the machine, so it measures only within one boot.
        let elapsed_ms = if is_same_boot {
            now.steady_ms.checked_sub(last.steady_ms)
        } else {
            None
        };

        let expected_ms = last.wall_ms.saturating_add(elapsed_ms.unwrap_or(0));
        let jump_ms = now.wall_ms.checked_signed_diff(expected_ms).unwrap_or(0);
        let is_jump = jump_ms.unsigned_abs() >= millis(CLOCK_SKEW_MAX);

        if is_jump && jump_ms > 0 {
            self.jumped_at_ms = now.wall_ms;
        }
        self.ahead_ms = self
            .ahead_ms
            .map(|ahead| ahead.saturating_add_signed(jump_ms));
        self.advance(elapsed_ms.unwrap_or(0).min(millis(READING_INTERVAL_MAX)));

        if !is_jump {
            return None;
        }

        let previous_sum_ms = self.net_jump_ms;
        self.record_jump(jump_ms, elapsed_ms.is_some());
        (self.net_jump_ms != previous_sum_ms).then_some(jump_ms)
    }

    fn advance(&mut self, elapsed_ms: u64) {
        self.window_age_ms += elapsed_ms;
        if self.window_age_ms >= millis(CLOCK_TRUSTED_AFTER) {
            (self.window_age_ms, self.ahead_ms) = (0, [self.ahead_ms[1], 0]);
        }

        self.report_left_ms = self.report_left_ms.saturating_sub(elapsed_ms);
        if self.report_left_ms == 0 {
            self.net_jump_ms = 0;
        }
    }

    fn record_jump(&mut self, jump_ms: i64, is_same_boot: bool) {
        let previous_sum_ms = self.net_jump_ms;
        let sum_ms = previous_sum_ms.saturating_add(jump_ms);
        let is_booting = !is_same_boot || self.last_reading.steady_ms < millis(BOOT_GRACE_PERIOD);

        self.net_jump_ms = if jump_ms > 0 && is_booting {
            // The jump is the time that the machine was off, or the first setting of a clock
            // without a battery. Such a jump is not reported, but can cancel an earlier backward
            // jump.
            sum_ms.min(previous_sum_ms.max(0))
        } else if is_same_boot || sum_ms < 0 {
            sum_ms
        } else {
            // A forward jump remains in the sum, but after a reboot it may be just the time that
            // the machine was off.
            0
        };

        let jumped_ms = self.net_jump_ms.unsigned_abs();
        // A jump stops mattering once as much time has passed as it skipped or repeated.
        let report_ms = jumped_ms.min(2 * millis(CLOCK_TRUSTED_AFTER));
        self.report_left_ms = if jumped_ms < millis(CLOCK_SKEW_MAX) {
            0
        } else {
            report_ms
        };
    }

    /// The time at the last reading.
    pub fn time(&self) -> ExpiryTime {
        let Self {
            last_reading: ClockReading { wall_ms, .. },
            ahead_ms: [previous, current],
            jumped_at_ms,
            ..
        } = *self;
        ExpiryTime {
            wall_ms,
            jumped_at_ms,
            trusted_ms: wall_ms.saturating_sub(previous.max(current)),
        }
    }

    /// Returns the trusted time, which is safe for values of any age. Returns `None` on a node that
    /// has just joined and cannot check its clock yet.
    pub fn trusted_ms(&self) -> Option<u64> {
        let trusted_ms = self.time().trusted_ms;
        (trusted_ms >= NO_HISTORY_BELOW_MS).then_some(trusted_ms)
    }

    /// Adopts the trusted time of another member, if this node has none. Any lead of the local wall
    /// clock over that time counts as a forward jump.
    pub fn adopt_trusted_time(&mut self, trusted_ms: u64) {
        if self.trusted_ms().is_none() {
            self.ahead_ms = [self.last_reading.wall_ms.saturating_sub(trusted_ms); 2];
        }
    }

    /// The net recent jump, negative if backwards. `None` if the clock was corrected.
    pub fn recent_jump_ms(&self) -> Option<i64> {
        (self.report_left_ms > 0).then_some(self.net_jump_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::{ClockHistory, ClockReading};
    use ringfort_base::limits::CLOCK_TRUSTED_AFTER;
    use ringfort_base::time::millis;

    const MINUTE: u64 = 60_000;
    const HOUR: u64 = 60 * MINUTE;
    const DAY: u64 = 24 * HOUR;
    const START_MS: u64 = 20_000 * DAY;

    /// A machine whose wall clock may be wrong. Only the test knows `true_ms`.
    struct Machine {
        clock: ClockHistory,
        true_ms: u64,
        clock_error_ms: i64,
        boot: u64,
        booted_ms: u64,
    }

    impl Machine {
        fn new() -> Self {
            let now = ClockReading {
                boot_id: 1,
                steady_ms: DAY,
                wall_ms: START_MS,
            };
            Self {
                clock: ClockHistory::for_new_node(now),
                true_ms: START_MS,
                clock_error_ms: 0,
                boot: 1,
                booted_ms: START_MS - DAY,
            }
        }

        fn read(&self) -> ClockReading {
            let wall_ms = self.true_ms.saturating_add_signed(self.clock_error_ms);
            ClockReading {
                boot_id: self.boot,
                steady_ms: self.true_ms - self.booted_ms,
                wall_ms,
            }
        }

        fn record_reading(&mut self) -> Option<i64> {
            self.clock.record_reading(self.read())
        }

        fn run(&mut self, ms: u64) {
            for _ in 0..ms / MINUTE {
                self.true_ms += MINUTE;
                self.record_reading();
            }
        }

        /// Turns the machine off for `off_ms`. Afterwards its clock is wrong by `clock_error_ms`.
        fn restart(&mut self, off_ms: u64, clock_error_ms: i64) {
            self.true_ms += off_ms;
            (self.clock_error_ms, self.boot, self.booted_ms) =
                (clock_error_ms, self.boot + 1, self.true_ms - 10_000);
            self.record_reading();
        }

        /// Returns how far the trusted time is ahead of the true time.
        fn trusted_time_lead_ms(&self) -> i64 {
            self.clock
                .time()
                .trusted_ms
                .checked_signed_diff(self.true_ms)
                .unwrap()
        }
    }

    #[test]
    fn a_joining_node_adopts_a_peers_trusted_time_once_and_ignores_its_own_clock() {
        let mut clock = ClockHistory::since_last_run(
            0,
            ClockReading {
                boot_id: 1,
                steady_ms: DAY,
                wall_ms: START_MS + 60 * DAY,
            },
        );
        assert_eq!(clock.trusted_ms(), None);

        clock.adopt_trusted_time(START_MS);
        clock.adopt_trusted_time(START_MS + DAY);
        assert_eq!(clock.time().now_ms_for(START_MS - DAY), START_MS);
    }

    #[test]
    fn a_temporary_forward_jump_does_not_advance_the_trusted_time_even_across_restarts() {
        for ahead_ms in [9 * HOUR, 60 * DAY].map(u64::cast_signed) {
            for is_restart in [false, true] {
                let mut machine = Machine::new();
                machine.run(if is_restart { 2 * DAY } else { HOUR });
                if is_restart {
                    machine.restart(MINUTE, ahead_ms);
                } else {
                    machine.clock_error_ms = ahead_ms;
                }
                // The clock stays wrong for almost three days. An operator may take that long to
                // notice.
                machine.run(DAY);
                machine.restart(MINUTE, ahead_ms);
                machine.run(2 * DAY - HOUR);
                assert!(
                    machine.trusted_time_lead_ms() <= 0,
                    "{ahead_ms} {is_restart}"
                );
                machine.clock_error_ms = 0;
                machine.run(MINUTE);
                assert_eq!(machine.clock.time().wall_ms, machine.true_ms);
                assert!(
                    (-3 * MINUTE.cast_signed()..=0).contains(&machine.trusted_time_lead_ms()),
                    "{}",
                    machine.trusted_time_lead_ms()
                );
            }
        }
    }

    #[test]
    fn a_backward_jump_is_trusted_at_once_and_its_correction_only_after_the_wait() {
        for behind_ms in [9 * HOUR, 60 * DAY].map(u64::cast_signed) {
            let mut machine = Machine::new();
            machine.clock_error_ms = -behind_ms;
            machine.run(HOUR);
            assert_eq!(machine.trusted_time_lead_ms(), -behind_ms);
            machine.clock_error_ms = 0;
            machine.run(DAY);
            assert_eq!(machine.trusted_time_lead_ms(), -behind_ms);
            machine.run(2 * millis(CLOCK_TRUSTED_AFTER));
            assert_eq!(machine.trusted_time_lead_ms(), 0);
        }
    }

    #[test]
    fn one_start_with_a_wrong_clock_removes_nothing_early_and_stops_no_expiry() {
        for error_ms in [365 * DAY.cast_signed(), -365 * DAY.cast_signed()] {
            let mut machine = Machine::new();
            machine.restart(MINUTE, error_ms);
            machine.run(HOUR);
            assert!(
                machine.clock.time().now_ms_for(START_MS) <= machine.true_ms,
                "{error_ms}"
            );
            machine.restart(MINUTE, 0);
            let written_ms = machine.true_ms;
            machine.run(HOUR);
            assert!(
                machine.true_ms - machine.clock.time().now_ms_for(written_ms) <= 2 * MINUTE,
                "{error_ms}"
            );
            machine.run(2 * millis(CLOCK_TRUSTED_AFTER));
            assert_eq!(
                machine.clock.time().now_ms_for(START_MS),
                machine.true_ms,
                "{error_ms}"
            );
        }
    }

    #[test]
    fn the_trusted_time_always_catches_up_with_a_correct_clock() {
        // The machine is off once for months, or every night, or for a minute each hour.
        for (off_ms, on_ms, restarts) in [
            (200 * DAY, 7 * DAY, 1),
            (14 * HOUR, 10 * HOUR, 30),
            (MINUTE, HOUR, 200),
        ] {
            let mut machine = Machine::new();
            for _ in 0..restarts {
                machine.restart(off_ms, 0);
                machine.run(on_ms);
            }
            let max_lag_ms = 2 * millis(CLOCK_TRUSTED_AFTER) / on_ms * off_ms + off_ms;
            assert!(
                machine.trusted_time_lead_ms() >= -max_lag_ms.cast_signed(),
                "{off_ms}: {}",
                machine.trusted_time_lead_ms()
            );
            machine.run(2 * millis(CLOCK_TRUSTED_AFTER));
            assert_eq!(machine.trusted_time_lead_ms(), 0, "{off_ms}");
        }
        // The trusted time also catches up if the last run's time is in the future, old or unknown.
        for last_run_ms in [START_MS + 60 * DAY, START_MS - 60 * DAY, 0] {
            let mut machine = Machine::new();
            machine.clock = ClockHistory::since_last_run(last_run_ms, machine.read());
            assert_eq!(
                machine.clock.time().trusted_ms,
                if last_run_ms > START_MS {
                    0
                } else {
                    last_run_ms
                }
            );
            machine.run(2 * millis(CLOCK_TRUSTED_AFTER));
            assert_eq!(machine.trusted_time_lead_ms(), 0);
        }
    }

    #[test]
    fn a_jump_does_not_delay_the_expiry_of_values_written_after_it() {
        let mut machine = Machine::new();
        machine.restart(10 * HOUR, 0);
        let written_ms = machine.true_ms;
        machine.run(HOUR);
        let time = machine.clock.time();
        assert_eq!(time.now_ms_for(written_ms), machine.true_ms);
        assert_eq!(time.now_ms_for(written_ms - 1), machine.true_ms - 10 * HOUR);
        let future_ms = machine.true_ms + DAY;
        assert_eq!(
            time.now_ms_for(future_ms),
            machine.true_ms - 10 * HOUR,
            "a time that is still to come tells nothing"
        );
    }

    #[test]
    fn a_jump_is_reported_until_it_is_undone_or_as_much_time_has_passed() {
        for jump_ms in [9 * HOUR.cast_signed(), -9 * HOUR.cast_signed()] {
            let mut machine = Machine::new();
            machine.clock_error_ms = jump_ms;
            assert_eq!(machine.record_reading(), Some(jump_ms));
            machine.run(HOUR);
            machine.restart(5_000, jump_ms);
            assert_eq!(
                machine.clock.recent_jump_ms(),
                Some(jump_ms),
                "a restart changes nothing"
            );
            machine.run(HOUR);
            let mut corrected_clock = machine.clock;
            let correct_reading = ClockReading {
                wall_ms: machine.true_ms,
                ..machine.read()
            };
            assert_eq!(
                (
                    corrected_clock.record_reading(correct_reading),
                    corrected_clock.recent_jump_ms()
                ),
                (Some(-jump_ms), None)
            );
            machine.run(8 * HOUR);
            assert_eq!(machine.clock.recent_jump_ms(), None);
        }
        let mut machine = Machine::new();
        machine.clock_error_ms = 9_999;
        assert_eq!(
            (machine.record_reading(), machine.clock.recent_jump_ms()),
            (None, None),
            "NTP sets a clock by so much"
        );
    }

    #[test]
    fn setting_a_clock_without_a_battery_at_boot_raises_no_alarm() {
        let mut machine = Machine::new();
        let reset_to_1970_ms = -START_MS.cast_signed();
        machine.restart(8 * HOUR, reset_to_1970_ms);
        assert!(machine.clock.recent_jump_ms().is_some(), "it says 1970");
        machine.true_ms += MINUTE;
        machine.clock_error_ms = 0;
        machine.record_reading();
        assert_eq!(machine.clock.recent_jump_ms(), None);
        // A machine whose clock resumes from the time at which it was switched off.
        machine.restart(8 * HOUR, -8 * HOUR.cast_signed());
        assert_eq!(machine.clock.recent_jump_ms(), None);
        machine.true_ms += MINUTE;
        machine.clock_error_ms = 0;
        assert_eq!(
            (machine.record_reading(), machine.clock.recent_jump_ms()),
            (None, None)
        );
        // A clock that started wrong and was corrected is reported.
        machine.run(HOUR);
        machine.restart(MINUTE, 9 * HOUR.cast_signed());
        machine.clock_error_ms = 0;
        machine.run(MINUTE);
        assert_eq!(
            machine.clock.recent_jump_ms(),
            Some(-9 * HOUR.cast_signed())
        );
    }
}
