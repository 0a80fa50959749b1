//! The failure detector tracks which nodes are alive, using SWIM from the crate `foca`. It owns
//! suspicion, goodbyes, local health and the resulting view. The member list comes from the control
//! state through [`Membership::know`]. Ownership of data is decided elsewhere.
//!
//! Invariants:
//! - A message is handled only after its cluster and sender are checked.
//! - The view derives from the protocol's state after each turn, never from its notifications.
//! - A node that was paused accuses nobody.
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
use crate::cluster::member::message::{Goodbye, Ignored, News, Record};
use crate::cluster::member::view::{Link, PeerState, PeerStatuses, Status};
use crate::cluster::time::filter_report;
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
/// The wait before indirect probes: far above a round trip between sites.
const PROBE_ANSWER: Duration = Duration::from_millis(250);
/// How long a suspect has to refute the suspicion. Each point of the observer's health score adds
/// the same again.
const SUSPICION: Duration = Duration::from_secs(3);
/// The worst local health score.
const HEALTH_SCORE_MAX: u8 = 7;
/// A turn of the loop that is later than this worsens the health score: two missed answers.
const LAG_UNHEALTHY: Duration = Duration::from_millis(200);
/// A turn that is later than this counts as a pause, and all timers are postponed by its length.
const LAG_PAUSE: Duration = Duration::from_millis(500);
/// The healthy time that removes one point from the score.
const HEALTH_RECOVERS: Duration = Duration::from_secs(5);
/// The first and the longest wait between announcements to a silent node. They never stop.
const KNOCK_FIRST: Duration = Duration::from_secs(1);
const KNOCK_LONGEST: Duration = Duration::from_secs(8);
/// How often a leaving node repeats its goodbye, because the first may get lost.
const GOODBYE_EVERY: Duration = Duration::from_millis(100);
/// The longest time between two turns.
const MEMBER_BEAT: Duration = Duration::from_secs(1);

/// Peers that are asked for an indirect probe.
const INDIRECT: NonZeroUsize = NonZeroUsize::new(3).unwrap();
/// How often one update is passed on: several times what the largest cluster needs.
const PASSED_ON: NonZeroU8 = NonZeroU8::new(10).unwrap();
const PACKET_BYTES: NonZeroUsize = NonZeroUsize::new(SWIM_PACKET_BYTES).unwrap();
/// How often pending updates are gossiped between probes.
const GOSSIP_EVERY: Duration = Duration::from_millis(200);
/// A reading of the wall clock that differs by more from the previous one plus the elapsed time is
/// a step. Both clocks are rounded to milliseconds.
const CLOCK_ROUNDING_MS: u64 = 2;
/// How often a peer is asked for its whole member list.
const ASK_EVERY: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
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
    record: Option<(Record, u64)>,
    /// When its last direct message arrived.
    heard_ms: Option<u64>,
    /// The start number in that message.
    reported_start: Option<u64>,
    link: Link,
    /// When to announce to it next, and the wait after that.
    knock_ms: u64,
    wait_ms: u64,
    seen: PeerState,
}

/// Collects the packets and timers that `foca` emits.
#[derive(Default)]
struct Out {
    packets: Vec<(NodeId, Vec<u8>)>,
    timers: Vec<(Duration, Timer<Id>)>,
}

impl Runtime<Id> for Out {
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
    out: Out,
    timers: Timers,
    rng: SplitMix64,
    peers: BTreeMap<NodeId, Peer>,
    record: Record,
    /// The steady time at which the wall clock in `record` was right.
    clock_read_ms: u64,
    effects: VecDeque<Effect>,
    score: u8,
    /// When the score next improves by a point.
    recovers_ms: u64,
    /// Probe periods to skip before the next probe.
    skips: u8,
    beat_ms: u64,
    /// While the node is leaving, when it repeats its goodbye.
    goodbye_ms: Option<u64>,
    /// The timer for gossip while there are no updates to pass on, and when it last fired. It would
    /// only wake an idle node.
    paused_gossip: Option<(Timer<Id>, u64)>,
}

