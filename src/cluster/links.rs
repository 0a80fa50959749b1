//! Tracks which live members this node can reach, and why it cannot reach the rest. The link to a
//! peer consists of several lanes: one connection for each type of traffic. Failures can be
//! partial. For example, a link may pass only small messages, or a member may be reachable only
//! from other nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use ringfort_base::id::NodeId;
use ringfort_base::limits::FLAPS_WINDOW;
use ringfort_base::time;
use ringfort_net::peer::trouble::{ConnectionFailure, ConnectionFailureKind};
use ringfort_net::peer::{LaneState, LinkView};
use ringfort_net::wire::Lane;
use ringfort_proto::cluster::member::view::ConnectionState;

/// Reconnects within this interval count as one break, because each lane reconnects separately
/// after the link breaks.
const BREAK_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The state of the links to the peers.
#[derive(Debug, Default)]
pub struct LinkMonitor {
    broken_links: Mutex<BTreeMap<NodeId, BrokenLink>>,
    /// Peers that this node connects to but that do not connect back.
    one_way_peers: Mutex<BTreeSet<NodeId>>,
    breaks: Mutex<BTreeMap<NodeId, LinkBreaks>>,
}

/// The recent reconnects to one peer.
#[derive(Debug, Default)]
struct LinkBreaks {
    /// When each lane last connected.
    connected_at: BTreeMap<Lane, Instant>,
    /// The times of the link's recent breaks, oldest first.
    break_times: VecDeque<Instant>,
}

impl LinkBreaks {
    fn observe(&mut self, link: &LinkView, now: Instant) {
        let connected_lanes = link.lanes.iter().filter(|lane| lane.state == LaneState::Up);
        let mut has_reconnected = false;
        for lane in connected_lanes {
            let previous_connected_at = self.connected_at.insert(lane.lane, lane.state_since);
            has_reconnected |= previous_connected_at
                .is_some_and(|previous_connected_at| previous_connected_at != lane.state_since);
        }

        let is_new_break = |last_break_at: &Instant| {
            now.saturating_duration_since(*last_break_at) >= BREAK_INTERVAL_MIN
        };
        if has_reconnected && self.break_times.back().is_none_or(is_new_break) {
            self.break_times.push_back(now);
        }
        self.expire(now);
    }

