//! Decides how far to trust the wall clock when removing expired values.
//!
//! A clock that is briefly nine hours ahead makes all values with less than nine hours to live look
//! expired. Reads only hide those values, so they reappear when the clock is corrected. Removing
//! them would be irreversible. So removal uses an [`ExpiryTime`], which ignores a forward jump for
//! at least [`CLOCK_TRUSTED_AFTER`].
//!
//! A jump is detected by comparing the wall clock with the monotonic clock. The monotonic clock
//! restarts at boot, so the time that a machine was off counts as a jump too.
//!
//! Every jump is eventually trusted, even if the new time is wrong. The waiting period elapses only
//! while the node runs, because only then can an operator notice the wrong clock.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use ringfort_base::limits::{CLOCK_SKEW_MAX, CLOCK_TRUSTED_AFTER};
use ringfort_base::time::millis;

/// At most this much of the time between two clock readings counts towards trusting a jump. A
/// running node takes a reading every second, so a longer gap means that it was not running.
const READING_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// A forward jump within this time after boot raises no alarm. A machine without a clock battery
/// needs this long to get the time from the network.
const BOOT_GRACE_PERIOD: Duration = Duration::from_secs(180);

/// A node without a trusted time starts counting from 0, so a value below this (the start of 1971)
/// means "no trusted time yet". The wall clock becomes trusted long before that count could reach a
/// year.
const TRUSTED_TIME_MIN_MS: u64 = 365 * 86_400_000;

/// The monotonic clock and the wall clock, read at the same moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClockReading {
    /// Identifies the machine's boot; 0 if unknown.
    pub boot_id: u64,
    /// The monotonic time since that boot.
    pub monotonic_ms: u64,
    /// The time since 1970.
    pub wall_ms: u64,
}

/// The time that decides whether an expired value may be removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExpiryTime {
    wall_ms: u64,
    /// The wall time after the last forward jump.
    jumped_at_ms: u64,
    /// The trusted time: the wall time minus the forward jumps that are not trusted yet.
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

    /// Returns the current time for the expiry check of a value written at `written_ms`: the wall
    /// time if the value was written after the last forward jump, and otherwise the trusted time.
    ///
    /// A `written_ms` in the future also gets the trusted time. Such a timestamp was advanced to
    /// sort after an earlier write, so it does not show when the value was written.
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
    /// The sums of the forward jumps since the previous window began (index 0) and since the
    /// current window began (index 1). Backward jumps reduce the sums, but never below 0. A jump
    /// becomes trusted when neither sum includes it any more, which takes one to two windows.
    untrusted_jump_ms: [u64; 2],
    /// The wall time after the last forward jump.
    jumped_at_ms: u64,
    /// The sum of the recent jumps, negative if backwards.
    net_jump_ms: i64,
    /// How much longer [`Self::recent_jump_ms`] reports the jumps.
    report_remaining_ms: u64,
}

impl ClockHistory {
    /// Starts the history of a node that has stored nothing yet. The wall clock is trusted at once,
    /// because there is no older value that could be removed too early.
    #[must_use]
    pub fn for_new_node(reading: ClockReading) -> Self {
        Self {
            last_reading: reading,
            window_age_ms: 0,
            untrusted_jump_ms: [0; 2],
            jumped_at_ms: reading.wall_ms,
            net_jump_ms: 0,
            report_remaining_ms: 0,
        }
    }

    /// Starts the history of a node that has run before but has no stored history. `last_run_ms` is
    /// the wall time of that run.
    pub fn since_last_run(last_run_ms: u64, reading: ClockReading) -> Self {
        // If the last run seems to be in the future, either time may be wrong, so trust neither.
        let trusted_ms = if last_run_ms <= reading.wall_ms {
            last_run_ms
        } else {
            0
        };
        Self {
            untrusted_jump_ms: [reading.wall_ms - trusted_ms; 2],
            ..Self::for_new_node(reading)
        }
    }

