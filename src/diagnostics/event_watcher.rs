//! Watches the cluster, and records each change as an event. `observe::event` decides what a change
//! is.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::alarms::Alarms;
use crate::timeline::Timeline;
use ringfort_base::flight;
use ringfort_base::id::NodeId;
use ringfort_base::time::{SteadyTime, WallTime};
use ringfort_cluster::durability::Durability;
use ringfort_cluster::handoff::Handoff;
use ringfort_cluster::repair::Repair;
use ringfort_cluster::ring;
use ringfort_control::message;
use ringfort_observe::alarm::Alarm;
use ringfort_observe::event;
use ringfort_observe::event::presence::{Presence, PresenceChange};
use ringfort_observe::event::{
    AlarmSnapshot, ClusterSnapshot, Event, Kind, LayoutSnapshot, MemberSnapshot, Repairs,
};
use ringfort_observe::timeline::changes::{Effects, Impact};
use ringfort_proto::access::audit::Chain;
use ringfort_proto::cluster::member::view::{Reason, Status};
use ringfort_proto::control::State;
use ringfort_proto::control::members::Member;
use ringfort_proto::privacy::private;
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::status::drain_of;
use ringfort_runtime::control::Control;
use ringfort_runtime::peer_status::PeerStatuses;
use ringfort_runtime::worker::{Wake, Worker};
use tokio::sync::watch;

/// How often a node polls for changes that nothing signals, such as its own alarms.
const EVENTS_TICK: Duration = Duration::from_secs(1);

/// The timeout for reading from disk, at startup, how the previous run ended.
const LAST_EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Turns changes of the cluster into events.
pub struct EventWatcher {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    durability: Arc<Durability>,
    handoff: Arc<Handoff>,
    repair: Arc<Repair>,
    timeline: Arc<Timeline>,
    alarms: Arc<Alarms>,
}

impl EventWatcher {
    pub fn new(
        runtime: &Runtime,
        durability: Arc<Durability>,
        handoff: Arc<Handoff>,
        repair: Arc<Repair>,
        timeline: Arc<Timeline>,
        alarms: Arc<Alarms>,
    ) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            durability,
            handoff,
            repair,
            timeline,
            alarms,
        }
    }

    /// Records this node's start, and an unclean end of its previous run.
    async fn record_start(&self) {
        let node = self.cluster.who.node;
        let name = &self.cluster.who.name;
        let unclean_exit =
            tokio::time::timeout(LAST_EXIT_TIMEOUT, self.timeline.last_unclean_exit())
                .await
                .ok()
                .flatten();

        let mut events = Vec::new();
        if let Some((description, cause)) = unclean_exit {
            let mut crash =
                Event::of_node(Kind::Crash, node, format!("machine `{name}` {description}"));
            crash.facts.crash = Some(cause);
            events.push(crash);
        }

        let text = format!("machine `{name}` started");
        events.push(Event::of_node(Kind::NodeStarted, node, text));
        self.timeline.record_events(events);
    }

    /// Returns events for the operators' commands in the audit log after `last_seq`, and advances
    /// `last_seq`.
    fn commands_after(&self, last_seq: &mut u64) -> Vec<Event> {
        let state = self.control.state();
        let chain = state.audit_chain(Chain::All);
        let entries = chain.entries_after(*last_seq).map(|(_, entry)| entry);
        let events = entries
            .filter(|entry| Effects::of(entry.record.action).impact != Impact::None)
            .map(Event::ordered)
            .collect();
        *last_seq = chain.head().seq;
        events
    }

    fn snapshot(&self) -> ClusterSnapshot {
        // Read the alarms before the state that they are about. Otherwise a cause could be recorded
        // after its alarm.
        let alarms = self
            .alarms
            .local_alarms()
            .into_iter()
            .map(|alarm| (alarm.key(), alarm_snapshot(alarm)))
            .collect();

        let state = self.control.state();
        let peer_status = self.cluster.peer_status();
        let me = self.cluster.who.node;
        let member_snapshot = |(node, member): (&NodeId, &Member)| {
            let (status, reason) = match peer_status.get(node) {
                _ if *node == me => (Status::Up, Reason::Answers),
                Some(peer) => (peer.status, peer.reason),
                None => (Status::Down, Reason::NoContact),
            };
            let snapshot = MemberSnapshot {
                name: member.name.clone(),
                state: member.state,
                addresses: member.addresses.clone(),
                status,
                reason: reason.describe(),
                drained: drain_of(member).map(|drain| private(&drain.reason)),
            };
            (*node, snapshot)
        };

        let message::Status { leader, term, .. } = self.control.group.status();
        ClusterSnapshot {
            members: state.members.iter().map(member_snapshot).collect(),
            layout: layout_snapshot(&state),
            staged: state.staged.as_ref().map(|staged| staged.version),
            leader: leader.map(|leader| (NodeId(leader), term)),
            paused: self.handoff.pause().map(|pause| private(&pause.reason)),
            recovering: self
                .durability
                .loss()
                .and_then(|loss| loss.why)
                .map(|why| (me, why)),
            alarms,
            at_ms: WallTime::now().as_millis(),
        }
    }
}

