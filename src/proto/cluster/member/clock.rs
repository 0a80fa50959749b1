//! Provides timers and random jitter for the failure detector.

use std::collections::BTreeMap;

use foca::Timer;
use rand_core::Rng;

use crate::cluster::member::identity::SwimIdentity;

/// The pending timers of `foca`, the crate that implements the SWIM failure detector. Each timer is
/// returned once, earliest first.
#[derive(Default)]
pub(super) struct Timers {
    /// Keyed by (due time, priority, insertion number). Among timers with the same due time, the
    /// lowest priority value fires first.
    by_due_time: BTreeMap<(u64, u8, u64), Timer<SwimIdentity>>,
    insertion_count: u64,
}

impl Timers {
    pub(super) fn add(&mut self, due_ms: u64, timer: Timer<SwimIdentity>) {
        // `foca` requires a probe's indirect stage to run before the next probe starts, even if
        // both timers are due at the same time.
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
    pub(super) fn postpone(&mut self, delay_ms: u64) {
        let timers = std::mem::take(&mut self.by_due_time);
        self.by_due_time = timers
            .into_iter()
            .map(|((due_ms, priority, insertion_number), timer)| {
                (
                    (due_ms.saturating_add(delay_ms), priority, insertion_number),
                    timer,
                )
            })
            .collect();
    }
}

/// Returns a random value between `max_ms / 2` and `max_ms`.
pub(super) fn jitter(rng: &mut impl Rng, max_ms: u64) -> u64 {
    max_ms / 2 + rng.next_u64() % (max_ms / 2 + 1)
}
