//! Measures the round-trip time of a connection with the smallest request. That shows the delay
//! that the network adds to all traffic.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Samples for the median, one per half second. Enough to ignore brief congestion.
const ROUND_TRIPS_KEPT: usize = 20;
/// Samples for counting late pings: one minute.
const PINGS_KEPT: usize = 120;
/// A ping is late if it takes this much longer than the fastest. TCP retransmits after 200 ms at
/// the earliest.
const PING_LATE: Duration = Duration::from_millis(180);

/// Recent pings to a peer. TCP hides a lost packet, but not the delay that it causes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pings {
    pub answered: usize,
    /// How many of the answered pings were late. See `PING_LATE`.
    pub late: usize,
}

#[derive(Debug, Default)]
pub(super) struct RoundTrips {
    /// Send times of the unanswered pings. Pongs arrive in the same order.
    asked: VecDeque<Instant>,
    took: VecDeque<Duration>,
    /// Like `took`, but longer and kept across connections, because a lossy link also disconnects.
    history: VecDeque<Duration>,
}

impl RoundTrips {
    /// A new connection answers no ping of the old one.
    pub(super) fn reconnected(&mut self) {
        self.asked.clear();
        self.took.clear();
    }

    pub(super) fn pings(&self) -> Pings {
        let late_from = self.history.iter().min().copied().unwrap_or_default() + PING_LATE;
        Pings {
            answered: self.history.len(),
            late: self
                .history
                .iter()
                .filter(|took| **took >= late_from)
                .count(),
        }
    }

    pub(super) fn ask(&mut self, now: Instant) {
        // A connection times out before this many pings are unanswered.
        if self.asked.len() < ROUND_TRIPS_KEPT {
            self.asked.push_back(now);
        }
    }

    /// Records the pong for the oldest ping.
    pub(super) fn answered(&mut self, now: Instant) {
        let Some(asked) = self.asked.pop_front() else {
            return;
        };
        if self.took.len() >= ROUND_TRIPS_KEPT {
            self.took.pop_front();
        }
        self.took.push_back(now.saturating_duration_since(asked));
        if self.history.len() >= PINGS_KEPT {
            self.history.pop_front();
        }
        self.history.extend(self.took.back());
    }

    /// The median. `None` until there are enough samples.
    pub(super) fn middle(&self) -> Option<Duration> {
        let mut sorted: Vec<Duration> = self.took.iter().copied().collect();
        sorted.sort_unstable();
        sorted
            .get(sorted.len() / 2)
            .copied()
            .filter(|_| sorted.len() >= ROUND_TRIPS_KEPT / 2)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Pings, ROUND_TRIPS_KEPT, RoundTrips};
    use ringfort_base::time;

    #[test]
    fn late_pings_are_counted_over_connections_and_a_long_way_makes_none_late() {
        let mut trips = RoundTrips::default();
        let now = time::mono();
        for ms in [300, 510, 320, 900] {
            trips.ask(now);
            trips.answered(now + Duration::from_millis(ms));
            trips.reconnected();
        }
        assert_eq!(
            trips.pings(),
            Pings {
                answered: 4,
                late: 2
            }
        );
    }

    #[test]
    fn the_middle_of_the_last_ones_is_told_and_a_single_slow_one_is_none() {
        let mut trips = RoundTrips::default();
        let mut now = time::mono();
        trips.answered(now);
        let mut trip = |trips: &mut RoundTrips, ms: u64| {
            trips.ask(now);
            now += Duration::from_millis(ms);
            trips.answered(now);
        };
        assert_eq!(trips.middle(), None);
        for ms in [3, 900]
            .into_iter()
            .cycle()
            .take(ROUND_TRIPS_KEPT / 2 - 1)
            .chain([3])
        {
            trip(&mut trips, ms);
        }
        trip(&mut trips, 3);
        assert_eq!(trips.middle(), Some(Duration::from_millis(3)));
        (0..ROUND_TRIPS_KEPT).for_each(|_| trip(&mut trips, 400));
        assert_eq!(trips.middle(), Some(Duration::from_millis(400)));
        assert_eq!(trips.took.len(), ROUND_TRIPS_KEPT);
        // Pings overlap when the round trip is longer than their interval.
        let mut slow = RoundTrips::default();
        let began = time::mono();
        let at = |ms: u64| began + Duration::from_millis(ms);
        for step in 0..20 {
            slow.ask(at(step * 500));
            if step >= 2 {
                slow.answered(at(step * 500 + 200));
            }
        }
        assert_eq!(slow.middle(), Some(Duration::from_millis(1200)));
    }
}
