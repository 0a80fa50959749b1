//! Drives the failure detector `proto::cluster::member`, and builds the member list for display. As
//! nodes join and leave, this module also opens and closes peer connections, and updates the voters
//! of the Raft group.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ringfort_base::api_enum;
use ringfort_base::tick::Ticks;
use ringfort_base::time::{self, MonotonicTime, WallTime};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::mpsc;

use crate::durability::Durability;
use crate::last_words::PeerExits;
use crate::links::LinkMonitor;
use crate::peers::{GossipMessage, GossipTransport};
use crate::repair::nodes::digest_of_members;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{FLAPS_WINDOW, MEMBERSHIP_CHECK_INTERVAL};
use ringfort_base::{listen, release, schema};
use ringfort_net::peer::Peers;
use ringfort_net::peer::twins::DuplicateNode;
use ringfort_net::wire::Lane;
use ringfort_observe::alarm::detect::SchedulingDelays;
use ringfort_proto::cluster::member::message::{
    Goodbye, ServingStatus, StateDigests, StatusReport,
};
use ringfort_proto::cluster::member::view::{ConnectionState, PeerState, Status, StatusReason};
use ringfort_proto::cluster::member::{
    MemberEffect, Membership as Detector, MembershipConfig, message,
};
use ringfort_proto::control::members::{Member, MemberState};
use ringfort_proto::control::voters::Candidate;
use ringfort_proto::level::FormatLevel;
use ringfort_proto::message::Notice;
use ringfort_runtime::addresses::Addresses;
use ringfort_runtime::certificate::CurrentAuthority;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::status::{LoadReport, active_drain_of};
use ringfort_runtime::control::Control;
use ringfort_runtime::drill::spare;
use ringfort_runtime::peer_status::PeerStatuses;
use ringfort_runtime::stopping::ShutdownSignal;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::{Runtime, worker};

/// The maximum length of each peer's history of status changes. This is enough to review one night
/// of repeated failures.
const STATUS_CHANGES_MAX: usize = 16;
/// How long the duplicate-node alarm lasts after the duplicate was last seen. A duplicate is a
/// second machine with the same node id. A running duplicate reconnects often enough to keep the
/// alarm raised.
const DUPLICATE_ALARM_DURATION: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Member")]
pub struct MemberView {
    pub id: NodeId,
    pub name: String,
    pub zone: String,
    pub weight: u32,
    /// The node's liveness, as seen by the node that serves this response (the observer).
    pub state: Liveness,
    /// The node's membership: `joining`, `member`, `leaving` or `removed`.
    #[serde(rename = "part")]
    pub membership_state: MemberState,
    /// Whether the node serves requests.
    pub serving: ServingState,
    /// The state of the observer's connections to the node.
    pub link: PeerLink,
    pub release: String,
    /// When the observer noticed the current `state`. Nodes do not report their uptime, so this is
    /// usually no earlier than the observer's own start. If the observer has no status for the node
    /// yet, this is when the node was admitted.
    #[schemars(transform = schema::time)]
    pub since: String,
    /// Why the node is in this `state`.
    pub reason: String,
    /// The addresses at which other nodes reach the node.
    pub addresses: Vec<String>,
    pub url: Option<String>,
    /// Whether the node listens on loopback only, so that devices on other machines cannot reach
    /// it.
    #[serde(default)]
    pub loopback_only: bool,
    /// Whether the node is a voter in the Raft group that holds the cluster's configuration.
    #[serde(rename = "voter")]
    pub is_voter: bool,
    /// The node's drain; null if there is none. A drained node redirects client devices to other
    /// nodes.
    pub drain: Option<DrainView>,
    /// The load and disk usage that the node last reported; null if it never reported.
    pub figures: Option<FiguresView>,
    /// Whether the node owns no partitions because it is the second of two members and waits for a
    /// third to join. `reason` then explains the wait.
    #[serde(skip)]
    pub awaits_third_node: bool,
    /// Whether the node is `down` only because it was just admitted and its first message has not
    /// arrived yet.
    #[serde(skip)]
    pub is_arriving: bool,
}

api_enum! {
    pub enum Liveness {
        Up = "up",
        Suspect = "suspect",
        Down = "down",
        /// The node has announced its stop.
        Stopping = "leaving",
        Gone = "gone",
    }
}

api_enum! {
    pub enum ServingState {
        Yes = "yes",
        Draining = "draining",
        Recovering = "recovering",
        No = "no",
    }
}