fn alarm_snapshot(alarm: Alarm) -> AlarmSnapshot {
    AlarmSnapshot {
        since_ms: alarm.since_ms,
        cause: alarm.cause,
        to_do: alarm.to_do,
        resources: alarm.facts.resources,
    }
}

/// Records the members in the crash buffer.
fn record_members(snapshot: &ClusterSnapshot) {
    let line = |(node, member): (&NodeId, &MemberSnapshot)| {
        format!(
            "node {node} ({}) {:?}: {}",
            member.name, member.status, member.reason
        )
    };
    flight::note_members(&snapshot.members.iter().map(line).collect::<Vec<_>>());
}

fn log_members(presence: &mut Presence, snapshot: &ClusterSnapshot) {
    for (machine, change) in presence.update(snapshot) {
        match change {
            PresenceChange::Down(cause) => {
                tracing::warn!(machine, cause, "another machine is down")
            }
            PresenceChange::UpAgain => tracing::info!(machine, "another machine is up again"),
            PresenceChange::Stops(how) => {
                tracing::info!(machine, how, "another machine stops as planned")
            }
            PresenceChange::Leaves => {
                tracing::info!(machine, "another machine gives away its data and leaves")
            }
            PresenceChange::Left => {
                tracing::info!(machine, "another machine is no member any more")
            }
        }
    }
}

fn layout_snapshot(state: &State) -> LayoutSnapshot {
    let phases = ring::phases_of(&state.layout);
    LayoutSnapshot {
        planned: state.layout.planned,
        settled: phases.settled,
        both: phases.both,
        read_next: phases.read_next,
    }
}

/// What the previous check found.
pub struct Observed {
    before: ClusterSnapshot,
    presence: Presence,
    repairs: Repairs,
    state: Arc<State>,
    last_audit_seq: u64,
    peer_status_changes: watch::Receiver<Arc<PeerStatuses>>,
}

/// Checks the cluster whenever something may have changed.
impl Worker<Option<Observed>> for EventWatcher {
    const NAME: &str = "events";

    async fn work(self: &Arc<Self>, observed: &mut Option<Observed>) -> Wake {
        let Some(Observed {
            before,
            presence,
            repairs,
            state,
            last_audit_seq,
            ..
        }) = observed
        else {
            // Start without alarms, so that the first check reports those that already exist.
            let before = ClusterSnapshot {
                alarms: BTreeMap::new(),
                recovering: None,
                ..self.snapshot()
            };
            record_members(&before);
            let mut presence = Presence::default();
            log_members(&mut presence, &before);

            let state = self.control.state();
            *observed = Some(Observed {
                before,
                presence,
                repairs: Repairs::default(),
                last_audit_seq: state.audit_chain(Chain::All).head().seq,
                state,
                peer_status_changes: self.cluster.peer_status_changes(),
            });
            self.record_start().await;
            return Wake::Now;
        };

        let mut after = self.snapshot();
        after.leader = after.leader.or(before.leader);
        // The members do not respond to a node that has left, although they are up.
        if self.control.check_membership().is_err() {
            after.members.clone_from(&before.members);
        }
        if before.members != after.members {
            record_members(&after);
        }
        log_members(presence, &after);

        // A node that joins replays the cluster's past, which must not be dated to now.
        if !before.members.contains_key(&self.cluster.who.node) {
            *state = self.control.state();
            *last_audit_seq = state.audit_chain(Chain::All).head().seq;
            *before = ClusterSnapshot {
                alarms: std::mem::take(&mut before.alarms),
                recovering: before.recovering.take(),
                ..after
            };
            return Wake::ControlChangeOrTick(EVENTS_TICK);
        }

        let mut events = self.commands_after(last_audit_seq);
        events.extend(event::between(before, &after));

        let earlier = std::mem::replace(state, self.control.state());
        events.extend(event::data::between(&earlier, state));

        let repaired_count = self.repair.counts.brought.load(Ordering::Relaxed);
        let repaired = repairs.observe(repaired_count, SteadyTime::now().as_millis());
        if let Some(repaired) = repaired {
            events.push(Event::repaired(
                self.cluster.who.node,
                &self.cluster.who.name,
                repaired,
            ));
        }

        self.timeline.record_events(events);
        *before = after;
        Wake::ControlChangeOrTick(EVENTS_TICK)
    }

    async fn signal(&self, observed: &mut Option<Observed>) {
        if let Some(observed) = observed {
            let _never_closed = observed.peer_status_changes.changed().await;
        }
    }

    async fn finish(self: &Arc<Self>, observed: &mut Option<Observed>) {
        let (node, name) = (self.cluster.who.node, &self.cluster.who.name);
        let repaired = observed.as_mut().and_then(|it| it.repairs.end());
        let mut events = Vec::from_iter(repaired.map(|it| Event::repaired(node, name, it)));
        let text = format!("machine `{name}` stops on request");
        events.push(Event::of_node(Kind::NodeStopped, node, text));
        self.timeline.record_events(events);
    }
}
