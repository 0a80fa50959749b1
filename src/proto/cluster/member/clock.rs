//! Provides the timers and the jitter of the failure detector.

use std::collections::BTreeMap;

use foca::Timer;
use rand_core::Rng;

use crate::cluster::member::identity::Id;

/// Holds the timers of the protocol. Each is returned once, in order.
#[derive(Default)]
pub(super) struct Timers {
    /// Keyed by the due time, the priority among timers with the same due time, and the insertion
    /// number.
    due: BTreeMap<(u64, u8, u64), Timer<Id>>,
    insertion_count: u64,
}

impl Timers {
    pub(super) fn add(&mut self, due_ms: u64, timer: Timer<Id>) {
        // If both are due at the same time, `foca` needs the indirect stage of a probe to run
        // before the next probe.
        let rank = match timer {
            Timer::SendIndirectProbe { .. } => 0,
            Timer::ProbeRandomMember(_) => 1,
            Timer::ChangeSuspectToDown { .. }
            | Timer::PeriodicAnnounce(_)
            | Timer::PeriodicAnnounceDown(_)
            | Timer::PeriodicGossip(_)
            | Timer::RemoveDown(_) => 2,
        };

        self.insertion_count = self.insertion_count.wrapping_add(1);
        self.due.insert((due_ms, rank, self.insertion_count), timer);
    }

    pub(super) fn next_ms(&self) -> Option<u64> {
        self.due
            .first_key_value()
            .map(|((due_ms, _, _), _)| *due_ms)
    }

    pub(super) fn pop(&mut self, now_ms: u64) -> Option<Timer<Id>> {
        let first = self.due.first_entry()?;
        (first.key().0 <= now_ms).then(|| first.remove())
    }

    /// Postpones all timers after this node was paused.
    pub(super) fn postpone(&mut self, by_ms: u64) {
        let due = std::mem::take(&mut self.due);
        self.due = due
            .into_iter()
            .map(|((due, rank, insertion_number), timer)| {
                ((due.saturating_add(by_ms), rank, insertion_number), timer)
            })
            .collect();
    }
}

/// Returns a random value between `ms / 2` and `ms`.
pub(super) fn jitter(rng: &mut impl Rng, ms: u64) -> u64 {
    ms / 2 + rng.next_u64() % (ms / 2 + 1)
}