api_enum! {
    pub enum PeerLink {
        Good = "good",
        Broken = "broken",
        Unknown = "unknown",
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FiguresView {
    /// The processor use of the machine, in percent.
    pub load: u8,
    /// Requests per second, averaged over the last minute.
    pub requests_per_s: u32,
    /// The free space of the data disk, in bytes.
    pub disk_free: u64,
    /// The size of the data disk, in bytes.
    pub disk_total: u64,
    /// The size of the stored data, in bytes.
    pub stored: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DrainView {
    pub reason: String,
    /// When the drain ends; null if it has no time limit.
    pub until: Option<String>,
}

/// Tracks which nodes are up, and their addresses.
pub struct Membership {
    pub(crate) addresses: Arc<Addresses>,
    pub(crate) authority: Arc<CurrentAuthority>,
    /// The last phase of a shutdown. It begins once all requests have finished.
    pub(crate) closing: ShutdownSignal,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) control: Arc<Control>,
    /// The first phase of a shutdown.
    pub(crate) stopping: ShutdownSignal,
    pub(crate) durability: Arc<Durability>,
    pub(crate) peer_exits: Arc<PeerExits>,
    pub link_monitor: LinkMonitor,
    /// The status changes of each peer, oldest first.
    pub(crate) status_history: Mutex<BTreeMap<NodeId, VecDeque<StatusChange>>>,
    /// The node ids that two machines use at once, each with the time when the duplicate was last
    /// seen.
    duplicate_nodes: Mutex<BTreeMap<NodeId, (Instant, DuplicateNode)>>,
    /// The addresses that this node announces.
    pub(crate) announced_addresses: Mutex<Vec<String>>,
    /// Measures how late this node's timers fire.
    pub(crate) timer_delays: Mutex<SchedulingDelays>,
}

impl Membership {
    pub fn new(runtime: &Runtime, durability: Arc<Durability>, peer_exits: Arc<PeerExits>) -> Self {
        Self {
            addresses: runtime.addresses.clone(),
            authority: runtime.authority.clone(),
            closing: runtime.closing.clone(),
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            stopping: runtime.stopping.clone(),
            durability,
            peer_exits,
            link_monitor: LinkMonitor::default(),
            status_history: Mutex::default(),
            duplicate_nodes: Mutex::default(),
            announced_addresses: Mutex::default(),
            timer_delays: Mutex::default(),
        }
    }

    /// Runs the failure detector until the last phase of the node's shutdown.
    pub async fn run(self: Arc<Self>, transport: GossipTransport) {
        // If this node does not listen for peers, the task has nothing to do. It still waits for
        // the shutdown, because returning early would count as a task failure.
        let GossipTransport {
            peers: Some(peers),
            gossip,
            ..
        } = transport
        else {
            return self.closing.wait_until_begun().await;
        };

        let incarnation = self
            .cluster
            .ring_state
            .read(|ring_state| ring_state.last_incarnation);
        let config = MembershipConfig {
            cluster: self.cluster.identity.cluster,
            node: self.cluster.identity.node,
            incarnation,
            seed: ringfort_runtime::random::random_u64(),
        };
        let gossiper = Gossiper {
            detector: Detector::new(config, MonotonicTime::now().as_millis()),
            local_report: StatusReport::default(),
            membership: self,
            peers,
            link_states: BTreeMap::new(),
            voter_task: None,
            has_announced_stop: false,
        };
        gossiper.run(gossip).await;
    }

    /// Records a duplicate node. Returns false if a duplicate with the same node id was already
    /// seen within `DUPLICATE_ALARM_DURATION`.
    pub fn record_duplicate_node(&self, duplicate: DuplicateNode) -> bool {
        let node = match &duplicate {
            DuplicateNode::RefusedLocally { node, .. } => *node,
            DuplicateNode::ContactedByDuplicate { .. } | DuplicateNode::RefusedByPeer { .. } => {
                self.cluster.identity.node
            }
        };

        let mut duplicates = self.duplicate_nodes.lock();
        let previous = duplicates.insert(node, (time::mono(), duplicate));
        previous.is_none_or(|(last_seen_at, _)| last_seen_at.elapsed() > DUPLICATE_ALARM_DURATION)
    }

    /// Returns the duplicate nodes that were seen within `DUPLICATE_ALARM_DURATION`.
    pub fn duplicate_nodes(&self) -> Vec<(NodeId, DuplicateNode)> {
        self.duplicate_nodes
            .lock()
            .iter()
            .filter(|(_, (last_seen_at, _))| last_seen_at.elapsed() <= DUPLICATE_ALARM_DURATION)
            .map(|(node, (_, duplicate))| (*node, duplicate.clone()))
            .collect()
    }

    /// Returns the status changes that this node has observed for `node`, latest first.
    pub fn status_history_of(&self, node: NodeId) -> Vec<PastStatusView> {
        let status_history = self.status_history.lock();
        let changes = status_history.get(&node).into_iter().flatten().rev();
        changes
            .map(|change| PastStatusView {
                state: change.status.into(),
                reason: change.reason.describe(),
                since: change.changed_at.rfc3339(),
            })
            .collect()
    }

    /// Returns how often the failure detector suspected `node` of being down within
    /// [`FLAPS_WINDOW`].
    pub fn suspicion_count(&self, node: NodeId) -> usize {
        let window_start = WallTime::now() - FLAPS_WINDOW;
        let is_suspicion = |change: &&StatusChange| {
            change.status == Status::Suspect && change.changed_at >= window_start
        };
        self.status_history
            .lock()
            .get(&node)
            .into_iter()
            .flatten()
            .filter(is_suspicion)
            .count()
    }

    /// Returns all nodes that are not removed, sorted by id.
    pub fn list(&self) -> Vec<MemberView> {
        let state = self.control.state();
        let peer_status = self.cluster.peer_status();
        let voters = self.control.raft.voters();
        state
            .members
            .iter()
            .filter(|(_, member)| member.state != MemberState::Removed)
            .map(|(id, member)| {
                self.member_view(*id, member, peer_status.get(id), voters.contains(id))
            })
            .collect()
    }

    fn member_view(
        &self,
        id: NodeId,
        member: &Member,
        peer_state: Option<&PeerState>,
        is_voter: bool,
    ) -> MemberView {
        let is_local = id == self.cluster.identity.node;
        let gossiped_report = peer_state.and_then(|peer_state| peer_state.report.clone());
        let load_report = if is_local {
            Some(self.cluster.local_load())
        } else {
            gossiped_report.as_ref().map(LoadReport::from_gossip)
        };

        let to_rfc3339 =
            |since_ms| (WallTime::now() - MonotonicTime::from_millis(since_ms).elapsed()).rfc3339();
        let (state, since, reason) = match peer_state {
            _ if is_local => (
                Liveness::Up,
                (WallTime::now() - Duration::from_millis(self.uptime_ms())).rfc3339(),
                "it answers you".to_owned(),
            ),
            Some(peer_state) => (
                peer_state.status.into(),
                to_rfc3339(peer_state.status_since_ms),
                self.peer_exits.describe_why_down(id, peer_state),
            ),
            None => (
                Liveness::Down,
                time::rfc3339(member.admitted_ms),
                "there was no contact with it yet".to_owned(),
            ),
        };

        let waiting_reason = if state == Liveness::Up && member.state == MemberState::Joining {
            self.waiting_reason(id)
        } else {
            None
        };
        let awaits_third_node = waiting_reason.is_some();
        let reason = waiting_reason.unwrap_or(reason);

        let serving = if is_local {
            self.local_serving_status()
        } else {
            peer_state.map_or(ServingStatus::No, serving_status_of)
        };
        let link = match peer_state.map(|peer_state| peer_state.connection) {
            _ if is_local => PeerLink::Good,
            Some(ConnectionState::Good) => PeerLink::Good,
            Some(ConnectionState::Broken) => PeerLink::Broken,
            Some(ConnectionState::Unknown) | None => PeerLink::Unknown,
        };

        MemberView {
            id,
            name: member.name.clone(),
            zone: member.zone.clone(),
            weight: member.weight,
            is_arriving: state == Liveness::Down && self.cluster.just_joined_nodes().contains(&id),
            state,
            membership_state: member.state,
            serving: serving.into(),
            link,
            release: gossiped_report
                .map_or_else(|| member.release.clone(), |report| report.release),
            since,
            reason,
            addresses: member.addresses.clone(),
            url: member.url.clone(),
            loopback_only: member.url.as_deref().is_some_and(listen::is_loopback),
            is_voter,
            drain: active_drain_of(member).map(|drain| DrainView {
                reason: drain.reason,
                until: drain.until_ms.map(time::rfc3339),
            }),
            figures: load_report.map(|report| FiguresView {
                load: report.cpu_percent,
                requests_per_s: report.requests_per_s,
                disk_free: report.disk.free_bytes,
                disk_total: report.disk.total_bytes,
                stored: report.disk.stored_bytes,
            }),
            awaits_third_node,
        }
    }

    /// Explains why `node` owns no partitions yet, if it is the second member of a two-node
    /// cluster. Such a node waits for a third, because with majority quorums two owners tolerate no
    /// more failures than one.
    fn waiting_reason(&self, node: NodeId) -> Option<String> {
        let state = self.control.state();
        let owner = state.sole_owner_while_waiting(node)?;
        Some(format!(
            "waits for a third machine; until then {} alone holds the data",
            owner.name
        ))
    }

    fn local_serving_status(&self) -> ServingStatus {
        if self.cluster.is_draining_or_stopping() {
            ServingStatus::Draining
        } else if self.cluster.is_serving() {
            ServingStatus::Yes
        } else {
            ServingStatus::Recovering
        }
    }

    fn uptime_ms(&self) -> u64 {
        time::millis(self.cluster.started_at.elapsed())
    }

    /// Returns two measures of recent timer lag: the percentage of time that this node's timers ran
    /// late, and the longest delay in milliseconds.
    pub fn timer_lateness(&self) -> (u64, u64) {
        self.timer_delays.lock().percent_and_longest_ms()
    }
}

impl Subsystem for Membership {
    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::new("members", async {
            json!({ "members": self.list() })
        }))
    }
}

