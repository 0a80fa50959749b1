//! Measures the round-trip time of a connection with the smallest request. That shows the delay
//! that the network adds to all traffic.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The number of samples for the median, one per half second. They are enough to ignore brief
/// congestion.
const ROUND_TRIPS_KEPT: usize = 20;
/// The number of samples for counting late pings, which covers one minute.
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
    /// The send times of the unanswered pings. Pongs arrive in the same order.
    unanswered: VecDeque<Instant>,
    /// The latest round trips of the current connection.
    recent: VecDeque<Duration>,
    /// Like `recent`, but longer and kept across connections, because a lossy link also
    /// disconnects.
    history: VecDeque<Duration>,
}

impl RoundTrips {
    /// Forgets the pings and round trips of the old connection, whose pongs can no longer arrive.
    pub(super) fn reconnected(&mut self) {
        self.unanswered.clear();
        self.recent.clear();
    }

    pub(super) fn pings(&self) -> Pings {
        let late_threshold = self.history.iter().min().copied().unwrap_or_default() + PING_LATE;
        Pings {
            answered: self.history.len(),
            late: self
                .history
                .iter()
                .filter(|round_trip| **round_trip >= late_threshold)
                .count(),
        }
    }

    pub(super) fn record_ping(&mut self, now: Instant) {
        // A connection times out before this many pings are unanswered.
        if self.unanswered.len() < ROUND_TRIPS_KEPT {
            self.unanswered.push_back(now);
        }
    }

    /// Records the pong for the oldest ping.
    pub(super) fn record_pong(&mut self, now: Instant) {
        let Some(sent_at) = self.unanswered.pop_front() else {
            return;
        };

        if self.recent.len() >= ROUND_TRIPS_KEPT {
            self.recent.pop_front();
        }
        self.recent
            .push_back(now.saturating_duration_since(sent_at));

        if self.history.len() >= PINGS_KEPT {
            self.history.pop_front();
        }
        self.history.extend(self.recent.back());
    }

    /// The median of the recent round trips. `None` until there are enough samples.
    pub(super) fn median(&self) -> Option<Duration> {
        let mut sorted: Vec<Duration> = self.recent.iter().copied().collect();
        sorted.sort_unstable();

        if sorted.len() < ROUND_TRIPS_KEPT / 2 {
            return None;
        }
        sorted.get(sorted.len() / 2).copied()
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
            trips.record_ping(now);
            trips.record_pong(now + Duration::from_millis(ms));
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
    fn the_median_of_recent_round_trips_ignores_a_single_slow_one() {
        let mut trips = RoundTrips::default();
        let mut now = time::mono();
        trips.record_pong(now);
        let mut trip = |trips: &mut RoundTrips, ms: u64| {
            trips.record_ping(now);
            now += Duration::from_millis(ms);
            trips.record_pong(now);
        };
        assert_eq!(trips.median(), None);
        for ms in [3, 900]
            .into_iter()
            .cycle()
            .take(ROUND_TRIPS_KEPT / 2 - 1)
            .chain([3])
        {
            trip(&mut trips, ms);
        }
        trip(&mut trips, 3);
        assert_eq!(trips.median(), Some(Duration::from_millis(3)));
        (0..ROUND_TRIPS_KEPT).for_each(|_| trip(&mut trips, 400));
        assert_eq!(trips.median(), Some(Duration::from_millis(400)));
        assert_eq!(trips.recent.len(), ROUND_TRIPS_KEPT);
        // Pings overlap when the round trip is longer than their interval.
        let mut slow = RoundTrips::default();
        let began = time::mono();
        let at = |ms: u64| began + Duration::from_millis(ms);
        for step in 0..20 {
            slow.record_ping(at(step * 500));
            if step >= 2 {
                slow.record_pong(at(step * 500 + 200));
            }
        }
        assert_eq!(slow.median(), Some(Duration::from_millis(1200)));
    }
}
