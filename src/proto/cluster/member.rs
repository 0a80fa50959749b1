//! The failure detector tracks which nodes are alive, using SWIM from the crate `foca`. It owns
//! suspicion, goodbyes, local health and the resulting view. The member list comes from the control
//! state through [`Membership::know`]. Ownership of data is decided elsewhere.
//!
//! Invariants:
//! - A message is handled only after its cluster and sender are checked.
//! - The view derives from the protocol's state after each input, never from its notifications.
//! - A node that was paused suspects no peer because of that pause.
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
use crate::cluster::member::identity::Id;
use crate::cluster::member::message::{Goodbye, GossipRecord, Ignored, News};
use crate::cluster::member::view::{Link, PeerState, Status, ViewInputs};
use crate::cluster::time::ReportFilter;
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_base::limits::{MEMBER_MESSAGES_WAITING_MAX, SWIM_PACKET_BYTES};
use ringfort_base::time::millis;

mod clock;
mod identity;
pub mod message;
pub mod view;

#[cfg(test)]
mod tests;

/// How often a node probes one peer. It probes the peers in turn.
const PROBE_EVERY: Duration = Duration::from_millis(500);
/// A direct probe has this long before indirect ones follow. It is far above a round trip between
/// sites.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a suspect has to refute the suspicion. Each point of the observer's health score adds
/// the same again.
const SUSPICION: Duration = Duration::from_secs(3);
/// The worst local health score.
const HEALTH_SCORE_MAX: u8 = 7;
/// A lag of the event loop of at least this length worsens the health score.
const LAG_UNHEALTHY: Duration = Duration::from_millis(200);
/// A lag of at least this length counts as a pause, and all timers are postponed by it.
const LAG_PAUSE: Duration = Duration::from_millis(500);
/// The healthy time that removes one point from the score.
const HEALTH_RECOVERY: Duration = Duration::from_secs(5);
/// The first and the longest wait between announcements to a silent node. They never stop.
const ANNOUNCE_BACKOFF_MIN: Duration = Duration::from_secs(1);
const ANNOUNCE_BACKOFF_MAX: Duration = Duration::from_secs(8);
/// How often a leaving node repeats its goodbye, because the first may get lost.
const GOODBYE_EVERY: Duration = Duration::from_millis(100);
/// The longest interval between two calls of [`Membership::handle_timeout`].
const TICK_EVERY: Duration = Duration::from_secs(1);