    /// Records a clock reading. Returns how far the wall clock has jumped since the previous
    /// reading, or `None` if the jump is below `CLOCK_SKEW_MAX` or leaves `net_jump_ms` unchanged.
    pub fn record_reading(&mut self, reading: ClockReading) -> Option<i64> {
        let previous_reading = std::mem::replace(&mut self.last_reading, reading);
        let is_same_boot = reading.boot_id == previous_reading.boot_id && reading.boot_id != 0;
        // The monotonic clock restarts at boot, so readings from different boots are not
        // comparable.
        let elapsed_ms = if is_same_boot {
            reading
                .monotonic_ms
                .checked_sub(previous_reading.monotonic_ms)
        } else {
            None
        };

        let expected_ms = previous_reading
            .wall_ms
            .saturating_add(elapsed_ms.unwrap_or(0));
        let jump_ms = reading
            .wall_ms
            .checked_signed_diff(expected_ms)
            .unwrap_or(0);
        let is_jump = jump_ms.unsigned_abs() >= millis(CLOCK_SKEW_MAX);

        if is_jump && jump_ms > 0 {
            self.jumped_at_ms = reading.wall_ms;
        }
        self.untrusted_jump_ms = self
            .untrusted_jump_ms
            .map(|untrusted_ms| untrusted_ms.saturating_add_signed(jump_ms));
        self.advance_timers(elapsed_ms.unwrap_or(0).min(millis(READING_INTERVAL_MAX)));

        if !is_jump {
            return None;
        }

        let previous_sum_ms = self.net_jump_ms;
        self.record_jump(jump_ms, elapsed_ms.is_some());
        (self.net_jump_ms != previous_sum_ms).then_some(jump_ms)
    }

    fn advance_timers(&mut self, elapsed_ms: u64) {
        self.window_age_ms += elapsed_ms;
        if self.window_age_ms >= millis(CLOCK_TRUSTED_AFTER) {
            (self.window_age_ms, self.untrusted_jump_ms) = (0, [self.untrusted_jump_ms[1], 0]);
        }

        self.report_remaining_ms = self.report_remaining_ms.saturating_sub(elapsed_ms);
        if self.report_remaining_ms == 0 {
            self.net_jump_ms = 0;
        }
    }

    fn record_jump(&mut self, jump_ms: i64, is_same_boot: bool) {
        let previous_sum_ms = self.net_jump_ms;
        let sum_ms = previous_sum_ms.saturating_add(jump_ms);
        let is_booting =
            !is_same_boot || self.last_reading.monotonic_ms < millis(BOOT_GRACE_PERIOD);

        self.net_jump_ms = if jump_ms > 0 && is_booting {
            // Either the machine was off for this long, or a clock without a battery has just been
            // set. Such a jump is not reported, but can cancel an earlier backward jump.
            sum_ms.min(previous_sum_ms.max(0))
        } else if is_same_boot || sum_ms < 0 {
            sum_ms
        } else {
            // The clock jumped back across a reboot, and the sum of the jumps is still zero or
            // positive. The sum may be just the time that the machine was off, so do not report it.
            0
        };

        let jump_size_ms = self.net_jump_ms.unsigned_abs();
        // The report lasts as long as the net jump, up to a cap: a jump of nine hours is reported
        // for nine hours.
        let report_duration_ms = jump_size_ms.min(2 * millis(CLOCK_TRUSTED_AFTER));
        self.report_remaining_ms = if jump_size_ms < millis(CLOCK_SKEW_MAX) {
            0
        } else {
            report_duration_ms
        };
    }

    /// Returns the time for expiry checks, as of the last reading.
    pub fn expiry_time(&self) -> ExpiryTime {
        let Self {
            last_reading: ClockReading { wall_ms, .. },
            untrusted_jump_ms: [since_previous_window_ms, since_current_window_ms],
            jumped_at_ms,
            ..
        } = *self;
        ExpiryTime {
            wall_ms,
            jumped_at_ms,
            trusted_ms: wall_ms
                .saturating_sub(since_previous_window_ms.max(since_current_window_ms)),
        }
    }

    /// Returns the trusted time. Any value that expired before this time may safely be removed.
    /// Returns `None` on a node that has just joined and cannot check its clock yet.
    pub fn trusted_ms(&self) -> Option<u64> {
        let trusted_ms = self.expiry_time().trusted_ms;
        (trusted_ms >= TRUSTED_TIME_MIN_MS).then_some(trusted_ms)
    }

    /// Adopts the trusted time of another member, if this node has none. If the local wall clock is
    /// ahead of that time, the difference counts as a forward jump.
    pub fn adopt_trusted_time(&mut self, trusted_ms: u64) {
        if self.trusted_ms().is_none() {
            self.untrusted_jump_ms = [self.last_reading.wall_ms.saturating_sub(trusted_ms); 2];
        }
    }

