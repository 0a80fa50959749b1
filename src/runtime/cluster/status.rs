//! Which nodes are up and reachable, and what each reports about itself. The gossip protocol
//! supplies the status of the peers. The diagnostics subsystem supplies this node's own report,
//! which gossip sends to the peers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::watch;

use crate::cluster::Cluster;
use crate::peer_status::PeerStatuses;
use ringfort_base::id::NodeId;
use ringfort_base::limits::FIRST_CONTACT_GRACE;
use ringfort_base::time::{MonotonicTime, WallTime};
use ringfort_observe::alarm::{Alarm, Subject};
use ringfort_proto::alarm_code::{Code, CodeSet};
use ringfort_proto::cluster::member::message::{
    DiskUsageReport, HandoffReport, StateDigests, StatusReport,
};
use ringfort_proto::cluster::member::view::{PeerState, Status};
use ringfort_proto::cluster::ring::layout::PreferenceList;
use ringfort_proto::cluster::ring::survives;
use ringfort_proto::cluster::ring::survives::Margin;
use ringfort_proto::control::State;
use ringfort_proto::control::members::Member;
use ringfort_proto::control::part::Drain;

/// The load metrics that a node reports by gossip.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LoadReport {
    /// The CPU load, in percent of the machine's processors.
    pub cpu_percent: u8,
    /// Requests per second, averaged over the last minute.
    pub requests_per_s: u32,
    pub disk: DiskUsageReport,
    /// The node's progress in receiving the partitions that were newly assigned to it.
    pub handoff: HandoffReport,
    /// Digests of the data that the node holds. `None` until they are computed.
    pub digests: Option<StateDigests>,
    /// The node's wall clock at the time of the report.
    pub wall_ms: u64,
}

impl LoadReport {
    pub fn from_gossip(report: &StatusReport) -> Self {
        let StatusReport {
            load_percent,
            requests_per_s,
            disk,
            handoff,
            digests,
            wall_ms,
            ..
        } = *report;
        Self {
            cpu_percent: load_percent,
            requests_per_s,
            disk,
            handoff,
            digests,
            wall_ms,
        }
    }
}

/// The latest load metrics and alarms of this node.
#[derive(Default)]
pub(super) struct LocalReport {
    load: LoadReport,
    alarms: CodeSet,
    /// The peers that are up, but for which this node has raised a broken-link alarm.
    unreachable_nodes: BTreeSet<NodeId>,
}

impl Cluster {
    /// The nodes that are up or suspect, including this node.
    pub fn live_nodes(&self) -> BTreeSet<NodeId> {
        self.peer_status()
            .iter()
            .filter(|(_, peer)| matches!(peer.status, Status::Up | Status::Suspect))
            .map(|(node, _)| *node)
            .chain([self.identity.node])
            .collect()
    }

    /// The members that have just joined the cluster, and have sent no message to this node yet.
    /// The failure detector counts them as down, but they are probably still starting.
    pub fn just_joined_nodes(&self) -> BTreeSet<NodeId> {
        let state = self.control.state();
        let peers = self.peer_status();
        let now_ms = MonotonicTime::now().as_millis();
        let admitted_after_ms = (WallTime::now() - FIRST_CONTACT_GRACE).as_millis();

        let may_be_starting = |id: &NodeId| {
            *id != self.identity.node
                && peers
                    .get(id)
                    .is_none_or(|peer| peer.may_be_starting(now_ms))
        };
        state
            .members
            .iter()
            .filter(|(id, member)| member.admitted_ms > admitted_after_ms && may_be_starting(id))
            .map(|(id, _)| *id)
            .collect()
    }

    /// The live nodes, and the members that have just joined and are probably still starting. Use
    /// this set to decide which nodes to report as down. For routing and planning, use
    /// [`Self::live_nodes`].
    pub fn live_or_just_joined_nodes(&self) -> BTreeSet<NodeId> {
        &self.live_nodes() | &self.just_joined_nodes()
    }

    /// The members that are up and not drained. An operator drains a node to direct clients to
    /// other nodes.
    pub fn undrained_nodes(&self) -> BTreeSet<NodeId> {
        let state = self.control.state();
        let mut nodes = self.live_nodes();
        nodes.retain(|node| {
            state
                .member(*node)
                .is_some_and(|member| active_drain_of(member).is_none())
        });
        nodes
    }

    /// Whether all live members are drained, so that a load balancer has no target.
    pub fn is_all_drained(&self) -> bool {
        self.control.state().member(self.identity.node).is_some()
            && self.undrained_nodes().is_empty()
    }

    /// The live nodes that this node can reach. A peer can be up for others while its link to this
    /// node stays broken.
    pub fn reachable_nodes(&self) -> BTreeSet<NodeId> {
        let unreachable_nodes = self.unreachable_nodes();
        self.live_nodes()
            .into_iter()
            .filter(|node| !unreachable_nodes.contains(node))
            .collect()
    }

