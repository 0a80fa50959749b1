//! Tracks which live members this node can reach, and why it cannot reach the rest. The link to a
//! peer has one connection (lane) for each type of traffic. A link can also fail in part: it may
//! pass only small messages, or a member may be reachable only from other nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use ringfort_base::id::NodeId;
use ringfort_base::limits::FLAPS_WINDOW;
use ringfort_base::time;
use ringfort_net::peer::trouble::{ConnectionFailure, Kind};
use ringfort_net::peer::{LaneState, LinkView};
use ringfort_net::wire::Lane;
use ringfort_proto::cluster::member::view::ConnectionState;

/// Reconnects closer together than this count as one interruption of the link, because each lane
/// reconnects separately.
const BREAK_GAP_MIN: Duration = Duration::from_secs(1);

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
    /// The times at which the link was interrupted. Reconnects within `BREAK_GAP_MIN` count once.
    times: VecDeque<Instant>,
}

impl LinkBreaks {
    fn observe(&mut self, view: &LinkView, now: Instant) {
        let connected_lanes = view.lanes.iter().filter(|lane| lane.state == LaneState::Up);
        let mut has_reconnected = false;
        for lane in connected_lanes {
            let previous_since = self.connected_at.insert(lane.lane, lane.since);
            has_reconnected |=
                previous_since.is_some_and(|previous_since| previous_since != lane.since);
        }

        let is_new_break = |last: &Instant| now.saturating_duration_since(*last) >= BREAK_GAP_MIN;
        if has_reconnected && self.times.back().is_none_or(is_new_break) {
            self.times.push_back(now);
        }
        self.expire(now);
    }

    fn expire(&mut self, now: Instant) {
        while self
            .times
            .front()
            .is_some_and(|at| now.saturating_duration_since(*at) >= FLAPS_WINDOW)
        {
            self.times.pop_front();
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct BrokenLink {
    /// The last dial failure.
    failure: Option<ConnectionFailure>,
    /// Whether some lanes are still up.
    has_lane_up: bool,
    /// Whether the peer's process appears frozen: TCP connected on all lanes but the peer sent
    /// nothing, and every dial since has timed out.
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
        breaks.times.len()
    }

    fn update_one_way(&self, view: &LinkView) {
        let is_connected = view.lanes.iter().any(|lane| lane.state == LaneState::Up);
        let mut one_way_peers = self.one_way_peers.lock();
        if is_connected && view.lanes.iter().all(|lane| !lane.has_inbound) {
            one_way_peers.insert(view.node);
        } else {
            one_way_peers.remove(&view.node);
        }
    }

    /// Records and classifies the state of a link.
    pub fn record_link(&self, view: &LinkView) -> ConnectionState {
        self.update_one_way(view);

        let mut breaks = self.breaks.lock();
        breaks
            .entry(view.node)
            .or_default()
            .observe(view, time::mono());
        drop(breaks);

        let count_lanes = |state| view.lanes.iter().filter(|lane| lane.state == state).count();
        let up_count = count_lanes(LaneState::Up);
        let down_count = count_lanes(LaneState::Down);
        if down_count == 0 {
            self.broken_links.lock().remove(&view.node);
            return if up_count == view.lanes.len() {
                ConnectionState::Good
            } else {
                ConnectionState::Unknown
            };
        }

        let mut failure = view
            .lanes
            .iter()
            .filter(|lane| lane.state == LaneState::Down)
            .find_map(|lane| lane.last_failure.clone());
        let all_failed_with = |kinds: &[Kind]| {
            view.lanes.iter().all(|lane| {
                lane.last_failure
                    .as_ref()
                    .is_some_and(|failure| kinds.contains(&failure.kind))
            })
        };

        let mut broken_links = self.broken_links.lock();
        let was_frozen_before = broken_links
            .get(&view.node)
            .is_some_and(|previous| previous.is_peer_frozen);
        let is_peer_frozen = all_failed_with(&[Kind::HandshakeTimedOut])
            || was_frozen_before
                && all_failed_with(&[Kind::HandshakeTimedOut, Kind::ConnectTimedOut]);
        // Repeated dials fill the accept queue of a frozen process. Its kernel then drops further
        // connection attempts, as if the machine were off. Keep reporting the earlier, more precise
        // failure.
        if is_peer_frozen
            && let Some(failure) = &mut failure
            && failure.kind == Kind::ConnectTimedOut
        {
            failure.kind = Kind::HandshakeTimedOut;
            failure.text += "; before, it accepted connections and sent nothing, so its queue of them is likely full";
        }

        broken_links.insert(
            view.node,
            BrokenLink {
                failure,
                has_lane_up: up_count > 0,
                is_peer_frozen,
            },
        );
        ConnectionState::Broken
    }

    /// Returns the last dial failure, or `None` if any lane is up.
    pub fn last_dial_failure(&self, node: NodeId) -> Option<ConnectionFailure> {
        self.broken_links
            .lock()
            .get(&node)
            .filter(|broken| !broken.has_lane_up)?
            .failure
            .clone()
    }

    /// Describes why a node is unreachable, as a sentence with a leading space. The text is empty
    /// if the cause is unknown.
    pub fn describe_failure(&self, node: NodeId) -> String {
        let Some(BrokenLink {
            failure,
            has_lane_up,
            ..
        }) = self.broken_links.lock().get(&node).cloned()
        else {
            return String::new();
        };

        if let Some(ConnectionFailure {
            kind: Kind::LocalConnectionLimit,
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
        match (has_lane_up, failure) {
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
    use ringfort_net::peer::trouble::{ConnectionFailure, Kind};
    use ringfort_net::peer::{LaneState, LaneView, LinkView};
    use ringfort_net::wire::Lane;
    use ringfort_proto::cluster::member::view::ConnectionState;

    fn link(states: [LaneState; 4]) -> LinkView {
        let lane = |(lane, state): (Lane, LaneState)| {
            let trouble = || ConnectionFailure {
                kind: Kind::ConnectTimedOut,
                text: "10.0.0.2:7400 does not answer".to_owned(),
            };
            let failure = (state == LaneState::Down).then(trouble);
            LaneView {
                lane,
                state,
                since: time::mono(),
                address: None,
                has_inbound: true,
                last_failure: failure,
            }
        };
        let lanes = Lane::ALL.into_iter().zip(states).map(lane).collect();
        LinkView {
            node: NodeId(2),
            addresses: Vec::new(),
            lanes,
            last_received: None,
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
            Kind::ConnectTimedOut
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
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let view = |since: Instant| {
            let mut view = link([LaneState::Up; 4]);
            view.lanes.iter_mut().for_each(|lane| lane.since = since);
            view
        };
        for second in 0..10 {
            breaks.observe(&view(at(second)), at(second));
            breaks.observe(&link([LaneState::Down; 4]), at(second));
        }
        assert_eq!(breaks.times.len(), 9, "the first was no break");
        breaks.observe(
            &view(at(9) + Duration::from_millis(10)),
            at(9) + Duration::from_millis(10),
        );
        assert_eq!(breaks.times.len(), 9);
        breaks.expire(at(65));
        assert_eq!(breaks.times.len(), 4);
    }

    #[test]
    fn a_peer_is_one_way_until_it_connects_back() {
        let monitor = LinkMonitor::default();
        let up = LaneState::Up;
        let outbound_only_link = |state| {
            let mut view = link([state; 4]);
            view.lanes
                .iter_mut()
                .for_each(|lane| lane.has_inbound = false);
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