    /// Returns the sum of the recent jumps, negative if backwards. Returns `None` if there were
    /// none, or if the clock was corrected.
    pub fn recent_jump_ms(&self) -> Option<i64> {
        (self.report_remaining_ms > 0).then_some(self.net_jump_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::{ClockHistory, ClockReading};
    use ringfort_base::limits::CLOCK_TRUSTED_AFTER;
    use ringfort_base::time::millis;

    const MINUTE_MS: u64 = 60_000;
    const HOUR_MS: u64 = 60 * MINUTE_MS;
    const DAY_MS: u64 = 24 * HOUR_MS;
    const START_MS: u64 = 20_000 * DAY_MS;

    /// A machine whose wall clock may be wrong. Only the test knows `true_ms`.
    struct Machine {
        clock: ClockHistory,
        true_ms: u64,
        clock_error_ms: i64,
        boot_id: u64,
        booted_at_ms: u64,
    }

    impl Machine {
        fn new() -> Self {
            let reading = ClockReading {
                boot_id: 1,
                monotonic_ms: DAY_MS,
                wall_ms: START_MS,
            };
            Self {
                clock: ClockHistory::for_new_node(reading),
                true_ms: START_MS,
                clock_error_ms: 0,
                boot_id: 1,
                booted_at_ms: START_MS - DAY_MS,
            }
        }

        fn read(&self) -> ClockReading {
            let wall_ms = self.true_ms.saturating_add_signed(self.clock_error_ms);
            ClockReading {
                boot_id: self.boot_id,
                monotonic_ms: self.true_ms - self.booted_at_ms,
                wall_ms,
            }
        }

        fn record_reading(&mut self) -> Option<i64> {
            self.clock.record_reading(self.read())
        }

        fn run(&mut self, duration_ms: u64) {
            for _ in 0..duration_ms / MINUTE_MS {
                self.true_ms += MINUTE_MS;
                self.record_reading();
            }
        }

        /// Turns the machine off for `off_ms`. Afterwards its clock is wrong by `clock_error_ms`.
        fn restart(&mut self, off_ms: u64, clock_error_ms: i64) {
            self.true_ms += off_ms;
            (self.clock_error_ms, self.boot_id, self.booted_at_ms) =
                (clock_error_ms, self.boot_id + 1, self.true_ms - 10_000);
            self.record_reading();
        }

        /// Returns how far the trusted time is ahead of the true time.
        fn trusted_time_lead_ms(&self) -> i64 {
            self.clock
                .expiry_time()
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
                monotonic_ms: DAY_MS,
                wall_ms: START_MS + 60 * DAY_MS,
            },
        );
        assert_eq!(clock.trusted_ms(), None);

        clock.adopt_trusted_time(START_MS);
        clock.adopt_trusted_time(START_MS + DAY_MS);
        assert_eq!(clock.expiry_time().now_ms_for(START_MS - DAY_MS), START_MS);
    }

    #[test]
    fn a_temporary_forward_jump_does_not_advance_the_trusted_time_even_across_restarts() {
        for ahead_ms in [9 * HOUR_MS, 60 * DAY_MS].map(u64::cast_signed) {
            for is_restart in [false, true] {
                let mut machine = Machine::new();
                machine.run(if is_restart { 2 * DAY_MS } else { HOUR_MS });
                if is_restart {
                    machine.restart(MINUTE_MS, ahead_ms);
                } else {
                    machine.clock_error_ms = ahead_ms;
                }
                // The clock stays wrong for almost three days. An operator may take that long to
                // notice.
                machine.run(DAY_MS);
                machine.restart(MINUTE_MS, ahead_ms);
                machine.run(2 * DAY_MS - HOUR_MS);
                assert!(
                    machine.trusted_time_lead_ms() <= 0,
                    "{ahead_ms} {is_restart}"
                );
                machine.clock_error_ms = 0;
                machine.run(MINUTE_MS);
                assert_eq!(machine.clock.expiry_time().wall_ms, machine.true_ms);
                assert!(
                    (-3 * MINUTE_MS.cast_signed()..=0).contains(&machine.trusted_time_lead_ms()),
                    "{}",
                    machine.trusted_time_lead_ms()
                );
            }
        }
    }

    #[test]
    fn a_backward_jump_is_trusted_at_once_but_its_forward_correction_only_later() {
        for behind_ms in [9 * HOUR_MS, 60 * DAY_MS].map(u64::cast_signed) {
            let mut machine = Machine::new();
            machine.clock_error_ms = -behind_ms;
            machine.run(HOUR_MS);
            assert_eq!(machine.trusted_time_lead_ms(), -behind_ms);
            machine.clock_error_ms = 0;
            machine.run(DAY_MS);
            assert_eq!(machine.trusted_time_lead_ms(), -behind_ms);
            machine.run(2 * millis(CLOCK_TRUSTED_AFTER));
            assert_eq!(machine.trusted_time_lead_ms(), 0);
        }
    }

    #[test]
    fn after_one_boot_with_a_wrong_clock_values_still_expire_but_never_early() {
        for error_ms in [365 * DAY_MS.cast_signed(), -365 * DAY_MS.cast_signed()] {
            let mut machine = Machine::new();
            machine.restart(MINUTE_MS, error_ms);
            machine.run(HOUR_MS);
            assert!(
                machine.clock.expiry_time().now_ms_for(START_MS) <= machine.true_ms,
                "{error_ms}"
            );
            machine.restart(MINUTE_MS, 0);
            let written_ms = machine.true_ms;
            machine.run(HOUR_MS);
            assert!(
                machine.true_ms - machine.clock.expiry_time().now_ms_for(written_ms)
                    <= 2 * MINUTE_MS,
                "{error_ms}"
            );
            machine.run(2 * millis(CLOCK_TRUSTED_AFTER));
            assert_eq!(
                machine.clock.expiry_time().now_ms_for(START_MS),
                machine.true_ms,
                "{error_ms}"
            );
        }
    }

    #[test]
    fn the_trusted_time_always_catches_up_with_a_correct_clock() {
        // The machine is off once for months, or every night, or for a minute each hour.
        for (off_ms, on_ms, restart_count) in [
            (200 * DAY_MS, 7 * DAY_MS, 1),
            (14 * HOUR_MS, 10 * HOUR_MS, 30),
            (MINUTE_MS, HOUR_MS, 200),
        ] {
            let mut machine = Machine::new();
            for _ in 0..restart_count {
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
        // The trusted time also catches up if `last_run_ms` is in the future, long ago or 0
        // (unknown).
        for last_run_ms in [START_MS + 60 * DAY_MS, START_MS - 60 * DAY_MS, 0] {
            let mut machine = Machine::new();
            machine.clock = ClockHistory::since_last_run(last_run_ms, machine.read());
            assert_eq!(
                machine.clock.expiry_time().trusted_ms,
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
        machine.restart(10 * HOUR_MS, 0);
        let written_ms = machine.true_ms;
        machine.run(HOUR_MS);
        let time = machine.clock.expiry_time();
        assert_eq!(time.now_ms_for(written_ms), machine.true_ms);
        assert_eq!(
            time.now_ms_for(written_ms - 1),
            machine.true_ms - 10 * HOUR_MS
        );
        let future_ms = machine.true_ms + DAY_MS;
        assert_eq!(
            time.now_ms_for(future_ms),
            machine.true_ms - 10 * HOUR_MS,
            "a time that is still to come tells nothing"
        );
    }

    #[test]
    fn a_jump_of_nine_hours_is_reported_for_nine_hours_unless_it_is_undone() {
        for jump_ms in [9 * HOUR_MS.cast_signed(), -9 * HOUR_MS.cast_signed()] {
            let mut machine = Machine::new();
            machine.clock_error_ms = jump_ms;
            assert_eq!(machine.record_reading(), Some(jump_ms));
            machine.run(HOUR_MS);
            machine.restart(5_000, jump_ms);
            assert_eq!(
                machine.clock.recent_jump_ms(),
                Some(jump_ms),
                "a restart changes nothing"
            );
            machine.run(HOUR_MS);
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
            machine.run(8 * HOUR_MS);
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
        machine.restart(8 * HOUR_MS, reset_to_1970_ms);
        assert!(machine.clock.recent_jump_ms().is_some(), "it says 1970");
        machine.true_ms += MINUTE_MS;
        machine.clock_error_ms = 0;
        machine.record_reading();
        assert_eq!(machine.clock.recent_jump_ms(), None);
        // A machine whose clock resumes from the time at which it was switched off.
        machine.restart(8 * HOUR_MS, -8 * HOUR_MS.cast_signed());
        assert_eq!(machine.clock.recent_jump_ms(), None);
        machine.true_ms += MINUTE_MS;
        machine.clock_error_ms = 0;
        assert_eq!(
            (machine.record_reading(), machine.clock.recent_jump_ms()),
            (None, None)
        );
        // If the clock is wrong at boot and is then set back, the backward jump is reported.
        machine.run(HOUR_MS);
        machine.restart(MINUTE_MS, 9 * HOUR_MS.cast_signed());
        machine.clock_error_ms = 0;
        machine.run(MINUTE_MS);
        assert_eq!(
            machine.clock.recent_jump_ms(),
            Some(-9 * HOUR_MS.cast_signed())
        );
    }
}
