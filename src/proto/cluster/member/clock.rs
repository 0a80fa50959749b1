//! Provides the timers and the jitter of the failure detector.

use std::collections::BTreeMap;

use foca::Timer;
use rand_core::Rng;

use crate::cluster::member::identity::SwimIdentity;

/// The pending timers of the SWIM protocol (the crate `foca`). Each is returned once, in the order
/// of their due times.
#[derive(Default)]
pub(super) struct Timers {
    /// Keyed by the due time, the priority among timers with the same due time, and the insertion
    /// number.
    by_due_time: BTreeMap<(u64, u8, u64), Timer<SwimIdentity>>,
    insertion_count: u64,
}

impl Timers {
    pub(super) fn add(&mut self, due_ms: u64, timer: Timer<SwimIdentity>) {
        // If both are due at the same time, `foca` needs the indirect stage of a probe to run
        // before the next probe.
        let priority = match timer {
            Timer::SendIndirectProbe { .. } => 0,
            Timer::ProbeRandomMember(_) => 1,
            Timer::ChangeSuspectToDown { .. }
            | Timer::PeriodicAnnounce(_)
            | Timer::PeriodicAnnounceDown(_)
            | Timer::PeriodicGossip(_)
            | Timer::RemoveDown(_) => 2,
        };

        self.insertion_count = self.insertion_count.wrapping_add(1);
        self.by_due_time
            .insert((due_ms, priority, self.insertion_count), timer);
    }

    pub(super) fn next_due_ms(&self) -> Option<u64> {
        self.by_due_time
            .first_key_value()
            .map(|((due_ms, _, _), _)| *due_ms)
    }

    pub(super) fn pop_due(&mut self, now_ms: u64) -> Option<Timer<SwimIdentity>> {
        let earliest_timer = self.by_due_time.first_entry()?;
        (earliest_timer.key().0 <= now_ms).then(|| earliest_timer.remove())
    }

    /// Postpones all timers. Used after the process was paused.
    pub(super) fn postpone(&mut self, by_ms: u64) {
        let timers = std::mem::take(&mut self.by_due_time);
        self.by_due_time = timers
            .into_iter()
            .map(|((due_ms, priority, insertion_number), timer)| {
                (
                    (due_ms.saturating_add(by_ms), priority, insertion_number),
                    timer,
                )
            })
            .collect();
    }
}

/// Returns a random value between `ms / 2` and `ms`.
pub(super) fn jitter(rng: &mut impl Rng, ms: u64) -> u64 {
    ms / 2 + rng.next_u64() % (ms / 2 + 1)
}
