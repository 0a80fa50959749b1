//! Drives `proto::diagnostics::event`: it watches the cluster and appends each event to the timeline. The event stream
//! reads the timeline's tail in memory. A restart empties that tail, and followers learn that they missed events.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde::Serialize;
use tokio::sync::watch;

use crate::Node;
use crate::cluster::{plan, ring};
use ringfort_base::id::NodeId;
use ringfort_base::{flight, time};
use ringfort_control::message;
use ringfort_proto::access::audit::Chain;
use ringfort_proto::cluster::member::view::{Reason, Status};
use ringfort_proto::control::State;
use ringfort_proto::control::members::Member;
use ringfort_proto::diagnostics::alarm::Alarm;
use ringfort_proto::diagnostics::event::presence::{Change, Presence};
use ringfort_proto::diagnostics::event::{
    AlarmSnapshot, ClusterSnapshot, Event, Kind, LayoutSnapshot, MemberSnapshot, NumberedEvent, Repairs,
};
use ringfort_proto::diagnostics::{event, timeline};

/// How often a node looks for what nobody tells it of, such as its own alarms.
const EVENTS_TICK: Duration = Duration::from_secs(1);
/// How long the beginning waits for the disk to say how the life before ended.
const TIMELINE_LOOK_BACK: Duration = Duration::from_secs(2);

/// Names an event: `NODE.START.NUMBER`. Another node, and each life of a node, counts its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventId {
    pub node: NodeId,
    pub start: u64,
    pub seq: u64,
}

impl EventId {
    /// Reads one.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('.').map(str::parse::<u64>);
        let (node, start, seq) = (parts.next()?.ok()?, parts.next()?.ok()?, parts.next()?.ok()?);
        parts.next().is_none().then_some(Self { node: NodeId(node), start, seq })
    }
}

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.node, self.start, self.seq)
    }
}

/// An event for programs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct EventView {
    pub id: String,
    pub kind: &'static str,
    /// When this node saw it.
    pub at: String,
    /// With whom, where it is about a node.
    pub node: Option<NodeId>,
    pub code: Option<&'static str>,
    /// For people.
    pub text: String,
}

/// What follows an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Following {
    /// Whether there was more than what is given: it is not kept, or was another node's.
    pub missed: bool,
    /// In order.
    pub events: Vec<EventView>,
    /// To ask for those behind.
    pub last: EventId,
}