/// A past status of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PastStatusView {
    /// `up`, `suspect`, `down`, `leaving` or `gone`.
    pub state: Liveness,
    /// Why the node had this status, phrased to follow the node's name.
    pub reason: &'static str,
    pub since: String,
}

/// The stored form of a [`PastStatusView`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StatusChange {
    status: Status,
    reason: StatusReason,
    changed_at: WallTime,
}

impl From<Status> for Liveness {
    fn from(status: Status) -> Self {
        match status {
            Status::Up => Self::Up,
            Status::Suspect => Self::Suspect,
            Status::Down => Self::Down,
            Status::Leaving => Self::Stopping,
            Status::Gone => Self::Gone,
        }
    }
}

impl Liveness {
    /// A suspect node counts as running, because it may still respond.
    pub fn is_running(&self) -> bool {
        matches!(self, Self::Up | Self::Suspect)
    }

    /// The label shown to users. It avoids the API's word `leaving`, which suggests leaving the
    /// cluster.
    pub fn label(&self) -> &str {
        if matches!(self, Self::Stopping | Self::Gone) {
            "stopped"
        } else {
            self.name()
        }
    }
}

/// Returns the serving state that the peer reported, if the peer is up or suspect. Otherwise the
/// report is stale, and this returns `ServingStatus::No`.
fn serving_status_of(peer_state: &PeerState) -> ServingStatus {
    match peer_state.status {
        Status::Up | Status::Suspect => peer_state
            .report
            .as_ref()
            .map_or(ServingStatus::No, |report| report.serving),
        // A node announces its stop only after it has stopped serving.
        Status::Down | Status::Leaving | Status::Gone => ServingStatus::No,
    }
}

