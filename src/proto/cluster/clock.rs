//! Decides how far to trust the wall clock when removing expired values. Reads hide an expired
//! value at once, and correcting the clock undoes that. Removal is final: a clock that is nine
//! hours ahead for a minute would remove all values with less than nine hours to live. So removal
//! uses a [`Time`] that ignores a forward jump until the clock has been stable for
//! [`CLOCK_BELIEVED_AFTER`].
//!
//! The steady clock reveals jumps. It restarts with the machine, so the time that a machine was off
//! counts as a jump too. The wait advances only while the node runs, because only then can an
//! operator notice. A clock that runs without a jump is trusted in the end, whatever it says.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use ringfort_base::limits::{CLOCK_BELIEVED_AFTER, CLOCK_SKEW_MAX};
use ringfort_base::time::millis;

/// The most time that counts between two checks of the clock. A running node checks every second.
const READING_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// A machine without a clock battery gets its time from the network within this time of booting.
/// That raises no alarm.
const CLOCK_SET_AT_START: Duration = Duration::from_secs(180);

/// A clock without a history counts its trusted time from 1970, and gets nowhere near this before
/// it trusts the wall clock.
const NO_HISTORY_BELOW_MS: u64 = 365 * 86_400_000;

/// Both clocks at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Reading {
    /// Identifies the machine's boot; 0 if unknown.
    pub boot: u64,
    /// The time since that boot.
    pub steady_ms: u64,
    /// The time since 1970.
    pub wall_ms: u64,
}

/// The time that decides whether an expired value may be removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Time {
    wall_ms: u64,
    /// The wall time after the last forward jump.
    jumped_at_ms: u64,
    /// The wall time without the jumps that are not trusted yet.
    certain_ms: u64,
}

impl Time {
    /// The time of a clock that is always right.
    pub fn right(wall_ms: u64) -> Self {
        Self {
            wall_ms,
            jumped_at_ms: 0,
            certain_ms: wall_ms,
        }
    }

    /// The current time for a value that was written at `at_ms`. A jump does not matter to a value
    /// that was written after it. A write time in the future proves nothing, because the stamp was
    /// raised above an older write.
    pub fn now_ms(self, at_ms: u64) -> u64 {
        if (self.jumped_at_ms..=self.wall_ms).contains(&at_ms) {
            self.wall_ms
        } else {
            self.certain_ms
        }
    }
}

/// The recent history of the wall clock. It is stored on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clock {
    last: Reading,
    /// The age of the current window, which ends after [`CLOCK_BELIEVED_AFTER`].
    watched_ms: u64,
    /// How far the wall clock is ahead of its lowest offset in the previous window and in this one.
    ahead_ms: [u64; 2],
    jumped_at_ms: u64,
    /// The sum of the jumps that were not undone. Negative is backwards.
    jumped_ms: i64,
    /// How much longer these jumps are reported.
    report_left_ms: u64,
}

impl Clock {
    /// Starts the history of a node that has stored nothing yet. It trusts the wall clock, because
    /// no value is older.
    #[must_use]
    pub fn begin(now: Reading) -> Self {
        Self {
            last: now,
            watched_ms: 0,
            ahead_ms: [0; 2],
            jumped_at_ms: now.wall_ms,
            jumped_ms: 0,
            report_left_ms: 0,
        }
    }

    /// Starts the history of a node that has none stored, and last ran at wall time `before_ms`.
    pub fn after(before_ms: u64, now: Reading) -> Self {
        // A time in the future shows only that one of the two is wrong.
        let certain_ms = if before_ms <= now.wall_ms {
            before_ms
        } else {
            0
        };
        Self {
            ahead_ms: [now.wall_ms - certain_ms; 2],
            ..Self::begin(now)
        }
    }

