//! Decides whether a newly deployed version of the app is failing and should be rolled back. The
//! decision is based on one node's counts of calls and failures.

use serde::{Deserialize, Serialize};

/// A version can count as failing once this many of its processes have died.
const PROCESS_DEATHS_MIN: u64 = 5;
/// A version can count as failing once this many of its calls have failed.
const FAILURES_MIN: u64 = 10;
/// A failure rate of up to one in this many calls is tolerated.
const CALLS_PER_TOLERATED_FAILURE: u64 = 50;

/// Summarizes who sent a set of calls: nobody, exactly one device, or `Others`. `Others` means that
/// there were several devices, or at least one caller that is not a device.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
enum Senders {
    #[default]
    Nobody,
    Device(u64),
    Others,
}

impl Senders {
    fn add(&mut self, device_id: Option<u64>) {
        self.merge(device_id.map_or(Self::Others, Self::Device));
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
    #[serde(rename = "deaths")]
    pub process_deaths: u64,
    senders: Senders,
    /// The senders of the calls that failed or killed a process.
    #[serde(rename = "blamed")]
    failure_senders: Senders,
}

impl CallCounts {
    pub fn count_call(&mut self, device_id: Option<u64>, has_failed: bool) {
        self.calls += 1;
        self.senders.add(device_id);
        if has_failed {
            self.failures += 1;
            self.failure_senders.add(device_id);
        }
    }

    /// Counts a process that died or exceeded a limit. `device_id` identifies the device whose call
    /// was the cause, if known.
    pub fn count_process_death(&mut self, device_id: Option<u64>) {
        self.process_deaths += 1;
        self.failure_senders.add(device_id);
    }

    /// Records that a failure cannot be attributed to a single device. This prevents
    /// [`Self::failure_reason`] from ignoring the failures as the fault of one device.
    pub fn mark_failure_unattributed(&mut self) {
        self.failure_senders.add(None);
    }

    /// Merges the senders and the failure senders from `other` into these. The counts do not
    /// change.
    pub fn add_senders_of(&mut self, other: &Self) {
        self.senders.merge(other.senders);
        self.failure_senders.merge(other.failure_senders);
    }

    /// Adds up the counts of two periods.
    #[must_use]
    pub fn plus(mut self, other: &Self) -> Self {
        self.calls += other.calls;
        self.failures += other.failures;
        self.process_deaths += other.process_deaths;
        self.add_senders_of(other);
        self
    }

    /// Whether all failures and process deaths come from the calls of a single device.
    pub fn blames_one_device(&self) -> bool {
        matches!(self.failure_senders, Senders::Device(_))
    }

    /// Whether all failures come from one device, and that device is not the only caller.
    fn fails_for_only_one_device(&self) -> bool {
        self.blames_one_device() && self.senders != self.failure_senders
    }

    /// Returns why this version counts as failing, or `None` if it does not. A version counts as
    /// failing only if it is worse than the previous version, whose counts are in `previous`.
    pub fn failure_reason(&self, previous: &Self) -> Option<String> {
        let Self {
            calls,
            failures,
            process_deaths,
            ..
        } = *self;
        // Ignore failures that all come from one device, unless it is the only caller. That device
        // could otherwise force a rollback, even of a version that was deployed to block it.
        if self.fails_for_only_one_device() {
            return None;
        }

        // Multiplies without overflow. The rates below are compared by cross-multiplication.
        let product = |a: u64, b: u64| u128::from(a) * u128::from(b);
        // Process deaths count if they are a new problem, or if at least half of the calls kill a
        // process and that rate has at least doubled.
        let are_deaths_new = previous.process_deaths == 0 || previous.fails_for_only_one_device();
        let is_death_rate_high_and_doubled = 2 * process_deaths >= calls
            && product(process_deaths, previous.calls)
                >= 2 * product(previous.process_deaths, calls);
        if process_deaths >= PROCESS_DEATHS_MIN
            && (are_deaths_new || is_death_rate_high_and_doubled)
        {
            return Some(format!(
                "{process_deaths} of its processes died or broke a limit"
            ));
        }

        let is_worse_than_previous = previous.failures < FAILURES_MIN
            || previous.fails_for_only_one_device()
            || product(failures, previous.calls) > 2 * product(previous.failures, calls)
            || 2 * product(calls - failures, previous.calls)
                < product(previous.calls - previous.failures, calls);
        let is_failing = failures >= FAILURES_MIN && failures * CALLS_PER_TOLERATED_FAILURE > calls;
        // The message says "own code" because `failures` excludes errors that an HTTP handler only
        // passes on from an app object or an external server.
        (is_failing && is_worse_than_previous)
            .then(|| format!("{failures} of its {calls} calls failed in their own code"))
    }
}

#[cfg(test)]
mod tests {
    use super::CallCounts;

    fn call_counts(calls: u64, deaths: u64) -> CallCounts {
        let mut counts = CallCounts::default();
        for call in 0..calls {
            counts.count_call(None, call < deaths);
        }
        for _ in 0..deaths {
            counts.count_process_death(None);
        }
        counts
    }

    #[test]
    fn occasional_process_deaths_cause_no_rollback_if_the_previous_version_had_some() {
        assert!(
            call_counts(24, 6)
                .failure_reason(&call_counts(1000, 0))
                .is_some()
        );
        assert_eq!(
            call_counts(24, 6).failure_reason(&call_counts(1000, 3)),
            None
        );
        assert!(
            call_counts(6, 6)
                .failure_reason(&call_counts(1000, 3))
                .is_some(),
            "it serves nobody"
        );
    }
}