impl From<ServingStatus> for ServingState {
    fn from(serving: ServingStatus) -> Self {
        match serving {
            ServingStatus::Yes => Self::Yes,
            ServingStatus::Draining => Self::Draining,
            ServingStatus::Recovering => Self::Recovering,
            ServingStatus::No => Self::No,
        }
    }
}

/// The task that drives the failure detector and exchanges its gossip with the peers.
struct Gossiper {
    membership: Arc<Membership>,
    peers: Peers,
    detector: Detector,
    /// This node's latest status report, which the detector gossips to the peers.
    local_report: StatusReport,
    link_states: BTreeMap<NodeId, ConnectionState>,
    /// The running task that adjusts the Raft voters to the members.
    voter_task: Option<tokio::task::JoinHandle<()>>,
    has_announced_stop: bool,
}

impl Gossiper {
    async fn run(mut self, mut gossip: mpsc::Receiver<GossipMessage>) {
        let mut control_state_changes = self.membership.control.watch_index();
        let mut link_changes = self.peers.watch_connection_changes();
        let mut tick = Ticks::every(MEMBERSHIP_CHECK_INTERVAL);
        self.sync_members();

        loop {
            self.send_gossip();
            let time_until_timeout = self
                .detector
                .poll_timeout()
                .map_or(MEMBERSHIP_CHECK_INTERVAL, |deadline_ms| {
                    MonotonicTime::from_millis(deadline_ms).remaining()
                });

            tokio::select! {
                biased;
                () = self.membership.stopping.wait_until_begun(), if !self.has_announced_stop => {
                    self.has_announced_stop = true;
                    self.detector.leave(Goodbye::Restart, MonotonicTime::now().as_millis());
                }
                Some((from, bytes)) = gossip.recv() => self.handle_gossip(from, &bytes),
                () = tokio::time::sleep(time_until_timeout) => self.detector.handle_timeout(MonotonicTime::now().as_millis()),
                Ok(()) = control_state_changes.changed() => self.sync_members(),
                Ok(()) = link_changes.changed() => self.update_links(),
                lag = tick.tick() => self.handle_tick(lag),
                () = self.membership.closing.wait_until_begun(), if self.has_announced_stop => return,
            }

            self.publish_peer_status();
        }
    }

