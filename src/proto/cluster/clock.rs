//! Decides how far to trust the wall clock when removing expired values. Reads hide an expired value at once, and
//! correcting the clock undoes that. Removal is final: a clock that is nine hours ahead for a minute would remove all
//! values with less than nine hours to live. So removal uses a [`Time`] that ignores a forward jump until the clock has
//! been stable for [`CLOCK_BELIEVED_AFTER`].
//!
//! The steady clock reveals jumps. It restarts with the machine, so the time that a machine was off counts as a jump
//! too. The wait advances only while the node runs, because only then can an operator notice. A clock that runs without
//! a jump is trusted in the end, whatever it says.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use ringfort_base::limits::{CLOCK_BELIEVED_AFTER, CLOCK_SKEW_MAX};
use ringfort_base::time::millis;

/// What counts at most of the time between two looks at the clock, which come each second while the node runs.
const CLOCK_LOOKS_APART: Duration = Duration::from_secs(60);
/// So long after its start a machine without a battery for its clock is set by the network: that is no alarm.
const CLOCK_SET_AT_START: Duration = Duration::from_secs(180);

/// Both clocks at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Reading {
    /// Tells the starts of the machine apart; 0 where that is not known.
    pub boot: u64,
    /// Milliseconds since that start, by the steady clock.
    pub steady_ms: u64,
    /// Milliseconds since 1970, by the wall clock.
    pub wall_ms: u64,
}

/// By which time something may be removed for its age.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Time {
    /// What the wall clock says.
    wall_ms: u64,
    /// What it said after the last jump forward.
    jumped_at_ms: u64,
    /// What it would say without the jumps that are not believed yet.
    certain_ms: u64,
}

impl Time {
    /// Of a clock that is always right.
    #[must_use]
    pub fn right(wall_ms: u64) -> Self {
        Self { wall_ms, jumped_at_ms: 0, certain_ms: wall_ms }
    }

    /// The present for a value that was written at `at_ms`. The jump does not matter to one that was written after it: its
    /// time was measured by the clock as it is. A time that is still to come tells nothing: it was given above that of an
    /// older write.
    #[must_use]
    pub fn now_ms(self, at_ms: u64) -> u64 {
        if (self.jumped_at_ms..=self.wall_ms).contains(&at_ms) { self.wall_ms } else { self.certain_ms }
    }
}

/// What is known of the wall clock. It is kept on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clock {
    last: Reading,
    /// Milliseconds of the present span, which ends after [`CLOCK_BELIEVED_AFTER`].
    watched_ms: u64,
    /// By how much the wall clock is ahead of the lowest that it was in the span before, and in this one.
    ahead_ms: [u64; 2],
    /// See [`Time`].
    jumped_at_ms: u64,
    /// Jumps that were seen and not undone, together: forward, or back where it is negative.
    jumped_ms: i64,
    /// For how long they are told yet.
    told_ms: u64,
}

impl Clock {
    /// Of a node that has stored nothing yet: whatever the clock says, no value is older.
    #[must_use]
    pub fn begin(now: Reading) -> Self {
        Self { last: now, watched_ms: 0, ahead_ms: [0; 2], jumped_at_ms: now.wall_ms, jumped_ms: 0, told_ms: 0 }
    }

    /// Of a node that has kept nothing of its clock, and ran when that said `before_ms`.
    #[must_use]
    pub fn after(before_ms: u64, now: Reading) -> Self {
        // A time that is still to come says only that one of both is wrong.
        let certain_ms = if before_ms <= now.wall_ms { before_ms } else { 0 };
        Self { ahead_ms: [now.wall_ms - certain_ms; 2], ..Self::begin(now) }
    }

    /// Looks at both clocks. By how many milliseconds the wall clock jumped since the last look, where that is worth a word.
    pub fn look(&mut self, now: Reading) -> Option<i64> {
        let last = std::mem::replace(&mut self.last, now);
        let is_same_start = now.boot == last.boot && now.boot != 0;
        let passed_ms = now.steady_ms.checked_sub(last.steady_ms).filter(|_| is_same_start);
        let expected_ms = last.wall_ms.saturating_add(passed_ms.unwrap_or(0));
        let jump_ms = now.wall_ms.checked_signed_diff(expected_ms).unwrap_or(0);
        let is_jump = jump_ms.unsigned_abs() >= millis(CLOCK_SKEW_MAX);
        if is_jump && jump_ms > 0 {
            self.jumped_at_ms = now.wall_ms;
        }
        self.ahead_ms = self.ahead_ms.map(|ahead| ahead.saturating_add_signed(jump_ms));
        self.pass(passed_ms.unwrap_or(0).min(millis(CLOCK_LOOKS_APART)));
        if !is_jump {
            return None;
        }
        let before_ms = self.jumped_ms;
        self.note(jump_ms, passed_ms.is_some());
        (self.jumped_ms != before_ms).then_some(jump_ms)
    }

