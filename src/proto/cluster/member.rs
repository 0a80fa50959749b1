//! The failure detector tracks which nodes are alive, using SWIM from the crate `foca`. It does not
//! decide which nodes are members: those come from the cluster's Raft-replicated state, through
//! [`Membership::add_peer`].
//!
//! This module adds two things to SWIM. A *goodbye* announces a graceful shutdown. The local
//! *health score* measures how much this node's event loop lags.
//!
//! Every message carries the sender's gossip record, which holds its status report and any goodbye.
//! These records and SWIM's state determine the *view*: each peer's state as this node sees it.
//!
//! Invariants:
//! - A message is handled only after its cluster and sender are checked.
//! - After each input, the view is derived from the state of `foca`, never from its notifications.
//! - A node whose own process was paused suspects no peer because of that pause.
//!
//! Source: Das 2002 (SWIM); Dadgar 2018 (Lifeguard) for the local health.

use std::collections::{BTreeMap, VecDeque};
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use foca::{
    Config, Foca, Member, NoCustomBroadcast, Notification, PeriodicParams, PostcardCodec, Runtime,
    State, Timer,
};
use rand_core::SeedableRng;
use rand_xoshiro::SplitMix64;

use crate::cluster::member::clock::{Timers, jitter};
use crate::cluster::member::identity::SwimIdentity;
use crate::cluster::member::message::{Goodbye, GossipRecord, IgnoreReason, StatusReport};
use crate::cluster::member::view::{ConnectionState, PeerState, Status, ViewInputs};
use crate::cluster::time::ClockReportFilter;
use ringfort_base::backoff;
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_base::limits::{QUEUED_MEMBER_MESSAGES_MAX, SWIM_PACKET_BYTES_MAX};
use ringfort_base::time::millis;

mod clock;
mod identity;
pub mod message;
pub mod view;

#[cfg(test)]
mod tests;