    /// The peers whose broken links keep this node from reaching a quorum. Empty unless the live
    /// nodes form a quorum and the reachable ones do not. If it is not empty, clients should use
    /// another node.
    pub fn unreachable_nodes_blocking_quorum(&self) -> BTreeSet<NodeId> {
        let unreachable_nodes = self.unreachable_nodes();
        let state = self.control.state();
        let live_nodes = self.live_nodes();
        let can_serve = |up_nodes: &BTreeSet<NodeId>| {
            failure_margin(&state, up_nodes)
                .is_none_or(|margin| margin.tolerated_failures.is_some())
        };

        let should_redirect_clients = unreachable_nodes
            .iter()
            .any(|node| live_nodes.contains(node))
            && can_serve(&live_nodes)
            && !can_serve(&self.reachable_nodes());
        if should_redirect_clients {
            unreachable_nodes
        } else {
            BTreeSet::new()
        }
    }

    /// Whether this node has ever seen a majority of the data-owning nodes up since it started.
    /// Until it has, it knows too few nodes to route requests.
    #[must_use]
    pub fn has_seen_majority(&self) -> bool {
        if self.has_seen_majority.load(Ordering::Acquire) {
            return true;
        }

        let state = self.control.state();
        let live_nodes = self.live_nodes();
        let live_owner_count = state
            .layout
            .candidates
            .keys()
            .filter(|node| live_nodes.contains(node))
            .count();

        let is_majority_up = 2 * live_owner_count > state.layout.candidates.len();
        if is_majority_up {
            self.has_seen_majority.store(true, Ordering::Release);
        }
        is_majority_up
    }

    /// Subscribes to changes in the status of any peer, including whether it serves requests.
    pub fn peer_status_changes(&self) -> watch::Receiver<Arc<PeerStatuses>> {
        self.peer_status.subscribe()
    }

    /// A node's last load report. `None` if it has sent none.
    pub fn load_of(&self, node: NodeId) -> Option<LoadReport> {
        if node == self.identity.node {
            return Some(self.local_load());
        }
        self.peer_status()
            .get(&node)?
            .report
            .as_ref()
            .map(LoadReport::from_gossip)
    }

    pub fn local_load(&self) -> LoadReport {
        self.local_report.lock().load
    }

    /// The codes of the alarms about this node. If the node is impaired, the set also has a flag
    /// that asks other nodes to take over its work.
    pub fn local_alarms(&self) -> CodeSet {
        let alarms = self.local_report.lock().alarms;
        if self.is_impaired() {
            alarms.with_impaired_flag()
        } else {
            alarms
        }
    }

    /// Whether a node's last report has this alarm.
    pub fn has_alarm(&self, node: NodeId, code: Code) -> bool {
        let peer_alarms = || Some(self.peer_status().get(&node)?.report.as_ref()?.alarms);
        let alarms = if node == self.identity.node {
            self.local_alarms()
        } else {
            peer_alarms().unwrap_or_default()
        };
        alarms.iter().any(|raised_code| raised_code == code)
    }

    fn unreachable_nodes(&self) -> BTreeSet<NodeId> {
        self.local_report.lock().unreachable_nodes.clone()
    }

    pub fn publish_load(&self, load: LoadReport) {
        self.local_report.lock().load = load;
    }

    /// Updates this node's report from the full list of alarms that it has raised.
    pub fn publish_alarms(&self, raised_alarms: &[Alarm]) {
        let local_alarms = raised_alarms
            .iter()
            .filter(|alarm| alarm.subject == Subject::Node(self.identity.node));
        let link_alarms = raised_alarms
            .iter()
            .filter(|alarm| alarm.code == Code::LinkBroken);

        let mut report = self.local_report.lock();
        report.alarms = local_alarms.map(|alarm| alarm.code).collect();
        report.unreachable_nodes = link_alarms.filter_map(|alarm| alarm.node).collect();
    }

    /// Stores the peers' reports. Subscribers are woken only if a peer's status changes. New load
    /// metrics do not wake them, because the metrics change with every report.
    pub fn publish_peer_status(&self, peer_status: PeerStatuses) {
        let status_of = |(node, peer): (&NodeId, &PeerState)| {
            (
                *node,
                peer.status,
                peer.reason,
                peer.report.as_ref().map(|report| report.serving),
            )
        };
        self.peer_status.send_if_modified(|current| {
            if **current == peer_status {
                return false;
            }

            let has_status_changed = current
                .iter()
                .map(status_of)
                .ne(peer_status.iter().map(status_of));
            *current = Arc::new(peer_status);
            has_status_changed
        });
    }
}

/// How many more machines can fail before requests start to fail, if only `up_nodes` are up. `None`
/// if no partition has been assigned to a node.
pub fn failure_margin(state: &State, up_nodes: &BTreeSet<NodeId>) -> Option<Margin> {
    survives::fault_tolerance(&state.layout, up_nodes, &state.user_bucket_quorums())
        .strict
        .map(|margins| margins.machines)
}

/// Whether every owner has received the data of its partitions, and no partition is moving.
pub fn are_all_partitions_synced(state: &State) -> bool {
    let is_list_synced =
        |list: &PreferenceList| list.owners.iter().all(|owner| list.is_synced(*owner));
    state
        .layout
        .assignments()
        .all(|(_, assignment)| assignment.next.is_none() && is_list_synced(&assignment.current))
}

/// The operator's order to direct clients away from `member`. `None` if there is none, or if it has
/// expired by this node's wall clock.
pub fn active_drain_of(member: &Member) -> Option<Drain> {
    let drain = member.drain.as_ref()?;
    match drain.until_ms {
        Some(until_ms) if until_ms <= WallTime::now().as_millis() => None,
        _ => Some(drain.clone()),
    }
}