    fn pass(&mut self, ms: u64) {
        self.watched_ms += ms;
        if self.watched_ms >= millis(CLOCK_BELIEVED_AFTER) {
            (self.watched_ms, self.ahead_ms) = (0, [self.ahead_ms[1], 0]);
        }
        self.told_ms = self.told_ms.saturating_sub(ms);
        if self.told_ms == 0 {
            self.jumped_ms = 0;
        }
    }

    fn note(&mut self, jump_ms: i64, is_measured: bool) {
        let before_ms = self.jumped_ms;
        let both_ms = before_ms.saturating_add(jump_ms);
        let is_start = !is_measured || self.last.steady_ms < millis(CLOCK_SET_AT_START);
        self.jumped_ms = if jump_ms > 0 && is_start {
            // The machine was off, or has no clock that goes on meanwhile and is being set: that only undoes a jump back.
            both_ms.min(before_ms.max(0))
        } else if is_measured || both_ms < 0 {
            both_ms
        } else {
            // What is left of a jump forward may be the time for which the machine was off.
            0
        };
        let jumped_ms = self.jumped_ms.unsigned_abs();
        // After as much time as it skipped, what it hid is over, and what it repeated is past.
        let told_ms = jumped_ms.min(2 * millis(CLOCK_BELIEVED_AFTER));
        self.told_ms = if jumped_ms < millis(CLOCK_SKEW_MAX) { 0 } else { told_ms };
    }

    /// The time as of the last look.
    #[must_use]
    pub fn time(&self) -> Time {
        let Self { last: Reading { wall_ms, .. }, ahead_ms: [before, lately], jumped_at_ms, .. } = *self;
        Time { wall_ms, jumped_at_ms, certain_ms: wall_ms.saturating_sub(before.max(lately)) }
    }

    /// By how many milliseconds the clock jumped of late, forward, or back where that is negative; none where it was put right.
    #[must_use]
    pub fn jumped_ms(&self) -> Option<i64> {
        (self.told_ms > 0).then_some(self.jumped_ms)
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

    /// A machine whose wall clock may be wrong. `true_ms` is what nobody but the test knows.
    struct Machine {
        clock: Clock,
        true_ms: u64,
        wrong_ms: i64,
        boot: u64,
        began_ms: u64,
    }

    impl Machine {
        fn new() -> Self {
            let now = Reading { boot: 1, steady_ms: DAY, wall_ms: NOON };
            Self { clock: Clock::begin(now), true_ms: NOON, wrong_ms: 0, boot: 1, began_ms: NOON - DAY }
        }

        fn read(&self) -> Reading {
            let wall_ms = self.true_ms.saturating_add_signed(self.wrong_ms);
            Reading { boot: self.boot, steady_ms: self.true_ms - self.began_ms, wall_ms }
        }

        fn look(&mut self) -> Option<i64> {
            self.clock.look(self.read())
        }

        /// The node runs for so long.
        fn run(&mut self, ms: u64) {
            for _ in 0..ms / MINUTE {
                self.true_ms += MINUTE;
                self.look();
            }
        }

        /// The machine is off for so long, and its clock is wrong by so much afterwards.
        fn restart(&mut self, off_ms: u64, wrong_ms: i64) {
            self.true_ms += off_ms;
            (self.wrong_ms, self.boot, self.began_ms) = (wrong_ms, self.boot + 1, self.true_ms - 10_000);
            self.look();
        }

        /// How much later than true the certain time is.
        fn too_late_ms(&self) -> i64 {
            self.clock.time().certain_ms.checked_signed_diff(self.true_ms).unwrap()
        }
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
                // As long as somebody may need to notice it, restarts included.
                machine.run(DAY);
                machine.restart(MINUTE, ahead);
                machine.run(2 * DAY - HOUR);
                assert!(machine.too_late_ms() <= 0, "{ahead} {is_restart}");
                machine.wrong_ms = 0;
                machine.run(MINUTE);
                assert_eq!(machine.clock.time().wall_ms, machine.true_ms);
                assert!((-3 * MINUTE.cast_signed()..=0).contains(&machine.too_late_ms()), "{}", machine.too_late_ms());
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
            assert!(machine.clock.time().now_ms(NOON) <= machine.true_ms, "{wrong}");
            machine.restart(MINUTE, 0);
            let written = machine.true_ms;
            machine.run(HOUR);
            assert!(machine.true_ms - machine.clock.time().now_ms(written) <= 2 * MINUTE, "{wrong}");
            machine.run(2 * millis(CLOCK_BELIEVED_AFTER));
            assert_eq!(machine.clock.time().now_ms(NOON), machine.true_ms, "{wrong}");
        }
    }

