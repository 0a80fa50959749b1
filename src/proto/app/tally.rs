//! Decides from one node's counts of calls and failures whether a newly deployed version of the app
//! is failing, and so should be rolled back.

use serde::{Deserialize, Serialize};

/// The minimum number of dead processes for a version to count as failing.
const PROCESS_DEATHS_MIN: u64 = 5;
/// The minimum number of failed calls for a version to count as failing.
const FAILURES_MIN: u64 = 10;
/// A failure rate of up to one in this many calls is tolerated.
const CALLS_PER_TOLERATED_FAILURE: u64 = 50;

/// Who sent a set of calls: nobody, exactly one device, or `Others` for several devices or any
/// other caller.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
enum Senders {
    #[default]
    Nobody,
    Device(u64),
    Others,
}

impl Senders {
    fn add(&mut self, device: Option<u64>) {
        self.merge(device.map_or(Self::Others, Self::Device));
    }

    fn merge(&mut self, other: Self) {
        if other == Self::Nobody || other == *self {
            return;
        }
        *self = if *self == Self::Nobody {
            other
        } else {
            Self::Others
        };
    }
}

/// The call, failure and crash counts of one app version on one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallCounts {
    pub calls: u64,
    pub failures: u64,
    /// The number of the app's processes that died or exceeded a limit.
    pub deaths: u64,
    senders: Senders,
    /// The senders of the calls that failed or killed a process.
    blamed: Senders,
}

impl CallCounts {
    pub fn count_call(&mut self, device: Option<u64>, has_failed: bool) {
        self.calls += 1;
        self.senders.add(device);
        if has_failed {
            self.failures += 1;
            self.blamed.add(device);
        }
    }

    /// Counts a process that died or exceeded a limit. `device` is set if that device's call is
    /// known to be the cause.
    pub fn count_death(&mut self, device: Option<u64>) {
        self.deaths += 1;
        self.blamed.add(device);
    }

    /// Records that a failure cannot be attributed to a single device. Without this record, the
    /// failures might be ignored as the fault of one device.
    pub fn mark_failure_unattributed(&mut self) {
        self.blamed.add(None);
    }

    /// Merges in another node's record of who sent calls and whose calls failed. The counts do not
    /// change.
    pub fn add_senders_of(&mut self, other: &Self) {
        self.senders.merge(other.senders);
        self.blamed.merge(other.blamed);
    }

    /// Adds up the counts of two periods.
    #[must_use]
    pub fn plus(mut self, other: &Self) -> Self {
        self.calls += other.calls;
        self.failures += other.failures;
        self.deaths += other.deaths;
        self.add_senders_of(other);
        self
    }

    pub fn blames_one_device(&self) -> bool {
        matches!(self.blamed, Senders::Device(_))
    }

    /// Whether all failures come from one device, and that device is not the only caller.
    fn fails_for_only_one_device(&self) -> bool {
        self.blames_one_device() && self.senders != self.blamed
    }

    /// Returns the reason if this version is failing and is worse than the previous version, whose
    /// counts are `previous`.
    pub fn failure_reason(&self, previous: &Self) -> Option<String> {
        let Self {
            calls,
            failures,
            deaths,
            ..
        } = *self;
        // Ignore the failures of a single device. The device could otherwise force a rollback, even
        // of the update that locks it out.
        if self.fails_for_only_one_device() {
            return None;
        }

        // If processes of the previous version died too, the fault may not be new. Process deaths
        // then count only if at least half of the calls kill a process, and the rate of deaths has
        // at least doubled. Rates are compared by cross-multiplication.
        let product = |a: u64, b: u64| u128::from(a) * u128::from(b);
        let is_new_fault = previous.deaths == 0 || previous.fails_for_only_one_device();
        let most_calls_kill_process = 2 * deaths >= calls
            && product(deaths, previous.calls) >= 2 * product(previous.deaths, calls);
        if deaths >= PROCESS_DEATHS_MIN && (is_new_fault || most_calls_kill_process) {
            return Some(format!("{deaths} of its processes died or broke a limit"));
        }

        let is_worse = previous.failures < FAILURES_MIN
            || previous.fails_for_only_one_device()
            || product(failures, previous.calls) > 2 * product(previous.failures, calls)
            || 2 * product(calls - failures, previous.calls)
                < product(previous.calls - previous.failures, calls);
        let is_failing = failures >= FAILURES_MIN && failures * CALLS_PER_TOLERATED_FAILURE > calls;
        // `failures` excludes calls in which the app's HTTP handler only passed on the failure of
        // an object's method or of an external server.
        (is_failing && is_worse)
            .then(|| format!("{failures} of its {calls} calls failed in their own code"))
    }
}

#[cfg(test)]
mod tests {
    use super::CallCounts;

    fn tally(calls: u64, deaths: u64) -> CallCounts {
        let mut tally = CallCounts::default();
        for call in 0..calls {
            tally.count_call(None, call < deaths);
        }
        for _ in 0..deaths {
            tally.count_death(None);
        }
        tally
    }

    #[test]
    fn no_rollback_for_a_limit_that_the_previous_version_exceeded_too() {
        assert!(tally(24, 6).failure_reason(&tally(1000, 0)).is_some());
        assert_eq!(tally(24, 6).failure_reason(&tally(1000, 3)), None);
        assert!(
            tally(6, 6).failure_reason(&tally(1000, 3)).is_some(),
            "it serves nobody"
        );
    }
}