    fn handle_gossip(&mut self, from: NodeId, bytes: &[u8]) {
        let cluster = &self.membership.cluster;
        let (log_timestamp, bytes) = message::split_timestamp(bytes);
        cluster.observe_log_timestamp(log_timestamp);

        let now_ms = MonotonicTime::now().as_millis();
        if let Err(ignore_reason) = self.detector.handle_message(from, bytes, now_ms) {
            tracing::debug!(%from, ignored = ?ignore_reason, "gossip was not taken");
        }

        if let Some(report) = self.detector.last_report_of(from)
            && let Some(positions) = report.durable_positions
        {
            cluster.record_durable_positions(from, positions);
        }
        self.report_higher_incarnation(from);
    }

    /// Notifies the peer `node` if an earlier run of it had a higher incarnation number than its
    /// current run. Incarnation numbers must rise with each start, so the notice makes the peer
    /// restart with a higher number.
    fn report_higher_incarnation(&self, node: NodeId) {
        let Membership {
            cluster, control, ..
        } = &*self.membership;
        let positions = cluster
            .durability
            .read(|saved| saved.peer_positions.positions_of(node));
        let highest_incarnation = positions
            .data
            .into_iter()
            .chain(positions.control)
            .map(|recorded| recorded.incarnation)
            .max();

        if let Some(earlier_incarnation) = self
            .detector
            .higher_incarnation_of(node, highest_incarnation)
            && control
                .state()
                .node_understands_level(node, FormatLevel::FOUR)
        {
            cluster.send_notice(node, &Notice::EarlierIncarnation(earlier_incarnation));
        }
    }

    fn send_gossip(&mut self) {
        while let Some(MemberEffect::Send { to, bytes }) = self.detector.poll_effect() {
            // A failed send is ignored, because gossip repeats whatever is lost.
            let _send_result = self.peers.send(
                to,
                Lane::Gossip,
                &message::prepend_timestamp(self.membership.cluster.log_timestamp(), &bytes),
            );
        }
    }

    /// Adds the current members to the peer transport and to the failure detector, and forgets
    /// removed nodes.
    fn sync_members(&mut self) {
        let state = self.membership.control.view().state.clone();
        let local_node = self.membership.cluster.identity.node;
        let members: BTreeMap<NodeId, &Member> = state
            .members
            .iter()
            .filter(|(id, _)| **id != local_node && state.member(**id).is_some())
            .map(|(id, member)| (*id, member))
            .collect();

        for (id, member) in &members {
            self.peers.add_member(*id, member.addresses.clone());
            self.detector
                .add_peer(*id, MonotonicTime::now().as_millis());
        }

        self.forget_removed_nodes();
        self.update_links();
    }

    /// Forgets the nodes that the replicated cluster state marks as removed. A node that the state
    /// does not list at all stays connected: the local state may be outdated, and that node may be
    /// able to update it.
    fn forget_removed_nodes(&mut self) {
        let state = self.membership.control.view().state.clone();
        for node in self.peers.peer_ids() {
            if !state.was_removed(node) {
                continue;
            }

            self.detector
                .remove_peer(node, MonotonicTime::now().as_millis());
            // Keep the connection while the removed node is still a Raft voter, because this node
            // may need it to receive the log entry that changes the voters.
            if !self.membership.control.raft.is_voter(node) {
                self.peers.forget(node);
                // Also forget the peers that are not yet known as members. They may have been
                // trusted only because the removed node vouched for them.
                self.peers.forget_non_members();
            }
        }
    }