impl Node {
    /// Looks at the cluster whenever something may have changed, until the node stops.
    pub async fn keep_events(self) {
        let (mut moved, mut sights) = (self.control().moved(), self.sights());
        let mut tick = tokio::time::interval(EVENTS_TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // Of what is wrong at the beginning the first look tells.
        let mut before = ClusterSnapshot { alarms: BTreeMap::new(), recovering: None, ..self.scene() };
        note_members(&before);
        let mut presence = Presence::default();
        log_members(&mut presence, &before);
        let mut repairs = Repairs::default();
        let mut orders = self.state().audit_chain(Chain::All).head().seq;
        self.record_start().await;
        loop {
            tokio::select! {
                () = self.drained() => {
                    let (node, name) = (self.who().node, &self.who().name);
                    let stops = format!("node {node} ({name}) stops, as it was told");
                    let mut events: Vec<Event> =
                        repairs.end().map(|repaired| Event::repaired(node, repaired)).into_iter().collect();
                    events.push(Event::of_node(Kind::NodeStopped, node, stops));
                    return self.record_events(events);
                }
                Ok(()) = moved.changed() => {}
                Ok(()) = sights.changed() => {}
                _at = tick.tick() => {}
            }
            let mut after = self.scene();
            after.leader = after.leader.or(before.leader);
            if before.members != after.members {
                note_members(&after);
            }
            log_members(&mut presence, &after);
            let mut events = self.orders_behind(&mut orders);
            events.extend(event::between(&before, &after));
            let brought = self.0.upkeep.repair.counts.brought.load(Ordering::Relaxed);
            let repaired = repairs.look(brought, time::steady_ms().0);
            events.extend(repaired.map(|repaired| Event::repaired(self.who().node, repaired)));
            self.record_events(events);
            before = after;
        }
    }

    /// That this node began, and how its life before ended.
    async fn record_start(&self) {
        let (node, name) = (self.who().node, &self.who().name);
        let ended = tokio::time::timeout(TIMELINE_LOOK_BACK, self.last_unclean_exit()).await.ok().flatten();
        let ended = ended.map(|how| Event::of_node(Kind::Crash, node, format!("node {node} ({name}) {how}")));
        let mut events: Vec<Event> = ended.into_iter().collect();
        let began = format!("node {node} ({name}) started");
        events.push(Event::of_node(Kind::NodeStarted, node, began));
        self.record_events(events);
    }

    /// What operators ordered since the last look.
    fn orders_behind(&self, seen: &mut u64) -> Vec<Event> {
        let state = self.state();
        let chain = state.audit_chain(Chain::All);
        let entries = chain.after(*seen).map(|(_, entry)| entry);
        let told = entries.filter(|entry| timeline::orders::is_told(&entry.what));
        let events = told.map(|entry| Event::ordered(entry.seq, &entry.by.name, &entry.what)).collect();
        *seen = chain.head().seq;
        events
    }

    /// That this node read its configuration anew.
    pub(crate) fn record_reload(&self, by: &str, changed: &str) {
        let (node, name) = (self.who().node, &self.who().name);
        let text = format!("node {node} ({name}) reloaded its configuration, by order of {by}: {changed}");
        let event = Event::of_node(Kind::ConfigReloaded, node, text);
        self.record_events(vec![Event { by: Some(by.to_owned()), ..event }]);
    }

    pub(crate) fn record_events(&self, events: Vec<Event>) {
        if events.is_empty() {
            return;
        }
        let now = time::rfc3339(time::wall_ms());
        events.iter().for_each(|event| flight::note_event(format!("{now} {}", event.text).as_bytes()));
        self.append_to_timeline(events);
    }

    /// Hears of further events.
    #[must_use]
    pub fn new_events(&self) -> watch::Receiver<u64> {
        self.0.upkeep.timeline.last_seq.subscribe()
    }

    /// All that is kept behind this one; without one, all that is kept.
    #[must_use]
    pub fn events_after(&self, id: Option<EventId>) -> Following {
        let mine = EventId { node: self.who().node, start: self.life(), seq: 0 };
        let known = id.filter(|id| (id.node, id.start) == (mine.node, mine.start));
        let kept = self.0.upkeep.timeline.recent.lock();
        let rest = kept.after(known.map_or(0, |id| id.seq));
        let last = EventId { seq: kept.last(), ..mine };
        let events = rest.events.into_iter().map(|told| view(EventId { seq: told.seq, ..mine }, told)).collect();
        // Who asks for the first time cannot have missed anything.
        Following { missed: id.is_some() && (known.is_none() || rest.missed), events, last }
    }

    pub(super) fn life(&self) -> u64 {
        self.0.cluster.marks.read(|marks| marks.starts)
    }

    fn scene(&self) -> ClusterSnapshot {
        let (state, sight, me) = (self.state(), self.cluster().sight(), self.who().node);
        let member = |(node, member): (&NodeId, &Member)| {
            let (status, reason) = match sight.get(node) {
                _ if *node == me => (Status::Up, Reason::Answers),
                Some(seen) => (seen.status, seen.reason),
                None => (Status::Down, Reason::NeverHeard),
            };
            let drained = plan::drain_of(member).map(|drain| drain.reason);
            let (name, reason) = (member.name.clone(), reason.in_words());
            let addresses = member.addresses.clone();
            (*node, MemberSnapshot { name, part: member.state, addresses, status, reason, drained })
        };
        let message::Status { leader, term, .. } = self.0.control.group.status();
        // Before what they are about, which otherwise could be told of after its alarm.
        let alarms = self.alarms_seen().into_iter().map(|alarm| (alarm.key(), seen(alarm))).collect();
        ClusterSnapshot {
            members: state.members.iter().map(member).collect(),
            layout: layout_seen(&state),
            staged: state.staged.as_ref().map(|staged| staged.version),
            leader: leader.map(|leader| (NodeId(leader), term)),
            paused: self.handoff_pause().map(|pause| pause.reason),
            recovering: self.loss().and_then(|loss| loss.why).map(|why| (me, why)),
            alarms,
            at_ms: time::wall_ms(),
        }
    }
}

fn seen(alarm: Alarm) -> AlarmSnapshot {
    let Alarm { since_ms, cause, to_do, .. } = alarm;
    AlarmSnapshot { since_ms, cause, to_do }
}

/// For whoever looks at how this process ended.
fn note_members(scene: &ClusterSnapshot) {
    let line = |(node, seen): (&NodeId, &MemberSnapshot)| {
        format!("node {node} ({}) {:?}: {}", seen.name, seen.status, seen.reason)
    };
    flight::note_members(&scene.members.iter().map(line).collect::<Vec<_>>());
}

/// For whoever watches the log of this machine.
fn log_members(presence: &mut Presence, scene: &ClusterSnapshot) {
    for (machine, change) in presence.look(scene) {
        match change {
            Change::Down(cause) => tracing::warn!(machine, cause, "another machine is down"),
            Change::UpAgain => tracing::info!(machine, "another machine is up again"),
            Change::Stops(how) => tracing::info!(machine, how, "another machine stops as planned"),
            Change::Leaves => tracing::info!(machine, "another machine gives away its data and leaves"),
            Change::Left => tracing::info!(machine, "another machine is no member any more"),
        }
    }
}

fn layout_seen(state: &State) -> LayoutSnapshot {
    let ring::Phases { settled, both, read_next } = ring::phases_of(&state.layout);
    LayoutSnapshot { planned: state.layout.planned, settled, both, read_next }
}

fn view(id: EventId, told: NumberedEvent) -> EventView {
    let NumberedEvent { at_ms, event: Event { kind, node, code, text, .. }, .. } = told;
    EventView { id: id.to_string(), kind: kind.name(), at: time::rfc3339(at_ms), node, code, text }
}

#[cfg(test)]
mod tests {
    use super::EventId;
    use ringfort_base::id::NodeId;

    #[test]
    fn an_id_is_read_as_it_is_written_and_nothing_else_is_one() {
        let id = EventId { node: NodeId(3), start: 17, seq: 42 };
        assert_eq!((id.to_string().as_str(), EventId::parse("3.17.42")), ("3.17.42", Some(id)));
        for bad in ["", "3", "3.17", "3.17.42.1", "3.17.-1", "a.b.c", "3.17.99999999999999999999"] {
            assert_eq!(EventId::parse(bad), None, "{bad}");
        }
    }
}