    #[test]
    fn nothing_waits_for_ever() {
        // Off for months; every night; for a moment each hour.
        for (off, on, times) in [(200 * DAY, 7 * DAY, 1), (14 * HOUR, 10 * HOUR, 30), (MINUTE, HOUR, 200)] {
            let mut machine = Machine::new();
            for _ in 0..times {
                machine.restart(off, 0);
                machine.run(on);
            }
            let waits = 2 * millis(CLOCK_BELIEVED_AFTER) / on * off + off;
            assert!(machine.too_late_ms() >= -waits.cast_signed(), "{off}: {}", machine.too_late_ms());
            machine.run(2 * millis(CLOCK_BELIEVED_AFTER));
            assert_eq!(machine.too_late_ms(), 0, "{off}");
        }
        // Nor where the last record was made by a clock that was ahead, or where there is none.
        for before in [NOON + 60 * DAY, NOON - 60 * DAY, 0] {
            let mut machine = Machine::new();
            machine.clock = Clock::after(before, machine.read());
            assert_eq!(machine.clock.time().certain_ms, if before > NOON { 0 } else { before });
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
        assert_eq!(time.now_ms(to_come), machine.true_ms - 10 * HOUR, "a time that is still to come tells nothing");
    }

    #[test]
    fn a_jump_is_told_until_it_is_undone_or_as_much_time_has_passed() {
        for jump in [9 * HOUR.cast_signed(), -9 * HOUR.cast_signed()] {
            let mut machine = Machine::new();
            machine.wrong_ms = jump;
            assert_eq!(machine.look(), Some(jump));
            machine.run(HOUR);
            machine.restart(5_000, jump);
            assert_eq!(machine.clock.jumped_ms(), Some(jump), "a restart changes nothing");
            machine.run(HOUR);
            let mut mended = machine.clock;
            let right = Reading { wall_ms: machine.true_ms, ..machine.read() };
            assert_eq!((mended.look(right), mended.jumped_ms()), (Some(-jump), None));
            machine.run(8 * HOUR);
            assert_eq!(machine.clock.jumped_ms(), None);
        }
        let mut machine = Machine::new();
        machine.wrong_ms = 9_999;
        assert_eq!((machine.look(), machine.clock.jumped_ms()), (None, None), "NTP sets a clock by so much");
    }

    #[test]
    fn a_board_that_knows_no_time_when_it_starts_is_no_alarm() {
        let mut machine = Machine::new();
        let unknown = -NOON.cast_signed();
        machine.restart(8 * HOUR, unknown);
        assert!(machine.clock.jumped_ms().is_some(), "it says 1970");
        machine.true_ms += MINUTE;
        machine.wrong_ms = 0;
        machine.look();
        assert_eq!(machine.clock.jumped_ms(), None);
        // One that goes on where it ended.
        machine.restart(8 * HOUR, -8 * HOUR.cast_signed());
        assert_eq!(machine.clock.jumped_ms(), None);
        machine.true_ms += MINUTE;
        machine.wrong_ms = 0;
        assert_eq!((machine.look(), machine.clock.jumped_ms()), (None, None));
        // One that started wrong and was put right tells that.
        machine.run(HOUR);
        machine.restart(MINUTE, 9 * HOUR.cast_signed());
        machine.wrong_ms = 0;
        machine.run(MINUTE);
        assert_eq!(machine.clock.jumped_ms(), Some(-9 * HOUR.cast_signed()));
    }
}