    fn update_links(&mut self) {
        for link in self.peers.links() {
            let state = self.membership.link_monitor.record_link(&link);
            if self.link_states.insert(link.node, state) != Some(state) {
                self.detector.set_connection_state(
                    link.node,
                    state,
                    MonotonicTime::now().as_millis(),
                );
            }
        }
    }

    fn handle_tick(&mut self, lag: Duration) {
        // A removed node can be forgotten only once it is no longer a voter. A change of voters
        // does not trigger `sync_members`, so check on each tick.
        self.forget_removed_nodes();
        self.peers
            .set_former_addresses(self.membership.former_addresses());

        self.detector
            .record_lag(time::millis(lag), MonotonicTime::now().as_millis());
        self.membership
            .timer_delays
            .lock()
            .observe(time::millis(MEMBERSHIP_CHECK_INTERVAL), time::millis(lag));

        let view = self.membership.control.view();
        let load_report = self.membership.cluster.local_load();
        let local_report = StatusReport {
            serving: self.membership.local_serving_status(),
            release: release::own().to_owned(),
            layout_version: view.state.layout.version,
            applied_index: view.index,
            load_percent: load_report.cpu_percent,
            requests_per_s: load_report.requests_per_s,
            disk: load_report.disk,
            handoff: load_report.handoff,
            durable_positions: self.membership.durability.durable_positions(),
            wall_ms: load_report.wall_ms,
            alarms: self
                .membership
                .cluster
                .local_alarms()
                .for_level(view.state.level().max(FormatLevel::of_release(
                    view.state.oldest_possible_release(),
                ))),
            // The state digests in `load_report` may be seconds old. Recompute only
            // `members_digest`, which changes most often.
            digests: load_report.digests.map(|digests| StateDigests {
                members_digest: digest_of_members(
                    &view.state,
                    &self.membership.cluster.live_nodes(),
                ),
                ..digests
            }),
        };

        if local_report != self.local_report {
            // The time in the load report may be seconds old, so send the current time. Peers
            // compare it with the message's arrival time to estimate this node's clock offset.
            self.detector.set_report(
                StatusReport {
                    wall_ms: WallTime::now().as_millis(),
                    ..local_report.clone()
                },
                MonotonicTime::now().as_millis(),
            );
            self.local_report = local_report;
        }

        self.reconcile_voters();
    }

    /// Adjusts the Raft voters to the current members. This runs in a separate task, because
    /// changing the voters is slow.
    fn reconcile_voters(&mut self) {
        if self.has_announced_stop
            || spare::skips_voter_changes()
            || self
                .voter_task
                .as_ref()
                .is_some_and(|voter_task| !voter_task.is_finished())
        {
            return;
        }

        let membership = self.membership.clone();
        self.voter_task = Some(worker::spawn("members, now and then", async move {
            let state = membership.control.state();
            let to_candidate = |member: &Member| Candidate {
                zone: member.zone.clone(),
                is_leaving: member.state == MemberState::Leaving,
            };
            let members = state
                .members
                .iter()
                .filter(|(id, _)| state.member(**id).is_some());
            let members = members
                .map(|(id, member)| (*id, to_candidate(member)))
                .collect();

            if let Err(error) = membership
                .control
                .raft
                .reconcile_membership(&members, &membership.cluster.live_nodes())
                .await
            {
                tracing::debug!(
                    reason = error.to_string(),
                    "the control group could not be changed yet"
                );
            }
        }));
    }

    /// Publishes the detector's view of the peers to the rest of the node.
    fn publish_peer_status(&mut self) {
        let peer_status: PeerStatuses = self
            .detector
            .view()
            .map(|(node, peer_state)| (node, peer_state.clone()))
            .collect();
        self.record_status_changes(&peer_status);
        self.membership.cluster.publish_peer_status(peer_status);
    }

    fn record_status_changes(&self, peer_status: &PeerStatuses) {
        let published_status = self.membership.cluster.peer_status();
        let mut status_history = self.membership.status_history.lock();
        status_history.retain(|node, _| peer_status.contains_key(node));

        for (node, peer_state) in peer_status {
            if published_status.get(node).is_some_and(|previous| {
                (previous.status, previous.reason) == (peer_state.status, peer_state.reason)
            }) {
                continue;
            }

            let changes = status_history.entry(*node).or_default();
            if changes.len() >= STATUS_CHANGES_MAX {
                changes.pop_front();
            }
            changes.push_back(StatusChange {
                status: peer_state.status,
                reason: peer_state.reason,
                changed_at: WallTime::now(),
            });
        }
    }
}