    fn expire(&mut self, now: Instant) {
        while self
            .break_times
            .front()
            .is_some_and(|broken_at| now.saturating_duration_since(*broken_at) >= FLAPS_WINDOW)
        {
            self.break_times.pop_front();
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct BrokenLink {
    /// The last dial failure.
    failure: Option<ConnectionFailure>,
    /// Whether some lanes are still up.
    is_any_lane_up: bool,
    /// Whether the peer's process appears frozen: on every lane, the TCP connection was accepted
    /// but the handshake timed out. The flag stays set as long as every later connection attempt
    /// times out, in either the TCP connect or the handshake.
    is_peer_frozen: bool,
}

impl LinkMonitor {
    pub(crate) fn one_way_peers(&self) -> BTreeSet<NodeId> {
        self.one_way_peers.lock().clone()
    }

    /// Returns how often the link to a node broke and reconnected within [`FLAPS_WINDOW`].
    pub fn break_count(&self, node: NodeId) -> usize {
        let mut breaks = self.breaks.lock();
        let Some(breaks) = breaks.get_mut(&node) else {
            return 0;
        };

        breaks.expire(time::mono());
        breaks.break_times.len()
    }

    fn update_one_way(&self, link: &LinkView) {
        let is_connected = link.lanes.iter().any(|lane| lane.state == LaneState::Up);
        let mut one_way_peers = self.one_way_peers.lock();
        if is_connected && link.lanes.iter().all(|lane| !lane.has_inbound_connection) {
            one_way_peers.insert(link.node);
        } else {
            one_way_peers.remove(&link.node);
        }
    }

    /// Records the current state of a link's lanes, and returns the state of the link as a whole.
    pub fn record_link(&self, link: &LinkView) -> ConnectionState {
        self.update_one_way(link);

        let mut breaks = self.breaks.lock();
        breaks
            .entry(link.node)
            .or_default()
            .observe(link, time::mono());
        drop(breaks);

        let count_lanes = |state| link.lanes.iter().filter(|lane| lane.state == state).count();
        let up_count = count_lanes(LaneState::Up);
        let down_count = count_lanes(LaneState::Down);
        if down_count == 0 {
            self.broken_links.lock().remove(&link.node);
            return if up_count == link.lanes.len() {
                ConnectionState::Good
            } else {
                ConnectionState::Unknown
            };
        }

        let mut failure = link
            .lanes
            .iter()
            .filter(|lane| lane.state == LaneState::Down)
            .find_map(|lane| lane.last_failure.clone());
        let all_failed_with = |kinds: &[ConnectionFailureKind]| {
            link.lanes.iter().all(|lane| {
                lane.last_failure
                    .as_ref()
                    .is_some_and(|failure| kinds.contains(&failure.kind))
            })
        };

        let mut broken_links = self.broken_links.lock();
        let was_frozen_before = broken_links
            .get(&link.node)
            .is_some_and(|previous| previous.is_peer_frozen);
        let is_peer_frozen = all_failed_with(&[ConnectionFailureKind::HandshakeTimedOut])
            || was_frozen_before
                && all_failed_with(&[
                    ConnectionFailureKind::HandshakeTimedOut,
                    ConnectionFailureKind::ConnectTimedOut,
                ]);
        // Repeated dials fill the accept queue of a frozen process. Its kernel then drops further
        // connection attempts, as if the machine were off. Report such a `ConnectTimedOut` as
        // `HandshakeTimedOut`, which points to the frozen process.
        if is_peer_frozen
            && let Some(failure) = &mut failure
            && failure.kind == ConnectionFailureKind::ConnectTimedOut
        {
            failure.kind = ConnectionFailureKind::HandshakeTimedOut;
            failure.text += "; before, it accepted connections and sent nothing, so its queue of them is likely full";
        }

        broken_links.insert(
            link.node,
            BrokenLink {
                failure,
                is_any_lane_up: up_count > 0,
                is_peer_frozen,
            },
        );
        ConnectionState::Broken
    }

    /// Returns the last failure to connect to `node`. Returns `None` if any lane to that node is
    /// up.
    pub fn last_dial_failure(&self, node: NodeId) -> Option<ConnectionFailure> {
        self.broken_links
            .lock()
            .get(&node)
            .filter(|broken_link| !broken_link.is_any_lane_up)?
            .failure
            .clone()
    }

    /// Describes why a node is unreachable. The sentence starts with a space, so that it can be
    /// appended to a message. The text is empty if the cause is unknown.
    pub fn describe_failure(&self, node: NodeId) -> String {
        let Some(BrokenLink {
            failure,
            is_any_lane_up,
            ..
        }) = self.broken_links.lock().get(&node).cloned()
        else {
            return String::new();
        };

        if let Some(ConnectionFailure {
            kind: ConnectionFailureKind::LocalConnectionLimit,
            text,
        }) = &failure
        {
            return format!(
                " It is this machine that gives no further connections: its local ports are used up by some program, or it has lost its \
                 address (\"{text}\"). `ss -tan` says who holds them."
            );
        }

        let failure =
            failure.map(|failure| format!("the last try to connect ended with \"{failure}\""));
        let partial_link_text = "what goes by a connection of before still passes, as where large packets are dropped on the way (MTU), or \
                      a firewall keeps new connections out";
        match (is_any_lane_up, failure) {
            (true, Some(failure)) => {
                format!(" Of the links between the two {partial_link_text}; {failure}.")
            }
            (true, None) => format!(" Of the links between the two {partial_link_text}."),
            (false, Some(failure)) => format!(" Here {failure}."),
            (false, None) => String::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::LinkBreaks;
    use crate::links::LinkMonitor;
    use ringfort_base::id::NodeId;
    use ringfort_base::time;
    use ringfort_net::peer::trouble::{ConnectionFailure, ConnectionFailureKind};
    use ringfort_net::peer::{LaneState, LaneView, LinkView};
    use ringfort_net::wire::Lane;
    use ringfort_proto::cluster::member::view::ConnectionState;

    fn link(states: [LaneState; 4]) -> LinkView {
        let lane = |(lane, state): (Lane, LaneState)| {
            let connect_timeout = || ConnectionFailure {
                kind: ConnectionFailureKind::ConnectTimedOut,
                text: "10.0.0.2:7400 does not answer".to_owned(),
            };
            let failure = (state == LaneState::Down).then(connect_timeout);
            LaneView {
                lane,
                state,
                state_since: time::mono(),
                address: None,
                has_inbound_connection: true,
                last_failure: failure,
            }
        };
        let lanes = Lane::ALL.into_iter().zip(states).map(lane).collect();
        LinkView {
            node: NodeId(2),
            addresses: Vec::new(),
            lanes,
            last_received_at: None,
        }
    }

    #[test]
    fn a_partly_connected_link_is_distinguished_from_a_broken_one() {
        let monitor = LinkMonitor::default();
        let [up, down] = [LaneState::Up, LaneState::Down];
        assert_eq!(monitor.record_link(&link([up; 4])), ConnectionState::Good);
        assert_eq!(monitor.describe_failure(NodeId(2)), "");
        assert_eq!(
            monitor.record_link(&link([up, LaneState::Dialling, up, up])),
            ConnectionState::Unknown
        );
        assert_eq!(
            monitor.record_link(&link([down; 4])),
            ConnectionState::Broken
        );
        assert_eq!(
            monitor.last_dial_failure(NodeId(2)).unwrap().kind,
            ConnectionFailureKind::ConnectTimedOut
        );
        assert_eq!(
            monitor.describe_failure(NodeId(2)),
            " Here the last try to connect ended with \"10.0.0.2:7400 does not answer\"."
        );
        assert_eq!(
            monitor.record_link(&link([up, down, down, up])),
            ConnectionState::Broken
        );
        assert_eq!(
            monitor.last_dial_failure(NodeId(2)),
            None,
            "it is reached by a part of them"
        );
        let failure = monitor.describe_failure(NodeId(2));
        assert!(failure.contains("large packets"), "{failure}");
        assert!(failure.contains("does not answer"), "{failure}");
        assert_eq!(monitor.record_link(&link([up; 4])), ConnectionState::Good);
        assert_eq!(monitor.describe_failure(NodeId(2)), "");
    }

    #[test]
    fn reconnects_are_counted_and_simultaneous_ones_count_once() {
        let mut breaks = LinkBreaks::default();
        let start = time::mono();
        let time_at = |seconds: u64| start + Duration::from_secs(seconds);
        let view = |connected_at: Instant| {
            let mut view = link([LaneState::Up; 4]);
            view.lanes
                .iter_mut()
                .for_each(|lane| lane.state_since = connected_at);
            view
        };
        for second in 0..10 {
            breaks.observe(&view(time_at(second)), time_at(second));
            breaks.observe(&link([LaneState::Down; 4]), time_at(second));
        }
        assert_eq!(breaks.break_times.len(), 9, "the first was no break");
        breaks.observe(
            &view(time_at(9) + Duration::from_millis(10)),
            time_at(9) + Duration::from_millis(10),
        );
        assert_eq!(breaks.break_times.len(), 9);
        breaks.expire(time_at(65));
        assert_eq!(breaks.break_times.len(), 4);
    }

    #[test]
    fn a_peer_is_one_way_until_it_connects_back() {
        let monitor = LinkMonitor::default();
        let up = LaneState::Up;
        let outbound_only_link = |state| {
            let mut view = link([state; 4]);
            view.lanes
                .iter_mut()
                .for_each(|lane| lane.has_inbound_connection = false);
            view
        };
        monitor.record_link(&outbound_only_link(LaneState::Down));
        assert!(monitor.one_way_peers().is_empty(), "nobody hears it");
        monitor.record_link(&outbound_only_link(up));
        assert_eq!(monitor.one_way_peers(), [NodeId(2)].into());
        monitor.record_link(&link([up; 4]));
        assert!(monitor.one_way_peers().is_empty());
    }
}
