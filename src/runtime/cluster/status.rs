//! Which nodes are up and reachable, and what each reports of itself. Gossip writes the status of
//! the others. The diagnostics write this node's own report, and gossip reads it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::watch;

use crate::cluster::Cluster;
use crate::peer_status::PeerStatuses;
use ringfort_base::id::NodeId;
use ringfort_base::limits::SILENCE_SUSPECT_AFTER;
use ringfort_base::time::{SteadyTime, WallTime};
use ringfort_observe::alarm::{Alarm, Subject};
use ringfort_proto::alarm_code::{Code, CodeSet};
use ringfort_proto::cluster::member::message::{Digests, DiskNews, HandoffNews, News};
use ringfort_proto::cluster::member::view::{PeerState, Status};
use ringfort_proto::cluster::ring::layout::List;
use ringfort_proto::cluster::ring::survives;
use ringfort_proto::cluster::ring::survives::Margin;
use ringfort_proto::control::State;
use ringfort_proto::control::members::Member;
use ringfort_proto::control::part::Drain;

/// The load of a node, as gossip carries it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LoadReport {
    /// Per cent of the machine's processors.
    pub load: u8,
    /// Requests a second, over the last minute.
    pub requests_per_s: u32,
    pub disk: DiskNews,
    pub handoff: HandoffNews,
    /// Digests of the data that it holds. `None` until it has computed them.
    pub digests: Option<Digests>,
    /// The node's wall clock at the time of the report.
    pub wall_ms: u64,
}

impl LoadReport {
    pub fn of(news: &News) -> Self {
        let News {
            load,
            requests_per_s,
            disk,
            handoff,
            digests,
            wall_ms,
            ..
        } = *news;
        Self {
            load,
            requests_per_s,
            disk,
            handoff,
            digests,
            wall_ms,
        }
    }
}

/// What the diagnostics last found on this node.
#[derive(Default)]
pub(super) struct OwnReport {
    load: LoadReport,
    alarms: CodeSet,
    /// The nodes that are up, but whose link to this one is broken and has raised an alarm.
    not_reached: BTreeSet<NodeId>,
}

impl Cluster {
    /// The nodes that are up or suspect, including this one.
    pub fn live(&self) -> BTreeSet<NodeId> {
        self.peer_status()
            .iter()
            .filter(|(_, peer)| matches!(peer.status, Status::Up | Status::Suspect))
            .map(|(node, _)| *node)
            .chain([self.who.node])
            .collect()
    }

    /// The members that were just admitted and whose first message has not arrived. The failure
    /// detector counts them as down, but an operator has nothing to do about them.
    pub fn arriving(&self) -> BTreeSet<NodeId> {
        let state = self.control.state();
        let peers = self.peer_status();
        let now_ms = SteadyTime::now().as_millis();
        let admitted_after_ms = (WallTime::now() - SILENCE_SUSPECT_AFTER).as_millis();

        let is_awaited = |id: &NodeId| {
            *id != self.who.node && peers.get(id).is_none_or(|peer| peer.is_awaited(now_ms))
        };
        state
            .members
            .iter()
            .filter(|(id, member)| member.admitted_ms > admitted_after_ms && is_awaited(id))
            .map(|(id, _)| *id)
            .collect()
    }

    /// The nodes that are not shown as down. Requests and plans use [`Self::live`].
    pub fn live_or_arriving(&self) -> BTreeSet<NodeId> {
        &self.live() | &self.arriving()
    }

    /// The members that are up and not drained.
    pub fn undrained(&self) -> BTreeSet<NodeId> {
        let state = self.control.state();
        let mut nodes = self.live();
        nodes.retain(|node| {
            state
                .member(*node)
                .is_some_and(|member| drain_of(member).is_none())
        });
        nodes
    }

    /// Whether every member that is up is drained, so that a load balancer has no target.
    pub fn is_all_drained(&self) -> bool {
        self.control.state().member(self.who.node).is_some() && self.undrained().is_empty()
    }

    /// The live nodes that this one can reach. A node can be up for others while its link to this
    /// one stays broken.
    pub fn reached(&self) -> BTreeSet<NodeId> {
        let broken = self.not_reached();
        self.live()
            .into_iter()
            .filter(|node| !broken.contains(node))
            .collect()
    }