    /// Records a reading. Returns the wall clock's jump since the last one, if it should be
    /// reported.
    pub fn record_reading(&mut self, now: Reading) -> Option<i64> {
        let last = std::mem::replace(&mut self.last, now);
        let is_same_boot = now.boot == last.boot && now.boot != 0;
        // The steady clock restarts with the machine, so it measures only within one boot.
        let passed_ms = if is_same_boot {
            now.steady_ms.checked_sub(last.steady_ms)
        } else {
            None
        };

        let expected_ms = last.wall_ms.saturating_add(passed_ms.unwrap_or(0));
        let jump_ms = now.wall_ms.checked_signed_diff(expected_ms).unwrap_or(0);
        let is_jump = jump_ms.unsigned_abs() >= millis(CLOCK_SKEW_MAX);

        if is_jump && jump_ms > 0 {
            self.jumped_at_ms = now.wall_ms;
        }
        self.ahead_ms = self
            .ahead_ms
            .map(|ahead| ahead.saturating_add_signed(jump_ms));
        self.advance(passed_ms.unwrap_or(0).min(millis(READING_INTERVAL_MAX)));

        if !is_jump {
            return None;
        }

        let before_ms = self.jumped_ms;
        self.record_jump(jump_ms, passed_ms.is_some());
        (self.jumped_ms != before_ms).then_some(jump_ms)
    }

    fn advance(&mut self, ms: u64) {
        self.watched_ms += ms;
        if self.watched_ms >= millis(CLOCK_BELIEVED_AFTER) {
            (self.watched_ms, self.ahead_ms) = (0, [self.ahead_ms[1], 0]);
        }

        self.report_left_ms = self.report_left_ms.saturating_sub(ms);
        if self.report_left_ms == 0 {
            self.jumped_ms = 0;
        }
    }

    fn record_jump(&mut self, jump_ms: i64, is_measured: bool) {
        let before_ms = self.jumped_ms;
        let sum_ms = before_ms.saturating_add(jump_ms);
        let is_start = !is_measured || self.last.steady_ms < millis(CLOCK_SET_AT_START);

        self.jumped_ms = if jump_ms > 0 && is_start {
            // The machine was off, or has no battery clock and is being set. That can only cancel a
            // backward jump.
            sum_ms.min(before_ms.max(0))
        } else if is_measured || sum_ms < 0 {
            sum_ms
        } else {
            // The rest of a forward jump may be the time that the machine was off.
            0
        };

        let jumped_ms = self.jumped_ms.unsigned_abs();
        // A jump stops mattering once as much time has passed as it skipped or repeated.
        let report_ms = jumped_ms.min(2 * millis(CLOCK_BELIEVED_AFTER));
        self.report_left_ms = if jumped_ms < millis(CLOCK_SKEW_MAX) {
            0
        } else {
            report_ms
        };
    }

    /// The time at the last reading.
    pub fn time(&self) -> Time {
        let Self {
            last: Reading { wall_ms, .. },
            ahead_ms: [previous, current],
            jumped_at_ms,
            ..
        } = *self;
        Time {
            wall_ms,
            jumped_at_ms,
            certain_ms: wall_ms.saturating_sub(previous.max(current)),
        }
    }

    /// Returns the time that is certain for values of any age, or `None` on a node that has joined
    /// and cannot check its clock yet.
    pub fn trusted_ms(&self) -> Option<u64> {
        let certain_ms = self.time().certain_ms;
        (certain_ms >= NO_HISTORY_BELOW_MS).then_some(certain_ms)
    }

    /// Adopts the trusted time of another member, if this node has none. What its own clock shows
    /// beyond that counts as a jump.
    pub fn adopt(&mut self, trusted_ms: u64) {
        if self.trusted_ms().is_none() {
            self.ahead_ms = [self.last.wall_ms.saturating_sub(trusted_ms); 2];
        }
    }