/// The interval between probes. Each probe goes to the next peer.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// How long a direct probe waits before other peers are asked to probe indirectly. This timeout is
/// far above the round-trip time between data centres.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a suspect has to refute the suspicion. The effective timeout is this value times
/// `1 + health_score`, so a node whose event loop lags waits longer.
const SUSPICION_TIMEOUT: Duration = Duration::from_secs(3);
/// The worst local health score.
const HEALTH_SCORE_MAX: u8 = 7;
/// A lag of the event loop of at least this length worsens the health score.
const UNHEALTHY_LAG_MIN: Duration = Duration::from_millis(200);
/// A lag of at least this length counts as a pause of the process, and postpones all timers by the
/// lag.
const PAUSE_LAG_MIN: Duration = Duration::from_millis(500);
/// The health score improves by one point after this long without a lag.
const HEALTH_RECOVERY_INTERVAL: Duration = Duration::from_secs(5);
/// The initial and the longest wait between announcements to an unresponsive node. An announcement
/// is the SWIM message that establishes contact. It is retried indefinitely.
const ANNOUNCE_BACKOFF_MIN: Duration = Duration::from_secs(1);
const ANNOUNCE_BACKOFF_MAX: Duration = Duration::from_secs(8);
/// How often a leaving node repeats its goodbye, because the first may get lost.
const GOODBYE_INTERVAL: Duration = Duration::from_millis(100);
/// The longest interval between two calls of [`Membership::handle_timeout`].
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// How many peers are asked for an indirect probe.
const INDIRECT_PROBE_PEERS: NonZeroUsize = NonZeroUsize::new(3).unwrap();
/// How many times one membership update is gossiped. This is far more than an update needs to reach
/// every node, even in the largest cluster.
const TRANSMISSIONS_MAX: NonZeroU8 = NonZeroU8::new(10).unwrap();
const PACKET_BYTES: NonZeroUsize = NonZeroUsize::new(SWIM_PACKET_BYTES_MAX).unwrap();
/// How often pending updates are gossiped between probes.
const GOSSIP_INTERVAL: Duration = Duration::from_millis(200);
/// The wall clock counts as stepped only if it deviates from the expected time by more than this.
/// The tolerance covers the rounding of the wall clock and the monotonic clock to milliseconds.
const CLOCK_STEP_TOLERANCE_MS: u64 = 2;
/// The interval at which this node asks a peer for its whole member list.
const MEMBER_LIST_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberEffect {
    /// Send these bytes on the gossip connection. Delivery is not guaranteed.
    Send { to: NodeId, bytes: Vec<u8> },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MembershipConfig {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The node's incarnation number: a counter on disk that rises with every start.
    pub incarnation: u64,
    pub seed: u64,
}

/// The part of a member's state that `foca` does not track.
struct Peer {
    /// The peer's newest gossip record, and when it arrived.
    record: Option<(GossipRecord, u64)>,
    /// When the peer's last direct message arrived.
    last_message_ms: Option<u64>,
    /// The incarnation number in the peer's last direct message.
    reported_incarnation: Option<u64>,
    /// Filters the peer's reports of its wall clock.
    clock_filter: ClockReportFilter,
    connection: ConnectionState,
    /// When this node next announces itself to the peer, if the peer is unresponsive.
    next_announce_ms: u64,
    /// The wait that follows the next announcement.
    announce_backoff_ms: u64,
    state: PeerState,
}

/// Collects the packets and timers that `foca` emits.
#[derive(Default)]
struct SwimOutput {
    packets: Vec<(NodeId, Vec<u8>)>,
    timers: Vec<(Duration, Timer<SwimIdentity>)>,
}

impl Runtime<SwimIdentity> for SwimOutput {
    fn notify(&mut self, _notification: Notification<'_, SwimIdentity>) {
        // Notifications are ignored, because `update_view` reads the state of `foca` directly.
    }

    fn send_to(&mut self, to: SwimIdentity, data: &[u8]) {
        self.packets.push((to.node, data.to_vec()));
    }

    fn submit_after(&mut self, event: Timer<SwimIdentity>, delay: Duration) {
        self.timers.push((delay, event));
    }
}

type Swim = Foca<SwimIdentity, PostcardCodec, SplitMix64, NoCustomBroadcast>;

pub struct Membership {
    config: MembershipConfig,
    swim: Swim,
    swim_output: SwimOutput,
    timers: Timers,
    rng: SplitMix64,
    peers: BTreeMap<NodeId, Peer>,
    /// This node's gossip record, which every outgoing message carries.
    local_record: GossipRecord,
    /// The monotonic time at which the wall time in `local_record` was last updated.
    clock_read_at_ms: u64,
    effects: VecDeque<MemberEffect>,
    /// The local health score. 0 is healthy, and lags of the event loop raise it.
    health_score: u8,
    /// When the score next improves by a point.
    next_health_recovery_ms: u64,
    /// How many probe intervals to skip before the next probe.
    probes_to_skip: u8,
    next_tick_ms: u64,
    /// When this node next repeats its goodbye, or `None` if it is not leaving.
    next_goodbye_ms: Option<u64>,
    /// The paused gossip timer, and when it last fired. The timer is paused while there are no
    /// updates to gossip, so that it does not wake an idle node.
    paused_gossip: Option<(Timer<SwimIdentity>, u64)>,
}

impl Membership {
    /// Creates a detector without peers. Every `now_ms` must come from a monotonic clock.
    pub fn new(config: MembershipConfig, now_ms: u64) -> Self {
        let MembershipConfig {
            node,
            incarnation,
            seed,
            ..
        } = config;
        let identity = SwimIdentity {
            node,
            incarnation,
            rejoin_count: 0,
        };
        Self {
            config,
            swim: Foca::new(
                identity,
                swim_config(0),
                SplitMix64::seed_from_u64(seed),
                PostcardCodec,
            ),
            swim_output: SwimOutput::default(),
            timers: Timers::default(),
            rng: SplitMix64::seed_from_u64(!seed),
            peers: BTreeMap::new(),
            local_record: GossipRecord {
                incarnation,
                seq: 1,
                goodbye: None,
                report: StatusReport::default(),
            },
            clock_read_at_ms: now_ms,
            effects: VecDeque::new(),
            health_score: 0,
            next_health_recovery_ms: now_ms,
            probes_to_skip: 0,
            next_tick_ms: now_ms.saturating_add(millis(TICK_INTERVAL)),
            next_goodbye_ms: None,
            paused_gossip: None,
        }
    }

    /// Adds a member. This node announces itself to the member as long as the member is
    /// unresponsive.
    pub fn add_peer(&mut self, node: NodeId, now_ms: u64) {
        if node == self.config.node || self.peers.contains_key(&node) {
            return;
        }

        let announce_backoff_ms = millis(ANNOUNCE_BACKOFF_MIN);
        // The first announcement comes soon, with jitter.
        let next_announce_ms =
            now_ms.saturating_add(jitter(&mut self.rng, announce_backoff_ms / 2));
        let state = PeerState::without_contact(now_ms);
        let connection = ConnectionState::Unknown;

        self.peers.insert(
            node,
            Peer {
                record: None,
                last_message_ms: None,
                reported_incarnation: None,
                clock_filter: ClockReportFilter::default(),
                connection,
                next_announce_ms,
                announce_backoff_ms,
                state,
            },
        );
        self.update_view(now_ms);
    }

    /// Removes a member.
    pub fn remove_peer(&mut self, node: NodeId, now_ms: u64) {
        if self.peers.remove(&node).is_none() {
            return;
        }

        let identity = self
            .swim
            .iter_membership_state()
            .find(|member| member.id().node == node)
            .map(|member| *member.id());
        if let Some(identity) = identity {
            self.remove_identity(identity, true);
        }
        self.flush_swim_output(now_ms);
    }

    /// Handles a gossip message from an authenticated node. An error says why the message was
    /// ignored, and the caller need only count it.
    pub fn handle_message(
        &mut self,
        from: NodeId,
        bytes: &[u8],
        now_ms: u64,
    ) -> Result<(), IgnoreReason> {
        if from == self.config.node {
            return Err(IgnoreReason::DuplicateNodeId);
        }
        let Some(peer) = self.peers.get_mut(&from) else {
            return Err(IgnoreReason::UnknownSender);
        };

        let (mut record, packet) = message::decode(self.config.cluster, from, bytes)?;
        peer.last_message_ms = Some(now_ms);
        peer.reported_incarnation = Some(record.incarnation);

        // Messages can arrive out of order, so only a newer record replaces the stored record.
        let is_newer = |(stored, _): &(GossipRecord, u64)| {
            (record.incarnation, record.seq) > (stored.incarnation, stored.seq)
        };
        if peer.record.as_ref().is_none_or(is_newer) {
            let leaving_incarnation = record.goodbye.is_some().then_some(record.incarnation);
            let expected_wall_ms = peer.state.wall_ms(now_ms);
            record.report.wall_ms =
                peer.clock_filter
                    .estimate(expected_wall_ms, record.report.wall_ms, now_ms);
            peer.record = Some((record, now_ms));
            if let Some(incarnation) = leaving_incarnation {
                self.handle_goodbye(from, incarnation);
            }
        }

        let mut result = Ok(());
        // After its goodbye, this node drops SWIM packets so that it does not rejoin. It also drops
        // those of a peer whose release is too old, so that the peer sees this node as down.
        let is_unsupported = self
            .last_report_of(from)
            .is_some_and(StatusReport::is_unsupported);
        if !packet.is_empty() && self.local_record.goodbye.is_none() && !is_unsupported {
            result = self
                .swim
                .handle_data(packet, &mut self.swim_output)
                .map_err(|_error| IgnoreReason::Refused);
        }
        self.flush_swim_output(now_ms);
        result
    }

    /// Runs the timers that are due. A late call means that the operating system did not schedule
    /// this process in time, so the lag may worsen the health score.
    pub fn handle_timeout(&mut self, now_ms: u64) {
        let due_ms = self.poll_timeout().unwrap_or(now_ms);
        let lag_ms = now_ms.saturating_sub(due_ms);
        self.record_lag(lag_ms, now_ms);
        if lag_ms >= millis(PAUSE_LAG_MIN) {
            // Responses that arrived during the pause are still in the sockets. Postponing the
            // timers lets them be read before any peer is suspected.
            self.timers.postpone(lag_ms);
        }

        while let Some(timer) = self.timers.pop_due(now_ms) {
            self.handle_timer(timer, now_ms);
        }

        if now_ms >= self.next_tick_ms {
            self.next_tick_ms = now_ms.saturating_add(millis(TICK_INTERVAL));
            if self.health_score > 0 && now_ms >= self.next_health_recovery_ms {
                self.set_health_score(self.health_score - 1, now_ms);
            }
        }

        self.clear_overdue_suspicions(now_ms);
        self.announce_to_silent_peers(now_ms);
        self.send_goodbye_if_due(now_ms);
        self.flush_swim_output(now_ms);
    }

    fn handle_timer(&mut self, timer: Timer<SwimIdentity>, now_ms: u64) {
        if self.local_record.goodbye.is_some() {
            return;
        }

        if matches!(timer, Timer::ProbeRandomMember(_)) {
            if self.probes_to_skip > 0 {
                // `foca` evaluates a probe when it starts the next probe. So skipping an interval
                // also gives the previous probe's target more time to respond.
                self.probes_to_skip -= 1;
                self.timers
                    .add(now_ms.saturating_add(millis(PROBE_INTERVAL)), timer);
                return;
            }
            self.probes_to_skip = self.health_score;
        }

        if matches!(timer, Timer::PeriodicGossip(_)) && self.swim.updates_backlog() == 0 {
            // There is nothing to gossip, so pause this timer. Another gossip timer may already be
            // paused, because `foca` starts a new one when it reconnects. Fire that older timer,
            // because only `foca` can determine whether it is still valid.
            if let Some((displaced_timer, _)) = self.paused_gossip.replace((timer, now_ms)) {
                let _ignored: Result<_, _> = self
                    .swim
                    .handle_timer(displaced_timer, &mut self.swim_output);
            }
            return;
        }

        // An error can be ignored, because `foca` retries by itself.
        let _ignored: Result<_, _> = self.swim.handle_timer(timer, &mut self.swim_output);
        self.schedule_timers(now_ms);
    }

    pub fn poll_effect(&mut self) -> Option<MemberEffect> {
        self.effects.pop_front()
    }

    pub fn poll_timeout(&self) -> Option<u64> {
        // A leaving node sends no announcements.
        let next_announce_ms = if self.local_record.goodbye.is_none() {
            self.peers
                .values()
                .filter(|peer| !peer.state.is_active())
                .map(|peer| peer.next_announce_ms)
                .min()
        } else {
            None
        };

        [
            self.timers.next_due_ms(),
            next_announce_ms,
            self.next_goodbye_ms,
            Some(self.next_tick_ms),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns the status that a node last reported about itself.
    pub fn last_report_of(&self, node: NodeId) -> Option<&StatusReport> {
        self.peers
            .get(&node)?
            .record
            .as_ref()
            .map(|(record, _)| &record.report)
    }

    /// If the last message of `node` carried an outdated incarnation number, returns the highest
    /// known number. Such a node's messages are ignored until it restarts with a higher number.
    /// `stored_incarnation` is the highest number that the caller has on record for the node.
    pub fn higher_incarnation_of(
        &self,
        node: NodeId,
        stored_incarnation: Option<u64>,
    ) -> Option<u64> {
        let peer = self.peers.get(&node)?;
        let reported_incarnation = peer.reported_incarnation?;
        let identities = self
            .swim
            .iter_membership_state()
            .map(Member::id)
            .filter(|identity| identity.node == node);
        let recorded_incarnation = peer.record.as_ref().map(|(record, _)| record.incarnation);
        identities
            .map(|identity| identity.incarnation)
            .chain(recorded_incarnation)
            .chain(stored_incarnation)
            .max()
            .filter(|highest| *highest > reported_incarnation)
    }

    /// Sets the status that this node reports about itself. Changes that peers act on are sent at
    /// once. Other changes are piggybacked on later messages.
    pub fn set_report(&mut self, report: StatusReport, now_ms: u64) {
        self.advance_reported_time(now_ms);
        if self.local_record.report == report {
            return;
        }

        let old_report = &self.local_record.report;
        let has_clock_stepped =
            old_report.wall_ms.abs_diff(report.wall_ms) > CLOCK_STEP_TOLERANCE_MS;
        // Alarms are urgent because they may show that this node is impaired. Peers then take over
        // its work.
        let is_urgent = has_clock_stepped
            || old_report.serving != report.serving
            || old_report.release != report.release
            || old_report.alarms != report.alarms;
        self.local_record.report = report;
        self.local_record.seq += 1;

        if is_urgent {
            self.broadcast_record(now_ms);
        }
        self.flush_swim_output(now_ms);
    }

    /// Advances the wall time in this node's record to the present. The field must be current in
    /// every message, because peers take it as this node's time at the message's arrival.
    fn advance_reported_time(&mut self, now_ms: u64) {
        let wall_ms = &mut self.local_record.report.wall_ms;
        if *wall_ms > 0 {
            *wall_ms = wall_ms.saturating_add(now_ms.saturating_sub(self.clock_read_at_ms));
        }
        self.clock_read_at_ms = self.clock_read_at_ms.max(now_ms);
    }

    /// Starts a graceful shutdown. This node keeps sending goodbyes through [`Self::poll_effect`],
    /// and ignores all further SWIM packets.
    pub fn leave(&mut self, goodbye: Goodbye, now_ms: u64) {
        if self.local_record.goodbye.is_some() {
            return;
        }

        self.local_record.goodbye = Some(goodbye);
        self.local_record.seq += 1;
        self.next_goodbye_ms = Some(now_ms);
        self.send_goodbye_if_due(now_ms);
        self.flush_swim_output(now_ms);
    }

    /// Repeats the goodbye to every peer. The leave function of `foca` is not used, because it
    /// gossips that this node is down. If that gossip arrived before the goodbye, a peer would
    /// consider this node failed.
    fn send_goodbye_if_due(&mut self, now_ms: u64) {
        if self.next_goodbye_ms.is_some_and(|due_ms| due_ms <= now_ms) {
            self.next_goodbye_ms = Some(now_ms.saturating_add(millis(GOODBYE_INTERVAL)));
            self.broadcast_record(now_ms);
        }
    }

    /// Stops probing a node that sent a goodbye, without gossiping that it is down.
    fn handle_goodbye(&mut self, node: NodeId, incarnation: u64) {
        let is_same_incarnation = |member: &&Member<SwimIdentity>| {
            member.id().node == node && member.id().incarnation == incarnation
        };

        let identity = self
            .swim
            .iter_members()
            .find(is_same_incarnation)
            .map(|member| *member.id());
        if let Some(identity) = identity {
            let down_update = std::iter::once(Member::down(identity));
            let _ignored: Result<_, _> =
                self.swim
                    .apply_many(down_update, false, &mut self.swim_output);
        }
    }

    /// Records the lag of one iteration of the event loop, which may worsen the health score. An
    /// unhealthy node probes less often, and waits longer before it declares a suspect down.
    pub fn record_lag(&mut self, lag_ms: u64, now_ms: u64) {
        if lag_ms < millis(UNHEALTHY_LAG_MIN) {
            return;
        }

        let was_healthy = self.health_score == 0;
        let penalty_points = if lag_ms >= millis(PAUSE_LAG_MIN) {
            2
        } else {
            1
        };
        self.set_health_score(
            self.health_score
                .saturating_add(penalty_points)
                .min(HEALTH_SCORE_MAX),
            now_ms,
        );
        if was_healthy {
            // Only the first lag of a healthy node postpones the next probe. If every lag did,
            // repeated lags could postpone the probe for ever.
            self.probes_to_skip = self.health_score;
        }
    }

    /// The local health score; 0 is healthy.
    pub fn health_score(&self) -> u8 {
        self.health_score
    }

    fn set_health_score(&mut self, health_score: u8, now_ms: u64) {
        self.health_score = health_score;
        self.next_health_recovery_ms = now_ms.saturating_add(millis(HEALTH_RECOVERY_INTERVAL));
        self.probes_to_skip = self.probes_to_skip.min(health_score);
        // This cannot fail: `foca` rejects only a change of its timer periods, which are constant.
        let _infallible: Result<(), _> = self.swim.set_config(swim_config(health_score));
    }

    /// Records the state of the connection to a peer. A new connection triggers an announcement.
    pub fn set_connection_state(&mut self, node: NodeId, connection: ConnectionState, now_ms: u64) {
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };

        if connection == ConnectionState::Good && peer.connection != ConnectionState::Good {
            (peer.next_announce_ms, peer.announce_backoff_ms) =
                (now_ms, millis(ANNOUNCE_BACKOFF_MIN));
        }
        peer.connection = connection;
        self.update_view(now_ms);
    }

    /// Returns this node's view of every other member.
    pub fn view(&self) -> impl Iterator<Item = (NodeId, &PeerState)> {
        self.peers.iter().map(|(node, peer)| (*node, &peer.state))
    }

    pub fn peer_state(&self, node: NodeId) -> Option<&PeerState> {
        self.peers.get(&node).map(|peer| &peer.state)
    }

    /// Announces this node to each unresponsive peer whose backoff has elapsed.
    fn announce_to_silent_peers(&mut self, now_ms: u64) {
        if self.local_record.goodbye.is_some() {
            return;
        }

        let mut due_nodes = Vec::new();

        for (node, peer) in &mut self.peers {
            if !peer.state.is_active() && peer.next_announce_ms <= now_ms {
                peer.next_announce_ms =
                    now_ms.saturating_add(jitter(&mut self.rng, peer.announce_backoff_ms).max(1));
                peer.announce_backoff_ms =
                    backoff::doubled_ms(peer.announce_backoff_ms, 1, millis(ANNOUNCE_BACKOFF_MAX));
                due_nodes.push(*node);
            }
        }

        for node in due_nodes {
            let _ignored: Result<_, _> = self
                .swim
                .announce(SwimIdentity::any_incarnation(node), &mut self.swim_output);
        }
    }

    /// Marks a suspect as alive if its suspicion timeout expired long ago, and it has sent a
    /// message since. A silent suspect is left to the next probe.
    ///
    /// This is needed because `foca` drops its suspicion timers when this node is declared down and
    /// rejoins. A peer that never learned of the suspicion would then stay suspect for ever.
    fn clear_overdue_suspicions(&mut self, now_ms: u64) {
        let suspicion_timeout_ms = millis(SUSPICION_TIMEOUT * (1 + u32::from(self.health_score)));
        let is_overdue_but_alive = |peer: &Peer| {
            let deadline_ms = peer
                .state
                .status_since_ms
                .saturating_add(suspicion_timeout_ms);
            peer.state.status == Status::Suspect
                && now_ms >= deadline_ms.saturating_add(millis(SUSPICION_TIMEOUT))
                && peer
                    .last_message_ms
                    .is_some_and(|last_message_ms| last_message_ms > deadline_ms)
        };

        let suspects = self
            .swim
            .iter_membership_state()
            .filter(|member| member.state() == State::Suspect);
        let suspects = suspects.filter(|member| {
            self.peers
                .get(&member.id().node)
                .is_some_and(is_overdue_but_alive)
        });
        let cleared_suspects: Vec<(SwimIdentity, u16)> = suspects
            .map(|member| (*member.id(), member.incarnation()))
            .collect();

        for (identity, incarnation) in cleared_suspects {
            self.remove_identity(identity, false);
            let alive_update = std::iter::once(Member::new(identity, incarnation, State::Alive));
            let _ignored: Result<_, _> =
                self.swim
                    .apply_many(alive_update, false, &mut self.swim_output);
        }
    }

    /// Removes an identity from `foca` completely.
    fn remove_identity(&mut self, identity: SwimIdentity, should_broadcast: bool) {
        let down_update = std::iter::once(Member::down(identity));
        let _ignored: Result<_, _> =
            self.swim
                .apply_many(down_update, should_broadcast, &mut self.swim_output);
        let _ignored: Result<_, _> = self
            .swim
            .handle_timer(Timer::RemoveDown(identity), &mut self.swim_output);
    }

    /// Sends this node's gossip record to every member.
    fn broadcast_record(&mut self, now_ms: u64) {
        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        for to in peers {
            self.send(to, &[], now_ms);
        }
    }

    fn send(&mut self, to: NodeId, packet: &[u8], now_ms: u64) {
        // `foca` may still know a node that is no longer a member.
        if !self.peers.contains_key(&to) {
            return;
        }
        if self.effects.len() >= QUEUED_MEMBER_MESSAGES_MAX {
            self.effects.pop_front();
        }

        self.advance_reported_time(now_ms);
        let bytes = message::encode(self.config.cluster, &self.local_record, packet);
        self.effects.push_back(MemberEffect::Send { to, bytes });
    }

    fn schedule_timers(&mut self, now_ms: u64) {
        for (delay, timer) in std::mem::take(&mut self.swim_output.timers) {
            self.timers.add(now_ms.saturating_add(millis(delay)), timer);
        }
    }

    /// Schedules the timers and sends the packets that `foca` has emitted, then updates the view.
    fn flush_swim_output(&mut self, now_ms: u64) {
        // Once there are updates to gossip, resume the gossip timer on its original schedule.
        if self.swim.updates_backlog() > 0
            && let Some((timer, fired_ms)) = self.paused_gossip.take()
        {
            let period_ms = millis(GOSSIP_INTERVAL);
            self.timers.add(
                now_ms + period_ms - now_ms.saturating_sub(fired_ms) % period_ms,
                timer,
            );
        }
        self.schedule_timers(now_ms);
        for (to, packet) in std::mem::take(&mut self.swim_output.packets) {
            self.send(to, &packet, now_ms);
        }
        self.update_view(now_ms);
    }

    /// Derives the view of each peer from the state of `foca` and the peer's last record.
    fn update_view(&mut self, now_ms: u64) {
        let swim_states: BTreeMap<NodeId, (SwimIdentity, State)> = self
            .swim
            .iter_membership_state()
            .map(|member| (member.id().node, (*member.id(), member.state())))
            .collect();

        for (node, peer) in &mut self.peers {
            let swim_state = swim_states.get(node).copied();
            let record = peer
                .record
                .as_ref()
                .map(|(record, reported_ms)| (record, *reported_ms));
            let was_active = peer.state.is_active();
            peer.state = ViewInputs {
                swim_state,
                record,
                connection: peer.connection,
                now_ms,
            }
            .next_state(&peer.state);

            if was_active && !peer.state.is_active() {
                peer.announce_backoff_ms = millis(ANNOUNCE_BACKOFF_MIN);
                peer.next_announce_ms =
                    now_ms.saturating_add(jitter(&mut self.rng, peer.announce_backoff_ms));
            }
        }
    }
}

/// Returns the settings of `foca` for a health score. The periods are fixed, because `foca` rejects
/// changing them while it runs.
fn swim_config(health_score: u8) -> Config {
    let periodic = |interval, peer_count| {
        Some(PeriodicParams {
            frequency: interval,
            num_members: peer_count,
        })
    };
    Config {
        probe_period: PROBE_INTERVAL,
        probe_rtt: PROBE_TIMEOUT,
        num_indirect_probes: INDIRECT_PROBE_PEERS,
        max_transmissions: TRANSMISSIONS_MAX,
        suspect_to_down_after: SUSPICION_TIMEOUT * (1 + u32::from(health_score)),
        // Keep the entry of a dead node for ever, so that a peer's gossip cannot revive an old
        // incarnation.
        remove_down_after: None,
        max_packet_size: PACKET_BYTES,
        notify_down_members: true,
        periodic_announce: periodic(MEMBER_LIST_INTERVAL, NonZeroUsize::MIN),
        // `announce_to_silent_peers` replaces this feature, and works even when `foca` knows no
        // members.
        periodic_announce_to_down_members: None,
        periodic_gossip: periodic(GOSSIP_INTERVAL, INDIRECT_PROBE_PEERS),
    }
}
