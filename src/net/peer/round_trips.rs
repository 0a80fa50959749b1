//! Uses pings to measure the round-trip time of a connection to a peer, and to detect packet loss.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The number of round-trip samples from which the median is computed. A sample is taken every half
/// second, so these samples span ten seconds. Brief congestion therefore does not move the median.
const MEDIAN_WINDOW_LEN: usize = 20;
/// The number of round-trip samples in which late pings are counted. They span one minute.
const HISTORY_LEN: usize = 120;
/// A ping is late if it takes this much longer than the fastest ping. The margin is just below 200
/// ms, TCP's shortest retransmission timeout, so a retransmitted ping counts as late.
const LATE_PING_MARGIN: Duration = Duration::from_millis(180);

/// Counts of the recent pings to a peer. Late pings indicate packet loss, because TCP retransmits a
/// lost packet after a delay.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PingCounts {
    pub answered_count: usize,
    /// How many of the answered pings were late. See `LATE_PING_MARGIN`.
    pub late_count: usize,
}

#[derive(Debug, Default)]
pub(super) struct RoundTrips {
    /// The send times of the unanswered pings. Pongs arrive in the same order.
    unanswered_pings: VecDeque<Instant>,
    /// The latest round-trip times of the current connection.
    recent_samples: VecDeque<Duration>,
    /// The last `HISTORY_LEN` round-trip times. Unlike `recent_samples`, they survive a
    /// reconnect. Packet loss often breaks the connection, so clearing this history at each
    /// reconnect would hide the loss.
    history: VecDeque<Duration>,
}

impl RoundTrips {
    /// Clears the old connection's recent samples and its unanswered pings, whose pongs can no
    /// longer arrive.
    pub(super) fn reset_for_new_connection(&mut self) {
        self.unanswered_pings.clear();
        self.recent_samples.clear();
    }

    pub(super) fn ping_counts(&self) -> PingCounts {
        let late_threshold =
            self.history.iter().min().copied().unwrap_or_default() + LATE_PING_MARGIN;
        PingCounts {
            answered_count: self.history.len(),
            late_count: self
                .history
                .iter()
                .filter(|round_trip| **round_trip >= late_threshold)
                .count(),
        }
    }

    pub(super) fn record_ping(&mut self, now: Instant) {
        // This bound is never reached in practice, because the connection times out before that
        // many pings go unanswered.
        if self.unanswered_pings.len() < MEDIAN_WINDOW_LEN {
            self.unanswered_pings.push_back(now);
        }
    }

    /// Records a pong, which answers the oldest unanswered ping.
    pub(super) fn record_pong(&mut self, now: Instant) {
        let Some(sent_at) = self.unanswered_pings.pop_front() else {
            return;
        };

        if self.recent_samples.len() >= MEDIAN_WINDOW_LEN {
            self.recent_samples.pop_front();
        }
        self.recent_samples
            .push_back(now.saturating_duration_since(sent_at));

        if self.history.len() >= HISTORY_LEN {
            self.history.pop_front();
        }
        self.history.extend(self.recent_samples.back());
    }

    /// The median of the recent round-trip times. `None` until there are enough samples.
    pub(super) fn median(&self) -> Option<Duration> {
        let mut sorted_samples: Vec<Duration> = self.recent_samples.iter().copied().collect();
        sorted_samples.sort_unstable();

        if sorted_samples.len() < MEDIAN_WINDOW_LEN / 2 {
            return None;
        }
        sorted_samples.get(sorted_samples.len() / 2).copied()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{MEDIAN_WINDOW_LEN, PingCounts, RoundTrips};
    use ringfort_base::time;

    #[test]
    fn late_pings_are_counted_across_connections_relative_to_the_fastest_ping() {
        let mut round_trips = RoundTrips::default();
        let now = time::mono();
        for round_trip_ms in [300, 510, 320, 900] {
            round_trips.record_ping(now);
            round_trips.record_pong(now + Duration::from_millis(round_trip_ms));
            round_trips.reset_for_new_connection();
        }
        assert_eq!(
            round_trips.ping_counts(),
            PingCounts {
                answered_count: 4,
                late_count: 2
            }
        );
    }

    #[test]
    fn the_median_of_recent_round_trips_ignores_a_single_slow_one() {
        let mut round_trips = RoundTrips::default();
        let mut now = time::mono();
        round_trips.record_pong(now);
        let mut record_round_trip = |round_trips: &mut RoundTrips, round_trip_ms: u64| {
            round_trips.record_ping(now);
            now += Duration::from_millis(round_trip_ms);
            round_trips.record_pong(now);
        };
        assert_eq!(round_trips.median(), None);
        for round_trip_ms in [3, 900]
            .into_iter()
            .cycle()
            .take(MEDIAN_WINDOW_LEN / 2 - 1)
            .chain([3])
        {
            record_round_trip(&mut round_trips, round_trip_ms);
        }
        record_round_trip(&mut round_trips, 3);
        assert_eq!(round_trips.median(), Some(Duration::from_millis(3)));
        (0..MEDIAN_WINDOW_LEN).for_each(|_| record_round_trip(&mut round_trips, 400));
        assert_eq!(round_trips.median(), Some(Duration::from_millis(400)));
        assert_eq!(round_trips.recent_samples.len(), MEDIAN_WINDOW_LEN);
        // Pings overlap when the round trip is longer than the ping interval.
        let mut slow_link = RoundTrips::default();
        let start = time::mono();
        let instant_at = |offset_ms: u64| start + Duration::from_millis(offset_ms);
        for ping_index in 0..20 {
            slow_link.record_ping(instant_at(ping_index * 500));
            if ping_index >= 2 {
                slow_link.record_pong(instant_at(ping_index * 500 + 200));
            }
        }
        assert_eq!(slow_link.median(), Some(Duration::from_millis(1200)));
    }
}