impl Membership {
    /// All times come from a steady clock.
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
            out: Out::default(),
            timers: Timers::default(),
            rng: SplitMix64::seed_from_u64(!seed),
            peers: BTreeMap::new(),
            record: Record {
                start,
                seq: 1,
                goodbye: None,
                news: News::default(),
            },
            clock_read_ms: now_ms,
            effects: VecDeque::new(),
            score: 0,
            recovers_ms: now_ms,
            skips: 0,
            beat_ms: now_ms.saturating_add(millis(MEMBER_BEAT)),
            goodbye_ms: None,
            paused_gossip: None,
        }
    }

    /// Adds a member. It gets announcements whenever it is silent.
    pub fn know(&mut self, node: NodeId, now_ms: u64) {
        if node == self.setup.node || self.peers.contains_key(&node) {
            return;
        }
        let wait_ms = millis(KNOCK_FIRST);
        // The first announcement comes soon, with jitter.
        let knock_ms = now_ms.saturating_add(jitter(&mut self.rng, wait_ms / 2));
        let seen = PeerState::unheard(now_ms);
        let link = Link::Unknown;
        self.peers.insert(
            node,
            Peer {
                record: None,
                heard_ms: None,
                reported_start: None,
                link,
                knock_ms,
                wait_ms,
                seen,
            },
        );
        self.look(now_ms);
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
            self.take_out(id, true);
        }
        self.end_turn(now_ms);
    }

    /// Takes a gossip message from an authenticated node. The error is only counted.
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
        peer.heard_ms = Some(now_ms);
        peer.reported_start = Some(record.start);
        let newer =
            |(known, _): &(Record, u64)| (record.start, record.seq) > (known.start, known.seq);
        if peer.record.as_ref().is_none_or(newer) {
            let went = record.goodbye.is_some().then_some(record.start);
            if let Some(expected_ms) = peer.seen.wall_ms(now_ms) {
                record.news.wall_ms = filter_report(expected_ms, record.news.wall_ms);
            }
            peer.record = Some((record, now_ms));
            if let Some(start) = went {
                self.take_leave(from, start);
            }
        }
        let mut taken = Ok(());
        // A node that has said goodbye must not rejoin the protocol. An unsupported one must see
        // this node as down.
        let is_unsupported = self.news_of(from).is_some_and(News::is_unsupported);
        if !packet.is_empty() && self.record.goodbye.is_none() && !is_unsupported {
            taken = self
                .swim
                .handle_data(packet, &mut self.out)
                .map_err(|_error| Ignored::Refused);
        }
        self.end_turn(now_ms);
        taken
    }

    /// A late call means that this node was not scheduled, so it updates its health score first.
    pub fn handle_timeout(&mut self, now_ms: u64) {
        let due_ms = self.poll_timeout().unwrap_or(now_ms);
        let late_ms = now_ms.saturating_sub(due_ms);
        self.health(late_ms, now_ms);
        if late_ms >= millis(LAG_PAUSE) {
            // Answers that arrived meanwhile are still in the sockets. No peer is suspected before
            // they are read.
            self.timers.put_off(late_ms);
        }
        while let Some(timer) = self.timers.pop(now_ms) {
            self.handle_timer(timer, now_ms);
        }
        if now_ms >= self.beat_ms {
            self.beat_ms = now_ms.saturating_add(millis(MEMBER_BEAT));
            if self.score > 0 && now_ms >= self.recovers_ms {
                self.set_score(self.score - 1, now_ms);
            }
        }
        self.clear_of_suspicion(now_ms);
        self.knock(now_ms);
        self.say_goodbye(now_ms);
        self.end_turn(now_ms);
    }

    fn handle_timer(&mut self, timer: Timer<Id>, now_ms: u64) {
        if self.record.goodbye.is_some() {
            return;
        }
        if matches!(timer, Timer::ProbeRandomMember(_)) {
            if self.skips > 0 {
                // The next probe also judges the previous one, so bad health delays both.
                self.skips -= 1;
                self.timers
                    .add(now_ms.saturating_add(millis(PROBE_EVERY)), timer);
                return;
            }
            self.skips = self.score;
        }
        if matches!(timer, Timer::PeriodicGossip(_)) && self.swim.updates_backlog() == 0 {
            // `foca` starts another timer when it reconnects, and only `foca` knows which of the
            // two counts.
            if let Some((other, _)) = self.paused_gossip.replace((timer, now_ms)) {
                let _counted_nowhere: Result<_, _> = self.swim.handle_timer(other, &mut self.out);
            }
            return;
        }
        // `foca` retries by itself.
        let _counted_nowhere: Result<_, _> = self.swim.handle_timer(timer, &mut self.out);
        self.take_timers(now_ms);
    }

    pub fn poll_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    pub fn poll_timeout(&self) -> Option<u64> {
        let knock = self
            .peers
            .values()
            .filter(|peer| !peer.seen.is_active())
            .map(|peer| peer.knock_ms)
            .min();
        let knock = knock.filter(|_| self.record.goodbye.is_none());
        [
            self.timers.next_ms(),
            knock,
            self.goodbye_ms,
            Some(self.beat_ms),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// A node's last report on itself.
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
    pub fn tell(&mut self, news: News, now_ms: u64) {
        self.advance_clock(now_ms);
        if self.record.news == news {
            return;
        }

        let old = &self.record.news;
        let has_clock_stepped = old.wall_ms.abs_diff(news.wall_ms) > CLOCK_ROUNDING_MS;
        let is_urgent =
            has_clock_stepped || (old.serving, &old.release) != (news.serving, &news.release);
        self.record.news = news;
        self.record.seq += 1;

        if is_urgent {
            self.tell_all(now_ms);
        }
        self.end_turn(now_ms);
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
        self.say_goodbye(now_ms);
        self.end_turn(now_ms);
    }

    /// Repeats the goodbye to every peer. `foca`'s own way to leave gossips that the node is down,
    /// and a peer that heard this before the goodbye would take the node for failed.
    fn say_goodbye(&mut self, now_ms: u64) {
        if self.goodbye_ms.is_some_and(|due_ms| due_ms <= now_ms) {
            self.goodbye_ms = Some(now_ms.saturating_add(millis(GOODBYE_EVERY)));
            self.tell_all(now_ms);
        }
    }

    /// Stops probing a node that said goodbye, without gossiping that it is down.
    fn take_leave(&mut self, node: NodeId, start: u64) {
        let life = |member: &&Member<Id>| member.id().node == node && member.id().start == start;
        let id = self
            .swim
            .iter_members()
            .find(life)
            .map(|member| *member.id());
        if let Some(id) = id {
            let gone = std::iter::once(Member::down(id));
            let _counted_nowhere: Result<_, _> = self.swim.apply_many(gone, false, &mut self.out);
        }
    }

    /// Takes the lag of one turn of the loop. In bad health a node gives peers more time and probes
    /// less often.
    pub fn health(&mut self, lag_ms: u64, now_ms: u64) {
        if lag_ms < millis(LAG_UNHEALTHY) {
            return;
        }
        let was_good = self.score == 0;
        let points = if lag_ms >= millis(LAG_PAUSE) { 2 } else { 1 };
        self.set_score(
            self.score.saturating_add(points).min(HEALTH_SCORE_MAX),
            now_ms,
        );
        if was_good {
            // Only the first lag postpones the next probe, or it might never run.
            self.skips = self.score;
        }
    }

    /// The local health score; 0 is healthy.
    pub fn score(&self) -> u8 {
        self.score
    }

    fn set_score(&mut self, score: u8, now_ms: u64) {
        self.score = score;
        self.recovers_ms = now_ms.saturating_add(millis(HEALTH_RECOVERS));
        self.skips = self.skips.min(score);
        // This cannot fail, because the periods stay the same.
        let _never: Result<(), _> = self.swim.set_config(config(score));
    }

    /// Records the state of the connection to a peer. A new connection triggers an announcement.
    pub fn link(&mut self, node: NodeId, link: Link, now_ms: u64) {
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        if link == Link::Good && peer.link != Link::Good {
            (peer.knock_ms, peer.wait_ms) = (now_ms, millis(KNOCK_FIRST));
        }
        peer.link = link;
        self.look(now_ms);
    }

    /// Every other member, as this node sees it.
    pub fn view(&self) -> impl Iterator<Item = (NodeId, &PeerState)> {
        self.peers.iter().map(|(node, peer)| (*node, &peer.seen))
    }

    pub fn seen(&self, node: NodeId) -> Option<&PeerState> {
        self.peers.get(&node).map(|peer| &peer.seen)
    }

    /// Announces this node to the silent peers that are due.
    fn knock(&mut self, now_ms: u64) {
        if self.record.goodbye.is_some() {
            return;
        }
        let mut doors = Vec::new();
        for (node, peer) in &mut self.peers {
            if !peer.seen.is_active() && peer.knock_ms <= now_ms {
                peer.knock_ms = now_ms.saturating_add(jitter(&mut self.rng, peer.wait_ms).max(1));
                peer.wait_ms = (peer.wait_ms * 2).min(millis(KNOCK_LONGEST));
                doors.push(*node);
            }
        }
        for node in doors {
            let _counted_nowhere: Result<_, _> =
                self.swim.announce(Id::unheard(node), &mut self.out);
        }
    }

    /// Clears suspicions that never ended. `foca` drops a suspicion's timer when it renews its own
    /// identity, and a suspect can refute only what it has heard of. An overdue suspect that was
    /// heard after the deadline is alive. A silent one is probed in its turn and suspected again.
    fn clear_of_suspicion(&mut self, now_ms: u64) {
        let patience_ms = millis(SUSPICION * (1 + u32::from(self.score)));
        let cleared = |peer: &Peer| {
            let verdict_ms = peer.seen.since_ms.saturating_add(patience_ms);
            peer.seen.status == Status::Suspect
                && now_ms >= verdict_ms.saturating_add(millis(SUSPICION))
                && peer.heard_ms.is_some_and(|heard_ms| heard_ms > verdict_ms)
        };
        let suspects = self
            .swim
            .iter_membership_state()
            .filter(|member| member.state() == State::Suspect);
        let suspects =
            suspects.filter(|member| self.peers.get(&member.id().node).is_some_and(cleared));
        let cleared: Vec<(Id, u16)> = suspects
            .map(|member| (*member.id(), member.incarnation()))
            .collect();
        for (id, incarnation) in cleared {
            self.take_out(id, false);
            let there = std::iter::once(Member::new(id, incarnation, State::Alive));
            let _counted_nowhere: Result<_, _> = self.swim.apply_many(there, false, &mut self.out);
        }
    }

    /// Removes an identity from `foca` completely.
    fn take_out(&mut self, id: Id, tells_others: bool) {
        let gone = std::iter::once(Member::down(id));
        let _counted_nowhere: Result<_, _> =
            self.swim.apply_many(gone, tells_others, &mut self.out);
        let _counted_nowhere: Result<_, _> =
            self.swim.handle_timer(Timer::RemoveDown(id), &mut self.out);
    }

    /// Sends this node's report to every member.
    fn tell_all(&mut self, now_ms: u64) {
        let everyone: Vec<NodeId> = self.peers.keys().copied().collect();
        everyone
            .into_iter()
            .for_each(|to| self.send(to, &[], now_ms));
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
        self.effects.push_back(Effect::Send { to, bytes });
    }

    fn take_timers(&mut self, now_ms: u64) {
        for (after, timer) in std::mem::take(&mut self.out.timers) {
            self.timers.add(now_ms.saturating_add(millis(after)), timer);
        }
    }

    fn end_turn(&mut self, now_ms: u64) {
        if let Some((timer, fired_ms)) = self
            .paused_gossip
            .take_if(|_| self.swim.updates_backlog() > 0)
        {
            let period_ms = millis(GOSSIP_EVERY);
            self.timers.add(
                now_ms + period_ms - now_ms.saturating_sub(fired_ms) % period_ms,
                timer,
            );
        }
        self.take_timers(now_ms);
        for (to, packet) in std::mem::take(&mut self.out.packets) {
            self.send(to, &packet, now_ms);
        }
        self.look(now_ms);
    }

    /// Derives the view.
    fn look(&mut self, now_ms: u64) {
        let states: BTreeMap<NodeId, (Id, State)> = self
            .swim
            .iter_membership_state()
            .map(|member| (member.id().node, (*member.id(), member.state())))
            .collect();
        for (node, peer) in &mut self.peers {
            let heard = states.get(node).copied();
            let record = peer
                .record
                .as_ref()
                .map(|(record, said_ms)| (record, *said_ms));
            let was_active = peer.seen.is_active();
            peer.seen = PeerStatuses {
                heard,
                record,
                link: peer.link,
                now_ms,
            }
            .after(&peer.seen);
            if was_active && !peer.seen.is_active() {
                peer.wait_ms = millis(KNOCK_FIRST);
                peer.knock_ms = now_ms.saturating_add(jitter(&mut self.rng, peer.wait_ms));
            }
        }
    }
}

/// The settings for this health score. The periods are fixed, because `foca` rejects changing them
/// while it runs.
fn config(score: u8) -> Config {
    let each = |every, members| {
        Some(PeriodicParams {
            frequency: every,
            num_members: members,
        })
    };
    Config {
        probe_period: PROBE_EVERY,
        probe_rtt: PROBE_ANSWER,
        num_indirect_probes: INDIRECT,
        max_transmissions: PASSED_ON,
        suspect_to_down_after: SUSPICION * (1 + u32::from(score)),
        // One entry for each node is kept forever, so that a peer's gossip cannot revive an old
        // run.
        remove_down_after: None,
        max_packet_size: PACKET_BYTES,
        notify_down_members: true,
        periodic_announce: each(ASK_EVERY, NonZeroUsize::MIN),
        // `Membership::knock` does this instead, because it also works when `foca` knows no
        // members.
        periodic_announce_to_down_members: None,
        periodic_gossip: each(GOSSIP_EVERY, INDIRECT),
    }
}