/// Peers that are asked for an indirect probe.
const INDIRECT_PROBES: NonZeroUsize = NonZeroUsize::new(3).unwrap();
/// How often one update is passed on: several times what the largest cluster needs.
const TRANSMISSIONS_MAX: NonZeroU8 = NonZeroU8::new(10).unwrap();
const PACKET_BYTES: NonZeroUsize = NonZeroUsize::new(SWIM_PACKET_BYTES).unwrap();
/// How often pending updates are gossiped between probes.
const GOSSIP_EVERY: Duration = Duration::from_millis(200);
/// A reading of the wall clock that differs by more from the previous one plus the elapsed time is
/// a step. Both clocks are rounded to milliseconds.
const CLOCK_ROUNDING_MS: u64 = 2;
/// How often a peer is asked for its whole member list.
const MEMBER_LIST_EVERY: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberEffect {
    /// Send this on the gossip lane. It may get lost.
    Send { to: NodeId, bytes: Vec<u8> },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Setup {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// A counter on disk that rises with every start.
    pub start: u64,
    pub seed: u64,
}

/// The state of a member that `foca` does not track.
struct Peer {
    /// The peer's newest record, and when it arrived.
    record: Option<(GossipRecord, u64)>,
    /// When the peer's last direct message arrived.
    last_message_ms: Option<u64>,
    /// The start number in that message.
    reported_start: Option<u64>,
    clock: ReportFilter,
    link: Link,
    /// When the next announcement to the peer is due, and the backoff after that one.
    next_announce_ms: u64,
    announce_backoff_ms: u64,
    seen: PeerState,
}

/// Collects the packets and timers that `foca` emits.
#[derive(Default)]
struct SwimOutput {
    packets: Vec<(NodeId, Vec<u8>)>,
    timers: Vec<(Duration, Timer<Id>)>,
}

impl Runtime<Id> for SwimOutput {
    fn notify(&mut self, _notification: Notification<'_, Id>) {
        // The view is derived from the state.
    }

    fn send_to(&mut self, to: Id, data: &[u8]) {
        self.packets.push((to.node, data.to_vec()));
    }

    fn submit_after(&mut self, event: Timer<Id>, after: Duration) {
        self.timers.push((after, event));
    }
}

type Swim = Foca<Id, PostcardCodec, SplitMix64, NoCustomBroadcast>;

pub struct Membership {
    setup: Setup,
    swim: Swim,
    output: SwimOutput,
    timers: Timers,
    rng: SplitMix64,
    peers: BTreeMap<NodeId, Peer>,
    record: GossipRecord,
    /// The steady time at which the wall clock in `record` was right.
    clock_read_ms: u64,
    effects: VecDeque<MemberEffect>,
    score: u8,
    /// When the score next improves by a point.
    recovers_ms: u64,
    /// Probe periods to skip before the next probe.
    probes_to_skip: u8,
    next_tick_ms: u64,
    /// While the node is leaving, when it repeats its goodbye.
    goodbye_ms: Option<u64>,
    /// The timer for gossip while there are no updates to pass on, and when it last fired. It would
    /// only wake an idle node.
    paused_gossip: Option<(Timer<Id>, u64)>,
}

impl Membership {
    /// Creates a detector without peers. Every `now_ms` must come from a steady clock.
    pub fn new(setup: Setup, now_ms: u64) -> Self {
        let Setup {
            node, start, seed, ..
        } = setup;
        let id = Id {
            node,
            start,
            bump: 0,
        };
        Self {
            setup,
            swim: Foca::new(
                id,
                config(0),
                SplitMix64::seed_from_u64(seed),
                PostcardCodec,
            ),
            output: SwimOutput::default(),
            timers: Timers::default(),
            rng: SplitMix64::seed_from_u64(!seed),
            peers: BTreeMap::new(),
            record: GossipRecord {
                start,
                seq: 1,
                goodbye: None,
                news: News::default(),
            },
            clock_read_ms: now_ms,
            effects: VecDeque::new(),
            score: 0,
            recovers_ms: now_ms,
            probes_to_skip: 0,
            next_tick_ms: now_ms.saturating_add(millis(TICK_EVERY)),
            goodbye_ms: None,
            paused_gossip: None,
        }
    }

    /// Adds a member. This node announces itself to the member whenever that is silent.
    pub fn know(&mut self, node: NodeId, now_ms: u64) {
        if node == self.setup.node || self.peers.contains_key(&node) {
            return;
        }

        let announce_backoff_ms = millis(ANNOUNCE_BACKOFF_MIN);
        // The first announcement comes soon, with jitter.
        let next_announce_ms =
            now_ms.saturating_add(jitter(&mut self.rng, announce_backoff_ms / 2));
        let seen = PeerState::without_contact(now_ms);
        let link = Link::Unknown;

        self.peers.insert(
            node,
            Peer {
                record: None,
                last_message_ms: None,
                reported_start: None,
                clock: ReportFilter::default(),
                link,
                next_announce_ms,
                announce_backoff_ms,
                seen,
            },
        );
        self.update_view(now_ms);
    }

    /// Removes a member.
    pub fn forget(&mut self, node: NodeId, now_ms: u64) {
        if self.peers.remove(&node).is_none() {
            return;
        }

        let id = self
            .swim
            .iter_membership_state()
            .find(|member| member.id().node == node)
            .map(|member| *member.id());
        if let Some(id) = id {
            self.remove_identity(id, true);
        }
        self.flush(now_ms);
    }

    /// Handles a gossip message from an authenticated node. The caller only counts an error.
    pub fn handle_message(
        &mut self,
        from: NodeId,
        bytes: &[u8],
        now_ms: u64,
    ) -> Result<(), Ignored> {
        if from == self.setup.node {
            return Err(Ignored::Twin);
        }
        let Some(peer) = self.peers.get_mut(&from) else {
            return Err(Ignored::Stranger);
        };

        let (mut record, packet) = message::decode(self.setup.cluster, from, bytes)?;
        peer.last_message_ms = Some(now_ms);
        peer.reported_start = Some(record.start);

        // Messages can arrive out of order, so only a newer record replaces the known one.
        let is_newer = |(known, _): &(GossipRecord, u64)| {
            (record.start, record.seq) > (known.start, known.seq)
        };
        if peer.record.as_ref().is_none_or(is_newer) {
            let goodbye_start = record.goodbye.is_some().then_some(record.start);
            let expected_ms = peer.seen.wall_ms(now_ms);
            record.news.wall_ms = peer
                .clock
                .estimate(expected_ms, record.news.wall_ms, now_ms);
            peer.record = Some((record, now_ms));
            if let Some(start) = goodbye_start {
                self.handle_goodbye(from, start);
            }
        }

        let mut result = Ok(());
        // After its goodbye, this node must not rejoin the protocol. Packets of an unsupported peer
        // are dropped, so that the peer sees this node as down.
        let is_unsupported = self.news_of(from).is_some_and(News::is_unsupported);
        if !packet.is_empty() && self.record.goodbye.is_none() && !is_unsupported {
            result = self
                .swim
                .handle_data(packet, &mut self.output)
                .map_err(|_error| Ignored::Refused);
        }
        self.flush(now_ms);
        result
    }

    /// Runs the timers that are due. A late call means that this node was not scheduled, so the
    /// health score is updated first.
    pub fn handle_timeout(&mut self, now_ms: u64) {
        let due_ms = self.poll_timeout().unwrap_or(now_ms);
        let late_ms = now_ms.saturating_sub(due_ms);
        self.health(late_ms, now_ms);
        if late_ms >= millis(LAG_PAUSE) {
            // Responses that arrived during the pause are still in the sockets. No peer may be
            // suspected before they are read.
            self.timers.postpone(late_ms);
        }

        while let Some(timer) = self.timers.pop(now_ms) {
            self.handle_timer(timer, now_ms);
        }

        if now_ms >= self.next_tick_ms {
            self.next_tick_ms = now_ms.saturating_add(millis(TICK_EVERY));
            if self.score > 0 && now_ms >= self.recovers_ms {
                self.set_score(self.score - 1, now_ms);
            }
        }

        self.clear_overdue_suspicions(now_ms);
        self.announce_to_silent_peers(now_ms);
        self.send_goodbye_if_due(now_ms);
        self.flush(now_ms);
    }

    fn handle_timer(&mut self, timer: Timer<Id>, now_ms: u64) {
        if self.record.goodbye.is_some() {
            return;
        }

        if matches!(timer, Timer::ProbeRandomMember(_)) {
            if self.probes_to_skip > 0 {
                // The next probe also evaluates the previous one, so bad health delays both.
                self.probes_to_skip -= 1;
                self.timers
                    .add(now_ms.saturating_add(millis(PROBE_EVERY)), timer);
                return;
            }
            self.probes_to_skip = self.score;
        }

        if matches!(timer, Timer::PeriodicGossip(_)) && self.swim.updates_backlog() == 0 {
            // `foca` starts another timer when it reconnects, and only `foca` knows which of the
            // two counts.
            if let Some((other, _)) = self.paused_gossip.replace((timer, now_ms)) {
                let _ignored: Result<_, _> = self.swim.handle_timer(other, &mut self.output);
            }
            return;
        }

        // `foca` retries by itself.
        let _ignored: Result<_, _> = self.swim.handle_timer(timer, &mut self.output);
        self.schedule_timers(now_ms);
    }

    pub fn poll_effect(&mut self) -> Option<MemberEffect> {
        self.effects.pop_front()
    }

    pub fn poll_timeout(&self) -> Option<u64> {
        // A leaving node sends no announcements.
        let announce_ms = if self.record.goodbye.is_none() {
            self.peers
                .values()
                .filter(|peer| !peer.seen.is_active())
                .map(|peer| peer.next_announce_ms)
                .min()
        } else {
            None
        };

        [
            self.timers.next_ms(),
            announce_ms,
            self.goodbye_ms,
            Some(self.next_tick_ms),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns a node's last report on itself.
    pub fn news_of(&self, node: NodeId) -> Option<&News> {
        self.peers
            .get(&node)?
            .record
            .as_ref()
            .map(|(record, _)| &record.news)
    }

    /// The highest known start number of a node, if its last message had a lower one. Such messages
    /// are ignored for ever, so the node must start again with a higher number. `remembered` is one
    /// that the caller knows.
    pub fn higher_start_of(&self, node: NodeId, remembered: Option<u64>) -> Option<u64> {
        let peer = self.peers.get(&node)?;
        let reported = peer.reported_start?;
        let ids = self
            .swim
            .iter_membership_state()
            .map(Member::id)
            .filter(|id| id.node == node);
        let recorded = peer.record.as_ref().map(|(record, _)| record.start);
        ids.map(|id| id.start)
            .chain(recorded)
            .chain(remembered)
            .max()
            .filter(|known| *known > reported)
    }

    /// Sets this node's report on itself. Changes that peers act on are sent at once; the rest goes
    /// with later messages.
    pub fn set_report(&mut self, news: News, now_ms: u64) {
        self.advance_clock(now_ms);
        if self.record.news == news {
            return;
        }

        let old = &self.record.news;
        let has_clock_stepped = old.wall_ms.abs_diff(news.wall_ms) > CLOCK_ROUNDING_MS;
        // Peers take over the work of a node whose alarms say that it is impaired.
        let is_urgent = has_clock_stepped
            || old.serving != news.serving
            || old.release != news.release
            || old.alarms != news.alarms;
        self.record.news = news;
        self.record.seq += 1;

        if is_urgent {
            self.broadcast_record(now_ms);
        }
        self.flush(now_ms);
    }

    /// Moves the reported wall clock to the present, because peers take it for the time of the
    /// message's arrival.
    fn advance_clock(&mut self, now_ms: u64) {
        let wall_ms = &mut self.record.news.wall_ms;
        if *wall_ms > 0 {
            *wall_ms = wall_ms.saturating_add(now_ms.saturating_sub(self.clock_read_ms));
        }
        self.clock_read_ms = self.clock_read_ms.max(now_ms);
    }

    /// Starts an orderly exit. The goodbyes appear as effects, and the protocol ignores all further
    /// packets.
    pub fn leave(&mut self, goodbye: Goodbye, now_ms: u64) {
        if self.record.goodbye.is_some() {
            return;
        }

        self.record.goodbye = Some(goodbye);
        self.record.seq += 1;
        self.goodbye_ms = Some(now_ms);
        self.send_goodbye_if_due(now_ms);
        self.flush(now_ms);
    }

    /// Repeats the goodbye to every peer. `foca`'s own way to leave gossips that the node is down,
    /// and a peer that received this before the goodbye would consider the node failed.
    fn send_goodbye_if_due(&mut self, now_ms: u64) {
        if self.goodbye_ms.is_some_and(|due_ms| due_ms <= now_ms) {
            self.goodbye_ms = Some(now_ms.saturating_add(millis(GOODBYE_EVERY)));
            self.broadcast_record(now_ms);
        }
    }

    /// Stops probing a node that sent a goodbye, without gossiping that it is down.
    fn handle_goodbye(&mut self, node: NodeId, start: u64) {
        let is_same_run =
            |member: &&Member<Id>| member.id().node == node && member.id().start == start;

        let id = self
            .swim
            .iter_members()
            .find(is_same_run)
            .map(|member| *member.id());
        if let Some(id) = id {
            let down = std::iter::once(Member::down(id));
            let _ignored: Result<_, _> = self.swim.apply_many(down, false, &mut self.output);
        }
    }

    /// Records the lag of one iteration of the event loop. In bad health a node gives peers more
    /// time and probes less often.
    pub fn health(&mut self, lag_ms: u64, now_ms: u64) {
        if lag_ms < millis(LAG_UNHEALTHY) {
            return;
        }

        let was_healthy = self.score == 0;
        let points = if lag_ms >= millis(LAG_PAUSE) { 2 } else { 1 };
        self.set_score(
            self.score.saturating_add(points).min(HEALTH_SCORE_MAX),
            now_ms,
        );
        if was_healthy {
            // Only the first lag postpones the next probe, or it might never run.
            self.probes_to_skip = self.score;
        }
    }

    /// The local health score; 0 is healthy.
    pub fn score(&self) -> u8 {
        self.score
    }

    fn set_score(&mut self, score: u8, now_ms: u64) {
        self.score = score;
        self.recovers_ms = now_ms.saturating_add(millis(HEALTH_RECOVERY));
        self.probes_to_skip = self.probes_to_skip.min(score);
        // This cannot fail, because the periods stay the same.
        let _infallible: Result<(), _> = self.swim.set_config(config(score));
    }

    /// Records the state of the connection to a peer. A new connection triggers an announcement.
    pub fn link(&mut self, node: NodeId, link: Link, now_ms: u64) {
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };

        if link == Link::Good && peer.link != Link::Good {
            (peer.next_announce_ms, peer.announce_backoff_ms) =
                (now_ms, millis(ANNOUNCE_BACKOFF_MIN));
        }
        peer.link = link;
        self.update_view(now_ms);
    }

    /// Returns this node's view of every other member.
    pub fn view(&self) -> impl Iterator<Item = (NodeId, &PeerState)> {
        self.peers.iter().map(|(node, peer)| (*node, &peer.seen))
    }

    pub fn seen(&self, node: NodeId) -> Option<&PeerState> {
        self.peers.get(&node).map(|peer| &peer.seen)
    }

    /// Announces this node to the silent peers that are due.
    fn announce_to_silent_peers(&mut self, now_ms: u64) {
        if self.record.goodbye.is_some() {
            return;
        }

        let mut due_nodes = Vec::new();

        for (node, peer) in &mut self.peers {
            if !peer.seen.is_active() && peer.next_announce_ms <= now_ms {
                peer.next_announce_ms =
                    now_ms.saturating_add(jitter(&mut self.rng, peer.announce_backoff_ms).max(1));
                peer.announce_backoff_ms =
                    (peer.announce_backoff_ms * 2).min(millis(ANNOUNCE_BACKOFF_MAX));
                due_nodes.push(*node);
            }
        }

        for node in due_nodes {
            let _ignored: Result<_, _> = self.swim.announce(Id::any_run(node), &mut self.output);
        }
    }

    /// Clears suspicions that never ended. `foca` drops a suspicion's timer when it renews its own
    /// identity, and a suspect can refute only a suspicion that has reached it. An overdue suspect
    /// whose last message arrived after the deadline is alive. A silent one is probed again later,
    /// and suspected anew.
    fn clear_overdue_suspicions(&mut self, now_ms: u64) {
        let suspicion_timeout_ms = millis(SUSPICION * (1 + u32::from(self.score)));
        let is_alive = |peer: &Peer| {
            let deadline_ms = peer.seen.since_ms.saturating_add(suspicion_timeout_ms);
            peer.seen.status == Status::Suspect
                && now_ms >= deadline_ms.saturating_add(millis(SUSPICION))
                && peer
                    .last_message_ms
                    .is_some_and(|last_message_ms| last_message_ms > deadline_ms)
        };

        let suspects = self
            .swim
            .iter_membership_state()
            .filter(|member| member.state() == State::Suspect);
        let suspects =
            suspects.filter(|member| self.peers.get(&member.id().node).is_some_and(is_alive));
        let cleared: Vec<(Id, u16)> = suspects
            .map(|member| (*member.id(), member.incarnation()))
            .collect();

        for (id, incarnation) in cleared {
            self.remove_identity(id, false);
            let alive = std::iter::once(Member::new(id, incarnation, State::Alive));
            let _ignored: Result<_, _> = self.swim.apply_many(alive, false, &mut self.output);
        }
    }

    /// Removes an identity from `foca` completely.
    fn remove_identity(&mut self, id: Id, should_broadcast: bool) {
        let down = std::iter::once(Member::down(id));
        let _ignored: Result<_, _> = self
            .swim
            .apply_many(down, should_broadcast, &mut self.output);
        let _ignored: Result<_, _> = self
            .swim
            .handle_timer(Timer::RemoveDown(id), &mut self.output);
    }

    /// Sends this node's report to every member.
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
        if self.effects.len() >= MEMBER_MESSAGES_WAITING_MAX {
            self.effects.pop_front();
        }

        self.advance_clock(now_ms);
        let bytes = message::encode(self.setup.cluster, &self.record, packet);
        self.effects.push_back(MemberEffect::Send { to, bytes });
    }

    fn schedule_timers(&mut self, now_ms: u64) {
        for (after, timer) in std::mem::take(&mut self.output.timers) {
            self.timers.add(now_ms.saturating_add(millis(after)), timer);
        }
    }

    fn flush(&mut self, now_ms: u64) {
        // Gossip resumes in its original rhythm once there are updates to pass on.
        if self.swim.updates_backlog() > 0
            && let Some((timer, fired_ms)) = self.paused_gossip.take()
        {
            let period_ms = millis(GOSSIP_EVERY);
            self.timers.add(
                now_ms + period_ms - now_ms.saturating_sub(fired_ms) % period_ms,
                timer,
            );
        }
        self.schedule_timers(now_ms);
        for (to, packet) in std::mem::take(&mut self.output.packets) {
            self.send(to, &packet, now_ms);
        }
        self.update_view(now_ms);
    }

    /// Derives the view of each peer from the state of `foca` and the peer's last record.
    fn update_view(&mut self, now_ms: u64) {
        let states: BTreeMap<NodeId, (Id, State)> = self
            .swim
            .iter_membership_state()
            .map(|member| (member.id().node, (*member.id(), member.state())))
            .collect();

        for (node, peer) in &mut self.peers {
            let swim_state = states.get(node).copied();
            let record = peer
                .record
                .as_ref()
                .map(|(record, reported_ms)| (record, *reported_ms));
            let was_active = peer.seen.is_active();
            peer.seen = ViewInputs {
                swim_state,
                record,
                link: peer.link,
                now_ms,
            }
            .after(&peer.seen);

            if was_active && !peer.seen.is_active() {
                peer.announce_backoff_ms = millis(ANNOUNCE_BACKOFF_MIN);
                peer.next_announce_ms =
                    now_ms.saturating_add(jitter(&mut self.rng, peer.announce_backoff_ms));
            }
        }
    }
}

/// Returns the settings of `foca` for a health score. The periods are fixed, because `foca` rejects
/// changing them while it runs.
fn config(score: u8) -> Config {
    let periodic = |every, members| {
        Some(PeriodicParams {
            frequency: every,
            num_members: members,
        })
    };
    Config {
        probe_period: PROBE_EVERY,
        probe_rtt: PROBE_TIMEOUT,
        num_indirect_probes: INDIRECT_PROBES,
        max_transmissions: TRANSMISSIONS_MAX,
        suspect_to_down_after: SUSPICION * (1 + u32::from(score)),
        // One entry for each node is kept forever, so that a peer's gossip cannot revive an old
        // run.
        remove_down_after: None,
        max_packet_size: PACKET_BYTES,
        notify_down_members: true,
        periodic_announce: periodic(MEMBER_LIST_EVERY, NonZeroUsize::MIN),
        // `announce_to_silent_peers` does this instead, because it also works when `foca` knows no
        // members.
        periodic_announce_to_down_members: None,
        periodic_gossip: periodic(GOSSIP_EVERY, INDIRECT_PROBES),
    }
}