    /// The net recent jump, negative if backwards. `None` if the clock was corrected.
    pub fn jumped_ms(&self) -> Option<i64> {
        (self.report_left_ms > 0).then_some(self.jumped_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::{Clock, Reading};
    use ringfort_base::limits::CLOCK_BELIEVED_AFTER;
    use ringfort_base::time::millis;

    const MINUTE: u64 = 60_000;
    const HOUR: u64 = 60 * MINUTE;
    const DAY: u64 = 24 * HOUR;
    const NOON: u64 = 20_000 * DAY;

    /// A machine whose wall clock may be wrong. Only the test knows `true_ms`.
    struct Machine {
        clock: Clock,
        true_ms: u64,
        wrong_ms: i64,
        boot: u64,
        began_ms: u64,
    }

    impl Machine {
        fn new() -> Self {
            let now = Reading {
                boot: 1,
                steady_ms: DAY,
                wall_ms: NOON,
            };
            Self {
                clock: Clock::begin(now),
                true_ms: NOON,
                wrong_ms: 0,
                boot: 1,
                began_ms: NOON - DAY,
            }
        }

        fn read(&self) -> Reading {
            let wall_ms = self.true_ms.saturating_add_signed(self.wrong_ms);
            Reading {
                boot: self.boot,
                steady_ms: self.true_ms - self.began_ms,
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

        /// Turns the machine off for `off_ms`. Afterwards its clock is wrong by `wrong_ms`.
        fn restart(&mut self, off_ms: u64, wrong_ms: i64) {
            self.true_ms += off_ms;
            (self.wrong_ms, self.boot, self.began_ms) =
                (wrong_ms, self.boot + 1, self.true_ms - 10_000);
            self.record_reading();
        }

        /// How far the certain time is ahead of the true time.
        fn too_late_ms(&self) -> i64 {
            self.clock
                .time()
                .certain_ms
                .checked_signed_diff(self.true_ms)
                .unwrap()
        }
    }

    #[test]
    fn a_joining_node_adopts_the_trusted_time_once_and_not_its_own_wrong_one() {
        let mut clock = Clock::after(
            0,
            Reading {
                boot: 1,
                steady_ms: DAY,
                wall_ms: NOON + 60 * DAY,
            },
        );
        assert_eq!(clock.trusted_ms(), None);

        clock.adopt(NOON);
        clock.adopt(NOON + DAY);
        assert_eq!(clock.time().now_ms(NOON - DAY), NOON);
    }

    #[test]
    fn a_clock_that_is_ahead_for_a_while_moves_no_certain_time_with_a_restart_or_without() {
        for ahead in [9 * HOUR, 60 * DAY].map(u64::cast_signed) {
            for is_restart in [false, true] {
                let mut machine = Machine::new();
                machine.run(if is_restart { 2 * DAY } else { HOUR });
                if is_restart {
                    machine.restart(MINUTE, ahead);
                } else {
                    machine.wrong_ms = ahead;
                }
                // As long as an operator may need to notice it, restarts included.
                machine.run(DAY);
                machine.restart(MINUTE, ahead);
                machine.run(2 * DAY - HOUR);
                assert!(machine.too_late_ms() <= 0, "{ahead} {is_restart}");
                machine.wrong_ms = 0;
                machine.run(MINUTE);
                assert_eq!(machine.clock.time().wall_ms, machine.true_ms);
                assert!(
                    (-3 * MINUTE.cast_signed()..=0).contains(&machine.too_late_ms()),
                    "{}",
                    machine.too_late_ms()
                );
            }
        }
    }

    #[test]
    fn a_clock_that_was_behind_is_followed_back_at_once_and_forward_later() {
        for behind in [9 * HOUR, 60 * DAY].map(u64::cast_signed) {
            let mut machine = Machine::new();
            machine.wrong_ms = -behind;
            machine.run(HOUR);
            assert_eq!(machine.too_late_ms(), -behind);
            machine.wrong_ms = 0;
            machine.run(DAY);
            assert_eq!(machine.too_late_ms(), -behind);
            machine.run(2 * millis(CLOCK_BELIEVED_AFTER));
            assert_eq!(machine.too_late_ms(), 0);
        }
    }

    #[test]
    fn one_start_with_a_wrong_clock_removes_nothing_early_and_stops_no_expiry() {
        for wrong in [365 * DAY.cast_signed(), -365 * DAY.cast_signed()] {
            let mut machine = Machine::new();
            machine.restart(MINUTE, wrong);
            machine.run(HOUR);
            assert!(
                machine.clock.time().now_ms(NOON) <= machine.true_ms,
                "{wrong}"
            );
            machine.restart(MINUTE, 0);
            let written = machine.true_ms;
            machine.run(HOUR);
            assert!(
                machine.true_ms - machine.clock.time().now_ms(written) <= 2 * MINUTE,
                "{wrong}"
            );
            machine.run(2 * millis(CLOCK_BELIEVED_AFTER));
            assert_eq!(
                machine.clock.time().now_ms(NOON),
                machine.true_ms,
                "{wrong}"
            );
        }
    }

    #[test]
    fn nothing_waits_for_ever() {
        // Off for months; every night; for a moment each hour.
        for (off, on, times) in [
            (200 * DAY, 7 * DAY, 1),
            (14 * HOUR, 10 * HOUR, 30),
            (MINUTE, HOUR, 200),
        ] {
            let mut machine = Machine::new();
            for _ in 0..times {
                machine.restart(off, 0);
                machine.run(on);
            }
            let waits = 2 * millis(CLOCK_BELIEVED_AFTER) / on * off + off;
            assert!(
                machine.too_late_ms() >= -waits.cast_signed(),
                "{off}: {}",
                machine.too_late_ms()
            );
            machine.run(2 * millis(CLOCK_BELIEVED_AFTER));
            assert_eq!(machine.too_late_ms(), 0, "{off}");
        }
        // The same holds if the last record came from a clock that was ahead, or if there is none.
        for before in [NOON + 60 * DAY, NOON - 60 * DAY, 0] {
            let mut machine = Machine::new();
            machine.clock = Clock::after(before, machine.read());
            assert_eq!(
                machine.clock.time().certain_ms,
                if before > NOON { 0 } else { before }
            );
            machine.run(2 * millis(CLOCK_BELIEVED_AFTER));
            assert_eq!(machine.too_late_ms(), 0);
        }
    }

    #[test]
    fn what_was_written_since_a_jump_is_not_kept_longer_for_it() {
        let mut machine = Machine::new();
        machine.restart(10 * HOUR, 0);
        let written = machine.true_ms;
        machine.run(HOUR);
        let time = machine.clock.time();
        assert_eq!(time.now_ms(written), machine.true_ms);
        assert_eq!(time.now_ms(written - 1), machine.true_ms - 10 * HOUR);
        let to_come = machine.true_ms + DAY;
        assert_eq!(
            time.now_ms(to_come),
            machine.true_ms - 10 * HOUR,
            "a time that is still to come tells nothing"
        );
    }

    #[test]
    fn a_jump_is_reported_until_it_is_undone_or_as_much_time_has_passed() {
        for jump in [9 * HOUR.cast_signed(), -9 * HOUR.cast_signed()] {
            let mut machine = Machine::new();
            machine.wrong_ms = jump;
            assert_eq!(machine.record_reading(), Some(jump));
            machine.run(HOUR);
            machine.restart(5_000, jump);
            assert_eq!(
                machine.clock.jumped_ms(),
                Some(jump),
                "a restart changes nothing"
            );
            machine.run(HOUR);
            let mut repaired = machine.clock;
            let right = Reading {
                wall_ms: machine.true_ms,
                ..machine.read()
            };
            assert_eq!(
                (repaired.record_reading(right), repaired.jumped_ms()),
                (Some(-jump), None)
            );
            machine.run(8 * HOUR);
            assert_eq!(machine.clock.jumped_ms(), None);
        }
        let mut machine = Machine::new();
        machine.wrong_ms = 9_999;
        assert_eq!(
            (machine.record_reading(), machine.clock.jumped_ms()),
            (None, None),
            "NTP sets a clock by so much"
        );
    }

    #[test]
    fn a_board_that_knows_no_time_when_it_starts_is_no_alarm() {
        let mut machine = Machine::new();
        let unknown = -NOON.cast_signed();
        machine.restart(8 * HOUR, unknown);
        assert!(machine.clock.jumped_ms().is_some(), "it says 1970");
        machine.true_ms += MINUTE;
        machine.wrong_ms = 0;
        machine.record_reading();
        assert_eq!(machine.clock.jumped_ms(), None);
        // A board whose clock resumes where it stopped.
        machine.restart(8 * HOUR, -8 * HOUR.cast_signed());
        assert_eq!(machine.clock.jumped_ms(), None);
        machine.true_ms += MINUTE;
        machine.wrong_ms = 0;
        assert_eq!(
            (machine.record_reading(), machine.clock.jumped_ms()),
            (None, None)
        );
        // A clock that started wrong and was corrected is reported.
        machine.run(HOUR);
        machine.restart(MINUTE, 9 * HOUR.cast_signed());
        machine.wrong_ms = 0;
        machine.run(MINUTE);
        assert_eq!(machine.clock.jumped_ms(), Some(-9 * HOUR.cast_signed()));
    }
}