    /// The unreachable nodes, if their absence makes this node refuse requests that other nodes can
    /// serve. Devices are then better served elsewhere. Otherwise empty.
    pub fn misses(&self) -> BTreeSet<NodeId> {
        let broken = self.not_reached();
        let state = self.control.state();
        let live = self.live();
        let can_serve =
            |up: &BTreeSet<NodeId>| margin(&state, up).is_none_or(|margin| margin.left.is_some());

        let should_divert = broken.iter().any(|node| live.contains(node))
            && can_serve(&live)
            && !can_serve(&self.reached());
        if should_divert {
            broken
        } else {
            BTreeSet::new()
        }
    }

    /// Whether this node has seen a majority of the data owners up since it started. Until then it
    /// knows too few nodes to send requests to.
    #[must_use]
    pub fn has_seen_majority(&self) -> bool {
        if self.seen_majority.load(Ordering::Acquire) {
            return true;
        }

        let state = self.control.state();
        let live = self.live();
        let owners = state
            .layout
            .nodes
            .keys()
            .filter(|node| live.contains(node))
            .count();

        let seen_majority = 2 * owners > state.layout.nodes.len();
        if seen_majority {
            self.seen_majority.store(true, Ordering::Release);
        }
        seen_majority
    }

    /// Subscribes to changes of a peer's status, or of whether it serves.
    pub fn peer_status_changes(&self) -> watch::Receiver<Arc<PeerStatuses>> {
        self.peer_status.subscribe()
    }

    /// A node's last load report. `None` if it has sent none.
    pub fn load_of(&self, node: NodeId) -> Option<LoadReport> {
        if node == self.who.node {
            return Some(self.own_load());
        }
        self.peer_status()
            .get(&node)?
            .news
            .as_ref()
            .map(LoadReport::of)
    }

    pub fn own_load(&self) -> LoadReport {
        self.report.lock().load
    }

    /// The codes of the alarms that are about this node.
    pub fn own_alarms(&self) -> CodeSet {
        let alarms = self.report.lock().alarms;
        if self.is_impaired() {
            alarms.impaired()
        } else {
            alarms
        }
    }

    /// Whether a node's last report has this alarm.
    pub fn has_alarm(&self, node: NodeId, code: Code) -> bool {
        let of_peer = || Some(self.peer_status().get(&node)?.news.as_ref()?.alarms);
        let alarms = if node == self.who.node {
            self.own_alarms()
        } else {
            of_peer().unwrap_or_default()
        };
        alarms.iter().any(|raised| raised == code)
    }

    fn not_reached(&self) -> BTreeSet<NodeId> {
        self.report.lock().not_reached.clone()
    }

    pub fn publish_load(&self, load: LoadReport) {
        self.report.lock().load = load;
    }

    /// Updates this node's report from the full list of alarms that it has raised.
    pub fn publish_alarms(&self, raised: &[Alarm]) {
        let own = raised
            .iter()
            .filter(|alarm| alarm.subject == Subject::Node(self.who.node));
        let broken = raised.iter().filter(|alarm| alarm.code == Code::LinkBroken);

        let mut report = self.report.lock();
        report.alarms = own.map(|alarm| alarm.code).collect();
        report.not_reached = broken.filter_map(|alarm| alarm.node).collect();
    }

    /// Stores the peers' reports. Subscribers wake only for a change of status, because figures
    /// change with every report.
    pub fn publish_peer_status(&self, peer_status: PeerStatuses) {
        let status = |(node, peer): (&NodeId, &PeerState)| {
            (
                *node,
                peer.status,
                peer.reason,
                peer.news.as_ref().map(|news| news.serving),
            )
        };
        self.peer_status.send_if_modified(|current| {
            if **current == peer_status {
                return false;
            }

            let is_changed = current
                .iter()
                .map(status)
                .ne(peer_status.iter().map(status));
            *current = Arc::new(peer_status);
            is_changed
        });
    }
}

/// How many more machines can fail before a request does, if the nodes in `up` are up. `None` if
/// no data is placed.
pub fn margin(state: &State, up: &BTreeSet<NodeId>) -> Option<Margin> {
    survives::survives(&state.layout, up, &state.user_numbers())
        .strict
        .map(|margins| margins.machines)
}

/// Whether every owner is synced and no partition is moving.
pub fn is_synced(state: &State) -> bool {
    let is_list_synced = |list: &List| list.owners.iter().all(|owner| list.is_synced(*owner));
    state
        .layout
        .assignments()
        .all(|(_, assignment)| assignment.next.is_none() && is_list_synced(&assignment.now))
}

/// A member's drain, unless it has expired by this node's wall clock.
pub fn drain_of(member: &Member) -> Option<Drain> {
    let drain = member.drain.as_ref()?;
    match drain.until_ms {
        Some(until_ms) if until_ms <= WallTime::now().as_millis() => None,
        _ => Some(drain.clone()),
    }
}
